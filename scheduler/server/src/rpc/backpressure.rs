//! Backpressure: every client request is received within the [`Budget`], then needs a permit before
//! it may use time, and returns the permit when the last byte of its response is sent.
//!
//! Each class of request has its own limit, so a flood of watches does not affect creates. The
//! shared crate decides who gets a permit (one client never gets all), [`FairQueue`] decides whose
//! turn it is, and [`RetrySchedule`] decides when a refused caller retries; this module only locks,
//! waits and counts. Internal work (agent sessions and reports, plans, deletions, peers) does not
//! use the client limits, whose sum is far smaller than the log's queue, so it is never locked out.
//! A lock must never be held across an await.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http_body_util::BodyExt as _;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;
use trainyard_core::load::{FairQueue, RetrySchedule};
use trainyard_runtime::rpc::budget::{Budget, Charge};
use trainyard_shared::rpc::fair_limit::FairLimit;

use crate::config::LimitsConfig;
use crate::rpc::status;

/// Longest that a refused caller is asked to wait.
const LONGEST: Duration = Duration::from_secs(5);
/// Agents that may be on their way from Hello to the registration of their node. Most of that time
/// they wait for each other, not for the leader: with fewer the leader would idle.
const MAX_ARRIVALS: usize = 1_024;
/// Calls to the service of members, by which an administrator must reach a cluster that is flooded.
const MAX_ADMINISTRATION: usize = 64;
/// Commands that people run in jobs, and connections to ports of jobs: a browser opens a dozen.
const MAX_INSIDE: usize = 2_048;
/// Steps whose clients are outside their jobs. Workflow tools start hundreds at once.
const MAX_STEPS: usize = 4_096;

/// What a request asks of a scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestClass {
    /// A command for the log.
    Write,
    /// Reads one resource.
    Read,
    /// Reads many resources.
    List,
    /// A stream of changes.
    Watch,
    /// Bytes or names of files, relayed from nodes.
    Files,
    /// A command or a connection into a job or a node, which may last indefinitely.
    Inside,
    /// A step of a job, until its tasks have exited.
    Steps,
    /// The group of schedulers itself.
    Administration,
}

/// The rooms of a scheduler.
#[derive(Debug)]
pub struct Load(RwLock<(LimitsConfig, Limiters)>);

#[derive(Debug)]
struct Limiters {
    budget: Budget,
    writes: Arc<Limiter>,
    reads: Arc<Limiter>,
    lists: Arc<Limiter>,
    watches: Arc<Limiter>,
    files: Arc<Limiter>,
    inside: Arc<Limiter>,
    steps: Arc<Limiter>,
    administration: Arc<Limiter>,
    arrivals: Arc<Limiter>,
}

impl Load {
    /// Empty rooms.
    pub fn new(limits: &LimitsConfig) -> Self {
        Self(RwLock::new((*limits, Limiters::new(limits))))
    }

    /// Sets the limits for future requests. Returns whether they changed.
    pub fn change(&self, limits: &LimitsConfig) -> bool {
        let mut known = self.0.write();
        let differs = known.0 != *limits;
        if differs {
            let mut limiters = Limiters::new(limits);
            limiters.budget.window_bytes = known.1.budget.window_bytes;
            *known = (*limits, limiters);
        }
        differs
    }

    /// The budget for buffered requests.
    pub fn budget(&self) -> Budget {
        self.0.read().1.budget.clone()
    }

    /// Takes a place for a request of `who`. Before it is worked on here, it waits for
    /// [`Permit::turn`].
    pub fn admit(&self, demand: RequestClass, who: &str) -> Result<Permit, Status> {
        self.room(|rooms| rooms.of(demand)).enter(who)
    }

    /// A permit that an agent holds until it is registered. A new leader thus admits only as many
    /// agents as it can serve soon, and tells the others when to retry.
    ///
    /// A node has one session, which is outside the budget, so that no load can cost it its lease.
    /// Each further one that it opens at the same time is charged for a message of `max_bytes`.
    pub fn arrive(&self, node: &str, max_bytes: usize) -> Result<Permit, Status> {
        let permit = self.room(|rooms| &rooms.arrivals).enter(node)?;
        if permit.limiter.queue.lock().room.held(node) == 1 {
            return Ok(permit);
        }
        let mut charge = self.budget().for_client("sessions".to_owned(), max_bytes);
        charge.set(max_bytes)?;
        Ok(permit.with(Some(charge)))
    }

    fn room(&self, which: impl Fn(&Limiters) -> &Arc<Limiter>) -> Arc<Limiter> {
        let known = self.0.read();
        Arc::clone(which(&known.1))
    }
}

impl Limiters {
    fn new(limits: &LimitsConfig) -> Self {
        let micros = Duration::from_micros;
        let limiter = |what, room, turns: Option<usize>, pace| {
            Arc::new(Limiter {
                what,
                began: Instant::now(),
                queue: Mutex::new(Queue {
                    room: FairLimit::new(room),
                    turns: turns.map(FairQueue::new),
                    retries: RetrySchedule::new(Duration::from_millis(50), pace, LONGEST),
                    waiting: HashMap::new(),
                    tickets: 0,
                }),
            })
        };
        Self {
            budget: Budget::new(limits.buffered_mib),
            writes: limiter(
                "commands",
                limits.writes,
                Some(limits.writes / 8),
                micros(500),
            ),
            reads: limiter("reads", limits.reads, Some(limits.reads / 8), micros(200)),
            // Lists are expensive. Few run at a time, so that a CPU stays free for urgent work.
            lists: limiter(
                "lists",
                limits.lists,
                Some(limits.lists / 32),
                micros(20_000),
            ),
            watches: limiter("watches", limits.watches, None, micros(2_000)),
            files: limiter("file requests", limits.files, None, micros(5_000)),
            inside: limiter(
                "commands and connections into jobs",
                MAX_INSIDE,
                None,
                micros(5_000),
            ),
            steps: limiter("steps", MAX_STEPS, None, micros(5_000)),
            administration: limiter(
                "membership requests",
                MAX_ADMINISTRATION,
                None,
                micros(10_000),
            ),
            arrivals: limiter("connecting agents", MAX_ARRIVALS, None, micros(1_000)),
        }
    }

    fn of(&self, demand: RequestClass) -> &Arc<Limiter> {
        match demand {
            RequestClass::Write => &self.writes,
            RequestClass::Read => &self.reads,
            RequestClass::List => &self.lists,
            RequestClass::Watch => &self.watches,
            RequestClass::Files => &self.files,
            RequestClass::Inside => &self.inside,
            RequestClass::Steps => &self.steps,
            RequestClass::Administration => &self.administration,
        }
    }
}

/// One kind of request.
#[derive(Debug)]
struct Limiter {
    /// Plural, for people.
    what: &'static str,
    began: Instant,
    queue: Mutex<Queue>,
}

#[derive(Debug)]
struct Queue {
    room: FairLimit,
    /// `None`: admitted requests start at once.
    turns: Option<FairQueue>,
    retries: RetrySchedule,
    /// Those who wait for their turn, by ticket. As many as the room holds at most.
    waiting: HashMap<u64, oneshot::Sender<()>>,
    tickets: u64,
}

impl Limiter {
    fn enter(self: &Arc<Self>, who: &str) -> Result<Permit, Status> {
        let mut queue = self.queue.lock();
        if !queue.room.enter(who) {
            let delay = queue.retries.next(self.began.elapsed());
            drop(queue);
            let text = format!(
                "this scheduler has too many {} at the moment, in total or from you; try again in {} ms",
                self.what,
                delay.as_millis()
            );
            return Err(status::overloaded(text, delay));
        }
        drop(queue);
        Ok(Permit {
            limiter: Arc::clone(self),
            who: who.to_owned(),
            ticket: None,
            charge: None,
        })
    }
}

impl Queue {
    /// Ends a running call, or removes a waiting one.
    fn end_turn(&mut self, who: &str, ticket: u64) {
        let Some(turns) = &mut self.turns else {
            return;
        };
        if turns.cancel(who, ticket) {
            self.waiting.remove(&ticket);
            return;
        }
        let next = turns.end().and_then(|next| self.waiting.remove(&next));
        if let Some(next) = next {
            // One that has gone meanwhile ends its turn when its place is dropped.
            let _ = next.send(());
        }
    }
}

/// A place in a room. Dropping it gives it back.
#[derive(Debug)]
pub struct Permit {
    limiter: Arc<Limiter>,
    who: String,
    /// While it waits for its turn or has it.
    ticket: Option<u64>,
    charge: Option<Charge>,
}

impl Permit {
    /// Also holds the charge for the request's message, from which its response may be made.
    #[must_use]
    pub fn with(mut self, charge: Option<Charge>) -> Self {
        self.charge = charge;
        self
    }

    /// Waits until it is this request's turn to be worked on. A request that is passed on to
    /// another member needs none here.
    pub async fn turn(&mut self) {
        let turn = {
            let mut queue = self.limiter.queue.lock();
            let queue = &mut *queue;
            let Some(turns) = &mut queue.turns else {
                return;
            };
            queue.tickets += 1;
            let ticket = queue.tickets;
            self.ticket = Some(ticket);
            if turns.begin(&self.who, ticket) {
                return;
            }
            let (sender, receiver) = oneshot::channel();
            queue.waiting.insert(ticket, sender);
            receiver
        };
        // The sender is dropped unused only together with this place.
        let _ = turn.await;
    }

    /// Lets the next request start. The permit is held until the response is sent, because it uses
    /// memory until then.
    pub fn answer(mut self, body: Body) -> Body {
        if let Some(ticket) = self.ticket.take() {
            self.limiter.queue.lock().end_turn(&self.who, ticket);
        }
        // The closure owns the permit, which is therefore released with the body.
        Body::new(body.map_err(move |error| {
            let _permit = &self;
            error
        }))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut queue = self.limiter.queue.lock();
        if let Some(ticket) = self.ticket {
            queue.end_turn(&self.who, ticket);
        }
        queue.room.leave(&self.who);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
    use std::task::Poll;

    use super::*;
    use tonic::Code;
    use tonic_types::StatusExt as _;
    use trainyard_shared::rpc::reason;

    fn load() -> Load {
        Load::new(&LimitsConfig {
            writes: 16,
            reads: 8,
            lists: 4,
            watches: 4,
            files: 4,
            ..Default::default()
        })
    }

    #[test]
    fn a_greedy_client_is_refused_with_a_delay_and_others_continue() {
        let load = load();
        let mut held = Vec::new();
        let refused = loop {
            match load.admit(RequestClass::Watch, "greedy") {
                Ok(place) => held.push(place),
                Err(status) => break status,
            }
        };
        assert_eq!(held.len(), 2, "half of the room");
        assert_eq!(refused.code(), Code::ResourceExhausted);
        let details = refused.get_error_details();
        assert_eq!(details.error_info().unwrap().reason, reason::OVERLOADED);
        let delay = details.retry_info().unwrap().retry_delay.unwrap();
        assert!(delay >= Duration::from_millis(50), "{delay:?}");
        load.admit(RequestClass::Watch, "modest").unwrap();
        load.admit(RequestClass::Write, "greedy").unwrap();
        held.pop();
        load.admit(RequestClass::Watch, "greedy").unwrap();
    }

    #[tokio::test]
    async fn a_call_that_is_given_up_leaves_its_turn_to_others() {
        let load = load();
        let begin = async |who: &str| {
            let mut place = load.admit(RequestClass::Write, who).unwrap();
            place.turn().await;
            place
        };
        // Two work at a time; the third waits.
        let (first, second) = (begin("a").await, begin("a").await);
        let mut third = Box::pin(begin("b"));
        assert!(is_pending(&mut third).await);
        assert_eq!(
            load.room(|rooms| &rooms.writes).queue.lock().waiting.len(),
            1
        );
        drop(third);
        assert!(
            load.room(|rooms| &rooms.writes)
                .queue
                .lock()
                .waiting
                .is_empty()
        );
        drop(first);
        let third = begin("b").await;
        // An unread response keeps its permit, but delays no other request.
        let unread = second.answer(Body::new("unread".to_owned()));
        drop(begin("b").await);
        drop((third, unread));
        assert_eq!(
            load.room(|rooms| &rooms.writes).queue.lock().room.taken(),
            0
        );
    }

    /// Polls once.
    async fn is_pending<F: Future + Unpin>(future: &mut F) -> bool {
        std::future::poll_fn(|cx| Poll::Ready(Pin::new(&mut *future).poll(cx).is_pending())).await
    }
}
