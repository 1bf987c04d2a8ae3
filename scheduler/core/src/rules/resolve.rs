//! Resolves the names in a job file (clusters, shares, containers, file servers, images) to
//! resources in the state.
//!
//! This is the only place that interprets bindings. Every error names the field and explains how to
//! bind it.

use trainyard_proto::v1::{
    Cluster, FileServer, JobSpec, MountVolumes, NfsVolume, RemoteVolume, StorageBinding, Volume,
    Workspace, file_server, image_binding, storage_binding, volume,
};
use trainyard_shared::job::bindings;
use trainyard_shared::job::mount_options::{MANAGED_PORT, MountOptions};
use trainyard_shared::names::{
    ClusterName, FileServerName, NameError, WorkspaceName, last_segment,
};
use trainyard_shared::validate::{FieldViolation, violation};

use crate::state::State;

/// NFS version where a file server names none.
const DEFAULT_NFS_VERSION: &str = "4.1";

/// Path of a cluster's mount list. An operator wrote it, so it may have mount options that a job
/// may not.
pub(crate) const CLUSTER_MOUNTS: &str = "nodeSetup.mountVolumes";

/// Full resource name of a cluster named in a job of `workspace`; a bare name is taken in that
/// workspace.
pub(crate) fn cluster_name(
    workspace: &WorkspaceName,
    id: &str,
) -> Result<ClusterName, FieldViolation> {
    ClusterName::resolve(workspace, id).map_err(|error| violation("cluster.id", error.to_string()))
}

/// Full resource name of a file server named in a resource of `workspace`.
pub(crate) fn file_server_name(
    workspace: &WorkspaceName,
    id: &str,
) -> Result<FileServerName, String> {
    let name = FileServerName::resolve(workspace, id).map_err(|error| error.to_string())?;
    if name.workspace() != *workspace {
        return Err(format!(
            "{name} belongs to another workspace; use a file server of {workspace}"
        ));
    }
    Ok(name)
}

/// The image of the job's container: what the workspace binds the job's image to, or that image
/// itself. `None`: there is no container, and tasks run on the host.
pub(crate) fn image(workspace: &Workspace, spec: &JobSpec) -> Option<String> {
    let image = match &spec.container_settings {
        Some(settings) => &settings.image_source_registry.as_ref()?.image,
        None => &spec.slurm_settings.as_ref()?.container.as_ref()?.image,
    };
    match bindings::bind_image(workspace, image).and_then(|b| b.target.as_ref()) {
        Some(image_binding::Target::Host(_)) => None,
        Some(image_binding::Target::OtherImage(other)) => Some(other.clone()),
        None => Some(image.to_owned()),
    }
}

/// What every node of the cluster mounts.
pub(crate) fn cluster_mounts(cluster: &Cluster) -> Option<&MountVolumes> {
    cluster.node_setup.as_ref()?.mount_volumes.as_ref()
}

/// The volumes behind a mount list. `prefix` is the path of the list in its file:
/// [`CLUSTER_MOUNTS`], or that of a job.
pub(crate) fn volumes(
    state: &State,
    workspace: &Workspace,
    mounts: &MountVolumes,
    prefix: &str,
) -> Result<Vec<Volume>, Vec<FieldViolation>> {
    let mut found = Vec::new();
    let mut violations = Vec::new();
    let mut add = |field: &str, path: &str, source: Result<volume::Source, String>| match source {
        Ok(source) => found.push(Volume {
            relative_mount_path: path.to_owned(),
            source: Some(source),
            ..Volume::default()
        }),
        Err(message) => violations.push(violation(format!("{prefix}.{field}"), message)),
    };
    for (i, share) in mounts.azure_file_shares.iter().enumerate() {
        let field = format!("azureFileShares[{i}].azureFileUrl");
        let source = match bindings::of_file_share(share) {
            Some(share) => bound(state, workspace, share),
            None => Err("must look like https://ACCOUNT.file.core.windows.net/SHARE".to_owned()),
        };
        add(&field, &share.relative_mount_path, source);
    }
    for (i, container) in mounts.azure_blob_file_systems.iter().enumerate() {
        let field = format!("azureBlobFileSystems[{i}].containerName");
        let source = bound(state, workspace, bindings::of_container(container));
        add(&field, &container.relative_mount_path, source);
    }
    for (i, reference) in mounts.file_servers.iter().enumerate() {
        let field = format!("fileServers[{i}].fileServer");
        let id = reference.file_server.as_ref().map_or("", |r| r.id.as_str());
        let source = file_server(state, workspace, id).map(|server| {
            let mut nfs = nfs(state, server, &reference.source_directory);
            let text = &reference.mount_options;
            let requested = match MountOptions::parse(text) {
                Ok(options) if prefix == CLUSTER_MOUNTS => options,
                _ => MountOptions::allowed_for_job(text),
            };
            add_options(&mut nfs, server, requested);
            volume::Source::Nfs(nfs)
        });
        add(&field, &reference.relative_mount_path, source);
    }
    for other in &mounts.unmanaged_file_systems {
        let source = volume::Source::MountCommand(other.mount_command.clone());
        add("", &other.relative_mount_path, Ok(source));
    }
    if violations.is_empty() {
        Ok(found)
    } else {
        Err(violations)
    }
}

/// The name under which the state keeps the credentials of a binding.
pub(crate) fn binding_name(workspace: &str, share: &str) -> String {
    format!("{workspace}/storages/{share}")
}

/// The storage behind one binding of a workspace.
pub(crate) fn binding_target(
    state: &State,
    workspace: &Workspace,
    binding: &StorageBinding,
) -> Result<volume::Source, String> {
    match binding.target.as_ref() {
        Some(storage_binding::Target::HostPath(path)) => Ok(volume::Source::HostPath(path.clone())),
        Some(storage_binding::Target::FileServer(directory)) => {
            let server = file_server(state, workspace, &directory.file_server)?;
            Ok(volume::Source::Nfs(nfs(
                state,
                server,
                &directory.directory,
            )))
        }
        Some(storage_binding::Target::Remote(remote)) => Ok(volume::Source::Remote(RemoteVolume {
            url: remote.url.clone(),
            binding: binding_name(&workspace.name, &binding.share),
            credentials: None,
        })),
        None => Err(format!("the binding of {} names no target", binding.share)),
    }
}

fn bound(
    state: &State,
    workspace: &Workspace,
    (account, share): (&str, &str),
) -> Result<volume::Source, String> {
    let binding = bindings::bind(workspace, account, share).ok_or_else(|| {
        format!(
            "{share} is not bound in {}; bind it with trainyard workspace update -n {} --bind-storage {share}=hostPath:/DIRECTORY (or {share}=FILE_SERVER:/DIRECTORY)",
            workspace.name,
            last_segment(&workspace.name),
        )
    })?;
    binding_target(state, workspace, binding)
}

fn file_server<'a>(
    state: &'a State,
    workspace: &Workspace,
    id: &str,
) -> Result<&'a FileServer, String> {
    let workspace_name: WorkspaceName = workspace
        .name
        .parse()
        .map_err(|error: NameError| error.to_string())?;
    let name = file_server_name(&workspace_name, id)?.to_string();
    state.file_servers.get(&name).ok_or_else(|| {
        format!("{name} does not exist; create it with trainyard file-server create")
    })
}

fn nfs(state: &State, server: &FileServer, directory: &str) -> NfsVolume {
    let (address, export, version, options) = match server.kind.as_ref() {
        Some(file_server::Kind::External(external)) => (
            external.address.clone(),
            external.export.clone(),
            external.nfs_version.as_str(),
            external.mount_options.clone(),
        ),
        Some(file_server::Kind::Managed(managed)) => exported(state, server, &managed.node),
        None => Default::default(),
    };
    let version = if version.is_empty() {
        DEFAULT_NFS_VERSION
    } else {
        version
    };
    let directory = directory.trim_matches('/');
    let export = export.trim_end_matches('/');
    let path = match (export.is_empty(), directory.is_empty()) {
        (true, true) => "/".to_owned(),
        (_, true) => export.to_owned(),
        (_, false) => format!("{export}/{directory}"),
    };
    NfsVolume {
        file_server: server.name.clone(),
        address,
        path,
        nfs_version: version.to_owned(),
        mount_options: options,
        directory: directory.to_owned(),
    }
}

/// Address, export, version and options of a managed file server. While its node has not said where
/// it is, they are where it will be by default: the mount fails with the file server's name until
/// then.
fn exported(
    state: &State,
    server: &FileServer,
    node: &str,
) -> (String, String, &'static str, String) {
    match server.mount_settings.as_ref() {
        Some(mount) => (
            mount.file_server_internal_ip.clone(),
            mount.mount_point.clone(),
            "",
            format!("port={}", mount.port),
        ),
        None => {
            let node = state.nodes.get(node);
            let inventory = node.and_then(|node| node.inventory.as_ref());
            let export = node.and_then(|node| node.exports.first());
            let port = export.map_or(MANAGED_PORT.into(), |export| export.port);
            (
                inventory.map(|i| i.address.clone()).unwrap_or_default(),
                format!("/{}", server.uid),
                "",
                format!("port={port}"),
            )
        }
    }
}

/// Adds the requested options to those of the file server, which win.
fn add_options(nfs: &mut NfsVolume, server: &FileServer, mut requested: MountOptions) {
    // Malformed options of a stored file server stay as they are: the agent refuses them and says
    // why.
    let Ok(fixed) = MountOptions::parse(&nfs.mount_options) else {
        return;
    };
    let names_version = matches!(&server.kind, Some(file_server::Kind::External(it)) if !it.nfs_version.is_empty())
        || fixed.clone().take_version().is_some();
    if let Some(version) = requested.take_version().filter(|_| !names_version) {
        nfs.nfs_version = version;
    }
    nfs.mount_options = fixed.merge(requested).to_string();
}

/// TCP port of NFS.
pub(crate) const NFS_PORT: u32 = 2049;
