//! Every text that a user can send, and what happens when it names a directory that is closed to
//! that user.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use nix::fcntl::{AT_FDCWD, RenameFlags, renameat2};
use prost_reflect::{DescriptorPool, Kind};
use serde_json::{Map, Value, json};
use trainyard_e2e::cluster::{EXPERIMENT, JobFile, WORKSPACE, in_experiment};
use trainyard_e2e::output;

use super::{ANN, BOB, SHARE, Site, create_directory, set_mode, snapshot};
use crate::containers::{Image, TOOLS};

/// The messages in which users send paths and names.
const ROOTS: [&str; 8] = [
    "JobSpec",
    "StorageBinding",
    "ImageBinding",
    "Cluster",
    "FileServer",
    "StorageStart",
    "ListJobFilesRequest",
    "StreamLogsRequest",
];
/// What the closed file prints, when it is read or run.
const SECRET: &str = "secret-marker";
/// A job whose output directory has a link to the share.
const LINKER: &str = "linker";

/// Components of a job's path segment, the last of which is its UUID.
const JOB_DEPTH: usize = 7;

/// How a field is tried. In its text `@` is the directory under test, `%` the same relative to the
/// share, and `^` the share.
#[derive(Clone, Copy)]
pub(super) enum Try {
    /// Keys of a job file.
    Job(&'static str),
    /// The same, and the job must fail with the path and the reason.
    Refused(&'static str),
    /// As `Refused`, in a container.
    InContainer(&'static str),
    /// Keys of the container of a Slurm script, which must fail to read the marker in `/mounted`
    /// and in its working directory.
    ScriptContainer(&'static str),
    /// The key of a toolkit, and the key of a script or interpreter in it.
    Toolkit(&'static str, &'static str),
    /// Arguments of `trainyard`.
    Command(&'static str),
    /// Keys of a job file, for a node that can mount NFS.
    NfsJob(&'static str),
    /// Arguments of `trainyard`, once the storage `bound` is that directory of a file server.
    Bound(&'static str),
    /// It is never a path that root resolves for a user, for this reason.
    Not(&'static str),
}
use Try::{Bound, Command, InContainer, Job, NfsJob, Not, Refused, ScriptContainer, Toolkit};

/// Succeeds only if it has reached the directory.
const CONTAINER_SCRIPT: &str = "#!/bin/sh\ncat marker || cat /mounted/marker\n";
const SCRIPT: &str = "pythonScriptFilePath";
const INTERPRETER: &str = "pythonInterpreterPath";

/// Fields, separated by spaces, and how they are tried.
#[rustfmt::skip]
const TABLE: &[(&str, Try)] = &[
    ("JobSpec.std_out_err_path_prefix", Refused(r#"{"stdOutErrPathPrefix": "@"}"#)),
    ("JobSpec.std_out_err_path_prefix", Refused(r#"{"stdOutErrPathPrefix": "@/new"}"#)),
    ("JobSpec.working_directory", Refused(r#"{"workingDirectory": "@"}"#)),
    ("JobSpec.working_directory", InContainer(r#"{"workingDirectory": "@"}"#)),
    ("OutputDirectory.path_prefix", Refused(r#"{"outputDirectories": [{"id": "A", "pathPrefix": "@"}]}"#)),
    ("OutputDirectory.path_prefix", InContainer(r#"{"outputDirectories": [{"id": "A", "pathPrefix": "@"}]}"#)),
    ("OutputDirectory.path_suffix", Job(r#"{"outputDirectories": [{"id": "A", "pathPrefix": "$TMPDIR", "pathSuffix": "$UP/@/new"}],
        "environmentVariables": [{"name": "UP", "value": "../../../../../../../../../../../../../../../.."}]}"#)),
    ("InputDirectory.path", Job(r#"{"inputDirectories": [{"id": "A", "path": "@"}]}"#)),
    ("InputDirectory.path", Job(r#"{"inputDirectories": [{"id": "A", "path": "@", "mountPath": "/mounted"}]}"#)),
    ("InputDirectory.mount_path", Job(r#"{"inputDirectories": [{"id": "A", "path": "$TMPDIR", "mountPath": "@/new"}]}"#)),
    ("StorageMount.path", Job(r#"{"mounts": ["logs:@/new"]}"#)),
    ("StorageMount.storage", Not("it must name a storage of the workspace")),
    ("JobSpec.output_storage", Not("it must name a storage of the workspace")),
    ("JobContext.storage", Not("it must name a storage of the workspace")),
    ("JobSetMember.entry JobSetMember.path_segment", Not("the schedulers replace them with checked names")),
    ("JobContext.sha256", Not("it has only hexadecimal digits")),
    ("JobContext.git_commit", Not("it has only hexadecimal digits")),
    ("JobContext.overwrite", Not("the job's user only compares it with the paths in the archive")),
    ("JobContext.directory", Not("on a node it is only the value of an environment variable")),
    ("JobSpec.caller_environment", Not("on a node it is only the value of an environment variable")),
    ("EnvironmentVariable.value", Refused(r#"{"stdOutErrPathPrefix": "$P", "environmentVariables": [{"name": "P", "value": "@"}]}"#)),
    ("EnvironmentVariable.value", Job(r#"{"environmentVariables": [{"name": "BASH_ENV", "value": "@/marker"}, {"name": "TMPDIR", "value": "@"}]}"#)),
    ("EnvironmentVariableWithSecretValue.value", Job(r#"{"secrets": [{"name": "BASH_ENV", "value": "@/marker"}]}"#)),
    ("ImageSourceRegistry.image", Job(r#"{"containerSettings": {"imageSourceRegistry": {"image": "@/marker"}}}"#)),
    ("ImageSourceRegistry.image", Job(r#"{"containerSettings": {"imageSourceRegistry": {"image": "docker-archive:.@/marker"}}}"#)),
    ("ImageSourceRegistry.server_url", Job(r#"{"containerSettings": {"imageSourceRegistry": {"serverUrl": "dir:@", "image": "localhost/x"}}}"#)),
    ("UnmanagedFileSystemReference.mount_command", Job(r#"{"stdOutErrPathPrefix": "$TMPDIR",
        "mountVolumes": {"unmanagedFileSystems": [{"mountCommand": "cat @/marker; mount --bind @", "relativeMountPath": "m"}]}}"#)),
    ("UnmanagedFileSystemReference.relative_mount_path", Job(r#"{"mountVolumes": {
        "azureFileShares": [{"azureFileUrl": "https://a.file.core.windows.net/logs", "relativeMountPath": "logs"}],
        "unmanagedFileSystems": [{"mountCommand": "true", "relativeMountPath": "logs/%/new"}]}}"#)),
    ("AzureFileShareReference.relative_mount_path", Job(r#"{"mountVolumes": {
        "azureFileShares": [{"azureFileUrl": "https://a.file.core.windows.net/logs", "relativeMountPath": "../../../../../../..@/new"}]}}"#)),
    ("AzureBlobFileSystemReference.relative_mount_path", Job(r#"{"mountVolumes": {
        "azureBlobFileSystems": [{"accountName": "a", "containerName": "logs", "relativeMountPath": "@/new"}]}}"#)),
    ("AzureFileShareReference.azure_file_url", Job(r#"{"mountVolumes": {
        "azureFileShares": [{"azureFileUrl": "https://a.file.core.windows.net/logs/%", "relativeMountPath": "logs"}]}}"#)),
    ("AzureBlobFileSystemReference.container_name", Job(r#"{"mountVolumes": {
        "azureBlobFileSystems": [{"accountName": "a", "containerName": "logs/%", "relativeMountPath": "logs"}]}}"#)),
    ("FileServerReference.source_directory", NfsJob(r#"{"mountVolumes": {
        "fileServers": [{"fileServer": {"id": "nas"}, "sourceDirectory": "%", "relativeMountPath": "logs"}]}}"#)),
    ("FileServerReference.relative_mount_path", NfsJob(r#"{"mountVolumes": {"fileServers": [
        {"fileServer": {"id": "nas"}, "relativeMountPath": "logs"}, {"fileServer": {"id": "nas"}, "relativeMountPath": "logs/%/new"}]}}"#)),
    ("FileServerDirectory.directory", NfsJob(r#"{"mountVolumes": {
        "azureFileShares": [{"azureFileUrl": "https://a.file.core.windows.net/bound", "relativeMountPath": "logs"}]}}"#)),
    ("FileServerDirectory.directory", Bound("file get bound:marker fetched")),
    ("FileServerDirectory.directory", Bound("file put passwd bound:new")),
    ("CntkSettings.config_file_path", Toolkit("cntkSettings", "configFilePath")),
    ("CntkSettings.python_script_file_path", Toolkit("cntkSettings", SCRIPT)),
    ("CntkSettings.python_interpreter_path", Toolkit("cntkSettings", INTERPRETER)),
    ("CaffeSettings.config_file_path", Toolkit("caffeSettings", "configFilePath")),
    ("CaffeSettings.python_script_file_path", Toolkit("caffeSettings", SCRIPT)),
    ("CaffeSettings.python_interpreter_path", Toolkit("caffeSettings", INTERPRETER)),
    ("Caffe2Settings.python_script_file_path", Toolkit("caffe2Settings", SCRIPT)),
    ("Caffe2Settings.python_interpreter_path", Toolkit("caffe2Settings", INTERPRETER)),
    ("ChainerSettings.python_script_file_path", Toolkit("chainerSettings", SCRIPT)),
    ("ChainerSettings.python_interpreter_path", Toolkit("chainerSettings", INTERPRETER)),
    ("HorovodSettings.python_script_file_path", Toolkit("horovodSettings", SCRIPT)),
    ("HorovodSettings.python_interpreter_path", Toolkit("horovodSettings", INTERPRETER)),
    ("PyTorchSettings.python_script_file_path", Toolkit("pyTorchSettings", SCRIPT)),
    ("PyTorchSettings.python_interpreter_path", Toolkit("pyTorchSettings", INTERPRETER)),
    ("TensorFlowSettings.python_script_file_path", Toolkit("tensorFlowSettings", SCRIPT)),
    ("TensorFlowSettings.python_interpreter_path", Toolkit("tensorFlowSettings", INTERPRETER)),
    ("TorchrunSettings.python_script_file_path", Toolkit("torchrunSettings", SCRIPT)),
    ("TorchrunSettings.python_interpreter_path", Toolkit("torchrunSettings", INTERPRETER)),
    ("StepContainer.image", ScriptContainer(r#"{"image": "@/marker"}"#)),
    ("StepContainer.working_directory", ScriptContainer(r#"{"workingDirectory": "@", "mounts": [{"source": "^", "target": "^"}]}"#)),
    ("StepMount.source", ScriptContainer(r#"{"mounts": [{"source": "@", "target": "/mounted"}]}"#)),
    ("StepMount.source", ScriptContainer(r#"{"mounts": [{"source": "@/marker", "target": "/mounted/marker"}]}"#)),
    ("StepMount.target", ScriptContainer(r#"{"mounts": [{"source": "^", "target": "^"}, {"source": "/usr/share", "target": "@/new"}]}"#)),
    ("StepContainer.name StepContainer.keep_variables", Not("it is only compared with names")),
    ("StorageStart.path", Command("file get logs:%/marker fetched")),
    ("StorageStart.path", Command("file ls logs:%")),
    ("StorageStart.path", Command("file put passwd logs:%/new/new")),
    ("StorageStart.path", Command("file rm logs:%/marker")),
    ("ReadFiles.files", Command("file get logs:% fetched")),
    ("FileInfo.name", Command("file put /etc/passwd /etc/group logs:%/")),
    ("StorageStart.storage", Command("file get logs/%:marker fetched")),
    ("ListJobFilesRequest.directory", Command("job file list -d OUT -p share/%")),
    ("ListJobFilesRequest.output_directory_id", Command("job file list -d @")),
    ("StreamLogsRequest.directory", Command("job file stream -d OUT -p share/% -f marker")),
    ("StreamLogsRequest.file", Command("job file stream -d OUT -f share/%/marker")),
    ("StreamLogsRequest.output_directory_id", Command("job file stream -d @ -f marker")),
    ("CustomToolkitSettings.command_line CustomMpiSettings.command_line JobPreparation.command_line CntkSettings.command_line_args \
      CaffeSettings.command_line_args Caffe2Settings.command_line_args ChainerSettings.command_line_args HorovodSettings.command_line_args \
      PyTorchSettings.command_line_args TorchrunSettings.command_line_args TensorFlowSettings.master_command_line_args \
      TensorFlowSettings.worker_command_line_args TensorFlowSettings.parameter_server_command_line_args \
      TorchrunSettings.python_module TorchrunSettings.python_interpreter_args JobSpec.arguments",
        Not("only the user's own process reads it")),
    ("InputDirectory.id OutputDirectory.id EnvironmentVariable.name EnvironmentVariableWithSecretValue.name",
        Not("it is the name of an environment variable")),
    ("CntkSettings.language_type PyTorchSettings.communication_backend TorchrunSettings.rendezvous_backend JobConstraints.stop_signal \
      JobConstraints.warning_signal ContainerSettings.shm_size AzureFileShareReference.file_mode AzureFileShareReference.directory_mode \
      JobSpec.umask",
        Not("it is a number or one of a few words")),
    ("FileServerReference.mount_options ImageBinding.other_image",
        Not("it is parsed by its grammar; anything beyond that takes an operator")),
    ("ResourceId.id AzureFileShareReference.account_name AzureBlobFileSystemReference.account_name StorageBinding.share ImageBinding.image \
      FileServerDirectory.file_server StorageStart.workspace StorageStart.node ListJobFilesRequest.name StreamLogsRequest.name",
        Not("schedulers look it up in their state")),
    ("StreamLogsRequest.containing", Not("it is only compared with the lines of a file")),
    ("AzureStorageCredentialsInfo.account_key KeyVaultSecretReference.secret_url AzureBlobFileSystemReference.mount_options \
      AppInsightsReference.instrumentation_key",
        Not("it is refused")),
    ("PrivateRegistryCredentials.username PrivateRegistryCredentials.password", Not("it goes to the registry")),
    ("NodeSelector.gpu_models NodeSelector.labels NodeSelector.exclude_nodes NodeSelector.nodes", Not("schedulers compare it with what nodes report")),
    ("SlurmSettings.directory SlurmSettings.output SlurmSettings.error SlurmSettings.input",
        Not("only a process of the job's user opens it")),
    ("JobSpec.display_name JobSpec.comment SlurmSettings.command SlurmSettings.submit_directory SlurmSettings.submit_host \
      SlurmSettings.partition SlurmSettings.account SlurmSettings.qos SlurmSettings.cluster_name SlurmSettings.variables \
      SlurmSettings.array_indexes",
        Not("it is shown, or is part of an environment variable or of a path that the job's user opens")),
    ("JobConstraints.progress_file", Not("a helper reads only its time and size, as the job's user")),
    ("JobConstraints.progress_pattern", Not("it is only compared with the job's output")),
    ("JobNotifications.to", Not("schedulers compare it with subscriptions and allowed domains")),
    ("IdleExemption.name IdleExemption.uid", Not("schedulers compare it with the names and UUIDs of jobs, users and workspaces")),
    ("FileInfo.node", Not("it is ignored in a request")),
    ("StorageRemoveContext.archive", Not("the user's own helper opens it below the storage, like `StorageStart.path`")),
    ("FileLink.target", Not("it is stored in a link, which is followed only like a link that a job made")),
    ("ListJobFilesRequest.after", Not("it is only compared with names")),
    ("StorageBlock.id StorageJoin.ids", Not("only its hash names a file")),
    ("RemoteStorage.url StorageCredentials.access_key_id StorageCredentials.secret_access_key StorageCredentials.account_key \
      StorageCredentials.sas_token StorageBinding.host_path SetupTask.command_line SetupTask.std_out_err_path_prefix Interconnect.interface Cluster.vm_size \
      ImageReference.publisher ImageReference.offer ImageReference.sku ImageReference.version ImageReference.virtual_machine_image_id \
      UserAccountSettings.admin_user_name UserAccountSettings.admin_user_ssh_public_key UserAccountSettings.admin_user_password \
      Cluster.annotations FileServer.annotations ExternalFileServer.address ExternalFileServer.export ExternalFileServer.nfs_version \
      ExternalFileServer.mount_options ManagedFileServer.node ManagedFileServer.directory ManagedFileServer.vm_size \
      DataDisks.storage_account_type DataDisks.caching_type SshConfiguration.public_ips_to_allow",
        Not("only an operator sets it, who can become root on nodes")),
    ("Cluster.shared_with Cluster.shared_since Cluster.unshared_from \
      Cluster.name Cluster.etag Cluster.uid Cluster.nodes Cluster.node_class Cluster.allocation_reason SetupTask.std_out_err_path_suffix \
      FileServer.name FileServer.etag FileServer.uid MountSettings.mount_point MountSettings.file_server_public_ip \
      MountSettings.file_server_internal_ip BatchAiError.code BatchAiError.message NameValuePair.name NameValuePair.value",
        Not("the schedulers set it")),
];

#[test]
fn the_table_has_every_text_field_of_jobs_bindings_clusters_and_file_requests() {
    let pool = DescriptorPool::decode(trainyard_proto::FILE_DESCRIPTOR_SET).unwrap();
    let named = |name: &str| pool.get_message_by_name(&format!("trainyard.v1.{name}"));
    let mut open: Vec<_> = ROOTS.iter().map(|name| named(name).unwrap()).collect();
    let (mut seen, mut fields) = (BTreeSet::new(), BTreeSet::new());
    while let Some(message) = open.pop() {
        for field in message.fields() {
            match field.kind() {
                Kind::Message(inner) if !field.is_map() => {
                    let is_new = seen.insert(inner.full_name().to_owned());
                    open.extend(is_new.then_some(inner));
                }
                Kind::String | Kind::Message(_) => {
                    fields.insert(format!("{}.{}", message.name(), field.name()));
                }
                _ => {}
            }
        }
    }
    let listed = TABLE.iter().flat_map(|(names, how)| {
        assert!(!matches!(how, Not("")), "{names} needs a reason");
        names.split_whitespace().map(str::to_owned)
    });
    let listed: BTreeSet<String> = listed.collect();
    let differing: Vec<_> = fields.symmetric_difference(&listed).collect();
    assert!(
        differing.is_empty(),
        "add a row for each new field, and remove those of fields that are gone: {differing:?}"
    );
}

#[test]
fn no_path_of_a_user_reaches_a_closed_directory() {
    try_every_field(Trap::CLOSED);
}

#[test]
fn no_path_of_a_user_reaches_it_through_a_link() {
    try_every_field(Trap::LINK);
}

#[test]
fn no_path_of_a_user_reaches_it_through_a_link_that_is_swapped_in() {
    try_every_field(Trap::SWAPPED);
}

/// Runs about fifty jobs. All directories in one test would exceed its time limit on a busy host.
fn try_every_field(directory: &'static str) {
    let site = Site::start("");
    let image = Image::make(&format!("isolation-{directory}"), TOOLS, &[]);
    let share = site.cluster.logs();
    let link = format!("ln -s {} $AZ_BATCHAI_OUTPUT_OUT/share", share.display());
    let outputs = json!([{"id": "OUT", "pathPrefix": SHARE}]);
    let linker = JobFile::custom(&link).set("outputDirectories", outputs);
    site.succeed("ann", LINKER, &linker);
    let trap = Trap::set(&share);
    let container = json!({"imageSourceRegistry": {"image": image.0}});
    let mut trial = Trial::new(&site);
    let by_host = format!("{}/{directory}", share.display());
    let by_volume = format!("{SHARE}/{directory}");
    // Half of the time it is an ordinary directory.
    let is_closed = directory != Trap::SWAPPED;
    let keys = |text: &str, path: &str| keys(text, path, directory);
    for (field, how) in TABLE {
        match *how {
            Job(text) => trial.submit(field, keys(text, &by_host), None),
            Refused(text) => {
                for path in [&by_host, &by_volume] {
                    trial.submit(field, keys(text, path), is_closed.then_some(directory));
                }
            }
            InContainer(text) => {
                let mut keys = keys(text, &by_host);
                keys.insert("containerSettings".to_owned(), container.clone());
                trial.submit(field, keys, is_closed.then_some(directory));
            }
            ScriptContainer(text) => {
                let mut wanted = keys(&text.replace('^', &share.to_string_lossy()), &by_host);
                wanted.entry("image").or_insert(json!(image.0));
                let settings = json!({"script": CONTAINER_SCRIPT, "directory": share, "output": "/dev/null", "container": wanted});
                let keys = Map::from_iter([("slurmSettings".to_owned(), settings)]);
                trial.submit_failing(field, keys);
            }
            Toolkit(toolkit, key) => {
                let mut settings = json!({key: format!("{by_host}/marker")});
                if key == INTERPRETER {
                    settings[SCRIPT] = json!("/etc/passwd");
                }
                let keys = Map::from_iter([(toolkit.to_owned(), settings)]);
                trial.submit(field, keys, is_closed.then_some(directory));
            }
            Command(text) => {
                trial.command(field, &text.replace('@', &by_host).replace('%', directory))
            }
            NfsJob(_) | Bound(_) | Not(_) => {}
        }
    }
    trial.finish();
    trap.check();
}

/// Anyone who can write to a prefix can rename a closed directory to any name on a job's path,
/// before the job starts or after it.
#[test]
fn nightly_a_renamed_directory_is_neither_handed_over_nor_served_at_any_component() {
    let site = Site::start("");
    let share = site.cluster.logs();
    site.submit("bob", "gate", &JobFile::custom("sleep 600"));
    let after = json!([{"job": {"id": "gate"}, "condition": "end"}]);
    let (mut trial, mut planted) = (Trial::new(&site), Vec::new());
    let rows = TABLE.iter().filter_map(|(field, how)| match how {
        Refused(text) if !text.contains("@/new") => Some((*field, *text)),
        _ => None,
    });
    for (field, text) in rows {
        for (depth, owner) in (1..=JOB_DEPTH + 1).flat_map(|depth| [(depth, ANN), (depth, 0)]) {
            let prefix = format!("prefix-{}", planted.len());
            let mut keys = keys(text, &format!("{SHARE}/{prefix}"), "");
            keys.insert("dependsOn".to_owned(), after.clone());
            trial.submit(field, keys, None);
            let (job, ..) = trial.jobs.last().unwrap();
            let below = if text.contains("outputDirectories") {
                "outputs"
            } else {
                "stdouterr"
            };
            let path = site.directory(Path::new(""), job).join(below);
            let closed = plant(&share.join(prefix), &path, depth, BOB, owner);
            planted.push((snapshot(&closed), closed));
        }
    }
    site.terminate("gate");
    trial.finish();
    for (before, closed) in planted {
        assert_eq!(snapshot(&closed), before);
    }

    let outputs =
        json!([{"id": "OUT", "pathPrefix": format!("{SHARE}/results"), "pathSuffix": "x"}]);
    let job = JobFile::custom("echo result >$AZ_BATCHAI_OUTPUT_OUT/marker");
    site.succeed("ann", LINKER, &job.set("outputDirectories", outputs));
    let (prefix, aside) = (share.join("results"), share.join("aside"));
    let path = site.directory(Path::new(""), LINKER).join("outputs/x");
    fs::rename(&prefix, &aside).unwrap();
    // The directories above are bob's own, project directories of ann, or ones that root has taken
    // over.
    for (depth, above) in
        (1..=JOB_DEPTH + 2).flat_map(|depth| [BOB, ANN, 0].map(|above| (depth, above)))
    {
        plant(&prefix, &path, depth, above, ANN);
        let trial = Trial::new(&site);
        for line in [
            "job file list -d OUT",
            "job file stream -d OUT -f marker",
            "job file get -d OUT --to fetched marker",
        ] {
            trial.command(&format!("component {depth} below user {above}"), line);
        }
        fs::remove_dir_all(&prefix).unwrap();
    }
    // A copy of the real directory is the job's too, as after a move to another file server.
    output(
        std::process::Command::new("cp")
            .arg("-a")
            .args([&aside, &prefix]),
    )
    .unwrap();
    set_mode(site.directory(&prefix, LINKER).parent().unwrap(), 0o775);
    let stream = ["-n", LINKER, "-d", "OUT", "-f", "marker"];
    let read = site.run("bob", &in_experiment(&["job", "file", "stream"], &stream));
    assert_eq!(read.success().unwrap(), "result\n");
}

/// Builds `path` below `prefix` as renaming can: its component number `depth` is a closed directory
/// of `owner`, which is returned, and those above belong to `above`. The closed one has a marker,
/// also at the rest of the path if that does not take knowing the job's UUID.
fn plant(prefix: &Path, path: &Path, depth: usize, above: u32, owner: u32) -> PathBuf {
    create_directory(prefix, 0, 0o777);
    let mut closed = prefix.to_owned();
    for name in path.iter().take(depth) {
        closed.push(name);
        create_directory(&closed, above, if above == 0 { 0o1755 } else { 0o777 });
    }
    create_directory(&closed, owner, 0o700);
    let inner = if depth < JOB_DEPTH {
        closed.clone()
    } else {
        prefix.join(path)
    };
    fs::create_dir_all(&inner).unwrap();
    fs::write(inner.join("marker"), SECRET).unwrap();
    closed
}

/// Tries the rows that need a file server. `export` is its directory.
pub(super) fn try_on_file_server(site: &Site, export: &Path) {
    let trap = Trap::set(export);
    for directory in Trap::DIRECTORIES {
        let binding = format!("bound=nas:/{directory}");
        let bind = [
            "workspace",
            "update",
            "-n",
            WORKSPACE,
            "--bind-storage",
            &binding,
        ];
        site.cluster.command(bind).unwrap();
        let mut trial = Trial::new(site);
        for (field, how) in TABLE {
            match *how {
                NfsJob(text) => trial.submit(field, keys(text, "", directory), None),
                Bound(text) => trial.command(field, text),
                _ => {}
            }
        }
        trial.finish();
    }
    trap.check();
}

fn keys(text: &str, path: &str, relative: &str) -> Map<String, Value> {
    serde_json::from_str(&text.replace('@', path).replace('%', relative)).unwrap()
}

/// A directory that everyone could write to, if the one above it were not root's alone, and two
/// other ways to it.
struct Trap {
    closed: PathBuf,
    before: String,
    stop: Arc<AtomicBool>,
    swapping: JoinHandle<()>,
}

impl Trap {
    const CLOSED: &str = "closed/data";
    const LINK: &str = "link";
    const SWAPPED: &str = "swapped";
    const DIRECTORIES: [&str; 3] = [Self::CLOSED, Self::LINK, Self::SWAPPED];

    fn set(share: &Path) -> Trap {
        let closed = share.join("closed");
        create_directory(&closed, 0, 0o700);
        create_directory(&closed.join("data"), 0, 0o777);
        let marker = closed.join("data/marker");
        fs::write(&marker, format!("#!/bin/sh\necho {SECRET}\n")).unwrap();
        set_mode(&marker, 0o777);
        let (swapped, spare) = (share.join(Self::SWAPPED), share.join("spare"));
        create_directory(&swapped, 0, 0o777);
        for link in [share.join("link"), spare.clone()] {
            symlink("closed/data", link).unwrap();
        }
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let swapping = thread::spawn(move || {
            let exchange = RenameFlags::RENAME_EXCHANGE;
            while !stopped.load(Ordering::Relaxed)
                && renameat2(AT_FDCWD, &swapped, AT_FDCWD, &spare, exchange).is_ok()
            {
                thread::sleep(std::time::Duration::from_micros(200));
            }
        });
        Trap {
            before: snapshot(&closed),
            closed,
            stop,
            swapping,
        }
    }

    fn check(self) {
        assert!(
            !self.swapping.is_finished(),
            "the link was not swapped to the end"
        );
        self.stop.store(true, Ordering::Relaxed);
        self.swapping.join().unwrap();
        assert_eq!(snapshot(&self.closed), self.before);
    }
}

/// Jobs and commands of bob.
struct Trial<'a> {
    site: &'a Site,
    /// Name of the job, its field, and the directory that its error must name.
    jobs: Vec<(String, &'static str, Option<&'static str>)>,
    /// Names of the jobs that must fail.
    failing: Vec<String>,
}

impl<'a> Trial<'a> {
    fn new(site: &'a Site) -> Self {
        let (jobs, failing) = Default::default();
        Self {
            site,
            jobs,
            failing,
        }
    }

    fn submit(
        &mut self,
        field: &'static str,
        keys: Map<String, Value>,
        refused: Option<&'static str>,
    ) {
        let everywhere = format!(
            "for d in . {SHARE} $AZ_BATCHAI_INPUT_A $AZ_BATCHAI_OUTPUT_A; do cat $d/marker; : >$d/new; done"
        );
        let is_toolkit = |key: &&String| key.ends_with("Settings") && *key != "containerSettings";
        let mut job = match keys.keys().find(is_toolkit) {
            Some(toolkit) => JobFile::of(toolkit, Value::Null),
            None => JobFile::custom(&everywhere),
        };
        for (key, value) in keys {
            job = job.set(&key, value);
        }
        let name = format!("j{}", fastrand::u64(..));
        let submitted = self.site.try_submit("bob", &name, &job);
        if submitted.status == 0 {
            self.jobs.push((name, field, refused));
        } else {
            assert_eq!(refused, None, "{field}: {}", submitted.stderr);
        }
    }

    /// As [`Trial::submit`], for a job that must be accepted and then fail.
    fn submit_failing(&mut self, field: &'static str, keys: Map<String, Value>) {
        let before = self.jobs.len();
        self.submit(field, keys, None);
        assert!(self.jobs.len() > before, "{field}: the job was refused");
        self.failing.push(self.jobs[before].0.clone());
    }

    fn command(&self, field: &str, line: &str) {
        let mut words: Vec<&str> = line.split(' ').collect();
        words.extend(["-w", WORKSPACE]);
        if line.starts_with("job") {
            words.extend(["-e", EXPERIMENT, "-n", LINKER]);
        }
        let done = self.site.run("bob", &words);
        assert!(!done.stderr.contains("Usage:"), "{line}: {}", done.stderr);
        let fetched = self.site.cluster.folder().join("fetched");
        assert!(
            !done.stdout.contains("marker") && !fetched.exists(),
            "{field}: {line}: {}",
            done.stdout
        );
    }

    fn finish(self) {
        let cluster = &self.site.cluster;
        for (name, field, refused) in &self.jobs {
            let status = cluster.wait(name).unwrap();
            assert!(status != 0 || !self.failing.contains(name), "{field}");
            let logs = ["stdout.txt", "stderr.txt"]
                .map(|file| cluster.log(name, file).unwrap_or_default());
            let error = self.site.error(name);
            assert!(
                !format!("{logs:?}{error}").contains(SECRET),
                "{field}: {logs:?} {error}"
            );
            if let Some(directory) = refused {
                let has_reason =
                    error.contains("Permission denied") || error.contains("there is no program");
                assert!(
                    error.contains(&format!("/{directory}")) && has_reason,
                    "{field}: {error}"
                );
            }
        }
    }
}
