//! Adds the output directory, and the working directory of `--context`, to a job. Pure.
//!
//! Everything is expressed in ordinary job file keys, so it also works with older schedulers and
//! agents.
//!
//! ```text
//! STORAGE/workspaces/W/experiments/E/jobs/J/UUID/stdouterr/          the logs
//!                                                outputs/results/    $TRAINYARD_OUTPUT, ID `output`
//!                                                outputs/context/    the working directory, ID `workdir`
//!                                                outputs/.context/   which node unpacks, and whether that is done
//! ```

use trainyard_proto::v1::{
    AzureFileShareReference, EnvironmentVariable, FileServerReference, JobPreparation, JobSpec,
    OutputDirectory, ResourceId,
};
pub(crate) use trainyard_shared::job::files::WORKDIR;

use super::storage::WorkspaceStorage;

/// ID of the output directory.
pub(crate) const OUTPUT: &str = "output";
/// The job's scratch directory on its node.
pub(crate) const SCRATCH: &str = "$AZ_BATCHAI_JOB_TEMP_DIR";
const VARIABLE: &str = "TRAINYARD_OUTPUT";
const OUTPUT_MOUNT: &str = "trainyard-output";
const CONTEXT_MOUNT: &str = "trainyard-context";
/// The working directory with a context: a directory, or a link to the one on the storage.
const PLACE: &str = "$AZ_BATCHAI_JOB_TEMP/context";
/// The job's own copy of the archive, which no other user can replace between the check and the
/// unpacking.
const COPY: &str = "$AZ_BATCHAI_JOB_TEMP/context.tar";

/// The directory in the archive that makes Python import from the context. It is moved out of the
/// working directory, next to it.
pub(crate) const IMPORT_HOOK: &str = ".trainyard-python";

/// An uploaded context.
pub(crate) struct StoredArchive<'a> {
    pub(crate) storage: &'a WorkspaceStorage,
    /// Path on the storage. It must be safe in a shell command.
    pub(crate) path: &'a str,
    /// SHA-256 in hexadecimal.
    pub(crate) digest: &'a str,
    pub(crate) size: u64,
    /// Whether it contains [`IMPORT_HOOK`].
    pub(crate) has_hook: bool,
}

/// The job's output directory with this ID.
pub(crate) fn directory<'a>(spec: &'a JobSpec, id: &str) -> Option<&'a OutputDirectory> {
    let mut directories = spec.output_directories.iter();
    directories.find(|it| it.id.eq_ignore_ascii_case(id))
}

/// Whether a path is in the scratch directory, which stays on the node.
pub(crate) fn is_on_node(path: &str) -> bool {
    let name = path.trim_start_matches(['$', '{']);
    name.starts_with("AZ_BATCHAI_JOB_TEMP")
}

/// Gives the job `$TRAINYARD_OUTPUT`, on `storage` or else on its node. If the job has an output
/// directory `output` already, that one is used. `moves_logs`: logs that would stay on the node go
/// to the storage too.
pub(super) fn add_output(spec: &mut JobSpec, storage: Option<&WorkspaceStorage>, moves_logs: bool) {
    let id = match directory(spec, OUTPUT) {
        Some(own) => own.id.clone(),
        None => {
            let path_prefix =
                storage.map_or(SCRATCH.to_owned(), |it| mount(spec, it, OUTPUT_MOUNT));
            if moves_logs && spec.std_out_err_path_prefix == SCRATCH {
                spec.std_out_err_path_prefix.clone_from(&path_prefix);
            }
            spec.output_directories.push(OutputDirectory {
                id: OUTPUT.to_owned(),
                path_prefix,
                path_suffix: "results".to_owned(),
            });
            OUTPUT.to_owned()
        }
    };
    let variables = &mut spec.environment_variables;
    if variables.iter().all(|it| it.name != VARIABLE) {
        // First, so that the job's other variables can refer to it.
        let variable = EnvironmentVariable {
            name: VARIABLE.to_owned(),
            value: format!("$AZ_BATCHAI_OUTPUT_{id}"),
        };
        variables.insert(0, variable);
    }
}

/// The path prefix under which a working directory lasts, if the job has one.
pub(crate) fn lasting_prefix(spec: &JobSpec) -> Option<String> {
    let prefix = &directory(spec, OUTPUT)?.path_prefix;
    (!is_on_node(prefix) && directory(spec, WORKDIR).is_none()).then(|| prefix.clone())
}

/// Makes the context the job's working directory: under `prefix` for all nodes and attempts, or
/// else a new copy on each node. Returns its path in the job, without a link at the end.
pub(crate) fn add_context(
    spec: &mut JobSpec,
    archive: &StoredArchive<'_>,
    prefix: Option<String>,
) -> String {
    let place = prefix.as_ref().map_or(PLACE.to_owned(), |_| {
        format!("$AZ_BATCHAI_OUTPUT_{WORKDIR}")
    });
    let root = mount(spec, archive.storage, CONTEXT_MOUNT);
    let own = spec.job_preparation.take().unwrap_or_default().command_line;
    let command_line = match prefix {
        Some(path_prefix) => {
            spec.output_directories.push(OutputDirectory {
                id: WORKDIR.to_owned(),
                path_prefix,
                path_suffix: "context".to_owned(),
            });
            prepare_shared(&unpack(&root, archive), own.trim_end())
        }
        None => {
            let unpack = unpack(&root, archive);
            format!("mkdir -p \"{PLACE}\" && cd \"{PLACE}\" || exit\n{unpack}\n{own}")
        }
    };
    spec.working_directory = PLACE.to_owned();
    spec.job_preparation = Some(JobPreparation {
        command_line: command_line.trim_end().to_owned(),
    });
    place
}

/// The shell commands that unpack the archive into the current directory, or exit. `root`: where
/// its storage is mounted.
fn unpack(root: &str, archive: &StoredArchive<'_>) -> String {
    let StoredArchive {
        path, digest, size, ..
    } = archive;
    let changed = format!(
        "the context {path} is not the archive that was submitted (SHA-256 mismatch); submit the job again"
    );
    let mut lines = vec![
        format!("head -c {size} \"{root}/{path}\" >\"{COPY}\" || exit"),
        format!(
            "[ \"$(sha256sum <\"{COPY}\")\" = '{digest}  -' ] || {{ echo '{changed}' >&2; exit 1; }}"
        ),
        format!("tar -xpof \"{COPY}\" && rm \"{COPY}\" || exit"),
    ];
    lines.extend(
        archive
            .has_hook
            .then(|| format!("rm -rf ../{IMPORT_HOOK} && mv {IMPORT_HOOK} .. || exit")),
    );
    lines.join("\n")
}

/// The job preparation for a working directory on the storage.
///
/// Of the nodes that see the same directory, the first to create the attempt's lock unpacks the
/// archive, unless an earlier attempt did, and runs the job's `own` preparation. The others wait,
/// so they never see half of either. If the first node fails, the attempt ends on all nodes, and
/// the next attempt has a new lock. The `ls` makes an NFS client ask its server again. An object
/// store has no locks, so there the first node of the job unpacks, and the others wait at the
/// barrier.
fn prepare_shared(unpack: &str, own: &str) -> String {
    let own = match own {
        "" => String::new(),
        own => format!("(\n{own}\n) || exit\n"),
    };
    format!(
        r#"ty_state="${{AZ_BATCHAI_OUTPUT_{WORKDIR}%/*}}/.context"; ty_lock="$ty_state/attempt-$TRAINYARD_ATTEMPT"
mkdir -p "$ty_state" && ln -sfn "$AZ_BATCHAI_OUTPUT_{WORKDIR}" "{PLACE}" && cd -P "{PLACE}" || exit
case "$AZ_BATCHAI_IS_CURRENT_NODE_MASTER $(df --output=fstype . 2>/dev/null)" in false*rclone) exit 0;; esac
if mkdir "$ty_lock" 2>/dev/null; then mkdir "$ty_lock/$TRAINYARD_NODE" || exit; fi
if [ ! -d "$ty_lock/$TRAINYARD_NODE" ]; then
until ls "$ty_lock" >/dev/null || exit; [ -e "$ty_lock/.done" ]; do sleep 0.2; done
elif [ ! -e "$ty_state/unpacked" ]; then
{unpack}
: >"$ty_state/unpacked" || exit
fi
{own}: >"$ty_lock/.done""#
    )
}

/// Mounts the storage at `name`, unless it is the output's and so mounted already. Returns its path
/// in the job.
fn mount(spec: &mut JobSpec, storage: &WorkspaceStorage, name: &str) -> String {
    let volumes = spec.mount_volumes.get_or_insert_default();
    let is_output = match storage {
        WorkspaceStorage::Share(share) | WorkspaceStorage::Bucket(share) => {
            let (account, share) = share.split_once('/').unwrap_or(("storage", share));
            let at = |name: &str| AzureFileShareReference {
                azure_file_url: format!("https://{account}.file.core.windows.net/{share}"),
                relative_mount_path: name.to_owned(),
                ..AzureFileShareReference::default()
            };
            add_volume(&mut volumes.azure_file_shares, at, name)
        }
        WorkspaceStorage::FileServer(id) => {
            let at = |name: &str| FileServerReference {
                file_server: Some(ResourceId { id: id.clone() }),
                relative_mount_path: name.to_owned(),
                ..FileServerReference::default()
            };
            add_volume(&mut volumes.file_servers, at, name)
        }
    };
    let name = if is_output { OUTPUT_MOUNT } else { name };
    format!("$AZ_BATCHAI_JOB_MOUNT_ROOT/{name}")
}

/// Returns whether the volume is the output's, and so was not added.
fn add_volume<V: PartialEq>(volumes: &mut Vec<V>, at: impl Fn(&str) -> V, name: &str) -> bool {
    let is_output = volumes.contains(&at(OUTPUT_MOUNT));
    if !is_output {
        volumes.push(at(name));
    }
    is_output
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::process::{Child, Command, Stdio};

    use super::*;

    fn share() -> WorkspaceStorage {
        WorkspaceStorage::Share("acc/data".into())
    }

    fn job(preparation: &str) -> JobSpec {
        JobSpec {
            std_out_err_path_prefix: SCRATCH.into(),
            job_preparation: Some(JobPreparation {
                command_line: preparation.into(),
                ..Default::default()
            }),
            ..JobSpec::default()
        }
    }

    /// Stores an archive of `train.py` below `root`, and returns the preparation of a job that uses
    /// it.
    fn preparation(root: &Path, own: &str, lasts: bool) -> String {
        let pack = format!(
            "mkdir -p {OUTPUT_MOUNT} && echo code >train.py && tar -cf {OUTPUT_MOUNT}/a.tar train.py && sha256sum {OUTPUT_MOUNT}/a.tar"
        );
        let mut bash = Command::new("bash");
        let digest = bash.args(["-c", &pack]).current_dir(root).output().unwrap();
        let archive = StoredArchive {
            storage: &share(),
            path: "a.tar",
            has_hook: false,
            digest: std::str::from_utf8(&digest.stdout[..64]).unwrap(),
            size: fs::metadata(root.join(OUTPUT_MOUNT).join("a.tar"))
                .unwrap()
                .len(),
        };
        let mut spec = job(own);
        add_output(&mut spec, Some(&share()), true);
        let prefix = lasting_prefix(&spec).filter(|_| lasts);
        add_context(&mut spec, &archive, prefix);
        assert_eq!(spec.mount_volumes.unwrap().azure_file_shares.len(), 1);
        spec.job_preparation.unwrap().command_line
    }

    /// Starts the preparation on a node that sees the job's directory as `outputs`.
    fn start(root: &Path, script: &str, node: &str, attempt: u32, outputs: &str) -> Child {
        let scratch = root.join(format!("{node}-{attempt}"));
        let work = root.join(outputs).join("context");
        fs::create_dir_all(&scratch).unwrap();
        fs::create_dir_all(&work).unwrap();
        Command::new("bash")
            .args(["-c", script])
            .env("AZ_BATCHAI_JOB_MOUNT_ROOT", root)
            .env("AZ_BATCHAI_JOB_TEMP", scratch)
            .env("AZ_BATCHAI_OUTPUT_workdir", work)
            .env("TRAINYARD_NODE", node)
            .env("TRAINYARD_ATTEMPT", attempt.to_string())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }

    fn printed(node: Child) -> String {
        let output = node.wait_with_output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn logs_and_output_go_to_the_storage_once() {
        let mut spec = job("");
        add_output(&mut spec, Some(&share()), true);
        let first = spec.clone();
        add_output(&mut spec, Some(&share()), true);
        assert_eq!(spec, first);
        assert_eq!(lasting_prefix(&spec), Some(spec.std_out_err_path_prefix));
        assert_eq!(
            spec.mount_volumes.unwrap().azure_file_shares[0].azure_file_url,
            "https://acc.file.core.windows.net/data"
        );

        let mut without = job("");
        add_output(&mut without, None, true);
        assert_eq!(lasting_prefix(&without), None);
        assert_eq!(without.environment_variables, first.environment_variables);
    }

    #[test]
    fn nodes_that_share_the_directory_wait_for_the_first() {
        let root = tempfile::tempdir().unwrap();
        let own =
            "cat train.py; [ -e built ] || { sleep 0.3; echo building; touch built; }; exit 0";
        let script = preparation(root.path(), own, true);
        let nodes = [("a", "shared"), ("b", "shared"), ("c", "local")];
        let nodes = nodes.map(|(node, outputs)| start(root.path(), &script, node, 1, outputs));
        let mut printed = nodes.map(printed);
        printed.sort();
        assert_eq!(printed, ["code\n", "code\nbuilding\n", "code\nbuilding\n"]);
    }

    #[test]
    fn a_later_attempt_keeps_changed_files_and_needs_no_archive() {
        let root = tempfile::tempdir().unwrap();
        let script = preparation(root.path(), "cat train.py; echo changed >train.py", true);
        assert_eq!(printed(start(root.path(), &script, "a", 1, "o")), "code\n");
        fs::remove_file(root.path().join(OUTPUT_MOUNT).join("a.tar")).unwrap();
        assert_eq!(
            printed(start(root.path(), &script, "b", 2, "o")),
            "changed\n"
        );
    }

    #[test]
    fn a_replaced_archive_is_not_unpacked() {
        for lasts in [true, false] {
            let root = tempfile::tempdir().unwrap();
            let script = preparation(root.path(), "cat train.py", lasts);
            let stored = root.path().join(OUTPUT_MOUNT).join("a.tar");
            let submitted = fs::read(&stored).unwrap();
            let mut replaced = submitted.clone();
            replaced[512] = b'x';
            fs::write(&stored, replaced).unwrap();
            let failed = start(root.path(), &script, "a", 1, "o");
            let failed = failed.wait_with_output().unwrap();
            assert!(!failed.status.success());
            assert!(String::from_utf8_lossy(&failed.stderr).contains("SHA-256 mismatch"));
            assert!(!root.path().join("a-1/context/train.py").exists());

            fs::write(&stored, submitted).unwrap();
            assert_eq!(printed(start(root.path(), &script, "a", 2, "o")), "code\n");
            assert!(!root.path().join("a-2/context.tar").exists());
        }
    }
}
