//! Agent sessions: Hello, heartbeats, a node's observed state and its desired state.
//!
//! Both directions carry complete views, so a session keeps no history: only the newest waiting
//! report is used, and several changes of the desired state are sent as one message. A session
//! belongs to one term of one leader; when the term ends, the agent connects to the next leader and
//! sends everything again. A heartbeat must never be acknowledged if its session was replaced or
//! its lease has expired.
//!
//! A Hello can be stale: an agent abandons a connection, and the network delivers its contents
//! after a newer session has started. Trusting that view would give away the GPUs of jobs that have
//! started since. A node is therefore registered only after its agent has responded to Welcome in
//! the same session, with the view that it has at that time.
//!
//! Two hosts may have the same identity. The second host is refused before anything else happens:
//! it must neither get a lease nor renew the first host's lease.

mod call_back;
mod check;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status, Streaming};
use trainyard_core::identity::{self, Doubt};
use trainyard_core::levels::{Level, strip_inventory};
use trainyard_core::load::return_window;
use trainyard_core::{Reply, sessions};
use trainyard_grpc::agent_service_server::AgentService;
use trainyard_proto::v1::{
    AgentMessage, CallBack, Hello, SchedulerMessage, Welcome, agent_message, scheduler_message,
};
use trainyard_replication::ProposeError;
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::tls::Role;
use trainyard_shared::rpc::leader_term::{self, OldTerm};
use trainyard_shared::rpc::reason::{IDENTITY_IN_USE, NODE_DELETED};
use trainyard_shared::rpc::session::CALL_BACK;
use trainyard_store::v1::{RegisterNode, ReportAttempts, command::Kind};

use self::check::{check_hello, check_observed};
use crate::context::Context;
use crate::context::term::{Heard, Leadership, Superseded};
use crate::pki::authority;
use crate::replica::changes::Subscription;
use crate::router::certified_role;
use crate::router::request::MAX_AGENT_BYTES;
use crate::rpc::backpressure::Permit;
use crate::rpc::connections::Caller;
use crate::rpc::status;

/// How long an agent may take to say Hello.
const HELLO_WAIT: Duration = Duration::from_secs(10);
/// How long it may take to answer Welcome, beyond the time between two heartbeats.
const ANSWER_WAIT: Duration = Duration::from_secs(5);
/// Messages on their way to an agent.
const OUTBOUND: usize = 8;

/// The service that agents call.
#[derive(Debug, Clone)]
pub struct Sessions(pub Arc<Context>);

type Outbound = mpsc::Sender<Result<SchedulerMessage, Status>>;

#[tonic::async_trait]
impl AgentService for Sessions {
    type SessionStream = ReceiverStream<Result<SchedulerMessage, Status>>;

    async fn session(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let Some(Role::Node(certified)) = certified_role(&request) else {
            return Err(Status::permission_denied("only agents can open sessions"));
        };
        let leadership = self.0.leading()?;
        let arrival = self.0.load.arrive(&certified, MAX_AGENT_BYTES)?;
        check_term(&self.0, &leadership, &certified, request.metadata()).await?;
        let context = Arc::clone(&self.0);
        let caller = request.extensions().get::<Caller>();
        let call_back = request
            .metadata()
            .contains_key(CALL_BACK)
            .then(|| CallBack {
                is_relayed: caller.is_some_and(|caller| matches!(*caller.0, Role::Member(_))),
                ..CallBack::default()
            });
        let inbound = request.into_inner();
        let (outbound, stream) = mpsc::channel(OUTBOUND);
        // In a task of its own: some clients send Hello only after the answer's headers have come.
        spawn::spawn(async move {
            let ended = serve(
                &context,
                &leadership,
                &certified,
                arrival,
                call_back,
                inbound,
                &outbound,
            )
            .await;
            if let Err(status) = ended {
                tracing::info!(node = certified, reason = status.message(), "session ended");
                // The agent may be gone, or not reading: then it learns from the end of the stream.
                let _ = outbound.try_send(Err(status));
            } else {
                tracing::info!(node = certified, "session ended by the agent");
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

/// Refuses an agent that would refuse this leader. Its Hello would count as a lease, so its node
/// would never be lost.
async fn check_term(
    context: &Context,
    leadership: &Leadership,
    node: &str,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    let term = leadership.term;
    let highest = metadata.get(leader_term::HEADER);
    let highest = highest.and_then(|value| value.to_str().ok()?.parse().ok());
    let Some(highest) = highest.filter(|highest| *highest > term) else {
        return Ok(());
    };
    // A leader that was deposed names its successor instead.
    context.catch_up(&MetadataMap::new()).await?;
    let reason = OldTerm { term, highest }.to_string();
    tracing::info!(node, reason, "session refused");
    Err(Status::failed_precondition(reason))
}

/// Refuses an agent below the floor. Its node only seems silent, so the leader's warnings name it.
fn check_release(leadership: &Leadership, node: &str, hello: &Hello) -> Result<(), Status> {
    let mut outdated = leadership.outdated_agents.lock();
    if hello.inventory.iter().any(|agent| agent.continues_jobs) {
        outdated.remove(node);
        return Ok(());
    }
    outdated.insert(node.to_owned());
    Err(Status::failed_precondition(format!(
        "the agent of {node} is older than release 0.2.0, which the schedulers require; upgrade trainyard-agent on that host"
    )))
}

/// One session from Hello to its end.
async fn serve(
    context: &Arc<Context>,
    leadership: &Arc<Leadership>,
    certified: &str,
    arrival: Permit,
    call_back: Option<CallBack>,
    mut inbound: Streaming<AgentMessage>,
    outbound: &Outbound,
) -> Result<(), Status> {
    let mut hello = hello(&mut inbound).await?;
    let node = check_hello(certified, &hello)?.to_string();
    check_release(leadership, certified, &hello)?;
    let ticket = leadership
        .admit(&context.state(), &hello)
        .map_err(|doubt| doubted(&node, &doubt))?;
    let dismissed = hello.observed.as_ref().is_some_and(|o| o.dismissed);
    if dismissed && !context.state().has_node(&node) {
        return Err(deleted(&node));
    }
    let speaker = identity::speaker(&hello).to_owned();
    // The log has no use for it.
    hello.instance.clear();
    // Before the registration, so that no change after it is missed.
    let mut desired = context.changes.desired(&node)?;
    let trust = context.changes.trust.subscribe();
    let (version, address) = (hello.agent_version.clone(), hello.agent_address.clone());
    leadership.hello_received(&node);
    let level = context.state().feature_level();
    // Welcome gives a lease, which a leader that was deposed meanwhile must not.
    context.catch_up(&MetadataMap::new()).await?;
    let Some(answer) = welcome(context, leadership, &mut inbound, outbound).await? else {
        return Ok(());
    };
    if let Some(agent_message::Kind::Observed(observed)) = &answer.kind {
        check_observed(observed)?;
        hello.observed = Some(observed.clone());
    }
    if let Some(observed) = &mut hello.observed {
        sessions::prepare_report(observed);
    }
    let limited_at = strip_inventory(&mut hello, level).then_some(level);
    leadership
        .register(&context.state(), &ticket)
        .map_err(superseded)?;
    let epoch = register(context, hello)
        .await
        .inspect_err(|_| leadership.cancel_registration(&node))?;
    // The registration is among the changes, and the first view that goes out shows what came of
    // it.
    desired.catch_up();
    let ended = leadership
        .open(&node, &speaker, epoch)
        .map_err(superseded)?;
    tracing::info!(node, epoch, version, "session begins");
    // The next one may come.
    drop(arrival);
    // The node takes work from now on.
    context.changes.placement.notify_one();
    let mut session = Session {
        context,
        leadership,
        view: sessions::Session::new(&node, epoch),
        ended,
        limited_at,
        trust,
        owes_trust: true,
        named: Vec::new(),
        outbound,
    };
    let result = match session.take(answer) {
        Ok(()) => tokio::select! {
            ended = session.run(inbound, desired) => ended,
            never = call_back::run(call_back, &context.channels, &node, &address, outbound) => match never {},
        },
        Err(status) => Err(status),
    };
    leadership.close(&node, epoch);
    leadership.usage.receive(&node, Default::default());
    result
}

/// Writes the registration to the log. Returns the epoch of the new session.
async fn register(context: &Context, hello: Hello) -> Result<u64, Status> {
    let command = Kind::RegisterNode(RegisterNode { hello: Some(hello) });
    match context.propose(command).await? {
        Reply::Node(node) => Ok(node.session_epoch),
        other => Err(status::internal(format!(
            "registering a node returned {other:?}"
        ))),
    }
}

/// Welcomes an agent and waits for the first thing it says then. `None` if it has gone.
async fn welcome(
    context: &Context,
    leadership: &Leadership,
    inbound: &mut Streaming<AgentMessage>,
    outbound: &Outbound,
) -> Result<Option<AgentMessage>, Status> {
    let lease = &leadership.lease;
    let lease_ms = lease.lease_ms;
    let nodes = context.state().node_count();
    let window = return_window(nodes, Duration::from_millis(lease_ms));
    let welcome = scheduler_message::Kind::Welcome(Welcome {
        term: leadership.term,
        lease_ms,
        heartbeat_ms: lease.heartbeat_ms,
        return_window_ms: u64::try_from(window.as_millis()).unwrap_or(u64::MAX),
    });
    if outbound.send(Ok(message(welcome))).await.is_err() {
        return Ok(None);
    }
    let patience = ANSWER_WAIT + Duration::from_millis(lease.heartbeat_ms);
    tokio::time::timeout(patience, inbound.message())
        .await
        .map_err(|_| Status::deadline_exceeded("the agent did not respond to Welcome"))?
}

async fn hello(inbound: &mut Streaming<AgentMessage>) -> Result<Hello, Status> {
    let first = tokio::time::timeout(HELLO_WAIT, inbound.message())
        .await
        .map_err(|_| Status::deadline_exceeded("no Hello was received within 10 seconds"))??;
    match first.and_then(|message| message.kind) {
        Some(agent_message::Kind::Hello(hello)) => Ok(hello),
        Some(_) | None => Err(Status::invalid_argument("the first message must be Hello")),
    }
}

struct Session<'a> {
    context: &'a Arc<Context>,
    leadership: &'a Arc<Leadership>,
    /// What was said and is to be said.
    view: sessions::Session,
    /// Cancelled when the term is over, a newer session has started, or the lease has expired.
    ended: CancellationToken,
    /// The feature level at which the node had inventory that was not stored.
    limited_at: Option<Level>,
    /// Changes of what counts of certificates.
    trust: watch::Receiver<u64>,
    /// Whether the agent is still to be told of it.
    owes_trust: bool,
    /// The schedulers that the agent was told of.
    named: Vec<String>,
    outbound: &'a Outbound,
}

/// A report on its way through the log.
type Report = Pin<Box<dyn Future<Output = Result<(), Status>> + Send>>;

impl Session<'_> {
    async fn run(
        mut self,
        mut inbound: Streaming<AgentMessage>,
        mut desired: Subscription,
    ) -> Result<(), Status> {
        let outbound = self.outbound.clone();
        let ended = self.ended.clone();
        let mut report: Option<Report> = None;
        let mut stops = self.leadership.spared.stops();
        loop {
            if report.is_none() {
                report = self.next_report();
            }
            let sending = self.owes_trust || self.view.has_message();
            tokio::select! {
                biased;
                () = ended.cancelled() => return Err(self.end_reason()),
                () = self.context.stopping.cancelled() => return Err(status::stopping()),
                done = async { match report.as_mut() {
                    Some(report) => report.await,
                    None => std::future::pending().await,
                } } => {
                    report = None;
                    done?;
                }
                () = desired.changed() => {
                    if !self.context.state().has_node(self.view.node()) {
                        return Err(deleted(self.view.node()));
                    }
                    self.view.desired_changed();
                }
                Ok(()) = stops.changed() => self.view.stop_spared_jobs(),
                Ok(()) = self.trust.changed() => self.owes_trust = true,
                permit = outbound.reserve(), if sending => match permit {
                    Ok(permit) => permit.send(Ok(self.next_message())),
                    Err(_) => return Ok(()),
                },
                received = inbound.message() => match received? {
                    Some(received) => self.take(received)?,
                    None => return Ok(()),
                },
            }
        }
    }

    /// A message of the agent.
    fn take(&mut self, received: AgentMessage) -> Result<(), Status> {
        match received.kind {
            Some(agent_message::Kind::Heartbeat(heartbeat)) => {
                if self
                    .limited_at
                    .is_some_and(|level| !level.supports(*self.context.changes.level.borrow()))
                {
                    let why = "the feature level has risen: connect again";
                    return Err(status::unavailable("LEVEL_RISEN", why));
                }
                self.owes_trust |= self.named != self.context.addresses();
                let (node, epoch) = (self.view.node(), self.view.epoch());
                let heard = self.leadership.renew(node, epoch).map_err(superseded)?;
                self.leadership.witnessed(node, heartbeat.witness);
                match heard {
                    Heard::Renewed { was_silent } => {
                        if was_silent {
                            self.context.changes.placement.notify_one();
                        }
                        self.view
                            .renewed(heartbeat.sequence, self.leadership.now_ms());
                    }
                    Heard::Unproven => {
                        tracing::debug!(
                            node,
                            "a heartbeat was not acknowledged: no majority of the schedulers responds"
                        );
                    }
                }
            }
            Some(agent_message::Kind::Observed(observed)) => {
                check_observed(&observed)?;
                self.view.observed(observed);
            }
            Some(agent_message::Kind::Usage(usage)) => {
                self.leadership.usage.receive(self.view.node(), usage);
            }
            Some(agent_message::Kind::Hello(_)) => {
                return Err(Status::invalid_argument(
                    "Hello was received twice in one session",
                ));
            }
            // A newer agent may send what this release does not know.
            None => {}
        }
        Ok(())
    }

    fn next_message(&mut self) -> SchedulerMessage {
        if std::mem::take(&mut self.owes_trust) {
            let trust = authority::trust(self.context);
            self.named.clone_from(&trust.schedulers);
            return message(scheduler_message::Kind::Trust(trust));
        }
        if let Some(mut ack) = self.view.next_ack() {
            if let Some(scheduler_message::Kind::HeartbeatAck(ack)) = &mut ack.kind {
                ack.time = Some(self.context.clock.now());
            }
            return ack;
        }
        let state = self.context.state();
        let stop_grace_ms = self.context.config.stop_grace_ms;
        let mut message = self.view.next_message(&state, stop_grace_ms);
        if let Some(scheduler_message::Kind::Desired(desired)) = &mut message.kind {
            self.context.secrets.fill(desired, &state);
        }
        message
    }

    fn next_report(&mut self) -> Option<Report> {
        if !self.view.has_view() {
            return None;
        }
        let report = self.view.next_report(&self.context.state());
        self.leadership
            .spared
            .set(self.view.node(), self.view.spared_jobs());
        let report = report?;
        let context = Arc::clone(self.context);
        Some(Box::pin(
            async move { propose_report(&context, report).await },
        ))
    }

    fn end_reason(&self) -> Status {
        if self.leadership.ended.is_cancelled() {
            self.context.not_leader()
        } else {
            superseded(Superseded)
        }
    }
}

/// Brings a report into the log, however long the log is busy.
async fn propose_report(context: &Context, report: ReportAttempts) -> Result<(), Status> {
    let mut wait = Duration::from_millis(10);
    loop {
        match context.decide(Kind::ReportAttempts(report.clone())).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(refusal)) => {
                // The core ignores outdated reports, so a refusal means that the node was deleted
                // or has registered again.
                return Err(status::refusal(&refusal));
            }
            Err(ProposeError::Overloaded) => {
                tokio::time::sleep(wait).await;
                wait = (wait * 2).min(Duration::from_millis(500));
            }
            Err(error) => {
                return Err(context.proposal_status(&error));
            }
        }
    }
}

fn message(kind: scheduler_message::Kind) -> SchedulerMessage {
    SchedulerMessage { kind: Some(kind) }
}

fn doubted(node: &str, doubt: &Doubt) -> Status {
    match doubt {
        Doubt::Undecided(retry_ms) => {
            status::overloaded(doubt.to_string(), Duration::from_millis(*retry_ms))
        }
        Doubt::Served(_) | Doubt::Unproven(..) => {
            status::precondition(IDENTITY_IN_USE, node, doubt.to_string())
        }
    }
}

/// To an agent that knows of the deletion.
fn deleted(node: &str) -> Status {
    let message = format!("{node} was deleted: restart its agent to register it again");
    status::precondition(NODE_DELETED, node, message)
}

fn superseded(error: Superseded) -> Status {
    Status::aborted(error.to_string())
}
