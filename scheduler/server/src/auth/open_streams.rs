//! Ends open streams when the role, API token or certificate behind them is no longer valid, or
//! their user is suspended.
//!
//! The request and response bodies of long-lived requests are stored where one task, which checks
//! all of them every second, can drop them. A stream therefore ends in both directions even if its
//! client reads nothing, and a service only has to stop when its response is dropped.
//!
//! The scheduler that the client contacted checks the API token. The scheduler that handles the
//! request checks the roles that its service named with [`require`]. A revoked or expired
//! certificate loses its whole connection.

use std::pin::Pin;
use std::sync::{Arc, Once, OnceLock, Weak};
use std::task::{Context as TaskContext, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::{Body as HttpBody, Frame};
use parking_lot::{Mutex, MutexGuard};
use tonic::Status;
use tonic::body::Body;
use tonic::transport::server::TlsConnectInfo;
use tower::{Layer, Service};
use trainyard_core::access::Need;
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::tls::{Role, peer_role};
use trainyard_shared::names::last_segment;
use trainyard_store::v1::{Caller, Ticket};

use crate::auth::{self, PresentedToken, tickets};
use crate::context::Context;
use crate::pki::certificates::is_expired_client;
use crate::rpc::backpressure::RequestClass;
use crate::rpc::connections::Owner;
use crate::rpc::methods::Method;
use crate::rpc::status;

/// Time between two checks.
const INTERVAL: Duration = Duration::from_secs(1);

tokio::task_local! {
    static CALL: Arc<Call>;
}

/// As [`auth::require`], for as long as the call that this task answers is open.
pub fn require(context: &Context, need: Need, resource: &str) -> Result<(), Status> {
    auth::require(context, need, resource)?;
    let (Some(caller), Ok(call)) = (auth::caller(), CALL.try_with(Arc::clone)) else {
        return Ok(());
    };
    // A client may have waited before it said what it wants.
    call.check_token()?;
    call.needs.lock().push((caller, need, resource.to_owned()));
    call.watch();
    Ok(())
}

type OpenCalls = Arc<Mutex<Vec<Weak<Call>>>>;

/// One call that can last.
struct Call {
    context: Arc<Context>,
    /// Such as `ExecJob`.
    method: String,
    /// Whether it is also checked before each message of the response. A shell is not: it must not
    /// wait while a long command is applied.
    checks_messages: bool,
    token: Option<PresentedToken>,
    /// The credential of a job, or of a user of a login node.
    ticket: Option<Ticket>,
    /// The user of a client certificate.
    certified: Option<String>,
    needs: Mutex<Vec<(Arc<Caller>, Need, String)>>,
    /// Why it was ended.
    refusal: OnceLock<Status>,
    request: Mutex<Slot>,
    response: Mutex<Slot>,
    open: OpenCalls,
    is_watched: Once,
}

/// The body of one direction, and the task that waits for it.
#[derive(Debug, Default)]
struct Slot {
    body: Option<Body>,
    waker: Option<Waker>,
}

impl Call {
    /// Not before the router has admitted the call: until then this member may not know a new
    /// token.
    fn watch(self: &Arc<Self>) {
        self.is_watched
            .call_once(|| self.open.lock().push(Arc::downgrade(self)));
    }

    fn check_token(&self) -> Result<(), Status> {
        if let Some(user) = &self.certified {
            return auth::check_active(&self.context, user);
        }
        if let Some(ticket) = &self.ticket {
            let checked = self.context.state().check_ticket(ticket, None);
            return checked.map_err(|refusal| status::unauthenticated(refusal.message));
        }
        let token = self.token.as_ref();
        token.map_or(Ok(()), |token| token.check(&self.context))
    }

    /// Ends the call unless its caller could still make it. Returns whether it stays open.
    fn check(&self) -> bool {
        let context = &self.context;
        let needs = self.needs.lock().clone();
        let checked = self.check_token().and_then(|()| {
            needs.iter().try_for_each(|(caller, need, resource)| {
                auth::authorize_caller(context, caller, *need, resource)
            })
        });
        let Err(refusal) = checked else {
            return self.refusal.get().is_none();
        };
        if self.refusal.set(refusal.clone()).is_err() {
            return false;
        }
        if let Some((caller, _, resource)) = needs.first() {
            let (now, what) = (context.clock.now(), (&*self.method, &**resource));
            context.audit.note(now, caller, what, Err(&refusal));
        }
        for slot in [&self.request, &self.response] {
            let Slot { body, waker } = std::mem::take(&mut *slot.lock());
            drop(body);
            waker.into_iter().for_each(Waker::wake);
        }
        false
    }

    fn slot(&self, direction: Direction) -> MutexGuard<'_, Slot> {
        match direction {
            Direction::Request => self.request.lock(),
            Direction::Response => self.response.lock(),
        }
    }

    fn hold(self: &Arc<Self>, direction: Direction, body: Body) -> Body {
        let mut slot = self.slot(direction);
        slot.body = self.refusal.get().is_none().then_some(body);
        drop(slot);
        Body::new(RevocableBody {
            call: Arc::clone(self),
            direction,
            is_over: false,
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    Request,
    Response,
}

/// A body that ends with the refusal once it was taken out of its slot.
struct RevocableBody {
    call: Arc<Call>,
    direction: Direction,
    is_over: bool,
}

impl HttpBody for RevocableBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut TaskContext<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self {
            call,
            direction,
            is_over,
        } = &mut *self;
        let mut slot = call.slot(*direction);
        if let Some(body) = &mut slot.body {
            let polled = Pin::new(body).poll_frame(cx);
            slot.waker = polled.is_pending().then(|| cx.waker().clone());
            drop(slot);
            let is_message = matches!(&polled, Poll::Ready(Some(Ok(frame))) if frame.is_data());
            let is_checked =
                is_message && call.checks_messages && *direction == Direction::Response;
            if !is_checked || call.check() {
                return polled;
            }
        }
        let refusal = call
            .refusal
            .get()
            .filter(|_| !std::mem::replace(is_over, true));
        Poll::Ready(refusal.map(|refusal| match direction {
            Direction::Request => Err(refusal.clone()),
            Direction::Response => {
                let mut trailers = HeaderMap::new();
                refusal.add_header(&mut trailers)?;
                Ok(Frame::trailers(trailers))
            }
        }))
    }

    fn is_end_stream(&self) -> bool {
        let slot = self.call.slot(self.direction);
        slot.body.as_ref().map_or(self.is_over, Body::is_end_stream)
    }
}

impl Drop for RevocableBody {
    fn drop(&mut self) {
        let body = self.call.slot(self.direction).body.take();
        drop(body);
    }
}

/// Makes [`StreamGuard`] services. Goes around the router.
#[derive(Debug, Clone)]
pub struct StreamsLayer {
    context: Arc<Context>,
    open: OpenCalls,
}

impl StreamsLayer {
    /// Starts the task that checks open calls until the daemon stops.
    pub fn start(context: Arc<Context>) -> Self {
        let open = OpenCalls::default();
        let layer = Self {
            context: Arc::clone(&context),
            open: Arc::clone(&open),
        };
        spawn::spawn(async move {
            let pause = || tokio::time::sleep(INTERVAL);
            while context
                .stopping
                .run_until_cancelled(pause())
                .await
                .is_some()
            {
                let mut calls = std::mem::take(&mut *open.lock());
                calls.retain(|call| call.upgrade().is_some_and(|call| call.check()));
                open.lock().append(&mut calls);
                let now = context.clock.now();
                context
                    .connections
                    .close(|shown| is_expired_client(shown, &now));
            }
        });
        layer
    }
}

impl<S> Layer<S> for StreamsLayer {
    type Service = StreamGuard<S>;

    fn layer(&self, inner: S) -> StreamGuard<S> {
        let layer = self.clone();
        StreamGuard { inner, layer }
    }
}

/// Ends the streams of the service `S` when their callers lose the right to them.
#[derive(Debug, Clone)]
pub struct StreamGuard<S> {
    inner: S,
    layer: StreamsLayer,
}

impl<S> Service<Request<Body>> for StreamGuard<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut TaskContext<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let path = request.uri().path();
        let method = Method::of(path);
        if !method.can_last() {
            return Box::pin(self.inner.call(request));
        }
        let call = Arc::new(Call {
            method: last_segment(path).to_owned(),
            context: Arc::clone(&self.layer.context),
            checks_messages: !matches!(
                method.demand,
                Some(RequestClass::Inside | RequestClass::Steps)
            ),
            token: token_of(&request),
            certified: certified_user(&request),
            ticket: auth::bearer(request.headers())
                .and_then(|value| tickets::open(&self.layer.context, value)),
            needs: Mutex::default(),
            refusal: OnceLock::new(),
            request: Mutex::default(),
            response: Mutex::default(),
            open: Arc::clone(&self.layer.open),
            is_watched: Once::new(),
        });
        let request = request.map(|body| call.hold(Direction::Request, body));
        let answer = CALL.scope(Arc::clone(&call), self.inner.call(request));
        Box::pin(async move {
            let answer = answer.await?;
            if answer.body().is_end_stream() {
                return Ok(answer);
            }
            call.watch();
            Ok(answer.map(|body| call.hold(Direction::Response, body)))
        })
    }
}

fn certified_user(request: &Request<Body>) -> Option<String> {
    let connection = request.extensions().get::<TlsConnectInfo<Arc<Owner>>>()?;
    match peer_role(&connection.peer_certs()?) {
        Ok((_, Role::Client(user))) => Some(user),
        _ => None,
    }
}

/// The API token of a client without a certificate, or the one that a member's HTTP port calls with
/// for its user.
fn token_of(request: &Request<Body>) -> Option<PresentedToken> {
    let value = auth::bearer(request.headers())?;
    let connection = request.extensions().get::<TlsConnectInfo<Arc<Owner>>>()?;
    let counts = connection
        .peer_certs()
        .is_none_or(|shown| matches!(peer_role(&shown), Ok((_, Role::Member(_)))));
    counts.then(|| PresentedToken::new(value))
}
