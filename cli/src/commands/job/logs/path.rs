//! Finds the path of a job's files as seen from outside the job: the path in the job file, with the
//! mount point replaced by its storage.

use tonic::Status;
use trainyard_proto::v1::{Job, MountVolumes, Workspace, storage_binding};
use trainyard_shared::job::bindings;
use trainyard_shared::job::remote_storage::without_options;
use trainyard_shared::job::storage::{expand, expanded};

use crate::api::Api;
use crate::output::text::last_segment;

/// The mount root that a variable at the start of a path refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Root {
    /// The volumes of the job.
    Job,
    /// The volumes of its cluster.
    Cluster,
}

/// The variable of each root.
const ROOTS: [(Root, &str); 2] = [
    (Root::Job, "AZ_BATCHAI_JOB_MOUNT_ROOT"),
    (Root::Cluster, "AZ_BATCHAI_MOUNT_ROOT"),
];

/// The directory of the job's logs, as its file says it.
pub(crate) fn logs(job: &Job) -> String {
    let prefix = expanded(job).std_out_err_path_prefix;
    let segment = &job.job_output_directory_path_segment;
    if prefix.is_empty() || segment.is_empty() {
        return String::new();
    }
    format!("{}/{segment}/stdouterr", prefix.trim_end_matches('/'))
}

/// A path of the job on the storage behind its mount, or unchanged if that is unknown.
pub(crate) async fn resolve(api: &Api, job: &Job, path: String) -> String {
    let found = match rooted(&path) {
        Some((root, below)) => find_storage(api, job, root, below).await,
        None => None,
    };
    found.unwrap_or(path)
}

/// The volumes of the job or of its cluster, and the workspace that binds them.
pub(crate) async fn volumes(
    api: &Api,
    job: &Job,
    root: Root,
) -> Result<(Workspace, MountVolumes), Status> {
    let spec = job.spec.clone().unwrap_or_default();
    let owner = match root {
        Root::Job => job.name.clone(),
        Root::Cluster => spec.cluster.clone().unwrap_or_default().id,
    };
    let name = owner.split('/').take(2).collect::<Vec<_>>().join("/");
    let workspace = api.get_workspace(&name).await?;
    let volumes = match root {
        Root::Job => expand(spec, Some(&workspace)).mount_volumes,
        Root::Cluster => {
            let cluster = api.get_cluster(&owner).await?;
            cluster.node_setup.and_then(|setup| setup.mount_volumes)
        }
    };
    Ok((workspace, volumes.unwrap_or_default()))
}

/// Also `None` if a lookup fails, which must not fail the command.
async fn find_storage(api: &Api, job: &Job, root: Root, below: &str) -> Option<String> {
    let (workspace, volumes) = volumes(api, job, root).await.ok()?;
    on_storage(below, &volumes, &workspace)
}

/// Splits a path into its mount root and the rest.
pub(crate) fn rooted(path: &str) -> Option<(Root, &str)> {
    ROOTS.iter().find_map(|(root, name)| {
        let plain = path.strip_prefix('$').and_then(|p| p.strip_prefix(name));
        let braced = || {
            path.strip_prefix("${")?
                .strip_prefix(name)?
                .strip_prefix('}')
        };
        let below = plain.or_else(braced)?.strip_prefix('/')?;
        Some((*root, below))
    })
}

/// The storage location of `below`: a host directory, or `FILE_SERVER:/DIRECTORY`. `None` if it
/// cannot be determined.
pub(crate) fn on_storage(
    below: &str,
    volumes: &MountVolumes,
    workspace: &Workspace,
) -> Option<String> {
    let shares = volumes.azure_file_shares.iter().filter_map(|share| {
        let (account, name) = bindings::of_file_share(share)?;
        Some((&share.relative_mount_path, bound(workspace, account, name)?))
    });
    let containers = volumes.azure_blob_file_systems.iter().filter_map(|it| {
        let (account, name) = bindings::of_container(it);
        Some((&it.relative_mount_path, bound(workspace, account, name)?))
    });
    let servers = volumes.file_servers.iter().filter_map(|it| {
        let server = it.file_server.as_ref()?.id.as_str();
        Some((
            &it.relative_mount_path,
            on_server(server, &it.source_directory),
        ))
    });
    let mut mounts = shares.chain(containers).chain(servers);
    mounts.find_map(|(mount, storage)| {
        let rest = below.strip_prefix(mount.trim_matches('/'))?;
        let is_inside = rest.is_empty() || rest.starts_with('/');
        is_inside.then(|| format!("{}{rest}", storage.trim_end_matches('/')))
    })
}

fn bound(workspace: &Workspace, account: &str, share: &str) -> Option<String> {
    Some(
        match bindings::bind(workspace, account, share)?.target.as_ref()? {
            storage_binding::Target::HostPath(path) => path.clone(),
            storage_binding::Target::Remote(it) => without_options(&it.url).to_owned(),
            storage_binding::Target::FileServer(it) => on_server(&it.file_server, &it.directory),
        },
    )
}

fn on_server(server: &str, directory: &str) -> String {
    let server = last_segment(server);
    format!("{server}:/{}", directory.trim_matches('/'))
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{
        AzureFileShareReference, FileServerReference, JobSpec, ResourceId, StorageBinding,
    };

    use super::*;

    #[test]
    fn logs_are_where_the_share_is_bound_to() {
        let job = Job {
            spec: Some(JobSpec {
                std_out_err_path_prefix: "${AZ_BATCHAI_JOB_MOUNT_ROOT}/logs/".into(),
                ..JobSpec::default()
            }),
            job_output_directory_path_segment: "jobs/j/u".into(),
            ..Job::default()
        };
        let path = logs(&job);
        let (root, below) = rooted(&path).unwrap();
        assert_eq!((root, below), (Root::Job, "logs/jobs/j/u/stdouterr"));
        let volumes = MountVolumes {
            azure_file_shares: vec![AzureFileShareReference {
                azure_file_url: "https://a.file.core.windows.net/share".into(),
                relative_mount_path: "logs".into(),
                ..AzureFileShareReference::default()
            }],
            file_servers: vec![FileServerReference {
                file_server: Some(ResourceId { id: "nfs1".into() }),
                relative_mount_path: "data/of/all".into(),
                ..FileServerReference::default()
            }],
            ..MountVolumes::default()
        };
        let workspace = Workspace {
            storage_bindings: vec![StorageBinding {
                share: "share".into(),
                target: Some(storage_binding::Target::HostPath("/srv/logs/".into())),
                ..Default::default()
            }],
            ..Workspace::default()
        };
        let find = |below: &str| on_storage(below, &volumes, &workspace);
        assert_eq!(find(below).unwrap(), "/srv/logs/jobs/j/u/stdouterr");
        assert_eq!(find("data/of/all/x").unwrap(), "nfs1:/x");
        assert_eq!(find("logs2/x"), None);
        assert_eq!(on_storage(below, &volumes, &Workspace::default()), None);
    }

    #[test]
    fn only_mounts_have_a_root() {
        assert_eq!(
            rooted("$AZ_BATCHAI_MOUNT_ROOT/a"),
            Some((Root::Cluster, "a"))
        );
        for path in ["/tmp/x", "$AZ_BATCHAI_JOB_TEMP/x", "$HOME", ""] {
            assert_eq!(rooted(path), None, "{path}");
        }
    }
}
