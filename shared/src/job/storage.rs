//! Expands a job's `context`, `outputStorage` and `mounts` to volumes, directories and variables.
//! The job is stored as it was submitted, and expanded on the way to its nodes. Clients get it
//! with [its directories](show_directories).
//!
//! ```text
//! STORAGE/.trainyard/contexts/USER/SHA256.tar
//! STORAGE/workspaces/W/experiments/E/jobs/J/UUID/stdouterr/         the logs
//!                                                outputs/results/   $TRAINYARD_OUTPUT, ID `output`
//!                                                outputs/context/   working directory, ID `workdir`
//!                                                outputs/.context/  which node unpacks
//! ```
//!
//! The jobs of a set have their own logs and the set's `outputs`, in which each has its context
//! below `jobs/NAME`.

use trainyard_proto::v1::{
    AzureBlobFileSystemReference, EnvironmentVariable, FileServerReference, InputDirectory, Job,
    JobContext, JobSpec, OutputDirectory, ResourceId, UnpackPlace, Workspace,
};

use super::files::WORKDIR;
use super::set::member_id;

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
/// The directory beside a context in which nodes record its unpacking.
pub const CONTEXT_STATE: &str = ".context";
/// See `JobContext.import_hook`.
pub const IMPORT_HOOK: &str = ".trainyard-python";
const OUTPUT_VARIABLE: &str = "TRAINYARD_OUTPUT";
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

/// The path of the job's context below `outputs`.
#[must_use]
pub fn workdir_suffix(spec: &JobSpec) -> String {
    match &spec.set_member {
        Some(member) => format!("jobs/{}/context", member_id(&member.entry, member.replica)),
        None => "context".to_owned(),
    }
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
    for (number, wanted) in (1..).zip(std::mem::take(&mut spec.mounts)) {
        let path = mount(
            &mut spec,
            &wanted.storage,
            wanted.path.trim_matches('/'),
            workspace,
        );
        spec.input_directories.push(InputDirectory {
            id: format!("MOUNT_{number}"),
            path,
            mount_path: wanted.path,
        });
    }
    let output = std::mem::take(&mut spec.output_storage);
    let mut root = None;
    if !output.is_empty() {
        root = add_output(&mut spec, &output, workspace);
        add_output_variable(&mut spec);
    }
    if let Some(mut context) = spec.context.take() {
        let root = root.filter(|_| context.storage == output);
        context.storage =
            root.unwrap_or_else(|| mount(&mut spec, &context.storage, CONTEXT_MOUNT, workspace));
        add_context(&mut spec, &mut context);
        spec.context = Some(context);
    }
    spec
}

/// Adds the directories of a job's logs and results, and their volume, for programs that know
/// neither `outputStorage` nor `context`. Those fields stay, for the programs that do.
pub fn show_directories(spec: &mut JobSpec, workspace: Option<&Workspace>) {
    if spec.output_storage.is_empty() {
        return;
    }
    let storage = spec.output_storage.clone();
    add_output(spec, &storage, workspace);
    if let Some(place) = spec.context.as_ref().map(|context| context.unpack_on()) {
        add_workdir(spec, place);
    }
}

/// Undoes [`show_directories`], so that a job can be read, changed and submitted again.
pub fn hide_directories(spec: &mut JobSpec) {
    // Old data: clients once wrote the same directories themselves, together with this variable.
    let is_own =
        (spec.environment_variables.iter()).any(|variable| variable.name == OUTPUT_VARIABLE);
    let Some(output) = directory(spec, OUTPUT)
        .filter(|_| !spec.output_storage.is_empty())
        .cloned()
    else {
        return;
    };
    let prefix = &output.path_prefix;
    if spec.context.is_some() {
        let workdir = new_directory(WORKDIR, prefix, &workdir_suffix(spec));
        spec.output_directories.retain(|other| *other != workdir);
    }
    let is_added = [SCRATCH, &mount_path(OUTPUT_MOUNT)].contains(&&**prefix);
    if is_own || !is_added || output != new_directory(OUTPUT, prefix, "results") {
        return;
    }
    spec.output_directories.retain(|other| *other != output);
    if spec.std_out_err_path_prefix == *prefix && spec.slurm_settings.is_none() {
        spec.std_out_err_path_prefix.clear();
    }
    spec.mount_volumes.take_if(|volumes| {
        (volumes.azure_blob_file_systems)
            .retain(|volume| volume.relative_mount_path != OUTPUT_MOUNT);
        (volumes.file_servers).retain(|volume| volume.relative_mount_path != OUTPUT_MOUNT);
        *volumes == Default::default()
    });
}

fn mount_path(at: &str) -> String {
    format!("$AZ_BATCHAI_JOB_MOUNT_ROOT/{at}")
}

/// Adds a storage as a volume, and returns its path.
fn mount(spec: &mut JobSpec, storage: &str, at: &str, workspace: Option<&Workspace>) -> String {
    let is_bound = workspace.is_none_or(|workspace| {
        let mut bindings = workspace.storage_bindings.iter();
        bindings.any(|binding| binding.share == storage)
    });
    add_volume(spec, storage, is_bound, at.to_owned());
    mount_path(at)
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

/// A job's own output directory `output` takes precedence. Returns the storage's path, if it is
/// mounted.
fn add_output(spec: &mut JobSpec, storage: &str, workspace: Option<&Workspace>) -> Option<String> {
    let own = directory(spec, OUTPUT).map(|output| output.path_prefix.clone());
    let root =
        (storage != NONE && own.is_none()).then(|| mount(spec, storage, OUTPUT_MOUNT, workspace));
    let prefix = own.unwrap_or_else(|| {
        let prefix = root.as_deref().unwrap_or(SCRATCH);
        spec.output_directories
            .push(new_directory(OUTPUT, prefix, "results"));
        prefix.to_owned()
    });
    if spec.std_out_err_path_prefix.is_empty() && spec.slurm_settings.is_none() {
        spec.std_out_err_path_prefix = prefix;
    }
    root
}

fn add_output_variable(spec: &mut JobSpec) {
    let id = directory(spec, OUTPUT).map_or(OUTPUT, |output| &output.id);
    let own = variable(OUTPUT_VARIABLE, format!("$AZ_BATCHAI_OUTPUT_{id}"));
    let variables = &mut spec.environment_variables;
    if variables.iter().all(|variable| variable.name != own.name) {
        // First, so that the job's other variables can refer to it.
        variables.insert(0, own);
    }
}

fn new_directory(id: &str, prefix: &str, suffix: &str) -> OutputDirectory {
    OutputDirectory {
        id: id.to_owned(),
        path_prefix: prefix.to_owned(),
        path_suffix: suffix.to_owned(),
    }
}

/// Adds the working directory beside the output, unless it is on the node. Returns whether it did.
fn add_workdir(spec: &mut JobSpec, wanted: UnpackPlace) -> bool {
    let prefix = directory(spec, OUTPUT).map_or(SCRATCH, |output| &output.path_prefix);
    if wanted == UnpackPlace::Node || is_on_node(prefix) || directory(spec, WORKDIR).is_some() {
        return false;
    }
    let workdir = new_directory(WORKDIR, prefix, &workdir_suffix(spec));
    spec.output_directories.push(workdir);
    true
}

fn add_context(spec: &mut JobSpec, context: &mut JobContext) {
    let place = if add_workdir(spec, context.unpack_on()) {
        format!("$AZ_BATCHAI_OUTPUT_{WORKDIR}")
    } else {
        context.set_unpack_on(UnpackPlace::Node);
        PLACE.to_owned()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shown_job_has_its_real_directories_and_can_be_submitted_again() {
        let without_bindings = Workspace::default();
        for storage in [NONE, "data"] {
            for place in [None, Some(UnpackPlace::Node), Some(UnpackPlace::Storage)] {
                for (logs, workspace) in [("", None), ("/logs", Some(&without_bindings))] {
                    let mut stored = JobSpec::default();
                    storage.clone_into(&mut stored.output_storage);
                    logs.clone_into(&mut stored.std_out_err_path_prefix);
                    if let Some(place) = place {
                        stored.context.get_or_insert_default().set_unpack_on(place);
                    }
                    let (mut shown, real) = (stored.clone(), expand(stored.clone(), workspace));
                    show_directories(&mut shown, workspace);
                    // Clients that know the short form expand it again.
                    for seen in [&shown, &expand(shown.clone(), workspace)] {
                        assert_eq!(seen.output_directories, real.output_directories);
                        assert_eq!(seen.std_out_err_path_prefix, real.std_out_err_path_prefix);
                    }
                    hide_directories(&mut shown);
                    assert_eq!(shown, stored);
                }
            }
        }
    }
}
