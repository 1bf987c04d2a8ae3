//! An agent's session with the schedulers: finds the leader, renews the lease, carries the two
//! views. Follows `trainyard_agent::session`.

use std::collections::BTreeSet;
use std::time::Duration;

use trainyard_agent::layout::AttemptKey;
use trainyard_agent::session::search::{Outcome, Search};
use trainyard_proto::v1::{
    AgentMessage, Gpu, Heartbeat, Hello, Inventory, SchedulerMessage, WitnessReport, agent_message,
    scheduler_message,
};

use crate::clock::{MS, Nanos, SECOND};
use crate::env::Env;
use crate::event::{AgentStep, Frame};
use crate::host::Host;
use crate::place::Place;
use crate::situations::Situation;

const CONNECT_MAX: Nanos = 3 * SECOND;
const WELCOME_MAX: Nanos = 10 * SECOND;
/// GPUs of each host.
const GPUS: u32 = 4;

/// An agent's connection and its search for the leader.
#[derive(Debug)]
pub(crate) struct SessionState {
    link: Option<Connection>,
    search: Search,
    /// Whom to ask next.
    server: String,
    /// The leader to which that scheduler is asked to relay.
    unreachable: Option<u64>,
    /// Whom its configuration names.
    servers: BTreeSet<u64>,
}

#[derive(Debug)]
struct Connection {
    link: u64,
    server: String,
    began: Nanos,
    hello_sent_ns: u64,
    /// Milliseconds between heartbeats, once it was welcomed.
    pace_ms: Option<u64>,
    heard: Nanos,
    heartbeat: u64,
    /// The leader's time in the latest acknowledgement.
    leader_ms: u64,
    observed: u64,
}

impl SessionState {
    /// Begins to look for the leader among so many members.
    pub(crate) fn new(env: &mut Env) -> Option<Self> {
        let servers = env.group.members();
        let names = servers.iter().map(u64::to_string).collect();
        let (search, first) = Search::new(names, env.rng.f64())?;
        Some(SessionState {
            link: None,
            search,
            server: first.server,
            unreachable: None,
            servers,
        })
    }
}

impl Connection {
    fn silence(&self) -> Nanos {
        match self.pace_ms {
            Some(pace_ms) => (3 * pace_ms + 500) * MS,
            None => WELCOME_MAX,
        }
    }
}

impl Host {
    /// Looks for the leader.
    pub(crate) fn connect(&mut self, env: &mut Env) {
        let servers = self.agent.as_ref().map(|agent| &agent.session.servers);
        if servers.is_some_and(|servers| servers.is_disjoint(&env.group.members())) {
            // Somebody notices that all schedulers were replaced, and names the new ones.
            return self.crash(env);
        }
        let now_ns = self.now_ns(env);
        let hello = self.hello(env.conditions.racks);
        let (index, life) = (self.index, self.life);
        let Some(agent) = &mut self.agent else {
            return;
        };
        let session = &mut agent.session;
        if session.link.is_some() {
            return;
        }
        let server = session.server.clone();
        let member: u64 = server.parse().unwrap_or(1);
        if !env.is_open(Place::Host(index), Place::Member(member))
            || !env.is_open(Place::Member(member), Place::Host(index))
        {
            return self.search(env, &server, Outcome::Failed, CONNECT_MAX);
        }
        let Some(listening) = env.listening.get(&member).copied() else {
            return self.search(env, &server, Outcome::Failed, MS);
        };
        let asked = (member, listening);
        let leader = session
            .unreachable
            .and_then(|id| Some((id, *env.listening.get(&id)?)));
        let link = env.connect(
            (index, life),
            leader.unwrap_or(asked),
            leader.map(|_| member),
        );
        session.link = Some(Connection {
            link,
            server,
            began: env.now,
            hello_sent_ns: now_ns,
            pace_ms: None,
            heard: env.now,
            heartbeat: 0,
            leader_ms: 0,
            observed: 1,
        });
        env.push(link, true, Frame::Hello(Box::new(hello)));
        self.later(env, WELCOME_MAX, AgentStep::Quiet(link));
    }

    fn hello(&self, has_racks: bool) -> Hello {
        let name = format!("n{}", self.node);
        Hello {
            node: name.clone(),
            inventory: Some(
                self.withhold(Inventory {
                    address: name.clone(),
                    cpus: 8,
                    runs_slurm_jobs: true,
                    continues_jobs: true,
                    topology: match (has_racks, self.node) {
                        (false, _) => "",
                        (true, 1) => "small",
                        (true, _) => "large",
                    }
                    .to_owned(),
                    gpus: (0..GPUS)
                        .map(|index| Gpu {
                            index,
                            ..Gpu::default()
                        })
                        .collect(),
                    mac: format!("m{}", self.index),
                    ..Inventory::default()
                }),
            ),
            agent_address: format!("{name}:7000"),
            boot_id: self.boot_id(),
            instance: format!("{} {}", self.index, self.life),
            node_class: "gpu4".to_owned(),
            observed: Some(self.observed(1)),
            ..Hello::default()
        }
    }

    fn connection(&mut self, link: u64) -> Option<&mut Connection> {
        let session = &mut self.agent.as_mut()?.session;
        session.link.as_mut().filter(|known| known.link == link)
    }

    /// Asks the next scheduler when it is time.
    fn search(&mut self, env: &mut Env, server: &str, outcome: Outcome, took: Nanos) {
        let chance = env.rng.f64();
        let Some(agent) = &mut self.agent else {
            return;
        };
        let next = agent.session.search.after(server, outcome, chance);
        agent.session.server = next.server;
        agent.session.unreachable = next.unreachable.and_then(|leader| leader.parse().ok());
        let pause = u64::try_from(next.pause.as_nanos()).unwrap_or(0);
        self.later(env, took + pause.max(MS), AgentStep::Connect);
    }

    /// Starts a new session, to register changed hardware.
    pub(crate) fn reconnect(&mut self, env: &mut Env) {
        let connection = self
            .agent
            .as_ref()
            .and_then(|agent| agent.session.link.as_ref());
        if let Some(link) = connection.map(|connection| connection.link) {
            env.push(link, true, Frame::End(None));
            self.leave(env, link, None);
        }
    }

    /// Gives a session up.
    fn leave(&mut self, env: &mut Env, link: u64, leader: Option<u64>) {
        if self.connection(link).is_none() {
            return;
        }
        let session = self.agent.as_mut().map(|agent| &mut agent.session);
        let Some(connection) = session.and_then(|session| session.link.take()) else {
            return;
        };
        let leader = leader.map(|leader| leader.to_string());
        let outcome = match (connection.pace_ms, leader) {
            (Some(_), leader) => Outcome::Lost(leader),
            (None, Some(leader)) => Outcome::Redirected {
                leader,
                after: Duration::from_nanos(env.now - connection.began),
            },
            (None, None) => Outcome::Failed,
        };
        self.search(env, &connection.server, outcome, 0);
    }

    /// Whether the session still hears its scheduler.
    pub(crate) fn quiet(&mut self, env: &mut Env, link: u64) {
        let now = env.now;
        let Some(connection) = self.connection(link) else {
            return;
        };
        let until = connection.heard + connection.silence();
        if until <= now {
            env.push(link, true, Frame::End(None));
            self.leave(env, link, None);
        } else {
            self.later(env, until - now, AgentStep::Quiet(link));
        }
    }

    /// Sends a heartbeat.
    pub(crate) fn beat(&mut self, env: &mut Env, link: u64) {
        let now_ns = self.now_ns(env);
        let Some(connection) = self.connection(link) else {
            return;
        };
        let Some(pace_ms) = connection.pace_ms else {
            return;
        };
        connection.heartbeat += 1;
        let (sequence, leader_ms) = (connection.heartbeat, connection.leader_ms);
        let witness = self.agent.as_mut().map(|agent| {
            agent.lease.sent(sequence, now_ns);
            WitnessReport {
                token: agent.witness.token(),
                leader_ms,
                generation: agent.lease.generation(),
            }
        });
        let heartbeat = agent_message::Kind::Heartbeat(Heartbeat {
            sequence,
            witness,
            ..Default::default()
        });
        say(env, link, heartbeat);
        let next = self.clock.when(now_ns + pace_ms * MS);
        self.later(env, next.saturating_sub(env.now), AgentStep::Beat(link));
    }

    /// Sends the observed view, if there is a session.
    pub(crate) fn report(&mut self, env: &mut Env) {
        let Some(agent) = &mut self.agent else {
            return;
        };
        let Some(connection) = &mut agent.session.link else {
            return;
        };
        if connection.pace_ms.is_some() {
            connection.observed += 1;
            let (link, sequence) = (connection.link, connection.observed);
            let observed = self.observed(sequence);
            say(env, link, agent_message::Kind::Observed(observed));
        }
    }

    /// Something from the scheduler.
    pub(crate) fn hear(&mut self, env: &mut Env, link: u64, frame: Frame) {
        let (now, now_ns) = (env.now, self.now_ns(env));
        let Some(connection) = self.connection(link) else {
            return;
        };
        connection.heard = now;
        let pace_ms = connection.pace_ms.unwrap_or(0);
        if self.goes(env, link, &frame) {
            return;
        }
        match frame {
            Frame::End(leader) => self.leave(env, link, leader),
            Frame::Down(SchedulerMessage { kind }) => match kind {
                Some(scheduler_message::Kind::Welcome(welcome)) => {
                    if welcome.term < self.disk.term {
                        env.push(link, true, Frame::End(None));
                        return self.leave(env, link, None);
                    }
                    self.disk.term = welcome.term;
                    connection_welcomed(self, link, welcome.heartbeat_ms);
                    let sent_ns = self.connection(link).map_or(0, |known| known.hello_sent_ns);
                    if let Some(agent) = &mut self.agent {
                        let mut assigned = agent.desired.iter().flat_map(|old| &old.assignments);
                        if agent.lease.deadline_ns() < now_ns
                            && assigned.any(|old| !agent.slots.contains_key(&AttemptKey::of(old)))
                        {
                            env.witness.saw(Situation::OutdatedAssignment);
                        }
                        self.disk.lease_ns = agent.lease.welcomed(sent_ns, welcome.lease_ms);
                        agent.witness.renewed(now_ns, welcome.heartbeat_ms);
                        agent.revision = 0;
                        agent.desired = None;
                        let window = Duration::from_millis(welcome.return_window_ms);
                        agent.session.search.welcomed(window);
                    }
                    self.later(env, welcome.heartbeat_ms * MS, AgentStep::Beat(link));
                    self.later(env, MS, AgentStep::Quiet(link));
                    // What changed since Hello.
                    self.report(env);
                }
                Some(scheduler_message::Kind::HeartbeatAck(ack)) => {
                    if let Some(connection) = self.connection(link) {
                        connection.leader_ms = ack.leader_ms;
                    }
                    if let Some(agent) = &mut self.agent
                        && let Some(deadline_ns) = agent.lease.acked(ack.sequence)
                    {
                        self.disk.lease_ns = deadline_ns;
                        agent.witness.renewed(now_ns, pace_ms);
                        if agent.waits_for_lease {
                            self.reconcile(env);
                        }
                    }
                }
                Some(scheduler_message::Kind::Desired(desired)) => {
                    if let Some(agent) = &mut self.agent
                        && desired.revision >= agent.revision
                    {
                        agent.revision = desired.revision;
                        agent.lease.adopt(desired.witnesses.clone());
                        self.disk.witnesses.clone_from(&desired.witnesses);
                        let news = agent.dismissed != desired.dismissed;
                        agent.dismissed = desired.dismissed;
                        self.disk.view.clone_from(&desired);
                        agent.desired = Some(desired);
                        self.reconcile(env);
                        if news {
                            self.report(env);
                        }
                    }
                }
                Some(scheduler_message::Kind::Trust(_) | scheduler_message::Kind::CallBack(_))
                | None => {}
            },
            Frame::Hello(_) | Frame::Up(_) => {}
        }
    }
}

fn connection_welcomed(host: &mut Host, link: u64, heartbeat_ms: u64) {
    if let Some(connection) = host.connection(link) {
        connection.pace_ms = Some(heartbeat_ms);
    }
}

fn say(env: &mut Env, link: u64, kind: agent_message::Kind) {
    env.push(link, true, Frame::Up(AgentMessage { kind: Some(kind) }));
}
