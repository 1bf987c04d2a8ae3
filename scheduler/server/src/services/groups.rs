//! `GroupService`: the roles of groups, and trusted hosts.

use std::sync::Arc;

use tonic::{Request, Response, Status};
use trainyard_core::State;
use trainyard_core::access::Need;
use trainyard_grpc::group_service_server::GroupService;
use trainyard_proto::v1::{
    CreateTrustedHostRequest, DeleteTrustedHostRequest, GrantGroupRoleRequest, Group,
    ListGroupsRequest, ListGroupsResponse, ListTrustedHostsRequest, ListTrustedHostsResponse,
    RevokeGroupRoleRequest, Role, RoleGrant, TrustedHost,
};
use trainyard_shared::names::{GroupName, TrustedHostName, WorkspaceName};
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::name;
use super::resource::{self, listing};
use crate::auth;
use crate::context::Context;
use crate::rpc::status;

/// Implements `GroupService`.
#[derive(Debug, Clone)]
pub struct Groups(pub Arc<Context>);

#[tonic::async_trait]
impl GroupService for Groups {
    async fn list_groups(
        &self,
        request: Request<ListGroupsRequest>,
    ) -> Result<Response<ListGroupsResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let listing = listing!("groups", "", request);
        let page = resource::list_by_name(&self.0, &metadata, listing, State::groups).await?;
        Ok(Response::new(ListGroupsResponse {
            groups: page.items,
            next_page_token: page.next_page_token,
        }))
    }

    async fn grant_group_role(
        &self,
        request: Request<GrantGroupRoleRequest>,
    ) -> Result<Response<Group>, Status> {
        let request = request.into_inner();
        let role = (request.role, request.workspace);
        self.change_role(&request.name, role, false).await
    }

    async fn revoke_group_role(
        &self,
        request: Request<RevokeGroupRoleRequest>,
    ) -> Result<Response<Group>, Status> {
        let request = request.into_inner();
        let role = (request.role, request.workspace);
        self.change_role(&request.name, role, true).await
    }

    async fn create_trusted_host(
        &self,
        request: Request<CreateTrustedHostRequest>,
    ) -> Result<Response<TrustedHost>, Status> {
        let host = self.trust(&request.into_inner().name, false).await?;
        let trusted = self.0.state().trusted_host(host.id()).cloned();
        let trusted = trusted.ok_or_else(|| status::not_found(host.as_str()))?;
        Ok(Response::new(trusted))
    }

    async fn list_trusted_hosts(
        &self,
        request: Request<ListTrustedHostsRequest>,
    ) -> Result<Response<ListTrustedHostsResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let listing = listing!("trustedHosts", "", request);
        let page =
            resource::list_by_name(&self.0, &metadata, listing, State::trusted_hosts).await?;
        Ok(Response::new(ListTrustedHostsResponse {
            trusted_hosts: page.items,
            next_page_token: page.next_page_token,
        }))
    }

    async fn delete_trusted_host(
        &self,
        request: Request<DeleteTrustedHostRequest>,
    ) -> Result<Response<()>, Status> {
        self.trust(&request.into_inner().name, true).await?;
        Ok(Response::new(()))
    }
}

impl Groups {
    async fn trust(&self, host: &str, revoke: bool) -> Result<TrustedHostName, Status> {
        let host: TrustedHostName = name("name", host)?;
        let name = host.to_string();
        let command = store::TrustHost { name, revoke };
        self.0.propose(Kind::TrustHost(command)).await?;
        Ok(host)
    }

    /// An owner sees only the group's roles in the workspaces that they own.
    async fn change_role(
        &self,
        group: &str,
        (role, workspace): (i32, String),
        revoke: bool,
    ) -> Result<Response<Group>, Status> {
        let group: GroupName = name("name", group)?;
        if !workspace.is_empty() {
            let _: WorkspaceName = name("workspace", &workspace)?;
        }
        if !revoke {
            // On most systems each account has a group of its own name.
            auth::check_grant(&self.0, group.parts().1, &workspace)?;
        }
        let command = store::ChangeGroupRole {
            group: group.to_string(),
            grant: Some(RoleGrant { role, workspace }),
            revoke,
        };
        self.0.propose(Kind::ChangeGroupRole(command)).await?;
        let mut grants = self.0.state().group_grants(&group).to_vec();
        let has = |role, place: &str| auth::require(&self.0, Need::Role(role), place).is_ok();
        grants.retain(|grant| has(Role::Reader, "") || has(Role::Owner, &grant.workspace));
        Ok(Response::new(Group {
            name: group.into(),
            grants,
            members: Vec::new(),
        }))
    }
}
