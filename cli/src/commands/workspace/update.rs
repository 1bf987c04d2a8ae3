//! Updates a workspace. Bindings, tags, retention and the root setting change individually, without
//! overwriting concurrent changes to the others.

use prost_types::FieldMask;
use tonic::Code;
use trainyard_proto::v1::{
    GetSlurmConfigRequest, StorageBinding, UpdateWorkspaceRequest, Workspace,
};
use trainyard_shared::job::remote_storage;
use trainyard_shared::text::short_names::{CLUSTER, spelled_out};
use trainyard_shared::validate;

use super::{UpdateArgs, host_paths, retention, shares};
use crate::api::Api;
use crate::args::bindings;
use crate::args::scope::workspace_name;
use crate::context::Context;
use crate::error::{Error, refuse};
use crate::output::changes::between;
use crate::output::console::note;
use crate::output::console::warn;
use crate::output::text::{id_list, last_segment};

/// How often an update is attempted if the workspace changes concurrently.
const UPDATE_TRIES: u32 = 5;

/// Reads, modifies and writes the workspace. Retries after a concurrent change or a lost response.
pub(super) async fn update(context: &Context, args: &UpdateArgs) -> Result<(), Error> {
    let name = workspace_name(&args.name.name)?.to_string();
    let api = context.api()?;
    let mut tries = 0;
    loop {
        tries += 1;
        let present = api.get_workspace(&name).await?;
        let mut wanted = present.clone();
        change(&mut wanted, args)?;
        let mut paths = changed_paths(&present, &wanted);
        // Also if the name is the same: it may now be that of an object store.
        wanted
            .default_storage
            .clone_from(&args.settings.default_storage);
        paths.extend(
            wanted
                .default_storage
                .iter()
                .map(|_| "default_storage".to_owned()),
        );
        if paths.is_empty() {
            return if tries == 1 && is_empty(args) {
                Err(Error::usage(
                    "nothing to change: pass --bind-storage, --bind-image, --allow-root, --keep-jobs-for, --keep-jobs, --weight, \
                     --default-storage, --default-cluster, --guaranteed-nodes, --tag, --unbind-storage, --unbind-image or --untag",
                ))
            } else {
                context.output().updated(&present, &[])
            };
        }
        refuse(&validate::workspace(&wanted))?;
        let has_new_keys = wanted.storage_bindings != present.storage_bindings;
        let request = UpdateWorkspaceRequest {
            workspace: Some(wanted),
            update_mask: Some(FieldMask { paths }),
        };
        match api.update_workspace(request).await {
            Ok(updated) => {
                shares::warn(&updated);
                host_paths::check(&api, &name, &args.settings.bind_storage).await;
                if args.default_cluster.is_some() {
                    mention_default_partition(&api).await;
                }
                if updated.allow_root && !present.allow_root {
                    name_exposed_teams(&api, &name).await;
                }
                let changes = between(&present, &updated, |key| !["etag", "shares"].contains(&key));
                if changes.is_empty() && has_new_keys {
                    return context.output().done("updated", &updated);
                }
                return context.output().updated(&updated, &changes);
            }
            Err(status)
                if matches!(status.code(), Code::Aborted | Code::FailedPrecondition)
                    && tries < UPDATE_TRIES => {}
            Err(status) => return Err(status.into()),
        }
    }
}

async fn mention_default_partition(api: &Api) {
    let slurm = api
        .get_slurm_config(GetSlurmConfigRequest {})
        .await
        .unwrap_or_default();
    if !slurm.default_partition.is_empty() {
        note(&format!(
            "Slurm's commands still prefer {}, the site's `slurm.defaultPartition`",
            slurm.default_partition
        ));
    }
}

/// Tells the operator whose files the workspace's root jobs can now read.
async fn name_exposed_teams(api: &Api, workspace: &str) {
    let clusters = api.all_clusters(workspace).await.unwrap_or_default();
    let prefix = format!("{workspace}/");
    for cluster in clusters {
        if cluster.name.starts_with(&prefix) && !cluster.shared_with.is_empty() {
            warn(&[format!(
                "cluster {} is shared with {}, whose jobs and managed file servers this workspace's jobs can now read as root; to \
                 prevent that, run `trainyard cluster unshare`",
                last_segment(&cluster.name),
                id_list(&cluster.shared_with, ", ")
            )]);
        }
    }
}

fn is_empty(args: &UpdateArgs) -> bool {
    let settings = &args.settings;
    settings.bind_storage.is_empty()
        && settings.bind_image.is_empty()
        && settings.allow_root.is_none()
        && settings.tags.is_empty()
        && settings.keep_jobs.is_none()
        && settings.keep_jobs_for.is_none()
        && settings.weight.is_none()
        && settings.guaranteed_nodes.is_none()
        && args.default_cluster.is_none()
        && args.unbind_storage.is_empty()
        && args.unbind_image.is_empty()
        && args.untag.is_empty()
}

/// The bindings with the credentials of their object stores, from the environment.
pub(super) fn with_credentials(
    mut given: Vec<StorageBinding>,
) -> Result<Vec<StorageBinding>, Error> {
    for (share, remote) in remote_storage::in_bindings(&mut given) {
        let added = bindings::add_credentials(remote, "", |name| std::env::var(name).ok());
        if let Some(names) = added.map_err(Error::usage)? {
            note(&format!(
                "{share}: using {names} for all users of the workspace"
            ));
        }
    }
    Ok(given)
}

/// Applies what the arguments say.
pub(super) fn change(workspace: &mut Workspace, args: &UpdateArgs) -> Result<(), Error> {
    for share in &args.unbind_storage {
        let bindings = &mut workspace.storage_bindings;
        remove(bindings, "storage", share, |binding| &binding.share)?;
    }
    for image in &args.unbind_image {
        let bindings = &mut workspace.image_bindings;
        remove(bindings, "image", image, |binding| &binding.image)?;
    }
    for key in &args.untag {
        workspace.tags.remove(key);
    }
    bindings::merge(
        &mut workspace.storage_bindings,
        &with_credentials(args.settings.bind_storage.clone())?,
        |binding| &binding.share,
    );
    bindings::merge(
        &mut workspace.image_bindings,
        &args.settings.bind_image,
        |binding| &binding.image,
    );
    if let Some(cluster) = &args.default_cluster {
        workspace.default_cluster = Some(spelled_out(cluster, CLUSTER));
    }
    workspace.tags.extend(args.settings.tags.iter().cloned());
    workspace.retention = retention(workspace.retention, &args.settings);
    if let Some(allow_root) = args.settings.allow_root {
        workspace.allow_root = allow_root;
    }
    workspace.weight = args.settings.weight.or(workspace.weight);
    if let Some(nodes) = args.settings.guaranteed_nodes {
        workspace.guaranteed_nodes = nodes;
    }
    Ok(())
}

/// Removes the binding with this key, or fails with the keys that exist.
fn remove<T>(
    items: &mut Vec<T>,
    kind: &str,
    key: &str,
    key_of: fn(&T) -> &str,
) -> Result<(), Error> {
    let keys: Vec<&str> = items.iter().map(key_of).collect();
    if let Some(index) = keys.iter().position(|known| *known == key) {
        items.remove(index);
        return Ok(());
    }
    let known = if keys.is_empty() {
        "it has none".to_owned()
    } else {
        format!("existing bindings: {}", keys.join(", "))
    };
    Err(Error::failure(format!(
        "the workspace has no {kind} binding for {key}; {known}"
    )))
}

/// Paths of the fields that differ, for the field mask.
pub(super) fn changed_paths(present: &Workspace, wanted: &Workspace) -> Vec<String> {
    let mut paths = Vec::new();
    let mut differ = |path: &str, differs: bool| {
        if differs {
            paths.push(path.to_owned());
        }
    };
    differ("tags", present.tags != wanted.tags);
    differ(
        "storage_bindings",
        present.storage_bindings != wanted.storage_bindings,
    );
    differ(
        "image_bindings",
        present.image_bindings != wanted.image_bindings,
    );
    differ(
        "default_cluster",
        present.default_cluster != wanted.default_cluster,
    );
    differ("retention", present.retention != wanted.retention);
    differ("allow_root", present.allow_root != wanted.allow_root);
    differ("weight", present.weight != wanted.weight);
    differ(
        "guaranteed_nodes",
        present.guaranteed_nodes != wanted.guaranteed_nodes,
    );
    paths
}
