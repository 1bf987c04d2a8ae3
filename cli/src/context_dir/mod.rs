//! `--context DIR`: uploads a local directory, which becomes the job's working directory.
//!
//! The directory is uploaded as one archive, named by its content, to a directory for its user. The storage therefore receives it once,
//! however many jobs use it. On each node, the job preparation copies the archive, verifies the copy and unpacks it. All of this is
//! expressed in ordinary job file keys, so schedulers and agents need no support for it.

mod archive;
mod git;
mod walk;

use std::path::{Path, PathBuf};

use clap::Args;
use trainyard_proto::v1::{
    AzureFileShareReference, FileServerReference, GetWorkspaceRequest, JobPreparation, JobSpec,
    ListFileServersRequest, ResourceId, WhoAmIRequest, Workspace,
};
use trainyard_shared::names::{WorkspaceName, check_user_id};

use crate::api::Api;
use crate::error::Error;
use crate::output::console::note;
use crate::output::text::{bytes, last_segment};
use crate::storage::client::Storage;
use crate::storage::progress::Progress;
use crate::storage::tree::{Entry, Kind};
use crate::storage::warnings::Warnings;

/// Bytes of the files of a context.
const MAX_BYTES: u64 = 1 << 30;
/// Below a storage, it has a directory of archives for each user. Agents make that directory private.
const ARCHIVE_DIR: &str = ".trainyard/contexts";
/// Where the storage is mounted in the job.
const MOUNT: &str = "trainyard-context";
/// Where the job finds it.
const PLACE: &str = "$AZ_BATCHAI_JOB_TEMP/context";
/// The job's own copy of the archive, which no other user can replace between the check and the unpacking.
const COPY: &str = "$AZ_BATCHAI_JOB_TEMP/context.tar";
/// Files that are left out of the list of the largest.
const NAMED: usize = 3;

/// The flags of it.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ContextArgs {
    /// Upload this directory (up to 1 GiB) as the job's working directory, without the files that git ignores or that .trainyardignore
    /// excludes
    #[arg(long, value_name = "DIR")]
    pub(crate) context: Option<PathBuf>,
    /// Storage of the workspace to upload the context to [default: the workspace's first storage]
    #[arg(
        long,
        value_name = "STORAGE",
        env = "TRAINYARD_CONTEXT_STORAGE",
        hide_env_values = true,
        requires = "context"
    )]
    pub(crate) context_storage: Option<String>,
}

impl ContextArgs {
    /// Brings the directory to the storage, and has the job use it. Without `--context` nothing happens. `dry_run`: nothing is sent.
    pub(crate) async fn add_to(
        &self,
        spec: &mut JobSpec,
        api: &Api,
        workspace: &WorkspaceName,
        dry_run: bool,
    ) -> Result<(), Error> {
        let Some(directory) = &self.context else {
            return Ok(());
        };
        if !spec.working_directory.is_empty() {
            return Err(Error::usage(
                "--context: the job file already sets workingDirectory; remove it from the file, or omit --context",
            ));
        }
        let files = files_of(directory)?;
        let archive = archive::make(&files)?;
        let storage = find(api, workspace, self.context_storage.as_deref()).await?;
        let user = api
            .who_am_i(WhoAmIRequest {})
            .await?
            .user
            .unwrap_or_default();
        let path = path_of(last_segment(&user.name), &archive.digest)?;
        if !dry_run {
            let there = Storage::new(api.clone(), workspace.to_string(), storage.name(), "");
            let progress = Progress::begin("sent");
            progress.expect(archive.size);
            if !there.put_open(&archive.file, &path, &progress).await? {
                note(&format!(
                    "warning: other users may be able to read {path}, because the storage refused its permissions or the node runs an older release"
                ));
            }
            progress.finish(files.iter().filter(|it| it.kind != Kind::Directory).count());
        }
        use_in(
            spec,
            &storage,
            &unpack(&path, &archive.digest, archive.size),
        );
        Ok(())
    }
}

/// Where the archive of a user is stored. The path is safe in a shell command.
fn path_of(user: &str, digest: &str) -> Result<String, Error> {
    if check_user_id(user).is_err() || matches!(user, "." | "..") {
        return Err(Error::failure(format!(
            "--context: the user name {user:?} is not a valid directory name; upload the files with `trainyard file put` instead"
        )));
    }
    Ok(format!("{ARCHIVE_DIR}/{user}/{digest}.tar"))
}

/// The shell command that unpacks the archive at `path` of the storage and enters the result, or exits.
fn unpack(path: &str, digest: &str, size: u64) -> String {
    let changed = format!(
        "the context {path} is not the archive that was submitted (SHA-256 mismatch); submit the job again"
    );
    [
        format!("head -c {size} \"$AZ_BATCHAI_JOB_MOUNT_ROOT/{MOUNT}/{path}\" >\"{COPY}\" || exit"),
        format!("[ \"$(sha256sum <\"{COPY}\")\" = '{digest}  -' ] || {{ echo '{changed}' >&2; exit 1; }}"),
        format!("mkdir -p \"{PLACE}\" && tar -xpf \"{COPY}\" -C \"{PLACE}\" && rm \"{COPY}\" && cd \"{PLACE}\" || exit"),
    ]
    .join("\n")
}

/// What belongs to the context, in order; refuses one that is too large.
fn files_of(directory: &Path) -> Result<Vec<Entry>, Error> {
    if !directory.is_dir() {
        let text = format!("--context: {} is not a directory", directory.display());
        return Err(Error::usage(text));
    }
    let mut warnings = Warnings::default();
    let files = walk::walk(directory, MAX_BYTES, &mut warnings)?;
    warnings.print();
    let size: u64 = files.iter().map(|file| file.size).sum();
    if size <= MAX_BYTES {
        return Ok(files);
    }
    let mut largest: Vec<_> = files.iter().collect();
    largest.sort_by_key(|file| std::cmp::Reverse(file.size));
    let largest: Vec<String> = largest
        .iter()
        .take(NAMED)
        .map(|file| format!("{} ({})", file.below.display(), bytes(file.size)))
        .collect();
    Err(Error::failure(format!(
        "--context: {} contains {}, but the limit is {}; the largest files are {}. Add the files that the job does not need to \
         .trainyardignore, and upload data with `trainyard file put`",
        directory.display(),
        bytes(size),
        bytes(MAX_BYTES),
        largest.join(", ")
    )))
}

/// By what a context travels.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ContextStorage {
    /// A share that the workspace binds.
    Share(String),
    /// A file server of the workspace.
    FileServer(String),
}

impl ContextStorage {
    fn name(&self) -> &str {
        match self {
            ContextStorage::Share(name) | ContextStorage::FileServer(name) => name,
        }
    }
}

async fn find(
    api: &Api,
    name: &WorkspaceName,
    wanted: Option<&str>,
) -> Result<ContextStorage, Error> {
    let name = name.to_string();
    let workspace = api
        .get_workspace(GetWorkspaceRequest { name: name.clone() })
        .await?;
    let request = ListFileServersRequest {
        parent: name,
        ..ListFileServersRequest::default()
    };
    let servers = api.list_file_servers(request).await?.file_servers;
    let servers: Vec<String> = servers
        .iter()
        .map(|it| last_segment(&it.name).to_owned())
        .collect();
    choose(&workspace, &servers, wanted)
}

fn choose(
    workspace: &Workspace,
    servers: &[String],
    wanted: Option<&str>,
) -> Result<ContextStorage, Error> {
    let shares = workspace
        .storage_bindings
        .iter()
        .map(|binding| ContextStorage::Share(binding.share.clone()));
    let servers = servers
        .iter()
        .map(|name| ContextStorage::FileServer(name.clone()));
    let all: Vec<ContextStorage> = shares.chain(servers).collect();
    let found = all
        .iter()
        .find(|known| wanted.is_none_or(|wanted| known.name() == wanted));
    found.cloned().ok_or_else(|| {
        let id = last_segment(&workspace.name);
        let known: Vec<&str> = all.iter().map(ContextStorage::name).collect();
        Error::failure(match (wanted, known.is_empty()) {
            (Some(wanted), false) => {
                format!("--context-storage: workspace {id} has no storage {wanted}; it has {}", known.join(", "))
            }
            _ => format!(
                "--context: workspace {id} has no storage to upload the directory to. Bind a directory that all nodes can access \
                 (`trainyard workspace update -n {id} --bind-storage files=hostPath:/DIRECTORY`), or create a file server (`trainyard \
                 file-server create -w {id} -n files --managed`)"
            ),
        })
    })
}

/// Mounts the storage, unpacks the archive before anything else, and makes the directory that of the tasks.
fn use_in(spec: &mut JobSpec, carrier: &ContextStorage, unpack: &str) {
    let volumes = spec.mount_volumes.get_or_insert_default();
    let relative_mount_path = MOUNT.to_owned();
    match carrier {
        ContextStorage::Share(name) => {
            let (account, share) = name.split_once('/').unwrap_or(("storage", name));
            volumes.azure_file_shares.push(AzureFileShareReference {
                azure_file_url: format!("https://{account}.file.core.windows.net/{share}"),
                relative_mount_path,
                ..AzureFileShareReference::default()
            });
        }
        ContextStorage::FileServer(name) => volumes.file_servers.push(FileServerReference {
            file_server: Some(ResourceId { id: name.clone() }),
            relative_mount_path,
            ..FileServerReference::default()
        }),
    }
    spec.working_directory = PLACE.to_owned();
    let own = spec.job_preparation.take().unwrap_or_default().command_line;
    let command_line = format!("{unpack}\n{own}").trim_end().to_owned();
    spec.job_preparation = Some(JobPreparation { command_line });
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::StorageBinding;

    use super::*;

    #[test]
    fn the_first_storage_carries_unless_another_is_named() {
        let workspace = Workspace {
            name: "workspaces/w".into(),
            storage_bindings: vec![StorageBinding {
                share: "acc/data".into(),
                target: None,
            }],
            ..Workspace::default()
        };
        let servers = ["files".to_owned()];
        let chosen = |wanted| choose(&workspace, &servers, wanted);
        assert_eq!(
            chosen(None).unwrap(),
            ContextStorage::Share("acc/data".into())
        );
        assert_eq!(
            chosen(Some("files")).unwrap(),
            ContextStorage::FileServer("files".into())
        );
        assert!(
            chosen(Some("x"))
                .unwrap_err()
                .to_string()
                .contains("acc/data, files")
        );
        let none = choose(&Workspace::default(), &[], None).unwrap_err();
        assert!(none.to_string().contains("--bind-storage"), "{none}");
    }

    #[test]
    fn a_job_with_a_context_is_a_job_like_others() {
        let mut spec = JobSpec {
            job_preparation: Some(JobPreparation {
                command_line: "pip install -r requirements.txt".into(),
            }),
            ..JobSpec::default()
        };
        use_in(
            &mut spec,
            &ContextStorage::Share("acc/data".into()),
            &unpack(".trainyard/contexts/ann/ab.tar", "ab", 1),
        );
        let mounts = spec.mount_volumes.unwrap();
        assert_eq!(
            mounts.azure_file_shares[0].azure_file_url,
            "https://acc.file.core.windows.net/data"
        );
        let command = spec.job_preparation.unwrap().command_line;
        assert!(
            command.ends_with("|| exit\npip install -r requirements.txt"),
            "{command}"
        );
    }

    #[test]
    fn a_replaced_archive_is_not_unpacked() {
        let dir = tempfile::tempdir().unwrap();
        let at = |below: &str| dir.path().join(below);
        let pack = |code: &str| {
            std::fs::create_dir_all(at("project")).unwrap();
            std::fs::write(at("project/train.py"), code).unwrap();
            archive::make(&files_of(&at("project")).unwrap()).unwrap()
        };
        let submitted = pack("mine");
        let path = path_of("ann@example.org", &submitted.digest).unwrap();
        assert!(path.starts_with(".trainyard/contexts/ann@example.org/"));
        let stored = at(MOUNT).join(&path);
        std::fs::create_dir_all(stored.parent().unwrap()).unwrap();
        let prepare = |code: &str| {
            use std::os::unix::fs::FileExt as _;
            let mut bytes = vec![0; usize::try_from(submitted.size).unwrap()];
            pack(code).file.read_exact_at(&mut bytes, 0).unwrap();
            std::fs::write(&stored, bytes).unwrap();
            std::process::Command::new("bash")
                .args([
                    "-c",
                    &(unpack(&path, &submitted.digest, submitted.size) + "\ncat train.py"),
                ])
                .env("AZ_BATCHAI_JOB_MOUNT_ROOT", dir.path())
                .env("AZ_BATCHAI_JOB_TEMP", dir.path())
                .output()
                .unwrap()
        };
        let replaced = prepare("evil");
        assert!(!replaced.status.success() && !at("context").exists());
        assert!(String::from_utf8_lossy(&replaced.stderr).contains("SHA-256 mismatch"));
        assert_eq!(prepare("mine").stdout, b"mine");
        assert!(!at("context.tar").exists());
    }

    #[test]
    fn a_user_name_is_neither_a_path_nor_shell_text() {
        for user in ["", "..", "a/b", "$(id)", "a'b"] {
            assert!(path_of(user, "ab").is_err(), "{user}");
        }
    }
}
