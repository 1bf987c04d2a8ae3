//! Finds the changes to a workspace's bindings that have effects outside the workspace or on other
//! users, and therefore need an operator.

use trainyard_proto::v1::{Workspace, image_binding, storage_binding};
use trainyard_shared::job::bindings::{bind, bind_image};
use trainyard_shared::job::image::Reference;
use trainyard_shared::job::remote_storage;

use crate::model::job::workspace_of;
use crate::rules::resolve;
use crate::state::State;

impl State {
    /// Why only an operator may change the bindings of `current` to those of `wanted`; `None` if an
    /// owner may.
    pub fn binding_for_operators(&self, current: &Workspace, wanted: &Workspace) -> Option<String> {
        if let Some(path) = added(host_paths, current, wanted) {
            return Some(format!(
                "{path} is a directory on the hosts, which only an operator can bind; use a file server, or ask an operator"
            ));
        }
        let bindings = wanted.storage_bindings.iter();
        let mut changed = bindings.filter(|binding| !current.storage_bindings.contains(binding));
        if let Some(remote) = changed.find_map(remote_storage::of) {
            return Some(format!(
                "nodes mount {} as root, so only an operator can bind it or change its credentials; ask an operator",
                remote_storage::without_options(&remote.url)
            ));
        }
        if let Some(source) = added(image_sources, current, wanted) {
            return Some(format!(
                "{source} is not an image in a registry, and only an operator can bind files and other sources; push the image to a \
                 registry, or ask an operator"
            ));
        }
        let cluster = self.redirected_setup(current, wanted)?;
        Some(format!(
            "{cluster} mounts this share for its setup task, which runs as root; bind another name, or ask an operator"
        ))
    }

    /// With `restrict_bindings`: why only an operator may make this change, if it gives a name in
    /// other users' jobs another meaning. Those jobs would then run the owner's code under their
    /// users' accounts.
    pub fn rebinding_for_operators(
        &self,
        current: &Workspace,
        wanted: &Workspace,
    ) -> Option<String> {
        if wanted.default_storage.is_some() && wanted.default_storage != current.default_storage {
            return Some(
                "the default storage receives other users' code, so only an operator can change it; ask an operator".to_owned(),
            );
        }
        let mut images = current.image_bindings.iter().chain(&wanted.image_bindings);
        let image = images.find(|binding| {
            bind_image(current, &binding.image) != bind_image(wanted, &binding.image)
        });
        if let Some(binding) = image {
            return Some(format!(
                "the binding of the image {} decides what other users' jobs run, so only an operator can change it; name the image \
                 in the job, or ask an operator",
                binding.image
            ));
        }
        // No job can use a share without a binding, so a new name changes no job. It can hide a
        // shorter name or a file server, though.
        let mut shares = current
            .storage_bindings
            .iter()
            .chain(&wanted.storage_bindings);
        let share = shares.find(|binding| {
            let (account, share) = binding
                .share
                .split_once('/')
                .unwrap_or(("", &binding.share));
            let target = |workspace| bind(workspace, account, share).map(|found| &found.target);
            let server = format!("{}/fileServers/{}", current.name, binding.share);
            let is_known = target(current).is_some() || self.file_server(&server).is_some();
            is_known && target(current) != target(wanted)
        })?;
        Some(format!(
            "other users' jobs may run programs from the share {}, so only an operator can change or remove its binding; bind a new \
             name, or ask an operator",
            share.share
        ))
    }

    /// A cluster whose setup task would find other storage under its mounts.
    fn redirected_setup(&self, current: &Workspace, wanted: &Workspace) -> Option<&str> {
        let clusters = self.clusters.values();
        let mut own = clusters.filter(|cluster| workspace_of(&cluster.name) == current.name);
        let found = own.find(|cluster| {
            let setup = cluster.node_setup.as_ref();
            let setup = setup.filter(|setup| setup.setup_task.is_some());
            let Some(mounts) = setup.and_then(|setup| setup.mount_volumes.as_ref()) else {
                return false;
            };
            let volumes = |workspace| resolve::volumes(self, workspace, mounts, "").ok();
            // With a missing binding the setup fails before its task starts.
            volumes(wanted).is_some_and(|new| Some(new) != volumes(current))
        });
        found.map(|cluster| cluster.name.as_str())
    }
}

/// The first of `targets` that `wanted` has and `current` does not.
fn added<'a>(
    targets: fn(&Workspace) -> Vec<&str>,
    current: &Workspace,
    wanted: &'a Workspace,
) -> Option<&'a str> {
    let known = targets(current);
    let mut targets = targets(wanted).into_iter();
    targets.find(|target| !known.contains(target))
}

fn host_paths(workspace: &Workspace) -> Vec<&str> {
    let bindings = workspace.storage_bindings.iter();
    bindings
        .filter_map(|binding| match binding.target.as_ref()? {
            storage_binding::Target::HostPath(path) => Some(path.as_str()),
            storage_binding::Target::FileServer(_) | storage_binding::Target::Remote(_) => None,
        })
        .collect()
}

/// Bound images that root reads from somewhere other than a registry.
fn image_sources(workspace: &Workspace) -> Vec<&str> {
    let bindings = workspace.image_bindings.iter();
    bindings
        .filter_map(|binding| match binding.target.as_ref()? {
            image_binding::Target::OtherImage(image) => Some(image.as_str()),
            image_binding::Target::Host(_) => None,
        })
        .filter(|image| Reference::parse(image.strip_prefix("docker://").unwrap_or(image)).is_err())
        .collect()
}
