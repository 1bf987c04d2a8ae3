//! `CertificateService`: join tokens, and the certificates that the installation issues.
//!
//! Every scheduler has the key of the certificate authority. The leader signs certificates and
//! records each one in the log.

use std::sync::Arc;
use std::time::Duration;

use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};
use trainyard_core::access::{Credential, Need};
use trainyard_grpc::certificate_service_server::CertificateService;
use trainyard_grpc::member_service_server::MemberService as _;
use trainyard_proto::v1::{
    AddMemberRequest, Certificate, CreateJoinTokenRequest, CreateJoinTokenResponse,
    DeleteJoinTokenRequest, JoinGroupRequest, JoinGroupResponse, JoinTokenKind,
    ListAuthoritiesRequest, ListAuthoritiesResponse, ListCertificatesRequest,
    ListCertificatesResponse, ListJoinTokensRequest, ListJoinTokensResponse,
    RemoveAuthorityRequest, RemoveAuthorityResponse, RenewCertificateRequest,
    RenewCertificateResponse, ReplaceAuthorityRequest, RevokeCertificateRequest,
    Role as AccessRole,
};
use trainyard_runtime::tls::{Authority, JoinToken, NoJoinToken, Role, read_key};
use trainyard_shared::names::last_segment;
use trainyard_shared::text::time;
use trainyard_store::v1::{self as store, command::Kind};

use super::fields::required;
use super::members::Members;
use super::reply::FromReply;
use super::resource;
use crate::auth;
use crate::backup::settings_transfer;
use crate::config::check_address;
use crate::context::Context;
use crate::pki::FIRST_TOKENS;
use crate::pki::{authority, certificates};
use crate::router::{certified_role, client_address, client_name};
use crate::rpc::status;
use crate::secrets::KEY_FILE;

/// How long a join token lasts that does not say it.
const DEFAULT_LIFETIME_S: i64 = 3_600;
/// Longest life of a join token: ten years.
const MAX_LIFETIME_S: i64 = 3_653 * 24 * 3_600;
/// Most that one join token admits.
const MAX_USES: u32 = 100_000;
/// Tries to find an id for a new member, while others join too.
const TRIES: usize = 5;

/// Implements `CertificateService`.
#[derive(Debug, Clone)]
pub struct Certificates(pub Arc<Context>);

/// Who wants to join, in a bounded text: the caller is not authenticated.
fn joiner(request: &JoinGroupRequest) -> String {
    let who = match request.node.as_str() {
        "" => format!("a scheduler at {}", request.address),
        node => format!("node {node}"),
    };
    trainyard_shared::text::shorten::cut(&who, 300).into_owned()
}

#[tonic::async_trait]
impl CertificateService for Certificates {
    async fn join_group(
        &self,
        request: Request<JoinGroupRequest>,
    ) -> Result<Response<JoinGroupResponse>, Status> {
        let from = client_address(&request).to_owned();
        let request = request.into_inner();
        let who = joiner(&request);
        let joined = self.join(&request, &from).await;
        // Without a real token only the audit trail's bounded notes reach the log.
        let token = request.token.parse::<JoinToken>().ok();
        if let Err(status) = &joined
            && token.is_some_and(|token| self.knows(&token))
        {
            tracing::warn!(from, who, "may not join: {}", status.message());
        }
        let response = joined?;
        tracing::info!(from, who, "joined");
        Ok(Response::new(response))
    }

    async fn create_join_token(
        &self,
        request: Request<CreateJoinTokenRequest>,
    ) -> Result<Response<CreateJoinTokenResponse>, Status> {
        let user = client_name(&request);
        let request = request.into_inner();
        let mut token = required("join_token", request.join_token)?;
        if token.kind() == JoinTokenKind::Member {
            // It gives all keys of the group.
            let administrator = Need::Role(AccessRole::Administrator);
            auth::require(&self.0, administrator, "")?;
        }
        if token.uses > MAX_USES {
            let text = format!("is {}; the maximum is {MAX_USES}", token.uses);
            return Err(status::invalid_field("join_token.uses", text));
        }
        let life_s = request
            .lifetime
            .map_or(DEFAULT_LIFETIME_S, |life| life.seconds);
        if !(1..=MAX_LIFETIME_S).contains(&life_s) {
            let text = "must be between a second and ten years";
            return Err(status::invalid_field("lifetime", text));
        }
        let authority = certificates::authority(&self.0)?;
        let fingerprint = authority.fingerprint().map_err(internal)?;
        let value = JoinToken::generate(fingerprint).map_err(internal)?;
        let now = self.0.clock.now();
        token.name = value.name();
        token.user = user;
        token.origin = auth::origin(&self.0, None);
        token.joined.clear();
        token.expire_time = Some(time::from_seconds(now.seconds.saturating_add(life_s)));
        let command = Kind::CreateJoinToken(store::CreateJoinToken {
            token: Some(store::KeptJoinToken {
                token: Some(token),
                hash: value.hash().to_vec(),
                ..store::KeptJoinToken::default()
            }),
        });
        let token = FromReply::from_reply(self.0.propose(command).await?)?;
        Ok(Response::new(CreateJoinTokenResponse {
            join_token: Some(token),
            value: value.value(),
            schedulers: self.0.addresses(),
        }))
    }

    async fn list_join_tokens(
        &self,
        request: Request<ListJoinTokensRequest>,
    ) -> Result<Response<ListJoinTokensResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let now = self.0.clock.now();
        let join_tokens = self.0.state().join_tokens(&now);
        Ok(Response::new(ListJoinTokensResponse { join_tokens }))
    }

    async fn delete_join_token(
        &self,
        request: Request<DeleteJoinTokenRequest>,
    ) -> Result<Response<()>, Status> {
        let command = resource::deletion(request.into_inner().name, String::new());
        self.0.propose(Kind::DeleteJoinToken(command)).await?;
        Ok(Response::new(()))
    }

    async fn renew_certificate(
        &self,
        request: Request<RenewCertificateRequest>,
    ) -> Result<Response<RenewCertificateResponse>, Status> {
        let role = certified_role(&request).ok_or_else(|| {
            let text = "a certificate can only be renewed by a request that presents it; if you use an API token, ask an administrator for a \
                certificate";
            status::unauthenticated(text)
        })?;
        let authority = certificates::authority(&self.0)?;
        let from = client_address(&request).to_owned();
        let request = request.into_inner();
        // One of a removed CA cannot be read, and counts as older than every revocation.
        let identity = self.0.identity.identity();
        let expired = identity.examine(&request.expired_certificate).ok();
        let issued = expired.map(|(expired, _)| (expired.serial, expired.issued_s));
        if !request.expired_certificate.is_empty() {
            let (serial, issued_s) = issued.unwrap_or_default();
            self.0.catch_up(&MetadataMap::new()).await?;
            if self
                .0
                .state()
                .revoked(&role.to_string(), &serial, issued_s)
                .is_some()
            {
                let text =
                    "that certificate was revoked; create another with `trainyard-scheduler issue`";
                return Err(status::unauthenticated(text));
            }
        }
        let issued = self.issue(&authority, &role, &request.certificate_request, None, &from);
        let certificate = issued.await?;
        Ok(Response::new(RenewCertificateResponse {
            certificate,
            authority: self.0.identity.identity().authority().to_owned(),
        }))
    }

    async fn list_certificates(
        &self,
        request: Request<ListCertificatesRequest>,
    ) -> Result<Response<ListCertificatesResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        Ok(Response::new(ListCertificatesResponse {
            certificates: certificates::known(&self.0).into_values().collect(),
        }))
    }

    async fn revoke_certificate(
        &self,
        request: Request<RevokeCertificateRequest>,
    ) -> Result<Response<Certificate>, Status> {
        let by = client_name(&request);
        let name = request.into_inner().name;
        let name = match name.strip_prefix("serial/") {
            Some(serial) if serial.bytes().all(|b| b.is_ascii_hexdigit()) && serial.len() > 1 => {
                format!("serial/{}", serial.to_ascii_lowercase().trim_start_matches('0'))
            }
            _ => name
                .parse::<Role>()
                .map(|role| role.to_string())
                .map_err(|_| {
                    let text = "must have the form that `trainyard cert list` shows: node/gpu01, client/alice, member/2, or serial/1a2b";
                    status::invalid_field("name", text)
                })?,
        };
        tracing::warn!(name, by, "revoking certificates");
        let command = Kind::RevokeCertificate(store::RevokeCertificate { name });
        let mut revoked = Certificate::from_reply(self.0.propose(command).await?)?;
        let (now, state) = (self.0.clock.now(), self.0.state());
        revoked.join_tokens = state.join_tokens_that_admitted(&revoked.name, &now);
        Ok(Response::new(revoked))
    }

    async fn list_authorities(
        &self,
        request: Request<ListAuthoritiesRequest>,
    ) -> Result<Response<ListAuthoritiesResponse>, Status> {
        self.0.catch_up(request.metadata()).await?;
        let authorities = authority::list(&self.0)?;
        Ok(Response::new(ListAuthoritiesResponse { authorities }))
    }

    async fn replace_authority(
        &self,
        request: Request<ReplaceAuthorityRequest>,
    ) -> Result<Response<trainyard_proto::v1::Authority>, Status> {
        let made = authority::replace(&self.0, request.into_inner()).await?;
        Ok(Response::new(made))
    }

    async fn remove_authority(
        &self,
        request: Request<RemoveAuthorityRequest>,
    ) -> Result<Response<RemoveAuthorityResponse>, Status> {
        let removed = authority::remove(&self.0, request.into_inner()).await?;
        Ok(Response::new(removed))
    }
}

impl Certificates {
    async fn join(
        &self,
        request: &JoinGroupRequest,
        from: &str,
    ) -> Result<JoinGroupResponse, Status> {
        let token: JoinToken = request
            .token
            .parse()
            .map_err(|error: NoJoinToken| status::invalid_field("token", error.to_string()))?;
        auth::audit::set_resource(&token.name(), "");
        if self.0.config.tls_dir.join(FIRST_TOKENS).exists() {
            let text =
                "the installation has just started and has not loaded its initial join tokens yet";
            return Err(status::unavailable("STARTING", text));
        }
        // A wrong token must not cause a log entry.
        if !self.knows(&token) {
            let text = format!(
                "{}: this join token is unknown: it was revoked or not copied completely; create another with `trainyard node token create`",
                joiner(request)
            );
            return Err(status::precondition("NO_JOIN_TOKEN", "", text));
        }
        let present = auth::present(&self.0);
        let checked = (self.0.state()).check_join_token_source(&token.name(), &present);
        checked.map_err(|lapsed| status::precondition("NO_JOIN_TOKEN", "", lapsed.0))?;
        let authority = certificates::authority(&self.0)?;
        let mut answer = JoinGroupResponse {
            authority: self.0.identity.identity().authority().to_owned(),
            schedulers: self.0.addresses(),
            ..JoinGroupResponse::default()
        };
        if !request.node.is_empty() {
            let role = Role::Node(request.node.clone());
            answer.certificate = self
                .issue(
                    &authority,
                    &role,
                    &request.certificate_request,
                    Some((&token, &request.expired_certificate)),
                    from,
                )
                .await?;
            return Ok(answer);
        }
        check_address(&request.address).map_err(|why| status::invalid_field("address", why))?;
        let members = Members(Arc::clone(&self.0));
        members.check_turn(&request.address)?;
        (answer.member_id, answer.certificate) =
            self.admit_member(&authority, &token, request, from).await?;
        let add = AddMemberRequest {
            member_id: answer.member_id,
            address: request.address.clone(),
        };
        members.add_member(Request::new(add)).await?;
        answer.authority_key = authority.key();
        answer.authority_chain = authority.chain().to_owned();
        answer.settings = Some(settings_transfer::for_join(&self.0));
        let secrets = self.0.config.tls_dir.join(KEY_FILE);
        if secrets.exists() {
            answer.secrets_key = read_key(&secrets, "").map_err(internal)?;
        }
        Ok(answer)
    }

    /// Finds an id that no scheduler has or had.
    async fn admit_member(
        &self,
        authority: &Authority,
        token: &JoinToken,
        request: &JoinGroupRequest,
        from: &str,
    ) -> Result<(u64, String), Status> {
        let mut tried = 0;
        loop {
            let id = match self.earlier_id(authority, token, request)? {
                Some(id) => id,
                None => self.next_id(),
            };
            let role = Role::Member(id);
            tried += 1;
            let csr = &request.certificate_request;
            let signed = self.issue(authority, &role, csr, Some((token, "")), from);
            match signed.await {
                Err(status) if status.code() == tonic::Code::Aborted && tried < TRIES => {}
                admitted => return Ok((id, admitted?)),
            }
        }
    }

    /// The id that this key got before, if its answer was lost.
    fn earlier_id(
        &self,
        authority: &Authority,
        token: &JoinToken,
        request: &JoinGroupRequest,
    ) -> Result<Option<u64>, Status> {
        let signed = authority
            .sign(&Role::Member(1), &request.certificate_request)
            .map_err(|error| status::invalid_field("certificate_request", error.to_string()))?;
        let state = self.0.state();
        let earlier = state.joined_with(&token.name(), &signed.key_hash);
        Ok(earlier.and_then(|name| name.strip_prefix("member/")?.parse().ok()))
    }

    fn next_id(&self) -> u64 {
        let log = self.0.log.status().borrow().clone();
        let state = self.0.state();
        let members = log.members.iter().map(|member| member.id);
        let certified = state.certificates();
        let certified = certified.filter_map(|c| c.name.strip_prefix("member/")?.parse().ok());
        members.chain(certified).max().unwrap_or_default() + 1
    }

    fn knows(&self, token: &JoinToken) -> bool {
        let state = self.0.state();
        state.knows_join_token(&token.name(), &token.hash())
    }

    /// The expired certificate of a returning node, which must be for the same name and key.
    fn earlier(&self, pem: &str, role: &Role, key_hash: [u8; 32]) -> Result<Certificate, Status> {
        let wrong = |why: String| status::invalid_field("expired_certificate", why);
        let examined = self.0.identity.identity().examine(pem);
        let (earlier, key) = examined.map_err(|error| wrong(error.to_string()))?;
        if earlier.role != *role || key != key_hash {
            return Err(wrong("is for another node or key; omit it".to_owned()));
        }
        Ok(Certificate {
            name: role.to_string(),
            serial: earlier.serial,
            issue_time: Some(time::from_seconds(earlier.issued_s)),
            expire_time: Some(time::from_seconds(earlier.expires_s)),
            ..Certificate::default()
        })
    }

    /// Signs a certificate and notes it. A holder without a valid one needs `joining`: a token, and
    /// its expired certificate if it has one.
    async fn issue(
        &self,
        authority: &Authority,
        role: &Role,
        request: &str,
        joining: Option<(&JoinToken, &str)>,
        from: &str,
    ) -> Result<String, Status> {
        let name = role.to_string();
        let revoked = self.0.state().revoked(&name, "", 0);
        if revoked.is_some_and(|time| time.seconds >= self.0.clock.now().seconds) {
            // What was issued in the second of the revocation is revoked as well.
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let signed = authority
            .sign(role, request)
            .map_err(|error| status::invalid_field("certificate_request", error.to_string()))?;
        let (token, expired) = joining.unzip();
        let expired = expired.filter(|pem| !pem.is_empty());
        let command = store::IssueCertificate {
            expired: expired
                .map(|pem| self.earlier(pem, role, signed.key_hash))
                .transpose()?,
            certificate: Some(Certificate {
                name: name.clone(),
                serial: signed.serial,
                issue_time: Some(time::from_seconds(signed.issued_s)),
                expire_time: Some(time::from_seconds(signed.expires_s)),
                authority: authority.id().to_owned(),
                ..Certificate::default()
            }),
            join_token: token.map_or_else(String::new, JoinToken::name),
            token_hash: token.map_or_else(Vec::new, |token| token.hash().to_vec()),
            key_hash: signed.key_hash.to_vec(),
        };
        let issued = self.0.propose(Kind::IssueCertificate(command));
        match auth::caller() {
            Some(_) => issued.await?,
            // A host is no user: the audit trail has it by its certificate.
            None => {
                let caller = store::Caller {
                    user: name,
                    address: from.to_owned(),
                    credential: token.map_or_else(String::new, |token| {
                        Credential::JoinToken(last_segment(&token.name())).to_string()
                    }),
                    ..store::Caller::default()
                };
                auth::answer(caller, issued).await?
            }
        };
        Ok(signed.certificate)
    }
}

fn internal(error: impl std::fmt::Display) -> Status {
    status::internal(error.to_string())
}
