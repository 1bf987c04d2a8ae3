//! Expands a job's `context`, `outputStorage` and `mounts` to volumes, directories and variables.
//! The job is stored as it was submitted, and expanded on the way to its nodes.
//!
//! ```text
//! STORAGE/.trainyard/contexts/USER/SHA256.tar
//! STORAGE/workspaces/W/experiments/E/jobs/J/UUID/stdouterr/         the logs
//!                                                outputs/results/   $TRAINYARD_OUTPUT, ID `output`
//!                                                outputs/context/   working directory, ID `workdir`
//!                                                outputs/.context/  which node unpacks
//! ```

use trainyard_proto::v1::{
    AzureBlobFileSystemReference, EnvironmentVariable, FileServerReference, InputDirectory, Job,
    JobContext, JobSpec, OutputDirectory, ResourceId, UnpackPlace, Workspace,
};

use super::files::WORKDIR;

/// ID of the output directory.
pub const OUTPUT: &str = "output";
/// The `outputStorage` that lets the schedulers choose.
pub const DEFAULT: &str = "default";
/// The `outputStorage` for the node's disk.
pub const NONE: &str = "none";
/// The job's scratch directory on its node.
pub const SCRATCH: &str = "$AZ_BATCHAI_JOB_TEMP_DIR";
/// The directory of a storage that has a private directory of archives for each user.
pub const CONTEXTS: &str = ".trainyard/contexts";
/// See `JobContext.import_hook`.
pub const IMPORT_HOOK: &str = ".trainyard-python";
const OUTPUT_MOUNT: &str = "trainyard-output";
const CONTEXT_MOUNT: &str = "trainyard-context";
/// The working directory with a context: a directory, or a link to the one on the storage.
const PLACE: &str = "$AZ_BATCHAI_JOB_TEMP/context";

/// Whether the job has anything to expand.
#[must_use]
pub fn names_storage(spec: &JobSpec) -> bool {
    spec.context.is_some() || !spec.output_storage.is_empty() || !spec.mounts.is_empty()
}

/// Whether the job leaves the storage of its output to the schedulers.
#[must_use]
pub fn has_default_output(spec: &JobSpec) -> bool {
    let has_logs = !spec.std_out_err_path_prefix.is_empty() || spec.slurm_settings.is_some();
    spec.output_storage == DEFAULT
        || spec.output_storage.is_empty() && (spec.context.is_some() || !has_logs)
}

/// The job's output directory with this ID.
#[must_use]
pub fn directory<'a>(spec: &'a JobSpec, id: &str) -> Option<&'a OutputDirectory> {
    spec.output_directories
        .iter()
        .find(|output| output.id.eq_ignore_ascii_case(id))
}

/// Whether a path is in the scratch directory, which stays on the node.
#[must_use]
pub fn is_on_node(path: &str) -> bool {
    path.trim_start_matches(['$', '{'])
        .starts_with("AZ_BATCHAI_JOB_TEMP")
}

/// The path of an archive on its storage.
#[must_use]
pub fn archive_path(user: &str, sha256: &str) -> String {
    format!("{CONTEXTS}/{user}/{sha256}.tar")
}

/// The expanded specification of a job, for its directories and variables.
#[must_use]
pub fn expanded(job: &Job) -> JobSpec {
    expand(job.spec.clone().unwrap_or_default(), None)
}

/// Only `context` remains, for the node: its `storage` is then the storage's path in the job.
/// Without the `workspace`, every storage is taken for a binding.
#[must_use]
pub fn expand(mut spec: JobSpec, workspace: Option<&Workspace>) -> JobSpec {
    let mount = |spec: &mut JobSpec, storage: &str, at: &str| {
        let is_bound = workspace.is_none_or(|workspace| {
            workspace
                .storage_bindings
                .iter()
                .any(|binding| binding.share == storage)
        });
        add_volume(spec, storage, is_bound, at.to_owned());
        format!("$AZ_BATCHAI_JOB_MOUNT_ROOT/{at}")
    };
    for (number, wanted) in (1..).zip(std::mem::take(&mut spec.mounts)) {
        let path = mount(&mut spec, &wanted.storage, wanted.path.trim_matches('/'));
        spec.input_directories.push(InputDirectory {
            id: format!("MOUNT_{number}"),
            path,
            mount_path: wanted.path,
        });
    }
    let output = std::mem::take(&mut spec.output_storage);
    let is_mounted = ![NONE, ""].contains(&&*output) && directory(&spec, OUTPUT).is_none();
    let root = is_mounted.then(|| mount(&mut spec, &output, OUTPUT_MOUNT));
    if !output.is_empty() {
        add_output(&mut spec, root.as_deref().unwrap_or(SCRATCH));
    }
    if let Some(mut context) = spec.context.take() {
        let root = root.filter(|_| context.storage == output);
        context.storage = root.unwrap_or_else(|| mount(&mut spec, &context.storage, CONTEXT_MOUNT));
        add_context(&mut spec, &mut context);
        spec.context = Some(context);
    }
    spec
}

fn add_volume(spec: &mut JobSpec, storage: &str, is_bound: bool, relative_mount_path: String) {
    let volumes = spec.mount_volumes.get_or_insert_default();
    if is_bound {
        let (account, name) = storage.split_once('/').unwrap_or(("", storage));
        volumes
            .azure_blob_file_systems
            .push(AzureBlobFileSystemReference {
                account_name: account.to_owned(),
                container_name: name.to_owned(),
                relative_mount_path,
                ..Default::default()
            });
    } else {
        let id = storage.to_owned();
        volumes.file_servers.push(FileServerReference {
            file_server: Some(ResourceId { id }),
            relative_mount_path,
            ..Default::default()
        });
    }
}

/// A job's own output directory `output` takes precedence.
fn add_output(spec: &mut JobSpec, prefix: &str) {
    let output = directory(spec, OUTPUT).cloned();
    let output = output.unwrap_or_else(|| add_directory(spec, OUTPUT, prefix, "results"));
    if spec.std_out_err_path_prefix.is_empty() && spec.slurm_settings.is_none() {
        spec.std_out_err_path_prefix = output.path_prefix;
    }
    let own = variable(
        "TRAINYARD_OUTPUT",
        format!("$AZ_BATCHAI_OUTPUT_{}", output.id),
    );
    let variables = &mut spec.environment_variables;
    if variables.iter().all(|variable| variable.name != own.name) {
        // First, so that the job's other variables can refer to it.
        variables.insert(0, own);
    }
}

fn add_directory(spec: &mut JobSpec, id: &str, prefix: &str, suffix: &str) -> OutputDirectory {
    let added = OutputDirectory {
        id: id.to_owned(),
        path_prefix: prefix.to_owned(),
        path_suffix: suffix.to_owned(),
    };
    spec.output_directories.push(added.clone());
    added
}

fn add_context(spec: &mut JobSpec, context: &mut JobContext) {
    let prefix = directory(spec, OUTPUT)
        .map_or(SCRATCH, |output| &output.path_prefix)
        .to_owned();
    if is_on_node(&prefix) || directory(spec, WORKDIR).is_some() {
        context.set_unpack_on(UnpackPlace::Node);
    }
    let place = if context.unpack_on() == UnpackPlace::Node {
        PLACE.to_owned()
    } else {
        add_directory(spec, WORKDIR, &prefix, "context");
        format!("$AZ_BATCHAI_OUTPUT_{WORKDIR}")
    };
    PLACE.clone_into(&mut spec.working_directory);
    let mut own = vec![
        variable("TRAINYARD_CONTEXT", place),
        variable(
            "TRAINYARD_CONTEXT_SOURCE",
            context.directory.replace('$', "\\$"),
        ),
    ];
    if !context.git_commit.is_empty() {
        own.push(variable("TRAINYARD_GIT_COMMIT", &context.git_commit));
        own.push(variable("TRAINYARD_GIT_DIRTY", u8::from(context.git_dirty)));
    }
    let variables = &mut spec.environment_variables;
    variables.retain(|given| own.iter().all(|variable| variable.name != given.name));
    variables.splice(..0, own);
    if context.import_hook {
        let hook = format!("$TRAINYARD_CONTEXT/../{IMPORT_HOOK}:");
        match variables
            .iter_mut()
            .rfind(|variable| variable.name == "PYTHONPATH")
        {
            Some(given) => given.value.insert_str(0, &hook),
            None => variables.push(variable("PYTHONPATH", format!("{hook}$PYTHONPATH"))),
        }
    }
}

fn variable(name: &str, value: impl ToString) -> EnvironmentVariable {
    EnvironmentVariable {
        name: name.to_owned(),
        value: value.to_string(),
    }
}
