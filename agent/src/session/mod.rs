//! The session with the schedulers: connects, renews the lease, and carries the desired and
//! observed views.
//!
//! There is exactly one session at a time. The complete observed view is sent after each change;
//! changes in quick succession are combined, and changes that are not urgent are sent a moment
//! later. A leader whose term is below the highest term ever seen is refused. After any failure,
//! [`search`] decides which scheduler to try and when. The session makes no decisions about
//! attempts and never stops on its own.

pub(crate) mod call_back;
pub mod keeper;
pub mod lease;
pub(crate) mod names;
pub(crate) mod outage;
pub mod search;
mod term;
pub mod trust;
pub mod witness;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tracing::{debug, info, warn};
use trainyard_grpc::agent_service_client::AgentServiceClient;
use trainyard_proto::v1::{
    AgentMessage, Heartbeat, Hello, SchedulerMessage, Welcome, agent_message, scheduler_message,
};
use trainyard_runtime::rpc::overload;
use trainyard_runtime::tls::{self, Live, Server};
use trainyard_shared::rpc::leader_term::{HEADER, OldTerm};
use trainyard_shared::rpc::reason::{IDENTITY_IN_USE, NODE_DELETED};
use trainyard_shared::rpc::session;

use crate::node::health::clock::ClockWatch;
use crate::observed::ObservedState;
use crate::os::clock;
use crate::session::trust::TrustState;
use crate::supervisor::Event;
use keeper::Keeper;
use search::{Outcome, Search};
pub use term::TermFile;

/// Longest that connecting may take.
const CONNECT_MAX: Duration = Duration::from_secs(3);
/// Longest that a member may take to answer Hello.
const WELCOME_MAX: Duration = Duration::from_secs(10);
/// Longest that a message may wait to be taken by the connection.
const SEND_MAX: Duration = Duration::from_secs(5);
/// Messages on their way out; more wait for the connection.
const OUTGOING_MAX: usize = 4;
/// Longest pause between two heartbeats, whatever the scheduler asks for.
const HEARTBEAT_MAX: Duration = Duration::from_secs(60);

/// How long a change that is not urgent waits for the next one. Each report costs every scheduler a
/// disk write, and most attempts pass several phases within this time.
const DEBOUNCE: Duration = Duration::from_millis(20);

/// Least time between two complaints in the log that no scheduler accepts a session.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(30);

/// Largest message taken from a scheduler, in bytes: a desired view.
const MESSAGE_MAX: usize = 64 * 1024 * 1024;

/// Everything a session needs.
pub struct Context {
    /// `HOST:PORT` of schedulers.
    pub servers: Vec<String>,
    /// The agent's certificate.
    pub tls: Live,
    /// The hello without the observed view. A change starts a new session.
    pub hello: watch::Receiver<Hello>,
    /// The observed view.
    pub observed: ObservedState,
    /// Takes the events. Bounded; the supervisor keeps up.
    pub events: mpsc::Sender<Event>,
    /// The lease that the session renews.
    pub lease: Arc<Keeper>,
    /// Whether the leader should check that it can connect to the agent.
    pub wants_call_back: bool,
    /// The highest term.
    pub term: TermFile,
    /// Takes what the leader says of certificates and schedulers.
    pub trusted: Option<Arc<TrustState>>,
}

/// Why a session ended.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error("cannot connect: {0}")]
    Connect(String),
    #[error("{}: {}", .0.code(), .0.message())]
    Refused(Box<Status>),
    #[error("not the leader; the leader is {leader}")]
    Redirected { leader: String, after: Duration },
    #[error("asked to retry in {} ms: {why}", after.as_millis())]
    Busy { after: Duration, why: String },
    #[error("{0}")]
    Copied(String),
    #[error("{0}")]
    Deleted(String),
    #[error("no response to Hello within {} s", WELCOME_MAX.as_secs())]
    NoWelcome,
    #[error("the first message is not a Welcome")]
    NotWelcome,
    #[error(transparent)]
    Term(#[from] OldTerm),
    #[error("no heartbeat was acknowledged for {} ms", .0.as_millis())]
    Silent(Duration),
    #[error("the connection is not accepting messages")]
    Stuck,
    #[error("the scheduler closed the session")]
    Finished,
    #[error("the node has changed and is registering again")]
    Changed,
    #[error("the agent is stopping")]
    Stopping,
}

impl Ended {
    fn outcome(self, welcomed: bool) -> Outcome {
        match self {
            Ended::Redirected { leader, .. } if welcomed => Outcome::Lost(Some(leader)),
            _ if welcomed => Outcome::Lost(None),
            Ended::Redirected { leader, after } => Outcome::Redirected { leader, after },
            Ended::Busy { after, .. } => Outcome::Busy(after),
            Ended::Copied(_) => Outcome::Copied,
            _ => Outcome::Failed,
        }
    }
}

/// Keeps a session for as long as the supervisor listens.
pub async fn run(mut context: Context) {
    let servers = context.servers.clone();
    let Some((mut search, mut next)) = Search::new(servers, fastrand::f64()) else {
        return;
    };
    // The connection to a busy leader that has asked for a later retry.
    let mut kept: Option<Channel> = None;
    let mut complained: Option<Instant> = None;
    let known = context.trusted.as_ref().map(|trusted| trusted.renewal());
    while !context.events.is_closed() {
        let server = next.server.clone();
        let mut window = None;
        let ended = match open(&context, &server, &mut kept).await {
            Ok(channel) => {
                let ended = attempt(&mut context, &next, &channel, &mut window).await;
                kept = matches!(ended, Ended::Busy { .. }).then_some(channel);
                ended
            }
            Err(ended) => ended,
        };
        if let Ended::Deleted(why) = &ended {
            warn!("{why}");
            // Without a lease nothing can run. The process stays, or systemd would start it again.
            return context.events.closed().await;
        }
        if matches!(&ended, Ended::Refused(why) if why.code() == tonic::Code::Unauthenticated) {
            // A revoked certificate is no outage, and a small site has no witness to say so.
            context.lease.adopt(None);
        }
        if let Some(window) = window {
            search.welcomed(window);
            if context.events.send(Event::Closed).await.is_err() {
                return;
            }
            warn!(server, reason = %ended, "session ended");
            complained = None;
        } else if matches!(ended, Ended::Copied(_)) {
            // It asks seldom, and the way out is in these words.
            warn!(server, reason = %ended, "refused; retrying");
        } else if matches!(ended, Ended::Redirected { .. })
            || complained.is_some_and(|at| at.elapsed() < COMPLAINT_INTERVAL)
        {
            debug!(server, reason = %ended, "no session");
        } else {
            match ended {
                Ended::Busy { .. } => info!(server, reason = %ended, "waiting to register"),
                _ => warn!(server, reason = %ended, "no session; retrying"),
            }
            complained = Some(Instant::now());
        }
        let outcome = match ended {
            Ended::Changed => Outcome::Lost(Some(server.clone())),
            ended => ended.outcome(window.is_some()),
        };
        if let Some(known) = &known {
            search.learn(&known.borrow().schedulers);
        }
        next = search.after(&server, outcome, fastrand::f64());
        tokio::select! {
            () = tokio::time::sleep(next.pause) => {}
            () = context.events.closed() => return,
        }
    }
}

/// The connection that was kept, or a new one.
async fn open(
    context: &Context,
    server: &str,
    kept: &mut Option<Channel>,
) -> Result<Channel, Ended> {
    match kept.take() {
        Some(channel) => Ok(channel),
        None => connect(context, server).await,
    }
}

/// One attempt at a session. `window` is set when it was accepted.
async fn attempt(
    context: &mut Context,
    next: &search::Next,
    channel: &Channel,
    window: &mut Option<Duration>,
) -> Ended {
    let (outgoing, outgoing_stream) = mpsc::channel(OUTGOING_MAX);
    let mut changes = context.observed.changes();
    changes.mark_unchanged();
    let urgent = context.observed.urgent_changes();
    let mut hello = context.hello.borrow_and_update().clone();
    hello.observed = Some(context.observed.view(1));
    let hello_sent_ns = clock::boottime_ns();
    if outgoing
        .try_send(message(agent_message::Kind::Hello(hello)))
        .is_err()
    {
        return Ended::Stuck;
    }
    let asked = Instant::now();
    let mut client =
        AgentServiceClient::new(channel.clone()).max_decoding_message_size(MESSAGE_MAX);
    let mut request = tonic::Request::new(ReceiverStream::new(outgoing_stream));
    let highest = context.term.highest();
    request.metadata_mut().insert(HEADER, highest.into());
    if context.wants_call_back {
        request.metadata_mut().insert(session::CALL_BACK, 1.into());
    }
    if let Some(leader) = next.unreachable.as_ref().and_then(|it| it.parse().ok()) {
        request.metadata_mut().insert(session::UNREACHABLE, leader);
    }
    let opening = async {
        let mut incoming = client.session(request).await?.into_inner();
        let first = incoming.message().await?;
        Ok::<_, Status>((incoming, first))
    };
    let (incoming, first) = match timeout(WELCOME_MAX, opening).await {
        Ok(Ok(opened)) => opened,
        Ok(Err(status)) => return refused(status, asked.elapsed()),
        Err(_) => return Ended::NoWelcome,
    };
    let Some(SchedulerMessage {
        kind: Some(scheduler_message::Kind::Welcome(welcome)),
    }) = first
    else {
        return Ended::NotWelcome;
    };
    if let Err(error) = context.term.accept(welcome.term) {
        return error.into();
    }
    // Once the queue is empty, the orders of the previous session have been started under its
    // lease, and are in the view.
    let places = context.events.reserve_many(context.events.max_capacity());
    let Some(place) = places.await.ok().and_then(|mut places| places.next()) else {
        return Ended::Stopping;
    };
    // Before the new lease, which must start nothing of an earlier view.
    place.send(Event::Welcomed);
    context.lease.welcomed(hello_sent_ns, &welcome);
    *window = Some(Duration::from_millis(welcome.return_window_ms));
    info!(
        server = next.server,
        term = welcome.term,
        "session accepted"
    );
    let mut session = Session {
        context,
        incoming,
        outgoing,
        changes,
        urgent,
        observed: 1,
        heartbeat: 0,
        heartbeat_ms: welcome.heartbeat_ms,
        leader_ms: 0,
        generation: 0,
        clock: ClockWatch::default(),
    };
    session.carry(&welcome).await
}

async fn connect(context: &Context, server: &str) -> Result<Channel, Ended> {
    let error = |error: tonic::transport::Error| {
        if let Some(why) = tls::explain(&error) {
            return Ended::Connect(why);
        }
        let mut text = error.to_string();
        let mut source = std::error::Error::source(&error);
        while let Some(inner) = source {
            text = format!("{text}: {inner}");
            source = inner.source();
        }
        Ended::Connect(text)
    };
    // The connector makes TLS.
    let endpoint = Endpoint::from_shared(format!("http://{server}"))
        .map_err(error)?
        .connect_timeout(CONNECT_MAX);
    let connector = context.tls.connector(Server::Member, CONNECT_MAX);
    timeout(CONNECT_MAX * 2, endpoint.connect_with_connector(connector))
        .await
        .map_err(|_| Ended::Connect("no response".to_owned()))?
        .map_err(error)
}

/// `after`: how long the answer took.
fn refused(status: Status, after: Duration) -> Ended {
    if let Some(after) = overload::delay(&status) {
        let why = status.message().to_owned();
        return Ended::Busy { after, why };
    }
    if overload::is_refused_for(&status, IDENTITY_IN_USE) {
        return Ended::Copied(status.message().to_owned());
    }
    if overload::is_refused_for(&status, NODE_DELETED) {
        return Ended::Deleted(status.message().to_owned());
    }
    let leader = status
        .metadata()
        .get("trainyard-leader")
        .and_then(|value| value.to_str().ok())
        .filter(|leader| !leader.is_empty());
    match leader {
        Some(leader) if status.code() == Code::Unavailable => Ended::Redirected {
            leader: leader.to_owned(),
            after,
        },
        _ => Ended::Refused(Box::new(status)),
    }
}

fn message(kind: agent_message::Kind) -> AgentMessage {
    AgentMessage { kind: Some(kind) }
}

/// An accepted session.
struct Session<'a> {
    context: &'a mut Context,
    incoming: tonic::Streaming<SchedulerMessage>,
    outgoing: mpsc::Sender<AgentMessage>,
    changes: watch::Receiver<u64>,
    /// The changes that are reported at once.
    urgent: watch::Receiver<u64>,
    observed: u64,
    heartbeat: u64,
    heartbeat_ms: u64,
    /// The leader's time in the latest acknowledgement.
    leader_ms: u64,
    /// Generation of the witnesses in the latest desired view.
    generation: u64,
    clock: ClockWatch,
}

impl Session<'_> {
    async fn carry(&mut self, welcome: &Welcome) -> Ended {
        // The scheduler registers the node with this view, and writes off what is not in it.
        if let Err(ended) = self.report().await {
            return ended;
        }
        let pace = Duration::from_millis(welcome.heartbeat_ms)
            .clamp(Duration::from_millis(10), HEARTBEAT_MAX);
        // Three missed answers: early enough to find another leader before the lease is over.
        let silence = pace * 3 + Duration::from_millis(500);
        let mut beats = tokio::time::interval_at(Instant::now() + pace, pace);
        beats.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let quiet = tokio::time::sleep(silence);
        tokio::pin!(quiet);
        let debounce = tokio::time::sleep(Duration::ZERO);
        tokio::pin!(debounce);
        let mut owes_report = false;
        let mut samples = self.context.observed.samples();
        loop {
            let step = tokio::select! {
                biased;
                incoming = self.incoming.message() => {
                    quiet.as_mut().reset(Instant::now() + silence);
                    match incoming {
                        Ok(Some(message)) => self.take(message).await,
                        Ok(None) => Err(Ended::Finished),
                        Err(status) => Err(refused(status, Duration::ZERO)),
                    }
                }
                _ = beats.tick() => self.beat().await,
                // Before the view: it may say that a job has let go of a GPU that the node does not
                // offer any more.
                Ok(()) = self.context.hello.changed() => Err(Ended::Changed),
                _ = self.urgent.changed() => {
                    owes_report = false;
                    self.report().await
                }
                _ = self.changes.changed(), if !owes_report => {
                    owes_report = true;
                    debounce.as_mut().reset(Instant::now() + DEBOUNCE);
                    Ok(())
                }
                () = &mut debounce, if owes_report => {
                    owes_report = false;
                    self.report().await
                }
                Ok(()) = samples.changed() => {
                    let sample = samples.borrow_and_update().clone();
                    self.send(agent_message::Kind::Usage(sample)).await
                }
                () = &mut quiet => Err(Ended::Silent(silence)),
                () = self.context.events.closed() => Err(Ended::Stopping),
            };
            if let Err(ended) = step {
                return ended;
            }
        }
    }

    async fn take(&mut self, message: SchedulerMessage) -> Result<(), Ended> {
        match message.kind {
            Some(scheduler_message::Kind::HeartbeatAck(ack)) => {
                self.clock
                    .heard(ack.time.as_ref(), &clock::wall(), &self.context.observed);
                self.leader_ms = ack.leader_ms;
                self.context.lease.acked(ack.sequence, self.heartbeat_ms);
                Ok(())
            }
            Some(scheduler_message::Kind::Desired(mut desired)) => {
                // Before any task of this view starts: the leader may have retired the witnesses
                // that the node knew.
                let witnesses = desired.witnesses.take();
                let generation = witnesses.as_ref().map_or(0, |set| set.generation);
                self.context.lease.adopt(witnesses);
                if std::mem::replace(&mut self.generation, generation) != generation {
                    // Until the leader knows, it must also wait for the earlier witnesses.
                    self.beat().await?;
                }
                self.context.observed.set_dismissed(desired.dismissed);
                self.context
                    .events
                    .send(Event::Desired(Box::new(desired)))
                    .await
                    .map_err(|_| Ended::Stopping)
            }
            Some(scheduler_message::Kind::Trust(trust)) => {
                if let Some(trusted) = &self.context.trusted {
                    trusted.take(&trust);
                }
                Ok(())
            }
            Some(scheduler_message::Kind::CallBack(result)) => {
                call_back::report(&self.context.observed, result);
                Ok(())
            }
            // A second Welcome means nothing; an unknown kind is from a newer scheduler.
            Some(scheduler_message::Kind::Welcome(_)) | None => Ok(()),
        }
    }

    async fn beat(&mut self) -> Result<(), Ended> {
        self.heartbeat += 1;
        let sequence = self.heartbeat;
        let witness = Some(self.context.lease.sent(sequence, self.leader_ms));
        self.send(agent_message::Kind::Heartbeat(Heartbeat {
            sequence,
            witness,
        }))
        .await
    }

    async fn report(&mut self) -> Result<(), Ended> {
        self.observed += 1;
        self.changes.mark_unchanged();
        self.urgent.mark_unchanged();
        let observed = self.context.observed.view(self.observed);
        self.send(agent_message::Kind::Observed(observed)).await
    }

    async fn send(&self, kind: agent_message::Kind) -> Result<(), Ended> {
        match timeout(SEND_MAX, self.outgoing.send(message(kind))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Ended::Finished),
            Err(_) => Err(Ended::Stuck),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_redirection_needs_the_leader() {
        let mut status = Status::unavailable("not the leader");
        assert!(matches!(
            refused(status.clone(), Duration::ZERO),
            Ended::Refused(_)
        ));
        status
            .metadata_mut()
            .insert("trainyard-leader", "h:1".parse().unwrap());
        assert!(matches!(
            refused(status, Duration::ZERO),
            Ended::Redirected { leader, .. } if leader == "h:1"
        ));
    }
}
