//! Authenticates every request, admits it, and routes it to the scheduler that handles it.
//!
//! The caller's role comes from the connection's certificate. Without a certificate, the caller is
//! the user of the request's API token. A client request that only the leader can handle is
//! forwarded unchanged. One header prevents a second forwarding, and another names the client; that
//! header is trusted only from schedulers. A request needs a permit from
//! [`Load`](crate::rpc::backpressure::Load) before any work is done for it, both here and on the
//! leader. The scheduler that handles a request passes it through [`audit`].

mod credential;
mod messages;
pub mod request;

use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use http::{Extensions, HeaderValue, Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::server::TlsConnectInfo;
use tower::{Layer, Service, ServiceExt as _};
use trainyard_core::access::Credential;
use trainyard_replication::VotingStatus;
use trainyard_replication::transport::CallerMember;
use trainyard_runtime::client::{AUTHORITIES, SCHEDULERS, TIME};
use trainyard_runtime::tls::{Certified, Role};
use trainyard_shared::rpc::session;
use trainyard_store::v1::Caller as Asker;

use crate::auth;
use crate::auth::audit;
use crate::context::{CONSISTENCY_METADATA, Context, current_request};
use crate::pki::certificates;
use crate::rpc::backpressure::Permit;
use crate::rpc::backpressure::RequestClass;
use crate::rpc::connections::{Caller, Owner};
use crate::rpc::methods::{AnsweredBy, Callers, Method};
use crate::rpc::status;
use credential::{CREDENTIAL, JOB, Shown, name_credential};

/// Header of a forwarded request: the ID of the forwarding scheduler.
const FORWARDED: &str = "trainyard-forwarded";
/// Header of a forwarded request: the client's name.
const USER: &str = "trainyard-user";
/// Header of a forwarded request: the client's address.
const ADDRESS: &str = "trainyard-address";
/// Header of a forwarded request: the role in the sender's certificate.
const CERTIFIED: &str = "trainyard-certified";
/// Refusal of a call without credentials.
const NO_CREDENTIALS: &str =
    "this request has neither a client certificate nor an API token (authorization: Bearer ty_...)";
/// How long a request waits for a leader to be elected.
const LEADER_WAIT: Duration = Duration::from_secs(3);
/// How long a leader that loses its leadership has for a response. It counts from the request, so a
/// frozen leader has used it up when the election starts.
const DEPOSED_WAIT: Duration = Duration::from_millis(500);

/// The name of the client behind a direct or forwarded request; empty for a scheduler's own
/// request.
pub fn client_name<T>(request: &tonic::Request<T>) -> String {
    let passed_on = request.metadata().get(USER);
    name_of(
        request.extensions(),
        passed_on.and_then(|name| name.to_str().ok()),
    )
}

/// The user and the address of a request that has passed [`Router::pass`].
fn asker(request: &Request<Body>) -> Asker {
    let header = |name| request.headers().get(name)?.to_str().ok();
    Asker {
        user: name_of(request.extensions(), header(USER)),
        address: header(ADDRESS).unwrap_or_default().to_owned(),
        job: header(JOB).unwrap_or_default().to_owned(),
        credential: header(CREDENTIAL).unwrap_or_default().to_owned(),
    }
}

/// As [`asker`], but a node is named by its certificate.
fn audited_caller(request: &Request<Body>) -> Asker {
    let mut asker = asker(request);
    let role = role_of(request.extensions());
    if let Some(node @ Role::Node(_)) = role {
        asker.user = node.to_string();
    }
    if matches!(role, Some(Role::Member(_))) && is_for_nodes(request) {
        let certified = request.headers().get(CERTIFIED);
        if let Some(node) = certified.and_then(|role| role.to_str().ok()) {
            node.clone_into(&mut asker.user);
        }
    }
    asker
}

/// Whether the method needs the name of the node that called it.
fn is_for_nodes(request: &Request<Body>) -> bool {
    let path = request.uri().path();
    path.starts_with("/trainyard.v1.VouchService/")
        || path.starts_with("/trainyard.v1.AgentService/")
}

/// The role of a request's authenticated sender.
fn role_of(extensions: &Extensions) -> Option<&Role> {
    extensions.get::<Caller>().map(|caller| &*caller.0)
}

fn name_of(extensions: &Extensions, passed_on: Option<&str>) -> String {
    match role_of(extensions) {
        Some(Role::Client(name)) => name.clone(),
        Some(Role::Member(_)) => passed_on.unwrap_or_default().to_owned(),
        Some(Role::Node(_)) | None => String::new(),
    }
}

/// The address of the host behind a direct or forwarded request.
pub fn client_address<T>(request: &tonic::Request<T>) -> &str {
    let address = request.metadata().get(ADDRESS);
    address
        .and_then(|address| address.to_str().ok())
        .unwrap_or_default()
}

/// The peer's address.
fn address_of(request: &Request<Body>) -> Option<IpAddr> {
    let connection = request.extensions().get::<TlsConnectInfo<Arc<Owner>>>();
    connection.and_then(|connection| connection.get_ref().address())
}

/// The role in the certificate behind a direct or forwarded request; `None` for an API token.
pub fn certified_role<T>(request: &tonic::Request<T>) -> Option<Role> {
    let connection = request.extensions().get::<TlsConnectInfo<Arc<Owner>>>()?;
    let own = Certified::read(&connection.peer_certs()?).ok()?.role;
    if !matches!(own, Role::Member(_)) || request.metadata().get(FORWARDED).is_none() {
        return Some(own);
    }
    request
        .metadata()
        .get(CERTIFIED)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// Makes [`Front`]s, which share one router.
pub fn layer<S>(context: Arc<Context>) -> impl Layer<S, Service = Front<S>> + Clone {
    let router = Arc::new(Router { context });
    tower::layer::layer_fn(move |inner| Front {
        inner,
        router: Arc::clone(&router),
    })
}

/// Passes each request through the router before the service `S` sees it.
#[derive(Debug, Clone)]
pub struct Front<S> {
    inner: S,
    router: Arc<Router>,
}

#[derive(Debug)]
struct Router {
    context: Arc<Context>,
}

impl<S> Service<Request<Body>> for Front<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, !>> + Send>>;

    fn poll_ready(&mut self, cx: &mut std::task::Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // The service that was polled ready must be the one that is called.
        let fresh = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, fresh);
        let router = Arc::clone(&self.router);
        let patience = request::request_timeout(request.headers());
        let answer = async move {
            let method = Method::of(request.uri().path());
            let token = auth::bearer(request.headers()).map(auth::PresentedToken::new);
            let (mut place, route) = match router.pass(method, &mut request).await {
                Ok(passed) => passed,
                Err(status) => return Ok(status.into_http()),
            };
            let answer = match route {
                Route::Here => {
                    if let Some(place) = &mut place {
                        place.turn().await;
                    }
                    let caller = audited_caller(&request);
                    let audit = Method::audit(request.uri().path());
                    let answer = async {
                        let asker = asker(&request);
                        if method.callers == Callers::Clients {
                            request = match router.authorize(method, &asker, request).await {
                                Ok(authorized) => authorized,
                                Err(status) => return status.into_http(),
                            };
                        }
                        let id = match request::id(request.headers()) {
                            Ok(id) => id,
                            Err(status) => return status.into_http(),
                        };
                        let answer = auth::answer(asker, inner.call(request));
                        let Ok(answer) = current_request::ID.scope(id, answer).await;
                        answer
                    };
                    // What a member does for no user is not audited.
                    if caller.user.is_empty()
                        && matches!(method.callers, Callers::Clients | Callers::Members)
                    {
                        answer.await
                    } else {
                        audit::Call::answer(Arc::clone(&router.context), caller, audit, answer)
                            .await
                    }
                }
                Route::Leader(id, address) => router.forward(request, id, &address).await,
            };
            let mut answer = match place {
                Some(place) => answer.map(|body| place.answer(body)),
                None => answer,
            };
            if method.callers == Callers::Clients {
                router.name_group(&mut answer);
                if let Some(token) = token {
                    token.warn(&router.context, answer.headers_mut());
                }
            }
            Ok(answer)
        };
        Box::pin(async move {
            let Some(patience) = patience else {
                return answer.await;
            };
            let answer = tokio::time::timeout(patience, answer).await;
            answer.unwrap_or_else(|_| Ok(status::deadline_exceeded().into_http()))
        })
    }
}

/// Who answers a request.
enum Route {
    Here,
    Leader(u64, String),
}

impl Router {
    /// Admits the request and decides which scheduler handles it. A client's request needs a
    /// permit.
    async fn pass(
        &self,
        method: Method,
        request: &mut Request<Body>,
    ) -> Result<(Option<Permit>, Route), Status> {
        let (caller, address) = match self.caller(request).await {
            // A host that is joining has no name yet.
            Err(_) if method.callers == Callers::Strangers => (None, address_of(request)),
            Err(status) => {
                // A wrong token or certificate is recorded where it is checked.
                if status.message() == NO_CREDENTIALS {
                    self.refused(request, "", "SignIn", &status);
                }
                return Err(status);
            }
            Ok((caller, address)) => (Some(caller), address),
        };
        let role = caller.as_ref().map(|caller| &*caller.0);
        name_credential(request, role)?;
        let forwarded =
            request.headers().contains_key(FORWARDED) && matches!(role, Some(Role::Member(_)));
        let is_relayed = forwarded && method.callers == Callers::Agents;
        if let Some(role) = role.filter(|role| !is_relayed && !method.callers.include(role)) {
            let status = Status::permission_denied(format!(
                "{} is for {}, but the certificate of this connection is for {}",
                request.uri().path(),
                method.callers,
                describe(role)
            ));
            let user = match role {
                Role::Client(name) => name.clone(),
                Role::Member(_) | Role::Node(_) => role.to_string(),
            };
            let (action, _) = Method::audit(request.uri().path());
            self.refused(request, &user, action, &status);
            return Err(status);
        }
        if let Some(Role::Member(id)) = role {
            request.extensions_mut().insert(CallerMember(*id));
        } else {
            request.headers_mut().remove(USER);
            request.headers_mut().remove(ADDRESS);
            let address = address.and_then(|address| address.to_string().parse().ok());
            if let Some(address) = address {
                request.headers_mut().insert(ADDRESS, address);
            }
        }
        if let Some(caller) = caller {
            request.extensions_mut().insert(caller);
        }
        let place = match method.demand {
            Some(demand) => Some(self.admit(method, demand, request).await?),
            None => None,
        };
        let stale = |request: &Request<Body>| {
            let asked = request.headers().get(CONSISTENCY_METADATA);
            asked.is_some_and(|value| value.as_bytes() == b"stale")
        };
        let route = match method.answered_by {
            AnsweredBy::Asked => Route::Here,
            AnsweredBy::LeaderOrStale if stale(request) => Route::Here,
            AnsweredBy::LeaderOrStale | AnsweredBy::Leader => self.route(!forwarded).await?,
            AnsweredBy::LeaderItself => {
                let unreachable = request.headers().get(session::UNREACHABLE).cloned();
                match self.route(!forwarded).await? {
                    Route::Leader(_, address) if unreachable.is_none_or(|it| it != address) => {
                        return Err(status::not_leader(Some(&address)));
                    }
                    route => route,
                }
            }
        };
        Ok((place, route))
    }

    /// Receives a request within its sender's budget, and takes a permit for it.
    async fn admit(
        &self,
        method: Method,
        demand: RequestClass,
        request: &mut Request<Body>,
    ) -> Result<Permit, Status> {
        let (load, who) = (&self.context.load, on_behalf_of(request, method));
        let charge = match who.clone() {
            Some(client) => load
                .budget()
                .for_client(client, request::max_bytes(request)),
            None => load.budget().for_anonymous(asker(request).address),
        };
        let charge = request::receive(request, method, charge).await?;
        Ok(load.admit(demand, &who.unwrap_or_default())?.with(charge))
    }

    /// Checks the request and its user's rights. A scheduler's own requests have no user.
    async fn authorize(
        &self,
        method: Method,
        asker: &Asker,
        request: Request<Body>,
    ) -> Result<Request<Body>, Status> {
        let (request, about) = request::checked(request, method.at).await?;
        if !asker.user.is_empty() {
            auth::authorize_caller(&self.context, asker, method.need, &about)?;
        }
        Ok(request)
    }

    /// Adds the trusted authorities and the schedulers' addresses, so that a client can update its
    /// files.
    fn name_group(&self, answer: &mut Response<Body>) {
        let ids = self.context.changes.authorities.borrow().clone();
        let addresses = {
            let log = self.context.log.status();
            let log = log.borrow();
            let voters = log.members.iter().filter(|m| m.part == VotingStatus::Voter);
            let voters: Vec<&str> = voters.map(|member| member.address.as_str()).collect();
            voters.join(",")
        };
        // A forwarded answer keeps the leader's time.
        let now_s = self.context.clock.now().seconds;
        answer.headers_mut().entry(TIME).or_insert(now_s.into());
        for (name, value) in [(AUTHORITIES, ids), (SCHEDULERS, addresses)] {
            if !value.is_empty()
                && let Ok(value) = HeaderValue::try_from(value)
            {
                answer.headers_mut().insert(name, value);
            }
        }
    }

    /// Records a call that is refused before it is routed.
    fn refused(&self, request: &Request<Body>, user: &str, action: &str, status: &Status) {
        let shown = request.extensions().get::<Shown>();
        let who = (user, shown.map_or("", |shown| &shown.credential));
        let from = address_of(request);
        self.context.note_refusal(who, from, (action, ""), status);
    }

    /// Waits until this member leads or knows who does.
    async fn route(&self, may_forward: bool) -> Result<Route, Status> {
        let context = &self.context;
        if context.leadership.borrow().is_some() {
            return Ok(Route::Here);
        }
        let mut leadership = context.leadership.clone();
        let mut log = context.log.status();
        let deadline = tokio::time::sleep(LEADER_WAIT);
        tokio::pin!(deadline);
        loop {
            if leadership.borrow_and_update().is_some() {
                return Ok(Route::Here);
            }
            log.mark_unchanged();
            match context.leader() {
                Some((id, address)) if may_forward => return Ok(Route::Leader(id, address)),
                Some((_, address)) => return Err(status::not_leader(Some(&address))),
                None => {}
            }
            tokio::select! {
                changed = leadership.changed() => if changed.is_err() { return Err(status::stopping()); },
                changed = log.changed() => if changed.is_err() { return Err(status::stopping()); },
                () = context.stopping.cancelled() => return Err(status::stopping()),
                () = &mut deadline => return Err(context.no_leader()),
            }
        }
    }

    /// Passes a request on to the leader.
    async fn forward(
        &self,
        mut request: Request<Body>,
        leader: u64,
        address: &str,
    ) -> Response<Body> {
        let context = &self.context;
        let mut channel = match context.channels.member(leader, address) {
            Ok(channel) => channel,
            Err(status) => return status.into_http(),
        };
        request
            .headers_mut()
            .insert(FORWARDED, HeaderValue::from(context.config.member_id));
        if let Some(user) = client_of(&request) {
            request.headers_mut().insert(USER, user);
        }
        if request.uri().path().ends_with("/RenewCertificate") || is_for_nodes(&request) {
            let connection = request.extensions().get::<TlsConnectInfo<Arc<Owner>>>();
            let shown = connection.and_then(TlsConnectInfo::peer_certs);
            let shown = shown.and_then(|shown| Certified::read(&shown).ok());
            let role = shown.and_then(|shown| HeaderValue::try_from(shown.role.to_string()).ok());
            request.headers_mut().remove(CERTIFIED);
            if let Some(role) = role {
                request.headers_mut().insert(CERTIFIED, role);
            }
        }
        let since = tokio::time::Instant::now();
        // Such a request may itself change the leader, and is answered only after the election.
        let method = Method::of(request.uri().path());
        let changes_members = method.demand == Some(RequestClass::Administration)
            && matches!(method.answered_by, AnsweredBy::Leader);
        let answer = async {
            let ready = channel.ready().await?;
            let text = format!("the connection to the leader at {address} broke; retry");
            let response = ready.call(request).await;
            response.map(|response| messages::or_status(response, Status::unavailable(text)))
        };
        let mut log = context.log.status();
        let deposed = async {
            // An error means that replication has stopped here; the answer may still come.
            let _ = log.wait_for(|s| s.leader != Some(leader)).await;
            if changes_members {
                tokio::time::sleep(LEADER_WAIT).await;
            }
            tokio::time::sleep_until(since + DEPOSED_WAIT).await;
        };
        tokio::select! {
            answer = answer => answer.unwrap_or_else(|error| {
                tracing::debug!(leader, %error, "the leader did not respond");
                let text = format!("the leader at {address} does not respond: {error}");
                status::unavailable("LEADER_UNREACHABLE", text).into_http()
            }),
            () = deposed => {
                let text = format!("the scheduler at {address} lost the leadership before it responded; retry");
                status::unavailable(status::LEADERSHIP_LOST, text).into_http()
            }
        }
    }

    /// Identifies the caller by the connection's verified certificate, or else by the request's API
    /// token. Also returns the peer's address.
    async fn caller(
        &self,
        request: &mut Request<Body>,
    ) -> Result<(Caller, Option<IpAddr>), Status> {
        let unknown = || status::unauthenticated(NO_CREDENTIALS);
        let connection = request
            .extensions()
            .get::<TlsConnectInfo<Arc<Owner>>>()
            .ok_or_else(unknown)?;
        let owner = connection.get_ref();
        let Some(certificates) = connection.peer_certs() else {
            let token = auth::bearer(request.headers()).ok_or_else(unknown)?;
            let address = owner.address();
            let (user, shown) = if auth::tickets::is_ticket(token) {
                let ticket = auth::tickets::sign_in(&self.context, token, address).await?;
                let credential = auth::tickets::credential(&ticket);
                let job = ticket.job;
                (ticket.user, Shown { credential, job })
            } else {
                let user = auth::sign_in(&self.context, token, address).await?;
                (user, Shown::token(token))
            };
            let caller = Caller(Arc::new(Role::Client(user)));
            // Each request carries its own token. The connection counts against the limit of the
            // first user.
            owner.caller(|| Ok(caller.clone()))?;
            request.extensions_mut().insert(shown);
            return Ok((caller, address));
        };
        let caller = owner.caller(|| {
            let shown = Certified::read(&certificates)
                .map_err(|e| Status::unauthenticated(e.to_string()))?;
            if shown.cluster_id != self.context.cluster_id {
                return Err(Status::unauthenticated(format!(
                    "the certificate belongs to installation {}, but this scheduler belongs to installation {}",
                    shown.cluster_id, self.context.cluster_id
                )));
            }
            // Do this first, so that any later revocation closes the connection.
            owner.certify(shown.clone());
            certificates::admit(&self.context, &shown, owner.address())?;
            Ok(Caller(Arc::new(shown.role)))
        })?;
        let address = owner.address();
        if let Role::Client(user) = &*caller.0 {
            let serial = owner.serial().unwrap_or_default();
            let credential = Credential::Certificate(serial).to_string();
            let job = String::new();
            request.extensions_mut().insert(Shown { credential, job });
            auth::check_active(&self.context, user)
                .inspect_err(|status| self.refused(request, user, "SignIn", status))?;
        }
        Ok((caller, address))
    }
}

/// The sender of a direct or forwarded request that has passed [`Router::caller`]. `None` if it
/// came without a credential, also to another scheduler.
fn on_behalf_of(request: &Request<Body>, method: Method) -> Option<String> {
    let user = request.headers().get(USER).and_then(|u| u.to_str().ok());
    match (role_of(request.extensions())?, user) {
        (Role::Member(_), Some(user)) => Some(Role::Client(user.to_owned()).to_string()),
        (Role::Member(_), None) if method.callers == Callers::Strangers => None,
        (role, _) => Some(role.to_string()),
    }
}

/// The client of a direct request. Client names are always valid header values.
fn client_of(request: &Request<Body>) -> Option<HeaderValue> {
    match role_of(request.extensions())? {
        Role::Client(name) => HeaderValue::from_str(name).ok(),
        Role::Member(_) | Role::Node(_) => None,
    }
}

fn describe(role: &Role) -> String {
    match role {
        Role::Member(id) => format!("scheduler {id}"),
        Role::Node(name) => format!("node {name}"),
        Role::Client(name) => format!("client {name}"),
    }
}
