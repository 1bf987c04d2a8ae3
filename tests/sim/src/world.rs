//! One history: a cluster from its first start until it has come to rest after all faults were
//! repaired.

mod faults;

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{ExecutionState, Job, NodeState};
use trainyard_replication::member_of;
use trainyard_shared::job::accessors::has_ended;

use crate::client::Client;
use crate::clock::{Clock, MS, Nanos, SECOND};
use crate::env::Env;
use crate::event::{AgentStep, Event, Fault, Frame};
use crate::group::Step;
use crate::host::Host;
use crate::member::Member;
use crate::membership::Administrator;
use crate::place::Place;
use crate::repairs::{self, Repairers};
use crate::set_checks;
use crate::setup;
use crate::situations::Situation;
use crate::stalls;
use crate::streams::Arrival;

/// Once all faults are repaired, something that was asked for is done at least so often.
const PROGRESS: Nanos = 120 * SECOND;
/// The same where some tasks run for more than a minute. Less than a lease: a host that has booted
/// again is not waited for.
const SLOW_PROGRESS: Nanos = 250 * SECOND;
/// How long quarantines may delay that: one job can cause four in a row, of up to five minutes
/// each.
const QUARANTINES: Nanos = 1_200 * SECOND;
/// Events of one history: far more than any needs.
const EVENTS_MAX: u64 = 20_000_000;

/// What came of a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// What must never be and was, if anything.
    pub violation: Option<String>,
    /// Simulated nanoseconds.
    pub simulated: Nanos,
    /// Stands for everything that happened.
    pub digest: u64,
    /// Highest index of the log.
    pub index: u64,
    /// Tasks that ran.
    pub tasks: u64,
    /// The rare situations that occurred.
    pub situations: BTreeSet<Situation>,
    /// The last events, if they were asked for.
    pub trace: Vec<String>,
}

/// The cluster.
pub struct World {
    pub(crate) env: Env,
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) administrator: Administrator,
    pub(crate) hosts: Vec<Host>,
    pub(crate) stalls: stalls::Watch,
    repairers: Repairers,
    clients: Vec<Client>,
    cuts: BTreeMap<u64, Vec<(Place, Place)>>,
    cut_number: u64,
    /// Jobs and clients that are done, and since when.
    done: (usize, Nanos),
    /// When a node or a GPU was last seen in quarantine.
    quarantined: Nanos,
}

/// Runs the history of a seed; with `traced` its last events are kept as text.
pub fn run(seed: u64, traced: bool) -> Outcome {
    World::new(seed, traced).run()
}

impl World {
    fn new(seed: u64, traced: bool) -> Self {
        let mut env = Env::new(seed, traced);
        let conditions = env.conditions.clone();
        env.note(|| format!("{conditions:?}"));
        let drift = conditions.drift_ppm;
        let members = (1..=conditions.members)
            .map(|id| {
                let clock = Clock::new(0, env.rng.i64(-drift..=drift));
                env.at(0, Event::StartMember(id));
                (id, Member::new(id, clock))
            })
            .collect();
        let hosts = (0..conditions.hosts)
            .map(|index| {
                let clock = Clock::new(0, env.rng.i64(-drift..=drift));
                env.at(0, Event::StartAgent(index));
                Host::new(index, clock)
            })
            .collect();
        let nodes = u32::try_from(conditions.hosts).unwrap_or(1);
        let clients = (0..conditions.clients)
            .map(|client| {
                env.at(0, Event::Client { client, call: 0 });
                Client::new(client, nodes, conditions.shared, conditions.trials)
            })
            .collect();
        env.at(conditions.heal_at, Event::Heal);
        stalls::begin(&mut env);
        if conditions.repairs {
            env.at(0, Event::Repairs);
        }
        if conditions.changes > 0 {
            let first = Event::Membership(Step::Administrator(0));
            env.at(conditions.changes, first);
        }
        let mut world = World {
            env,
            members,
            administrator: Administrator::default(),
            hosts,
            stalls: stalls::Watch::default(),
            repairers: BTreeMap::new(),
            clients,
            cuts: BTreeMap::new(),
            cut_number: 0,
            done: (0, 0),
            quarantined: 0,
        };
        world.env.witness.has_bad_host = world.env.conditions.bad_host.is_some();
        for fault in [
            Fault::Partition,
            Fault::MemberCrash,
            Fault::Blackout,
            Fault::MemberPause,
            Fault::DiskHang,
            Fault::Transfer,
            Fault::Disk,
            Fault::BitFlip,
            Fault::DiskLoss,
            Fault::AgentCrash,
            Fault::AgentPause,
            Fault::HostCrash,
            Fault::WallJump,
            Fault::Outage,
            Fault::Copy,
            Fault::HostFull,
            Fault::Siege,
        ] {
            world.again(fault);
        }
        world
    }

    fn run(mut self) -> Outcome {
        let mut events = 0;
        let mut violation = None;
        while let Some(event) = self.env.next() {
            events += 1;
            let looked = matches!(event, Event::Look);
            self.happen(event);
            self.env.witness.look(self.env.now);
            let rests = looked && self.is_at_rest().is_ok();
            if rests {
                self.env.witness.judge();
            }
            violation = self.env.witness.verdict();
            if violation.is_some() || rests {
                break;
            }
            if events > EVENTS_MAX {
                violation = Some("the cluster never comes to rest: too many events".to_owned());
                break;
            }
        }
        Outcome {
            violation,
            simulated: self.env.now,
            digest: self.env.digest() ^ self.env.witness.digest(),
            index: self.env.witness.with_state(trainyard_core::State::index),
            tasks: self.env.witness.tasks_started,
            situations: self.env.witness.situations(),
            trace: self.env.trace(),
        }
    }

    /// When a process stands still, what is meant for it waits.
    fn paused_until(&self, event: &Event) -> Nanos {
        let member = |id: &u64| self.members.get(id).map_or(0, |member| member.paused_until);
        let host = |index: usize| self.hosts.get(index).map_or(0, |host| host.paused_until);
        match event {
            Event::Worked {
                member: id, disk, ..
            } => {
                let hangs = self.members.get(id).map_or(0, |member| member.hangs_until);
                member(id).max(if *disk { hangs } else { 0 })
            }
            Event::Turn { member: id, .. }
            | Event::Tick { member: id, .. }
            | Event::Duties { member: id, .. }
            | Event::Call { member: id, .. }
            | Event::Membership(Step::Ask { member: id, .. }) => member(id),
            Event::Peer { to, .. } => member(&member_of(*to)),
            Event::Agent { host: index, .. } => host(*index),
            Event::Question(question) => host(question.to),
            Event::Stream { link, up } => match (self.env.link(*link), up) {
                (Some(link), true) => member(&link.member.0),
                (Some(link), false) => host(link.host.0),
                (None, _) => 0,
            },
            _ => 0,
        }
    }

    fn happen(&mut self, event: Event) {
        let paused = self.paused_until(&event);
        if paused > self.env.now {
            return self.env.at(paused, event);
        }
        let env = &mut self.env;
        match event {
            Event::Tick { member, life } => {
                if let Some(member) = living(&mut self.members, member, life) {
                    member.tick(env);
                }
            }
            Event::Turn { member, life } => {
                if let Some(member) = living(&mut self.members, member, life) {
                    member.turn(env, None);
                }
            }
            Event::Worked {
                member, life, work, ..
            } => {
                if let Some(member) = living(&mut self.members, member, life) {
                    member.turn(env, Some(work));
                }
            }
            Event::Duties { member, life } => {
                if let Some(member) = living(&mut self.members, member, life)
                    && member.takes_duties(env)
                {
                    member.duties(env);
                }
            }
            Event::Encoded {
                member,
                life,
                encoded,
            } => {
                if let Some(member) = living(&mut self.members, member, life) {
                    member.encoded(env, encoded);
                }
            }
            Event::Peer { from, to, packet } => {
                if let Some(member) = self.members.get_mut(&member_of(to)) {
                    member.receive(env, from, to, packet);
                }
            }
            Event::Membership(step) => self.change(step),
            Event::Stalls(step) => self.stall_step(step),
            Event::Repairs => {
                repairs::round(env, &mut self.members, &mut self.repairers, &mut self.hosts)
            }
            Event::StartMember(id) => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.start(env);
                }
            }
            Event::Call { member, call } => {
                if let Some(member) = self.members.get_mut(&member) {
                    member.call(env, call);
                }
            }
            Event::Answer {
                client,
                call,
                answer,
            } => self.clients[client].hear(env, call, answer),
            Event::Client { client, call } => {
                let shared = env.conditions.shared;
                let prepared = |state: &_| setup::is_done(state, shared);
                if client > 0 && !env.witness.with_state(prepared) {
                    return env.after(200 * MS, Event::Client { client, call });
                }
                self.clients[client].proceed(env, call);
            }
            Event::Stream { link, up } => self.carry(link, up),
            Event::Agent { host, life, step } => {
                let host = &mut self.hosts[host];
                if host.life == life && host.agent.is_some() {
                    match step {
                        AgentStep::Connect => host.connect(env),
                        AgentStep::Beat(link) => host.beat(env, link),
                        AgentStep::Quiet(link) => host.quiet(env, link),
                        AgentStep::ShutDown => host.continue_shutdown(env),
                        AgentStep::Lease => host.reconcile(env),
                        AgentStep::Attempt(key) => host.step(env, &key),
                        AgentStep::Ended(key) => host.collect(env, &key),
                        AgentStep::Limit(key) => host.watch_time_limit(env, &key),
                        AgentStep::AskWitnesses => host.ask_witnesses(env),
                        AgentStep::Confirmed(round) => host.count_confirmations(env, round, 1),
                    }
                }
            }
            Event::Question(question) => self.hosts[question.to].respond(env, question),
            Event::StartAgent(host) => self.hosts[host].start(env),
            Event::Task {
                host,
                boot,
                key,
                step,
            } => {
                let host = &mut self.hosts[host];
                if host.boot == boot {
                    host.task(env, &key, step);
                }
            }
            Event::Fault(fault) => self.fault(fault),
            Event::Heal => self.heal(),
            Event::Look => self.look(),
        }
    }

    /// Brings a message of a session to its receiver.
    fn carry(&mut self, link: u64, up: bool) {
        let env = &mut self.env;
        let Arrival::Frame(frame) = env.arrival(link, up) else {
            return;
        };
        let Some((host, member)) = env.link(link).map(|link| (link.host, link.member)) else {
            return;
        };
        if let Some(text) = frame.text() {
            let (host, member) = (host.0, member.0);
            let way = if up { "to" } else { "from" };
            env.note(|| format!("n{host} {way} member {member} by {link}: {text}"));
        }
        if up {
            match living(&mut self.members, member.0, member.1) {
                // Both sides may be gone: an end is not answered by another.
                None if matches!(frame, Frame::End(_)) => env.disconnect(link),
                None => env.push(link, false, Frame::End(None)),
                Some(member) => match frame {
                    Frame::Hello(hello) => member.hello(env, link, *hello),
                    Frame::Up(message) => member.hear(env, link, message),
                    Frame::End(_) => {
                        member.hung_up(link);
                        env.disconnect(link);
                    }
                    Frame::Down(_) => {}
                },
            }
        } else {
            let receiver = &mut self.hosts[host.0];
            if receiver.life == host.1 && receiver.agent.is_some() {
                receiver.hear(env, link, frame);
            } else if matches!(frame, Frame::End(_)) {
                env.disconnect(link);
            } else {
                env.push(link, true, Frame::End(None));
            }
        }
    }

    fn look(&mut self) {
        let Err(why) = self.is_at_rest() else {
            return;
        };
        let jobs = self.env.witness.with_state(|state| {
            let jobs = state.jobs("workspaces/-/experiments/-", "", usize::MAX);
            jobs.iter().filter(|job| has_ended(job)).count()
        });
        let clients = self.clients.iter().filter(|client| client.finished);
        let done = jobs + clients.count();
        if done != self.done.0 {
            self.done = (done, self.env.now);
        }
        let since = self.done.1.max(self.env.conditions.heal_at);
        if self.has_quarantine() {
            self.quarantined = self.env.now;
        }
        let since = self.quarantined.clamp(since, since + QUARANTINES);
        let progress = if self.env.conditions.patient || self.env.conditions.witnesses {
            SLOW_PROGRESS
        } else {
            PROGRESS
        };
        if self.env.now >= since + progress {
            let seconds = progress / SECOND;
            self.env
                .witness
                .accuse(|| format!("nothing was done for {seconds} s without faults: {why}"));
        }
        self.env.after(SECOND, Event::Look);
    }

    fn has_quarantine(&self) -> bool {
        self.env.witness.with_state(|state| {
            state.nodes("", usize::MAX).iter().any(|node| {
                node.quarantine.iter().any(|whole| !whole.on_probation)
                    || node.gpu_quarantines.iter().any(|gpu| !gpu.on_probation)
            })
        })
    }

    /// Whether everything that was asked for is done, and everybody knows it; else what is missing.
    fn is_at_rest(&self) -> Result<(), String> {
        if let Some(client) = self.clients.iter().find(|client| !client.finished) {
            return Err(format!("a client still waits: {client:?}"));
        }
        let (jobs, nodes, index) = self.env.witness.with_state(|state| {
            (
                state.jobs("workspaces/-/experiments/-", "", usize::MAX),
                state.nodes("", usize::MAX),
                state.index(),
            )
        });
        // Those that hold nodes say more than those that wait for them.
        let mut unfinished: Vec<&Job> = jobs.iter().filter(|job| !has_ended(job)).collect();
        unfinished.sort_by_key(|job| job.execution_state() == ExecutionState::Queued);
        if let Some(job) = unfinished.first() {
            let leader = self.members.values().find(|m| m.leading().is_some());
            let duties = leader.and_then(|m| m.process.as_ref()?.duties.as_ref());
            let nodes: Vec<String> = nodes
                .iter()
                .map(|node| format!("{} {:?} of {:?}", node.name, node.state(), node.cluster))
                .collect();
            let why = self.env.witness.with_state(|state| {
                let time = self.members[&1].clock.wall(self.env.now);
                state.explain(&job.name, &Default::default(), &time)
            });
            let others: Vec<String> = unfinished
                .iter()
                .skip(1)
                .map(|job| format!("{} {:?}", job.name, job.spec.as_ref().map(|s| s.node_count)))
                .collect();
            let set = (self.env.witness).with_state(|state| set_checks::describe(state, job));
            return Err(format!(
                "{} is still {:?}: {:?}; {why:?}; leader {:?}: {duties:?}; {nodes:?}; {others:?}{set}",
                job.name,
                job.execution_state(),
                job.attempts.last(),
                leader.map(|m| m.id),
            ));
        }
        if let Some(node) = nodes.iter().find(|node| node.state() != NodeState::Ready) {
            return Err(format!("{} is {:?}", node.name, node.state()));
        }
        if !repairs::are_done(&self.env, &self.hosts) {
            return Err("a GPU is not repaired".to_owned());
        }
        for host in &self.hosts {
            if !host.is_idle() {
                return Err(format!("n{} still holds something", host.index));
            }
        }
        if self.env.conditions.changes > 0 {
            return self.is_group_at_rest(index);
        }
        for member in self.members.values() {
            let applied = member
                .process
                .as_ref()
                .map(|process| process.state().index());
            if applied.is_none() && member.damaged {
                continue;
            }
            if applied != Some(index) {
                return Err(format!(
                    "member {} has applied {applied:?}, but the log reaches {index}",
                    member.id
                ));
            }
        }
        Ok(())
    }
}

fn living(members: &mut BTreeMap<u64, Member>, id: u64, life: u64) -> Option<&mut Member> {
    members
        .get_mut(&id)
        .filter(|member| member.life == life && member.process.is_some())
}
