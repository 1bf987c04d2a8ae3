//! Creates, updates and deletes workspaces.

use trainyard_proto::v1::{ProvisioningState, RetentionPolicy, StorageBinding, Workspace};
use trainyard_shared::job::remote_storage;
use trainyard_shared::names::WorkspaceName;
use trainyard_store::v1::{CreateWorkspace, Delete, UpdateWorkspace};

use crate::apply::context::{
    Applied, Context, Prepared, alive, check_etag, parse, paths_of, required,
};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::rules::resolve;
use crate::state::State;

impl State {
    /// The checking half of [`State::create_workspace`]; changes nothing.
    pub(super) fn prepare_workspace(
        &self,
        context: &Context,
        command: &CreateWorkspace,
    ) -> Result<Prepared<Workspace>, Refusal> {
        let wanted = required(&command.workspace, "workspace")?;
        let name = parse::<WorkspaceName>(&wanted.name)?.to_string();
        let find = |s: &Self, n: &str| {
            s.workspaces
                .get(n)
                .map(|w| (w.uid.clone(), Reply::Workspace(w.clone())))
        };
        if let Some(reply) = self.replay(&command.request_id, &name, find) {
            return reply.map(|made| Prepared::Made(Box::new(made)));
        }
        if let Some(existing) = self.workspaces.get(&name) {
            alive(&name, existing.provisioning_state())?;
            return Err(Refusal::already_exists(&name));
        }
        let mut workspace = wanted.clone();
        self.check_bindings(&workspace)?;
        self.set_default_storage(&mut workspace, wanted.default_storage.as_deref())?;
        if self.level.has(Feature::DEFAULT_CLUSTER) {
            let default = self.default_cluster_for(&name, wanted.default_cluster())?;
            workspace.default_cluster = Some(default);
        }
        check_retention(&name, workspace.retention.as_ref())?;
        check_weight(&name, workspace.weight)?;
        workspace.shares.clear();
        workspace.creation_time = Some(context.now);
        workspace.set_provisioning_state(ProvisioningState::Succeeded);
        workspace.etag = context.etag();
        Ok(Prepared::New(Box::new(workspace)))
    }

    pub(super) fn create_workspace(
        &mut self,
        context: &mut Context,
        command: &CreateWorkspace,
    ) -> Applied {
        let mut workspace = match self.prepare_workspace(context, command)? {
            Prepared::Made(reply) => return Ok(*reply),
            Prepared::New(workspace) => *workspace,
        };
        let name = workspace.name.clone();
        self.requests
            .remember(&command.request_id, &name, &workspace.uid);
        self.store_credentials(&name, &mut workspace.storage_bindings);
        self.workspaces.insert(name.clone(), workspace.clone());
        context.changed(Change::Workspace(name));
        Ok(Reply::Workspace(workspace))
    }

    pub(super) fn update_workspace(
        &mut self,
        context: &mut Context,
        command: &UpdateWorkspace,
    ) -> Applied {
        let wanted = required(&command.workspace, "workspace")?;
        let name = &wanted.name;
        let current = Refusal::if_missing(self.workspaces.get(name), name)?;
        alive(name, current.provisioning_state())?;
        check_etag(name, &wanted.etag, &current.etag)?;
        let mut updated = current.clone();
        let paths = paths_of(&command.update_mask);
        if paths.is_empty() {
            let text = "contains no field; specify the fields to change";
            return Err(Refusal::invalid_field(name, "updateMask", text));
        }
        let mut default_storage = None;
        for path in paths {
            match path.as_str() {
                "default_storage" => default_storage = wanted.default_storage.as_deref(),
                "default_cluster" if self.level.has(Feature::DEFAULT_CLUSTER) => {
                    if let Some(named) = &wanted.default_cluster {
                        updated.default_cluster = Some(self.default_cluster_for(name, named)?);
                    }
                }
                "tags" => updated.tags = wanted.tags.clone(),
                "storage_bindings" | "storageBindings" => {
                    updated.storage_bindings = wanted.storage_bindings.clone();
                }
                "image_bindings" | "imageBindings" => {
                    updated.image_bindings = wanted.image_bindings.clone()
                }
                "allow_root" | "allowRoot" => updated.allow_root = wanted.allow_root,
                "retention" => updated.retention = wanted.retention,
                "weight" => updated.weight = wanted.weight,
                "guaranteed_nodes" => updated.guaranteed_nodes = wanted.guaranteed_nodes,
                other => {
                    let text = format!(
                        "{other} cannot be changed; only tags, storage_bindings, image_bindings, allow_root, retention, weight and guaranteed_nodes can be changed"
                    );
                    return Err(Refusal::invalid_field(name, "updateMask", text));
                }
            }
        }
        self.check_bindings(&updated)?;
        self.set_default_storage(&mut updated, default_storage)?;
        check_retention(name, updated.retention.as_ref())?;
        check_weight(name, updated.weight)?;
        updated.etag = context.etag();
        if remote_storage::in_bindings(&mut updated.storage_bindings)
            .next()
            .is_some()
        {
            // A node may be waiting for new credentials to mount a volume of its cluster.
            let prefix = format!("{name}/clusters/");
            for node in self
                .nodes
                .values()
                .filter(|it| it.setup.is_some() && it.cluster.starts_with(&prefix))
            {
                context.changed(Change::Desired(node.name.clone()));
            }
        }
        self.store_credentials(name, &mut updated.storage_bindings);
        self.workspaces.insert(name.clone(), updated.clone());
        context.changed(Change::Workspace(name.clone()));
        Ok(Reply::Workspace(updated))
    }

    /// An empty workspace vanishes at once; another is `deleting` until sweeps have emptied it.
    pub(super) fn delete_workspace(&mut self, context: &mut Context, command: &Delete) -> Applied {
        let name = &command.name;
        let current = Refusal::if_missing(self.workspaces.get(name), name)?;
        if current.provisioning_state() == ProvisioningState::Deleting {
            return Ok(Reply::None);
        }
        check_etag(name, &command.etag, &current.etag)?;
        self.check_no_guest_jobs(name)?;
        self.begin_deleting_workspace(context, name);
        Ok(Reply::None)
    }

    /// Moves the credentials out of the bindings that are about to replace those of a workspace.
    /// Stored credentials stay only with an unchanged binding, so that they never reach another
    /// server.
    pub(super) fn store_credentials(&mut self, workspace: &str, bindings: &mut [StorageBinding]) {
        let current = self.workspaces.get(workspace).into_iter();
        for old in current.flat_map(|current| &current.storage_bindings) {
            if !bindings.contains(old) {
                self.secrets
                    .remove(&resolve::binding_name(workspace, &old.share));
            }
        }
        for (share, remote) in remote_storage::in_bindings(bindings) {
            let sealed = std::mem::take(&mut remote.encrypted_credentials);
            self.keep_secrets(&resolve::binding_name(workspace, share), &sealed.into());
        }
    }

    /// Bindings to file servers must name such of the workspace; those to come are refused, so that
    /// a typo shows at once and not in the first job.
    fn check_bindings(&self, workspace: &Workspace) -> Result<(), Refusal> {
        for (i, binding) in workspace.storage_bindings.iter().enumerate() {
            resolve::binding_target(self, workspace, binding).map_err(|message| {
                Refusal::invalid_field(&workspace.name, &format!("storageBindings[{i}]"), message)
            })?;
        }
        Ok(())
    }
}

fn check_weight(name: &str, weight: Option<u32>) -> Result<(), Refusal> {
    if weight == Some(0) {
        let text = "must be at least 1; leave it out for 1";
        return Err(Refusal::invalid_field(name, "weight", text));
    }
    Ok(())
}

fn check_retention(name: &str, retention: Option<&RetentionPolicy>) -> Result<(), Refusal> {
    let age = retention.and_then(|r| r.max_age.as_ref());
    if age.is_some_and(|age| age.seconds < 0 || !(0..1_000_000_000).contains(&age.nanos)) {
        let text = "must not be negative; write 30d, or leave it out to keep jobs of any age";
        return Err(Refusal::invalid_field(name, "retention.maxAge", text));
    }
    Ok(())
}
