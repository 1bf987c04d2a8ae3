//! What a scheduler does while it leads: sessions of agents, leases, placement, deadlines,
//! deletions.
//!
//! The decisions are those of `core`, and each loop is woken by the daemon's own [`Changes`]: a
//! wake-up that the daemon would miss is missed here as well. Only the waiting is done with events.

mod sessions;
mod silence;

use std::collections::BTreeMap;
use std::pin::pin;
use std::task::{Context, Waker};

use prost_types::Timestamp;
use tokio::sync::Notify;
use trainyard_core::deadlines;
use trainyard_core::fence::{FencePolicy, Fencer};
use trainyard_core::lease::LeaseTimes;
use trainyard_core::placement::{Next, Planner};
use trainyard_core::sessions::SessionTable;
use trainyard_core::{Reply, State, placement};
#[cfg(feature = "planted")]
use trainyard_planted::{Fault, is_planted};
use trainyard_replication::{Applied, ProposeError};
use trainyard_scheduler::leader::loops::{NextStep, after};
use trainyard_scheduler::replica::changes::Changes;
use trainyard_scheduler::replica::state_machine::Decision;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{ApplyPlan, LostNode, MarkNodesLost, Sweep};

use self::sessions::{Greeted, Serving};
use crate::clock::MS;
use crate::env::Env;
use crate::member::{Member, Process};
use crate::work::{Duty, Reader, Waiter};

/// Milliseconds between SIGTERM and SIGKILL.
pub(crate) const STOP_GRACE_MS: u64 = 2_000;
/// Milliseconds until a loop tries again what the log did not take.
const PAUSE_MS: u64 = 50;
/// Longest sleep of a loop in milliseconds.
const LONGEST_MS: u64 = 60_000;

/// Where a loop stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loop {
    /// It looks again at once.
    Looks,
    /// Its command is on the way.
    Decides,
    /// It waits for a change, at most until then (milliseconds of the member's clock).
    Waits(u64),
    /// It has ended, as it does when the leadership is lost.
    Ended,
}

/// A term of leadership.
pub(crate) struct Duties {
    /// The term.
    pub(crate) term: u64,
    /// Proposals whose fate is known.
    pub(crate) decided: Vec<(Duty, Result<Applied<Decision>, ProposeError>)>,
    table: SessionTable<u64>,
    planner: Planner,
    placement: Loop,
    leases: Loop,
    deadlines: Loop,
    sweep: Loop,
    proof: Loop,
    silence: Loop,
    fencer: Fencer,
    /// Whether a step of a repair is proposed and not yet decided.
    pub(crate) awaits_repair: bool,
    /// Hosts for which the fence command has finished.
    pub(crate) fence_results: Vec<(usize, Result<(), String>)>,
    /// For whom the leadership was confirmed, or not.
    pub(crate) confirmed: Vec<(Reader, bool)>,
    /// By connection.
    greeted: BTreeMap<u64, Greeted>,
    sessions: BTreeMap<u64, Serving>,
}

/// Whether a loop was woken since it looked last.
fn woken(notify: &Notify) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    pin!(notify.notified()).poll(&mut context).is_ready()
}

fn ms_until(now: &Timestamp, at: &Timestamp) -> u64 {
    let ms = |t: &Timestamp| t.seconds.saturating_mul(1_000) + i64::from(t.nanos / 1_000_000);
    u64::try_from(ms(at).saturating_sub(ms(now))).unwrap_or(0) + 1
}

impl Loop {
    fn is_due(self, now_ms: u64, woken: impl FnOnce() -> bool) -> bool {
        match self {
            Loop::Looks => true,
            Loop::Decides | Loop::Ended => false,
            // A wake-up is taken even if the time has come as well.
            Loop::Waits(until) => woken() || until <= now_ms,
        }
    }

    fn until(self) -> Option<u64> {
        match self {
            Loop::Waits(until) if until != u64::MAX => Some(until),
            Loop::Waits(_) | Loop::Looks | Loop::Decides | Loop::Ended => None,
        }
    }

    /// After its command failed.
    fn failed(error: &ProposeError, now_ms: u64) -> Loop {
        #[cfg(feature = "planted")]
        if is_planted(Fault::LoopsEnd) && matches!(error, ProposeError::NotLeader { .. }) {
            return Loop::Ended;
        }
        match after("simulated duty", error) {
            NextStep::Retry => Loop::Waits(now_ms + PAUSE_MS),
            NextStep::End => Loop::Ended,
        }
    }
}

impl std::fmt::Debug for Duties {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Duties")
            .field("term", &self.term)
            .field("placement", &self.placement)
            .field("leases", &self.leases)
            .field("deadlines", &self.deadlines)
            .field("sweep", &self.sweep)
            .field("greeted", &self.greeted.len())
            .field("sessions", &self.sessions.len())
            .finish_non_exhaustive()
    }
}

impl Duties {
    fn new(term: u64, lease: LeaseTimes, now_ms: u64) -> Self {
        Duties {
            term,
            decided: Vec::new(),
            table: SessionTable::new(lease, now_ms),
            planner: Planner::default(),
            placement: Loop::Looks,
            leases: Loop::Looks,
            deadlines: Loop::Looks,
            sweep: Loop::Looks,
            proof: Loop::Looks,
            silence: Loop::Looks,
            fencer: fencer(lease),
            awaits_repair: false,
            fence_results: Vec::new(),
            confirmed: Vec::new(),
            greeted: BTreeMap::new(),
            sessions: BTreeMap::new(),
        }
    }

    /// The first moment at which time alone gives it something to do.
    fn next_ms(&self) -> Option<u64> {
        [
            self.placement,
            self.leases,
            self.deadlines,
            self.sweep,
            self.proof,
            self.silence,
        ]
        .into_iter()
        .filter_map(Loop::until)
        .min()
    }

    fn is_restless(&self) -> bool {
        [self.placement, self.leases, self.deadlines, self.sweep].contains(&Loop::Looks)
    }
}

/// What a duty works with.
struct Desk<'a> {
    env: &'a mut Env,
    process: &'a mut Process,
    now_ms: u64,
    time: Timestamp,
}

impl Desk<'_> {
    fn propose(&mut self, duty: Duty, kind: Kind) {
        self.process.propose(Waiter::Duty(duty), self.time, kind);
    }

    fn state<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.process.state())
    }

    fn changes(&self) -> std::sync::Arc<Changes> {
        std::sync::Arc::clone(&self.process.changes)
    }
}

impl Member {
    /// Does what is due.
    pub(crate) fn duties(&mut self, env: &mut Env) {
        let leading = self.leading();
        let now_ms = self.clock.boottime_ms(env.now);
        let time = self.time(env);
        let id = self.id;
        let Some(process) = &mut self.process else {
            return;
        };
        let mut duties = process.duties.take();
        if duties.as_ref().map(|duties| duties.term) != leading {
            if let Some(mut old) = duties.take() {
                env.note(|| format!("member {id} leads term {} no more", old.term));
                let links: Vec<u64> = old
                    .sessions
                    .keys()
                    .chain(old.greeted.keys())
                    .copied()
                    .collect();
                for link in links {
                    old.end_session(env, link);
                }
            }
            if let Some(term) = leading {
                env.note(|| format!("member {id} leads term {term}"));
                duties = Some(Duties::new(term, env.conditions.lease, now_ms));
            }
        }
        let Some(mut duties) = duties else {
            return;
        };
        let mut desk = Desk {
            env,
            process,
            now_ms,
            time,
        };
        for (reader, leads) in std::mem::take(&mut duties.confirmed) {
            match reader {
                Reader::Arrival(link) if leads => duties.welcome(&mut desk, link),
                Reader::Arrival(link) => duties.end_session(desk.env, link),
                Reader::Proof(asked_ms) => {
                    if leads {
                        duties.table.prove(asked_ms);
                    }
                    duties.proof = Loop::Waits(now_ms + duties.table.proof_interval_ms());
                }
                Reader::Client(_) => {}
            }
        }
        for (duty, result) in std::mem::take(&mut duties.decided) {
            duties.settle(&mut desk, duty, result);
        }
        duties.prove(&mut desk);
        duties.leases(&mut desk);
        duties.watch_silence(&mut desk, id);
        duties.placement(&mut desk);
        duties.deadlines(&mut desk);
        duties.sweep(&mut desk);
        duties.serve(&mut desk);
        let (next_ms, restless) = (duties.next_ms(), duties.is_restless());
        process.duties = Some(duties);
        self.wake_if_asked(env);
        if restless {
            self.duties_soon(env, MS);
        } else if let Some(next_ms) = next_ms {
            let at = self.clock.when(next_ms * MS);
            self.duties_soon(env, at.saturating_sub(env.now).max(MS));
        }
    }
}

impl Duties {
    /// What became of a proposal.
    fn settle(
        &mut self,
        desk: &mut Desk<'_>,
        duty: Duty,
        result: Result<Applied<Decision>, ProposeError>,
    ) {
        let now_ms = desk.now_ms;
        match (duty, result) {
            (Duty::Plan, Ok(applied)) => {
                if let Err(refusal) = applied.outcome {
                    desk.env.note(|| format!("a plan was refused: {refusal}"));
                }
                self.placement = Loop::Looks;
            }
            (Duty::Plan, Err(error)) => {
                self.planner.dropped();
                self.placement = Loop::failed(&error, now_ms);
            }
            (Duty::Lost(_), Ok(_)) => self.leases = Loop::Looks,
            (Duty::Lost(nodes), Err(error)) => match after("lost nodes", &error) {
                NextStep::Retry => self.mark_lost(desk, nodes),
                NextStep::End => self.leases = Loop::Ended,
            },
            (Duty::Witnesses, Ok(_)) => self.silence = Loop::Waits(now_ms + PAUSE_MS),
            (Duty::Witnesses, Err(error)) => self.silence = Loop::failed(&error, now_ms),
            (Duty::Fenced, _) => {}
            (Duty::Overdue, Ok(_)) => self.deadlines = Loop::Looks,
            (Duty::Repeated, _) => {}
            (Duty::Repair, _) => self.awaits_repair = false,
            (Duty::Overdue, Err(error)) => self.deadlines = Loop::failed(&error, now_ms),
            (Duty::Sweep, Ok(applied)) => {
                if applied.outcome == Ok(Reply::Count(0)) {
                    desk.env
                        .witness
                        .accuse(|| "a sweep that was due found nothing".to_owned());
                }
                self.sweep = Loop::Looks;
            }
            (Duty::Sweep, Err(error)) => self.sweep = Loop::failed(&error, now_ms),
            (Duty::Register(link), Ok(applied)) => match applied.outcome {
                Ok(Reply::Node(node)) => self.open(desk, link, node.session_epoch),
                _ => self.cancel_registration(desk.env, link),
            },
            (Duty::Register(link), Err(_)) => self.cancel_registration(desk.env, link),
            (Duty::Report(link, _), Ok(applied)) => {
                match (applied.outcome, self.sessions.get_mut(&link)) {
                    (Ok(_), Some(serving)) => serving.reporting = false,
                    (Ok(_), None) => {}
                    (Err(_), _) => self.end_session(desk.env, link),
                }
            }
            (Duty::Report(link, report), Err(ProposeError::Overloaded)) => {
                let kind = Kind::ReportAttempts(report.clone());
                desk.propose(Duty::Report(link, report), kind);
            }
            (Duty::Report(link, _), Err(_)) => self.end_session(desk.env, link),
        }
    }

    fn prove(&mut self, desk: &mut Desk<'_>) {
        if self.proof.is_due(desk.now_ms, || false) {
            desk.process.confirm(Reader::Proof(desk.now_ms));
            self.proof = Loop::Decides;
        }
    }

    fn leases(&mut self, desk: &mut Desk<'_>) {
        let changes = desk.changes();
        if !self.leases.is_due(desk.now_ms, || false) {
            // Without nodes the loop waits for one.
            if self.leases != Loop::Waits(u64::MAX) || !woken(&changes.nodes) {
                return;
            }
        }
        let (now_ms, table) = (desk.now_ms, &mut self.table);
        let (lost, ended) = desk.state(|state| table.expire_leases(state, now_ms));
        for link in ended {
            self.end_session(desk.env, link);
        }
        if lost.is_empty() {
            let next = desk.state(|state| self.table.next_check(state, now_ms));
            self.leases = Loop::Waits(next.unwrap_or(u64::MAX));
        } else {
            self.mark_lost(desk, lost);
        }
    }

    fn mark_lost(&mut self, desk: &mut Desk<'_>, nodes: Vec<LostNode>) {
        desk.env.note(|| format!("lost: {nodes:?}"));
        if desk.env.conditions.patient && !desk.env.conditions.witnesses {
            desk.env
                .witness
                .accuse(|| format!("{nodes:?} count as lost, though no outage was that long"));
        }
        let command = MarkNodesLost {
            nodes: nodes.clone(),
        };
        desk.propose(Duty::Lost(nodes), Kind::MarkNodesLost(command));
        self.leases = Loop::Decides;
    }

    fn placement(&mut self, desk: &mut Desk<'_>) {
        let changes = desk.changes();
        if !self
            .placement
            .is_due(desk.now_ms, || woken(&changes.placement))
        {
            return;
        }
        let (now_ms, time) = (desk.now_ms, desk.time);
        let (plan, next, unresponsive): (ApplyPlan, _, _) = desk.state(|state| {
            let unresponsive = self.table.unresponsive(state, now_ms);
            let next = placement::next_change(state, &time);
            let plan = placement::plan(state, &unresponsive, &time);
            (plan, next, unresponsive)
        });
        desk.env.witness.bad_host.planned(&plan, &unresponsive);
        let wait = next.map_or(LONGEST_MS, |at| ms_until(&time, &at).clamp(100, LONGEST_MS));
        self.placement = match self.planner.next(plan) {
            Next::Propose(plan) => {
                desk.propose(Duty::Plan, Kind::ApplyPlan(plan));
                #[cfg(feature = "planted")]
                if is_planted(Fault::PlanNotVerified) {
                    // A leader that does not wait for the fate of its plan is safe only if plans
                    // are verified.
                    self.planner = Planner::default();
                    self.placement = Loop::Looks;
                    return;
                }
                Loop::Decides
            }
            Next::Wait => Loop::Waits(now_ms + wait),
            Next::Stuck(plan) => {
                desk.env
                    .witness
                    .accuse(|| format!("a plan had no effect: {plan:?}"));
                Loop::Waits(now_ms + wait)
            }
        };
    }

    fn deadlines(&mut self, desk: &mut Desk<'_>) {
        let changes = desk.changes();
        if !self
            .deadlines
            .is_due(desk.now_ms, || woken(&changes.deadlines))
        {
            return;
        }
        let overdue = desk.state(deadlines::overdue);
        self.deadlines = match overdue.into_iter().next() {
            Some(job) => {
                desk.propose(Duty::Overdue, Kind::TerminateJob(job));
                Loop::Decides
            }
            None => Loop::Waits(u64::MAX),
        };
    }

    fn sweep(&mut self, desk: &mut Desk<'_>) {
        let changes = desk.changes();
        if !self.sweep.is_due(desk.now_ms, || woken(&changes.sweep)) {
            return;
        }
        self.sweep = if desk.state(State::sweep_due) {
            desk.propose(Duty::Sweep, Kind::Sweep(Sweep { limit: 5 }));
            Loop::Decides
        } else {
            Loop::Waits(u64::MAX)
        };
    }
}

/// The fencing decisions of a term.
fn fencer(lease: LeaseTimes) -> Fencer {
    Fencer::new(FencePolicy {
        after_ms: lease.silent_ms() * 3 / 2,
        max_nodes: 2,
    })
}
