//! `AccessService`: users, their roles and their API tokens.

use std::sync::Arc;

use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use trainyard_core::access::{Need, OK, Rights};
use trainyard_core::{Listed, Reply, State};
use trainyard_grpc::access_service_server::AccessService;
use trainyard_proto::v1::{
    AuditRecord, CreateTokenRequest, CreateTokenResponse, CreateUserRequest, DeleteTokenRequest,
    DeleteUserRequest, EndSessionRequest, EnforceRolesRequest, EnforceRolesResponse,
    GetUserRequest, GrantRoleRequest, ListAuditRecordsRequest, ListAuditRecordsResponse,
    ListTokensRequest, ListTokensResponse, ListUsersRequest, ListUsersResponse, ReportCallsRequest,
    ResumeUserRequest, RevokeRoleRequest, Role, RoleGrant, SuspendUserRequest, Token,
    UpdateUserRequest, User, WhoAmIRequest, WhoAmIResponse,
};
use trainyard_runtime::client::{CANCELLED_JOBS, RUNNING_JOB, RUNNING_JOBS};
use trainyard_shared::names::{TokenName, UserName, WorkspaceName};
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check_request_id, child, name, required};
use super::reply::{FromReply, respond};
use super::resource::listing;
use super::{resource, update_mask};
use crate::auth::{self, NewToken, token_lifetime};
use crate::context::Context;
use crate::router::client_name;
use crate::rpc::paging::{Listing, Paged};
use crate::rpc::status;

/// Most administrators that an answer names.
const MAX_NAMED: usize = 100;
/// Most running jobs that the answer to a deletion names: metadata is limited in size.
const MAX_JOBS: usize = 20;

/// Implements `AccessService`.
#[derive(Debug, Clone)]
pub struct Accesses(pub Arc<Context>);

#[tonic::async_trait]
impl AccessService for Accesses {
    async fn create_user(
        &self,
        request: Request<CreateUserRequest>,
    ) -> Result<Response<User>, Status> {
        let request = request.into_inner();
        let name = child("user_id", UserName::new(&request.user_id))?;
        check_request_id(&request.request_id)?;
        let mut user = request.user.unwrap_or_default();
        user.name = name.to_string();
        let command = store::CreateUser {
            user: Some(user),
            request_id: request.request_id,
        };
        self.user(Kind::CreateUser(command)).await
    }

    async fn get_user(&self, request: Request<GetUserRequest>) -> Result<Response<User>, Status> {
        let (metadata, _, request) = request.into_parts();
        resource::get::<UserName, _>(&self.0, &metadata, &request.name, |state, name| {
            state.user(name).cloned()
        })
        .await
    }

    async fn list_users(
        &self,
        request: Request<ListUsersRequest>,
    ) -> Result<Response<ListUsersResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let listing = listing!("users", "", request);
        let page = resource::list_by_name(&self.0, &metadata, listing, State::users).await?;
        Ok(Response::new(ListUsersResponse {
            users: page.items,
            next_page_token: page.next_page_token,
        }))
    }

    async fn update_user(
        &self,
        request: Request<UpdateUserRequest>,
    ) -> Result<Response<User>, Status> {
        let request = request.into_inner();
        let user = required("user", request.user)?;
        let _: UserName = name("user.name", &user.name)?;
        // `*` keeps its meaning for clients that do not know the uid.
        let mask = request.update_mask.as_ref();
        let fields = update_mask::with_newer(mask, &["description"], &["unix_uid"], false);
        let Some((_, mask)) = update_mask::named(mask, &fields) else {
            let stored = || self.0.state().user(&user.name).cloned();
            let update = |user, update_mask| {
                self.update_user(Request::new(UpdateUserRequest { user, update_mask }))
            };
            return update_mask::merge(
                (&user, &user.name, &user.etag),
                mask,
                &fields,
                stored,
                update,
            )
            .await;
        };
        let command = store::UpdateUser {
            user: Some(user),
            update_mask: Some(mask),
        };
        self.user(Kind::UpdateUser(command)).await
    }

    async fn grant_role(
        &self,
        request: Request<GrantRoleRequest>,
    ) -> Result<Response<User>, Status> {
        let request = request.into_inner();
        let role = (request.role, request.workspace);
        self.change_role(&request.name, role, false).await
    }

    async fn revoke_role(
        &self,
        request: Request<RevokeRoleRequest>,
    ) -> Result<Response<User>, Status> {
        let request = request.into_inner();
        let role = (request.role, request.workspace);
        self.change_role(&request.name, role, true).await
    }

    async fn enforce_roles(
        &self,
        request: Request<EnforceRolesRequest>,
    ) -> Result<Response<EnforceRolesResponse>, Status> {
        let caller = client_name(&request);
        let off = request.into_inner().off;
        if off && !self.0.config.administrators.is_empty() {
            return Err(status::precondition(
                "ADMINISTRATORS_CONFIGURED",
                "",
                "roles are enforced because the schedulers' configuration lists administrators; remove that setting from each scheduler.toml first",
            ));
        }
        let is_through_group = auth::is_group_grant_to_self(&self.0, &caller, "");
        let administrators = if off || caller.is_empty() || is_through_group {
            Vec::new()
        } else {
            vec![format!("users/{caller}")]
        };
        let command = store::EnforceRoles {
            administrators,
            off,
        };
        self.0.propose(Kind::EnforceRoles(command)).await?;
        let administrators = self.0.state().administrators(MAX_NAMED);
        Ok(Response::new(EnforceRolesResponse { administrators }))
    }

    async fn delete_user(
        &self,
        request: Request<DeleteUserRequest>,
    ) -> Result<Response<()>, Status> {
        let request = request.into_inner();
        let user: UserName = name("name", &request.name)?;
        auth::check_independent_of(&self.0, user.id())?;
        let command = resource::deletion(request.name, request.etag);
        let cancelled =
            match resource::delete::<UserName>(&self.0, command, Kind::DeleteUser).await? {
                Reply::Count(count) => count,
                // Not every scheduler is upgraded yet.
                _ => 0,
            };
        let state = self.0.state();
        let running: Vec<&str> = state.running_jobs_of(user.id()).collect();
        let mut response = Response::new(());
        let metadata = response.metadata_mut();
        metadata.insert(CANCELLED_JOBS, cancelled.into());
        metadata.insert(RUNNING_JOBS, running.len().into());
        for job in running
            .iter()
            .take(MAX_JOBS)
            .filter_map(|job| job.parse().ok())
        {
            metadata.append(RUNNING_JOB, job);
        }
        Ok(response)
    }

    async fn suspend_user(
        &self,
        request: Request<SuspendUserRequest>,
    ) -> Result<Response<User>, Status> {
        let request = request.into_inner();
        let user: UserName = name("name", &request.name)?;
        if self.is_configured_administrator(&user) {
            let text = format!(
                "{user} is an administrator by the schedulers' configuration; remove the name from `administrators` in each scheduler.toml first"
            );
            return Err(status::precondition(
                "ADMINISTRATORS_CONFIGURED",
                user.as_str(),
                text,
            ));
        }
        auth::check_independent_of(&self.0, user.id())?;
        self.user(Kind::SuspendUser(request)).await
    }

    async fn resume_user(
        &self,
        request: Request<ResumeUserRequest>,
    ) -> Result<Response<User>, Status> {
        let request = request.into_inner();
        let _: UserName = name("name", &request.name)?;
        self.user(Kind::ResumeUser(request)).await
    }

    async fn create_token(
        &self,
        request: Request<CreateTokenRequest>,
    ) -> Result<Response<CreateTokenResponse>, Status> {
        let caller = client_name(&request);
        let request = request.into_inner();
        let user: UserName = name("parent", &request.parent)?;
        check_request_id(&request.request_id)?;
        let mut token = request.token.unwrap_or_default();
        let now = self.0.clock.now();
        if let Some(lifetime) = request.lifetime {
            token.expire_time = Some(token_lifetime::after(now, lifetime.seconds.max(0)));
        }
        let end = token_lifetime::end_of_new(&self.0.config.login, &token, now)?;
        token.expire_time = Some(end);
        token.single_sign_on = false;
        token.last_use_time = None;
        token.origin = auth::origin(&self.0, Some(user.id()));
        if !token.workspace.is_empty() {
            let _: WorkspaceName = name("token.workspace", &token.workspace)?;
        }
        let new = NewToken::make(user.as_str(), &request.request_id)?;
        let value = if request.dashboard_session {
            let session = auth::PresentedToken::new(&new.value).start_session(&self.0);
            session.ok_or_else(|| status::internal("this scheduler has no key for sessions"))?
        } else {
            new.value
        };
        token.name = child("parent", TokenName::new(&user, &new.id))?.to_string();
        let command = Kind::CreateToken(store::CreateToken {
            token: Some(store::ApiToken {
                token: Some(token),
                hash: new.hash,
                ..Default::default()
            }),
            by_user: user.id() == caller,
        });
        let token = Token::from_reply(self.0.propose(command).await?)?;
        Ok(Response::new(CreateTokenResponse {
            token: Some(token),
            value,
        }))
    }

    async fn list_tokens(
        &self,
        request: Request<ListTokensRequest>,
    ) -> Result<Response<ListTokensResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        if request.parent != "users/-" {
            let _: UserName = name("parent", &request.parent)?;
        }
        let listing = listing!("tokens", &request.parent, request);
        let page = resource::list_by_name(&self.0, &metadata, listing, |state, after, limit| {
            let mut tokens = state.tokens(&request.parent, after, limit);
            for token in &mut tokens {
                token.expire_time = Some(token_lifetime::end_of(&self.0.config.login, token));
            }
            tokens
        })
        .await?;
        Ok(Response::new(ListTokensResponse {
            tokens: page.items,
            next_page_token: page.next_page_token,
        }))
    }

    async fn delete_token(
        &self,
        request: Request<DeleteTokenRequest>,
    ) -> Result<Response<()>, Status> {
        let command = resource::deletion(request.into_inner().name, String::new());
        resource::delete::<TokenName>(&self.0, command, Kind::DeleteToken).await?;
        Ok(Response::new(()))
    }

    async fn end_session(
        &self,
        request: Request<EndSessionRequest>,
    ) -> Result<Response<()>, Status> {
        self.0.catch_up(&MetadataMap::new()).await?;
        let session = auth::PresentedToken::new(&request.get_ref().session);
        if !session.is_session() {
            let text = "pass the value of the dashboard's cookie; DeleteToken revokes an API token";
            return Err(status::invalid_field("session", text));
        }
        if let Some(command) = session.ending(&self.0) {
            self.0.propose(Kind::EndSession(command)).await?;
        }
        Ok(Response::new(()))
    }

    async fn list_audit_records(
        &self,
        request: Request<ListAuditRecordsRequest>,
    ) -> Result<Response<ListAuditRecordsResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let wanted = format!("{}\n{}\n{}", request.user, request.prefix, request.refused);
        let listing = Listing {
            collection: "audit",
            filter: &wanted,
            page_size: request.page_size,
            page_token: &request.page_token,
            ..Listing::default()
        };
        let wants = |record: &AuditRecord| {
            (request.user.is_empty() || request.user == record.user)
                && record.resource.starts_with(&request.prefix)
                && !(request.refused && record.result == OK)
        };
        let page = resource::list(&self.0, &metadata, listing, |state, after, _| {
            let mut items = state.audit_records(after.sequence, resource::SCAN_BUDGET);
            let next = items.last().map(Paged::cursor);
            items.retain(wants);
            Listed { items, next }
        })
        .await?;
        Ok(Response::new(ListAuditRecordsResponse {
            records: page.items,
            next_page_token: page.next_page_token,
        }))
    }

    /// The router admits only schedulers.
    async fn report_calls(
        &self,
        request: Request<ReportCallsRequest>,
    ) -> Result<Response<()>, Status> {
        let request = request.into_inner();
        let command = store::TakeAudit {
            records: request.records,
            used_tokens: request.used_tokens,
        };
        self.0.propose(Kind::TakeAudit(command)).await?;
        Ok(Response::new(()))
    }

    async fn who_am_i(
        &self,
        request: Request<WhoAmIRequest>,
    ) -> Result<Response<WhoAmIResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let caller = client_name(&request);
        let name = format!("users/{caller}");
        let known = self.0.state().user(&name).cloned();
        let mut user = known.unwrap_or_else(|| User {
            name,
            ..User::default()
        });
        let state = self.0.state();
        let rights = auth::current_rights(&self.0, &state);
        if rights != Rights::All {
            user.grants = rights.roles();
        }
        Ok(Response::new(WhoAmIResponse {
            unrestricted: rights.include(Role::Administrator, ""),
            user: Some(user),
        }))
    }
}

impl Accesses {
    async fn change_role(
        &self,
        user: &str,
        (role, workspace): (i32, String),
        revoke: bool,
    ) -> Result<Response<User>, Status> {
        let parsed: UserName = name("name", user)?;
        if !workspace.is_empty() {
            let _: WorkspaceName = name("workspace", &workspace)?;
        }
        let is_configured = self.is_configured_administrator(&parsed);
        if !revoke {
            auth::check_grant(&self.0, parsed.id(), &workspace)?;
        } else if role == i32::from(Role::Administrator) && !is_configured {
            auth::check_independent_of(&self.0, parsed.id())?;
        }
        let command = store::ChangeRole {
            user: user.to_owned(),
            grant: Some(RoleGrant { role, workspace }),
            revoke,
        };
        let changed = self.user(Kind::ChangeRole(command)).await?;
        Ok(changed.map(|user| self.shown(user)))
    }

    /// The user as the caller may see them: in full, or with only the roles in workspaces that the
    /// caller owns.
    fn shown(&self, user: User) -> User {
        let may = |need, resource: &str| auth::require(&self.0, need, resource).is_ok();
        if may(Need::BeUser, &user.name) || may(Need::Role(Role::Reader), "") {
            return user;
        }
        let mut grants = user.grants;
        let owner = Need::Role(Role::Owner);
        grants.retain(|grant| !grant.workspace.is_empty() && may(owner, &grant.workspace));
        User {
            name: user.name,
            grants,
            ..User::default()
        }
    }

    fn is_configured_administrator(&self, user: &UserName) -> bool {
        let configured = &self.0.config.administrators;
        configured.iter().any(|name| name == user.id())
    }

    async fn user(&self, command: Kind) -> Result<Response<User>, Status> {
        respond(self.0.propose(command).await?)
    }
}
