//! A simulated GPU host: its agent, which can crash and restart, and its tasks, which outlive the
//! agent under their shims.
//!
//! The agent uses the production [`reconcile`] and [`Lease`]. Tasks and shims are in
//! [`crate::tasks`], and the session is in [`crate::session`].

mod attempt;
mod image;
mod shutdown;

use std::collections::BTreeMap;

use trainyard_agent::layout::AttemptKey;
use trainyard_agent::session::lease::Lease;
use trainyard_agent::session::witness::Witness;
use trainyard_agent::supervisor::reconcile::{
    Action, Held, Holding, Node, Reason, reconcile, resume,
};
use trainyard_proto::v1::{
    Assignment, AttemptNodePhase, AttemptNodeStatus, Desired, Observed, ObservedAttempt, WitnessSet,
};

use crate::clock::{Clock, MS, Nanos};
use crate::env::Env;
use crate::event::{AgentStep, Event};
use crate::place::Place;
use crate::questions::Asking;
use crate::session::SessionState;
use crate::tasks::Shim;

/// What an agent stores on disk about an attempt.
#[derive(Debug, Clone)]
pub(crate) struct Record {
    pub(crate) assignment: Assignment,
    pub(crate) boot: u64,
    pub(crate) begun_ns: u64,
    prepared: bool,
    launched: bool,
    pub(crate) status: AttemptNodeStatus,
}

/// What survives the death of the agent, and of the host.
#[derive(Debug, Default, Clone)]
pub(crate) struct Disk {
    /// Highest term.
    pub(crate) term: u64,
    /// The boot in which the lease was written.
    pub(crate) boot: u64,
    /// End of the lease.
    pub(crate) lease_ns: u64,
    pub(crate) witnesses: Option<WitnessSet>,
    /// The latest desired view of this boot.
    pub(crate) view: Desired,
    pub(crate) records: BTreeMap<AttemptKey, Record>,
}

pub(crate) struct Host {
    pub(crate) index: usize,
    /// The host whose identity it uses. Differs from `index` for a copy.
    pub(crate) node: usize,
    pub(crate) clock: Clock,
    pub(crate) boot: u64,
    pub(crate) disk: Disk,
    pub(crate) shims: BTreeMap<AttemptKey, Shim>,
    pub(crate) agent: Option<Agent>,
    /// Counts the starts of the agent.
    pub(crate) life: u64,
    pub(crate) paused_until: Nanos,
    /// The disk is full, so no job can start.
    pub(crate) is_full: bool,
    /// Its agent has noticed the full disk.
    pub(crate) knows_full: bool,
    /// Its agent has noticed that the storage hangs.
    pub(crate) knows_outage: bool,
    pub(crate) gpu: GpuHealth,
}

/// The state of a host's last GPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GpuHealth {
    Sound,
    Failed,
    ResettingUntil(Nanos),
    Repaired,
}

/// How the agent holds an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Slot {
    Found,
    Active { at: At, fenced: bool, ending: bool },
    Cleaned,
}

/// The progress of an active attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum At {
    /// Mounts, directories, preparation.
    Prepares,
    /// Waits for the other nodes to report their versions of the image.
    Agrees,
    /// Waits for the other nodes.
    Barrier,
    /// Its task runs, or starts.
    Runs,
    /// Waits for the order to end.
    Rests,
    /// Ends its task.
    Ends,
    /// Unmounts and removes.
    Cleans,
}

/// An orderly shutdown of the host.
struct Shutdown {
    /// The attempts as they were when the shutdown began.
    frozen: Vec<ObservedAttempt>,
    /// The agent no longer waits for the leader to stop the attempts.
    is_leaving: bool,
    are_tasks_dead: bool,
}

/// The agent's process.
pub(crate) struct Agent {
    pub(crate) lease: Lease,
    pub(crate) witness: Witness,
    /// The latest rounds, newest first.
    pub(crate) asking: Vec<Asking>,
    pub(crate) session: SessionState,
    pub(crate) desired: Option<Desired>,
    pub(crate) revision: u64,
    /// The schedulers have removed the node.
    pub(crate) dismissed: bool,
    pub(crate) slots: BTreeMap<AttemptKey, Slot>,
    /// An assignment waits for the next lease.
    pub(crate) waits_for_lease: bool,
    /// Epochs of attempts of which only logs are left.
    retained: BTreeMap<AttemptKey, u64>,
    shutdown: Option<Shutdown>,
}

impl Host {
    /// A host that was never started.
    pub(crate) fn new(index: usize, clock: Clock) -> Self {
        Host {
            index,
            node: index,
            clock,
            boot: 1,
            disk: Disk::default(),
            shims: BTreeMap::new(),
            agent: None,
            life: 0,
            paused_until: 0,
            is_full: false,
            knows_full: false,
            knows_outage: false,
            gpu: GpuHealth::Sound,
        }
    }

    /// Another machine with a copy of this host's disk.
    pub(crate) fn copy(&self, index: usize, clock: Clock) -> Self {
        Host {
            node: self.node,
            // Distinct from every boot of the original.
            boot: self.boot + 1_000,
            disk: self.disk.clone(),
            ..Host::new(index, clock)
        }
    }

    /// Whether it has another host's identity.
    pub(crate) fn is_copy(&self) -> bool {
        self.node != self.index
    }

    fn shutdown(&self) -> Option<&Shutdown> {
        self.agent.as_ref()?.shutdown.as_ref()
    }

    pub(crate) fn boot_id(&self) -> String {
        format!("boot-{}-{}", self.index, self.boot)
    }

    pub(crate) fn now_ns(&self, env: &Env) -> u64 {
        self.clock.boottime_ns(env.now)
    }

    /// Starts the agent.
    pub(crate) fn start(&mut self, env: &mut Env) {
        // The host may have lost power since this restart was scheduled.
        if self.agent.is_some() || !self.clock.runs(env.now) {
            return;
        }
        if self.is_copy() && env.healed {
            return;
        }
        self.life += 1;
        if self.disk.boot != self.boot {
            // The lease clock restarts at each boot.
            self.disk.lease_ns = 0;
            self.disk.witnesses = None;
            self.disk.view = Desired::default();
            self.disk.boot = self.boot;
        }
        let Some(session) = SessionState::new(env) else {
            return;
        };
        let mut agent = Agent {
            lease: Lease::restored(self.disk.lease_ns),
            witness: Witness::new(self.life << 32),
            asking: Vec::new(),
            session,
            desired: None,
            revision: 0,
            dismissed: false,
            waits_for_lease: false,
            slots: BTreeMap::new(),
            retained: BTreeMap::new(),
            shutdown: None,
        };
        for (key, record) in &self.disk.records {
            if record.status.phase() == AttemptNodePhase::Cleaned {
                agent.retained.insert(key.clone(), record.assignment.epoch);
            } else {
                agent.slots.insert(key.clone(), Slot::Found);
            }
        }
        let (index, found) = (self.index, agent.slots.len());
        env.note(|| format!("agent n{index} starts, finds {found} attempts"));
        agent.lease.adopt(self.disk.witnesses.clone());
        self.agent = Some(agent);
        let saved = self.disk.view.clone();
        self.act(env, |node| resume(&saved, node));
        self.soon(env, AgentStep::Connect);
        if env.conditions.witnesses {
            self.soon(env, AgentStep::AskWitnesses);
        }
    }

    /// Ends the agent's process; tasks live on.
    pub(crate) fn crash(&mut self, env: &mut Env) {
        if self.shutdown().is_some() {
            self.lose_power(env);
        } else if self.agent.take().is_some() {
            let index = self.index;
            env.note(|| format!("agent n{index} dies"));
            self.life += 1;
            env.hang_up(Place::Host(index));
            let delay = env.between(50 * MS, 10_000 * MS);
            env.after(delay, Event::StartAgent(index));
        }
    }

    /// Cuts the power: all processes die, and no connection is closed.
    pub(crate) fn lose_power(&mut self, env: &mut Env) {
        if !self.clock.runs(env.now) {
            return;
        }
        let index = self.index;
        env.note(|| format!("host n{index} loses its power"));
        if let Some(rebooted) = &mut env.witness.rebooted {
            rebooted.insert(format!("nodes/n{}", self.node));
        }
        self.agent = None;
        self.life += 1;
        self.boot += 1;
        for key in std::mem::take(&mut self.shims).into_keys() {
            env.witness.task_ended(index, &key.uid, key.attempt);
        }
        // Records are not synced: some of the last ones may be gone.
        let lossy = env.rng.bool();
        self.disk
            .records
            .retain(|_, _| !lossy || env.rng.u32(..4) > 0);
        let delay = env.between(5_000 * MS, 60_000 * MS);
        self.clock.boot(env.now + delay);
        env.after(delay, Event::StartAgent(index));
    }

    pub(crate) fn soon(&self, env: &mut Env, step: AgentStep) {
        let delay = env.moment();
        self.later(env, delay, step);
    }

    pub(crate) fn later(&self, env: &mut Env, delay: Nanos, step: AgentStep) {
        let (host, life) = (self.index, self.life);
        env.after(delay, Event::Agent { host, life, step });
    }

    pub(crate) fn observed(&self, sequence: u64) -> Observed {
        let slots = self.agent.iter().flat_map(|agent| agent.slots.keys());
        let attempts = slots
            .filter_map(|key| self.disk.records.get(key))
            .map(|record| ObservedAttempt {
                job: record.assignment.job.clone(),
                uid: record.assignment.uid.clone(),
                attempt: record.assignment.attempt,
                epoch: record.assignment.epoch,
                status: Some(record.status.clone()),
                ..Default::default()
            })
            .collect();
        let mut observed = Observed {
            sequence,
            attempts,
            conditions: self.conditions(),
            dismissed: self.is_dismissed(),
            ..Observed::default()
        };
        if let Some(shutdown) = self.shutdown() {
            shutdown.amend(&mut observed);
        }
        observed
    }

    /// Acts on the differences between the desired and the observed state.
    pub(crate) fn reconcile(&mut self, env: &mut Env) {
        let desired = self.agent.as_mut().and_then(|agent| agent.desired.take());
        let is_leaving = self.shutdown().is_some_and(|it| it.is_leaving);
        let desired = is_leaving.then(Desired::default).or(desired);
        self.act(env, |node| reconcile(desired.as_ref(), node));
        if let Some(agent) = &mut self.agent {
            agent.desired = desired;
        }
    }

    fn act<'a>(&mut self, env: &mut Env, decide: impl FnOnce(Node<'_>) -> Vec<Action<'a>>) {
        let (now_ns, lease_deadline_ns) = (self.now_ns(env), self.disk.lease_ns);
        let Some(agent) = &mut self.agent else {
            return;
        };
        agent.waits_for_lease = false;
        let mut ended: BTreeMap<String, u64> = BTreeMap::new();
        for (key, epoch) in &agent.retained {
            let highest = ended.entry(key.uid.clone()).or_default();
            *highest = (*highest).max(*epoch);
        }
        let held: BTreeMap<AttemptKey, Held> = agent
            .slots
            .iter()
            .filter_map(|(key, slot)| {
                let assignment = &self.disk.records.get(key)?.assignment;
                let holding = match slot {
                    Slot::Found => Holding::Found,
                    Slot::Active { fenced, ending, .. } => Holding::Active {
                        fenced: *fenced,
                        ending: *ending,
                    },
                    Slot::Cleaned => Holding::Cleaned,
                };
                let held = Held {
                    job: assignment.job.clone(),
                    epoch: assignment.epoch,
                    holding,
                };
                Some((key.clone(), held))
            })
            .collect();
        let node = Node {
            held: &held,
            ended: &ended,
            now_ns,
            lease_deadline_ns,
        };
        for action in decide(node) {
            self.carry_out(env, action);
        }
        self.watch_lease(env);
    }

    /// Wakes the agent when the lease expires, if an attempt would have to be fenced.
    fn watch_lease(&self, env: &mut Env) {
        let at = self.clock.when(self.disk.lease_ns);
        let concerned = self.agent.as_ref().is_some_and(|agent| {
            let runs = |slot: &Slot| matches!(slot, Slot::Active { fenced: false, .. });
            agent.slots.values().any(runs)
        });
        if concerned && at >= env.now {
            self.later(env, at - env.now + MS, AgentStep::Lease);
        }
    }

    fn carry_out(&mut self, env: &mut Env, action: Action<'_>) {
        let index = self.index;
        match action {
            Action::Tell(_) | Action::Ignore(..) => {}
            ref other => env.note(|| match other {
                Action::Start(a) => format!("n{index} starts {}#{}", a.job, a.attempt),
                Action::Adopt(a) => format!("n{index} adopts {}#{}", a.job, a.attempt),
                Action::ReportCleaned(a) => format!("n{index} has no {}#{}", a.job, a.attempt),
                Action::Fence(key) => format!("n{index} fences {key}"),
                Action::End(key) => format!("n{index} ends {key}"),
                Action::Forget(key) => format!("n{index} forgets {key}"),
                Action::Tell(_) | Action::Ignore(..) => String::new(),
            }),
        }
        match action {
            Action::Start(assignment) => self.begin(env, assignment),
            Action::Adopt(assignment) => {
                self.resume(env, &AttemptKey::of(assignment));
                self.tell(env, assignment);
            }
            Action::Tell(assignment) => self.tell(env, assignment),
            Action::Fence(key) => self.fence(env, &key),
            Action::End(key) => self.end(env, &key),
            Action::ReportCleaned(assignment) => self.report_cleaned(env, assignment),
            Action::Forget(key) => {
                let epoch = self.disk.records.get(&key).map(|r| r.assignment.epoch);
                if let Some(agent) = &mut self.agent {
                    agent.slots.remove(&key);
                    agent.retained.insert(key, epoch.unwrap_or_default());
                }
                self.report(env);
            }
            Action::Ignore(_, reason) => {
                if let Some(agent) = &mut self.agent {
                    agent.waits_for_lease |= reason == Reason::NoLease;
                }
            }
        }
    }

    /// Whether no task runs and every attempt is cleaned.
    pub(crate) fn is_idle(&self) -> bool {
        if self.is_copy() {
            return self.shims.is_empty();
        }
        let idle = |agent: &Agent| agent.slots.values().all(|slot| *slot == Slot::Cleaned);
        self.shims.is_empty() && self.agent.as_ref().is_some_and(idle)
    }
}
