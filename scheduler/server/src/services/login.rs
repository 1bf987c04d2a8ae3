//! `LoginService`: invitations and single sign-on.
//!
//! The client carries the state of a single sign-on, encrypted with the key that all schedulers
//! have, so each step can go to any scheduler. The provider's code is exchanged before the leader
//! is needed, so a change of the leader does not waste the code.

use std::sync::Arc;
use std::time::Instant;

use prost::Message;
use tonic::{Request, Response, Status};
use trainyard_core::access::Credential;
use trainyard_grpc::login_service_server::LoginService;
use trainyard_proto::v1::{
    CreateInvitationRequest, CreateInvitationResponse, DeleteInvitationsRequest,
    FinishSingleSignOnRequest, FinishSingleSignOnResponse, GetLoginOptionsRequest, GroupKind,
    LinkUserRequest, LoginOptions, LoginRequest, LoginResponse, OidcIdentity,
    StartSingleSignOnRequest, StartSingleSignOnResponse, Token, User,
};
use trainyard_runtime::rpc::budget::MAX_ANONYMOUS_BYTES;
use trainyard_runtime::tls::{Invitation, NoInvitation};
use trainyard_shared::names::{UserName, last_segment};
use trainyard_shared::text::escape;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::{check_request_id, name};
use super::reply::{FromReply, respond};
use super::resource;
use crate::auth::token_lifetime::{after, end_of_login};
use crate::auth::{self, NewToken, audit};
use crate::context::{Context, new_uid};
use crate::external::login::{Progress, Provider, is_subject, refused};
use crate::pki::certificates;
use crate::router::client_address;
use crate::rpc::status;

const DAY_S: i64 = 24 * 3_600;
/// How long `Login` accepts a proof.
const PROOF_S: i64 = 120;
const MAX_REDIRECT_URI: usize = 500;
/// Purposes of the encrypted values.
const FLOW: &str = "flow of a single sign-on";
const PROOF: &str = "proof of a single sign-on";

/// Implements `LoginService`.
#[derive(Debug, Clone)]
pub struct Logins(pub Arc<Context>);

#[tonic::async_trait]
impl LoginService for Logins {
    async fn create_invitation(
        &self,
        request: Request<CreateInvitationRequest>,
    ) -> Result<Response<CreateInvitationResponse>, Status> {
        let request = request.into_inner();
        let invited: UserName = name("parent", &request.parent)?;
        let lifetime_s = request.lifetime.map_or(7 * DAY_S, |it| it.seconds);
        if !(1..=90 * DAY_S).contains(&lifetime_s) {
            let text = "must be between a second and 90 days";
            return Err(status::invalid_field("lifetime", text));
        }
        for grant in &request.grants {
            auth::check_grant(&self.0, invited.id(), &grant.workspace)?;
        }
        let invitation = Invitation::generate(self.fingerprint()?);
        let invitation = invitation.map_err(|error| status::internal(error.to_string()))?;
        let expire_time = Some(after(self.0.clock.now(), lifetime_s));
        let command = Kind::CreateInvitation(store::CreateInvitation {
            permit: Some(store::LoginPermit {
                id: invitation.id(),
                user: invited.to_string(),
                hash: invitation.hash(),
                expire_time,
                origin: auth::origin(&self.0, None),
                ..store::LoginPermit::default()
            }),
            description: request.description,
            grants: request.grants,
        });
        let user: Response<User> = respond(self.0.propose(command).await?)?;
        Ok(Response::new(CreateInvitationResponse {
            value: invitation.value(),
            expire_time,
            schedulers: self.0.addresses(),
            user: Some(user.into_inner()),
            unrestricted: auth::is_unrestricted(&self.0, invited.id()),
        }))
    }

    async fn delete_invitations(
        &self,
        request: Request<DeleteInvitationsRequest>,
    ) -> Result<Response<()>, Status> {
        let user: UserName = name("parent", &request.get_ref().parent)?;
        let command = resource::deletion(user.to_string(), String::new());
        self.0.propose(Kind::DeleteInvitations(command)).await?;
        Ok(Response::new(()))
    }

    async fn link_user(&self, request: Request<LinkUserRequest>) -> Result<Response<User>, Status> {
        let request = request.into_inner();
        let user: UserName = name("name", &request.name)?;
        let identity = match request.subject.as_str() {
            "" => None,
            subject if is_subject(subject) => Some(OidcIdentity {
                issuer: self.provider()?.config().issuer.clone(),
                subject: subject.to_owned(),
            }),
            _ => {
                let text = "must have 1 to 255 printable ASCII characters";
                return Err(status::invalid_field("subject", text));
            }
        };
        let user = user.to_string();
        let command = Kind::LinkUser(store::LinkUser { user, identity });
        respond(self.0.propose(command).await?)
    }

    async fn get_login_options(
        &self,
        _: Request<GetLoginOptionsRequest>,
    ) -> Result<Response<LoginOptions>, Status> {
        let oidc = self.0.config.login.oidc.as_ref();
        Ok(Response::new(LoginOptions {
            schedulers: self.0.addresses(),
            fingerprint: hex::encode(self.fingerprint()?),
            issuer: oidc.map(|it| it.issuer.clone()).unwrap_or_default(),
        }))
    }

    async fn start_single_sign_on(
        &self,
        request: Request<StartSingleSignOnRequest>,
    ) -> Result<Response<StartSingleSignOnResponse>, Status> {
        self.admit(&request)?;
        let uri = &request.get_ref().redirect_uri;
        // The provider accepts only the URIs that are registered there.
        if uri.len() > MAX_REDIRECT_URI {
            let text = format!("is longer than {MAX_REDIRECT_URI} bytes");
            return Err(status::invalid_field("redirect_uri", text));
        }
        let now_s = self.0.clock.now().seconds;
        let (flow, mut response) = self.provider()?.start(uri, now_s).await?;
        response.flow = self.seal(FLOW, &flow)?;
        Ok(Response::new(response))
    }

    async fn finish_single_sign_on(
        &self,
        request: Request<FinishSingleSignOnRequest>,
    ) -> Result<Response<FinishSingleSignOnResponse>, Status> {
        self.admit(&request)?;
        let (request, provider) = (request.into_inner(), self.provider()?);
        let flow: store::LoginFlow = self.open(FLOW, &request.flow)?;
        let now = self.0.clock.now();
        if flow.expires_s <= now.seconds || flow.issuer != provider.config().issuer {
            return Err(expired());
        }
        let mut response = FinishSingleSignOnResponse::default();
        match provider.finish(&flow, &request.callback_query).await? {
            Progress::Pending { slow_down } => response.slow_down = slow_down,
            Progress::Done(mut account, gaps) => {
                self.apply_settings(provider, &mut account);
                let settings = (provider.config(), self.0.config.administrators.as_slice());
                if let Some(text) = gaps.refusal(&self.0.state(), settings, &account) {
                    return Err(refused(&text));
                }
                self.limit_groups(&mut account.groups);
                // It must be remembered as long as the flow or a proof of it is valid.
                account.expire_time = Some(after(now, flow.expires_s - now.seconds + 2 * PROOF_S));
                let proof = store::LoginProof {
                    id: flow.id,
                    account: Some(account),
                    expires_s: after(now, PROOF_S).seconds,
                    request_id: new_uid(),
                };
                response.proof = self.seal(PROOF, &proof)?;
            }
        }
        Ok(Response::new(response))
    }

    async fn login(
        &self,
        request: Request<LoginRequest>,
    ) -> Result<Response<LoginResponse>, Status> {
        self.admit(&request)?;
        let address = client_address(&request).to_owned();
        let request = request.into_inner();
        let (mut command, request_id) = self.command(&request)?;
        let new = NewToken::make(&command.id, &request_id)?;
        let now = self.0.clock.now();
        // Checked before the proposal, so that a refused request writes only its audit record to
        // the log.
        let user = match &command.account {
            Some(account) => self.0.state().account_user((&command.id, account), &new.id),
            None => (self.0.state()).invited_user((&command.id, &command.hash), &new.id, &now),
        };
        let user = user.map_err(|refusal| {
            audit::set_resource(&refusal.resource, "");
            status::precondition(status::SIGN_IN_REFUSED, "", refusal.message)
        })?;
        let (checked, credential) = match &command.account {
            Some(_) => (
                self.0.state().check_active(last_segment(&user)),
                Credential::SingleSignOn,
            ),
            None => (
                (self.0.state()).check_invitation_source(&command.id, &auth::present(&self.0)),
                Credential::Invitation(&command.id),
            ),
        };
        checked.map_err(|lapsed| {
            audit::set_resource(&user, "");
            status::precondition(status::SIGN_IN_REFUSED, "", lapsed.0)
        })?;
        let caller = store::Caller {
            user: last_segment(&user).to_owned(),
            address,
            credential: credential.to_string(),
            ..store::Caller::default()
        };
        let config = &self.0.config.login;
        let session = config.oidc.as_ref().filter(|_| command.account.is_some());
        let lifetime_s = session.map(|oidc| oidc.session_lifetime_s);
        command.token_hash = new.hash;
        command.token = Some(Token {
            name: format!("{user}/tokens/{}", new.id),
            description: escape::bounded(&request.description, 200),
            expire_time: Some(end_of_login(config, lifetime_s, now)),
            single_sign_on: session.is_some(),
            origin: Some(self.0.state().origin_of(&caller, None)),
            ..Token::default()
        });
        let token =
            Token::from_reply(auth::answer(caller, self.0.propose(Kind::Login(command))).await?)?;
        Ok(Response::new(LoginResponse {
            token: Some(token),
            value: new.value,
            authority: self.0.identity.identity().authority().to_owned(),
        }))
    }
}

impl Logins {
    /// The command for a request, without its token, and the request ID that determines the token's
    /// ID.
    fn command(&self, request: &LoginRequest) -> Result<(store::Login, String), Status> {
        let mut command = store::Login::default();
        if request.proof.is_empty() {
            check_request_id(&request.request_id)?;
            let invitation: Invitation = (request.invitation.parse())
                .map_err(|error: NoInvitation| refused(&error.to_string()))?;
            (command.id, command.hash) = (invitation.id(), invitation.hash());
            return Ok((command, request.request_id.clone()));
        }
        let provider = self.provider()?;
        let proof: store::LoginProof = self.open(PROOF, &request.proof)?;
        let mut account = proof.account.unwrap_or_default();
        let issuer = account.identity.as_ref().map(|it| &it.issuer);
        if proof.expires_s <= self.0.clock.now().seconds
            || issuer != Some(&provider.config().issuer)
        {
            return Err(expired());
        }
        self.apply_settings(provider, &mut account);
        (command.id, command.account) = (proof.id, Some(account));
        Ok((command, proof.request_id))
    }

    fn apply_settings(&self, provider: &Provider, account: &mut store::ProviderAccount) {
        account.may_link = provider.config().link_existing_users;
        account.is_reserved = self.0.config.administrators.contains(&account.username);
    }

    /// The proof comes back without a credential, so it must be small. Groups with a role come
    /// first, as when they are stored.
    fn limit_groups(&self, groups: &mut Vec<String>) {
        let (state, mut bytes) = (self.0.state(), 0);
        groups.sort_by_cached_key(|group| !state.group_has_role(GroupKind::Oidc, group));
        groups.retain(|group| {
            bytes += prost::Message::encoded_len(group);
            bytes <= MAX_ANONYMOUS_BYTES * 3 / 4
        });
    }

    fn admit<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let from = client_address(request).parse().ok();
        let admitted = self.0.logins.limit.admit(from, Instant::now());
        admitted.map_err(|delay| {
            let text = "there are too many sign-in requests; try again in a few seconds";
            status::overloaded(text, delay)
        })
    }

    fn provider(&self) -> Result<&Provider, Status> {
        self.0.logins.provider.as_ref().ok_or_else(|| {
            let text = "this site has no single sign-on ([oidc] in scheduler.toml); an administrator can create an invitation with \
                `trainyard user invite -n USER`";
            status::precondition("NO_SINGLE_SIGN_ON", "", text)
        })
    }

    fn fingerprint(&self) -> Result<[u8; 32], Status> {
        let fingerprint = certificates::authority(&self.0)?.fingerprint();
        fingerprint.map_err(|error| status::internal(error.to_string()))
    }

    fn seal(&self, purpose: &str, message: &impl Message) -> Result<Vec<u8>, Status> {
        let sealed = self.0.secrets.seal_for(purpose, message.encode_to_vec());
        sealed.ok_or_else(|| {
            let text = "single sign-on needs secrets.pem in the tls_dir of every scheduler; ask an administrator to install it";
            status::precondition("NO_SECRETS_KEY", "", text)
        })
    }

    fn open<T: Message + Default>(&self, purpose: &str, sealed: &[u8]) -> Result<T, Status> {
        let opened = self.0.secrets.open_for(purpose, sealed).ok();
        let message = opened.and_then(|bytes| T::decode(bytes.as_slice()).ok());
        message.ok_or_else(|| {
            refused("this sign-in was not started here, or was already completed; sign in again")
        })
    }
}

fn expired() -> Status {
    refused("this sign-in has expired; sign in again")
}
