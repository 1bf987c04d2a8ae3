//! `WorkspaceService`: workspaces and their bindings.

use std::sync::Arc;

use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use trainyard_core::State;
use trainyard_core::access::Need;
use trainyard_grpc::workspace_service_server::WorkspaceService;
use trainyard_proto::v1::{
    CreateWorkspaceRequest, DeleteWorkspaceRequest, GetWorkspaceRequest, ListWorkspacesRequest,
    ListWorkspacesResponse, Role, UpdateWorkspaceRequest, Workspace,
};
use trainyard_shared::job::remote_storage::{self, Location};
use trainyard_shared::names::WorkspaceName;
use trainyard_shared::validate;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check, check_etag, check_request_id, child, name, required};
use super::reply::FromReply;
use super::resource::listing;
use super::{resource, update_mask};
use crate::auth;
use crate::context::{Context, new_uid};
use crate::rpc::status;

/// What `UpdateWorkspace` can change.
const MUTABLE: [&str; 7] = [
    "tags",
    "storage_bindings",
    "image_bindings",
    "allow_root",
    "retention",
    "weight",
    "guaranteed_nodes",
];

/// What of it is not for owners of the workspace: root on nodes, and parts of what others share.
const OF_SITE: [&str; 3] = ["allow_root", "weight", "guaranteed_nodes"];

/// Implements `WorkspaceService`.
#[derive(Debug, Clone)]
pub struct Workspaces(pub Arc<Context>);

impl Workspaces {
    /// The workspace with its shares of the nodes as they are now.
    fn with_shares(&self, workspace: Workspace) -> Workspace {
        Workspace {
            shares: self.0.state().workspace_shares(&workspace.name),
            ..workspace
        }
    }

    /// Seals the credentials of the bindings. Only an unchanged binding can omit those that it
    /// needs.
    fn seal_credentials(&self, wanted: &mut Workspace) -> Result<(), Status> {
        let state = self.0.state();
        let current = state.workspace(&wanted.name);
        for (index, binding) in wanted.storage_bindings.iter().enumerate() {
            if let Some(remote) = remote_storage::of(binding)
                && remote.credentials.is_none()
                && Location::parse(&remote.url).is_ok_and(|it| it.needs_credentials())
                && !current.is_some_and(|it| it.storage_bindings.contains(binding))
            {
                return Err(status::invalid_field(
                    &format!("storageBindings[{index}].remote.credentials"),
                    "required for a new or changed URL; for a public store, add the option `anonymous` to the URL",
                ));
            }
        }
        remote_storage::in_bindings(&mut wanted.storage_bindings)
            .try_for_each(|(_, remote)| self.0.secrets.seal_credentials(remote))
    }

    /// Refuses bindings that reach beyond the workspace or change the jobs of other users, unless
    /// the caller is an operator.
    async fn check_bindings(
        &self,
        wanted: &mut Workspace,
        (changes_storage, changes_images): (bool, bool),
    ) -> Result<(), Status> {
        let Err(denied) = auth::require(&self.0, Need::Role(Role::Operator), "") else {
            return Ok(());
        };
        self.0.catch_up(&MetadataMap::new()).await?;
        let state = self.0.state();
        let current = state
            .workspace(&wanted.name)
            .ok_or_else(|| status::not_found(&wanted.name))?;
        if !changes_storage {
            wanted
                .storage_bindings
                .clone_from(&current.storage_bindings);
        }
        if !changes_images {
            wanted.image_bindings.clone_from(&current.image_bindings);
        }
        let is_restricted = self.0.config.user_limits.restricts_bindings();
        let rebinding = || {
            state
                .rebinding_for_operators(current, wanted)
                .filter(|_| is_restricted)
        };
        if let Some(why) = state
            .binding_for_operators(current, wanted)
            .or_else(rebinding)
        {
            return Err(status::because(&why, &denied));
        }
        if wanted.etag.is_empty() {
            // What an operator takes away in this moment must not come back.
            wanted.etag.clone_from(&current.etag);
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl WorkspaceService for Workspaces {
    async fn create_workspace(
        &self,
        request: Request<CreateWorkspaceRequest>,
    ) -> Result<Response<Workspace>, Status> {
        let request = request.into_inner();
        let name = child("workspace_id", WorkspaceName::new(&request.workspace_id))?;
        check_request_id(&request.request_id)?;
        let mut workspace = request.workspace.unwrap_or_default();
        check(&name, &validate::workspace(&workspace))?;
        workspace.name = name.to_string();
        workspace.uid = new_uid();
        self.seal_credentials(&mut workspace)?;
        // Decided here, so that the log holds it and every member does the same.
        let default = crate::peers::site_settings::in_force(&self.0).retention;
        workspace.retention = workspace.retention.or(default);
        let command = Kind::CreateWorkspace(store::CreateWorkspace {
            workspace: Some(workspace),
            request_id: request.request_id,
        });
        let mut workspace =
            Workspace::from_reply(self.0.create(command, request.validate_only).await?)?;
        // A dry run returns the bindings of the command.
        for (_, remote) in remote_storage::in_bindings(&mut workspace.storage_bindings) {
            remote.encrypted_credentials.clear();
        }
        Ok(Response::new(self.with_shares(workspace)))
    }

    async fn get_workspace(
        &self,
        request: Request<GetWorkspaceRequest>,
    ) -> Result<Response<Workspace>, Status> {
        let (metadata, _, request) = request.into_parts();
        resource::get::<WorkspaceName, _>(&self.0, &metadata, &request.name, |state, name| {
            let workspace = state.workspace(name)?;
            Some(Workspace {
                shares: state.workspace_shares(name),
                ..workspace.clone()
            })
        })
        .await
    }

    async fn list_workspaces(
        &self,
        request: Request<ListWorkspacesRequest>,
    ) -> Result<Response<ListWorkspacesResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let listing = listing!("workspaces", "", request);
        let page = resource::list_by_name(&self.0, &metadata, listing, State::workspaces).await?;
        Ok(Response::new(ListWorkspacesResponse {
            workspaces: page.items,
            next_page_token: page.next_page_token,
            revision: page.revision,
        }))
    }

    async fn update_workspace(
        &self,
        request: Request<UpdateWorkspaceRequest>,
    ) -> Result<Response<Workspace>, Status> {
        let request = request.into_inner();
        let given = required("workspace", request.workspace)?;
        let name: WorkspaceName = name("workspace.name", &given.name)?;
        check_etag(&given.etag)?;
        let (mask, names_default) = (
            request.update_mask.as_ref(),
            given.default_storage.is_some(),
        );
        let mutable = update_mask::with_newer(mask, &MUTABLE, &["default_storage"], names_default);
        let names_cluster = given.default_cluster.is_some();
        let mutable = update_mask::with_newer(mask, &mutable, &["default_cluster"], names_cluster);
        let Some((paths, mask)) = update_mask::named(mask, &mutable) else {
            let stored = || self.0.state().workspace(&given.name).cloned();
            let update = |workspace, update_mask| {
                self.update_workspace(Request::new(UpdateWorkspaceRequest {
                    workspace,
                    update_mask,
                }))
            };
            return update_mask::merge(
                (&given, &given.name, &given.etag),
                mask,
                &mutable,
                stored,
                update,
            )
            .await;
        };
        if OF_SITE.iter().any(|path| paths.contains(path)) {
            auth::require(&self.0, Need::Role(Role::Operator), "")?;
        }
        // What the mask leaves out is not looked at, so it can be anything.
        let mut workspace = Workspace {
            name: given.name,
            etag: given.etag,
            ..Workspace::default()
        };
        if paths.contains("tags") {
            workspace.tags = given.tags;
        }
        if paths.contains("storage_bindings") {
            workspace.storage_bindings = given.storage_bindings;
        }
        if paths.contains("image_bindings") {
            workspace.image_bindings = given.image_bindings;
        }
        if paths.contains("default_storage") {
            workspace.default_storage = given.default_storage;
        }
        if paths.contains("default_cluster") {
            workspace.default_cluster = given.default_cluster;
        }
        if paths.contains("allow_root") {
            workspace.allow_root = given.allow_root;
        }
        if paths.contains("retention") {
            workspace.retention = given.retention;
        }
        if paths.contains("weight") {
            workspace.weight = given.weight;
        }
        if paths.contains("guaranteed_nodes") {
            workspace.guaranteed_nodes = given.guaranteed_nodes;
        }
        check(&name, &validate::workspace(&workspace))?;
        let changes = (
            paths.contains("storage_bindings"),
            paths.contains("image_bindings"),
        );
        if changes != (false, false) || workspace.default_storage.is_some() {
            self.check_bindings(&mut workspace, changes).await?;
        }
        self.seal_credentials(&mut workspace)?;
        let command = store::UpdateWorkspace {
            workspace: Some(workspace),
            update_mask: Some(mask),
        };
        let workspace =
            Workspace::from_reply(self.0.propose(Kind::UpdateWorkspace(command)).await?)?;
        Ok(Response::new(self.with_shares(workspace)))
    }

    async fn delete_workspace(
        &self,
        request: Request<DeleteWorkspaceRequest>,
    ) -> Result<Response<()>, Status> {
        let request = request.into_inner();
        let command = resource::deletion(request.name, request.etag);
        resource::delete::<WorkspaceName>(&self.0, command, Kind::DeleteWorkspace).await?;
        Ok(Response::new(()))
    }
}
