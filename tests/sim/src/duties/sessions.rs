//! The leader's side of the agents' sessions, mirroring `trainyard_scheduler::leader::sessions`:
//! admission, registration, desired state and reports.

use std::pin::pin;
use std::sync::{Arc, PoisonError};
use std::task::{Context, Waker};
use std::time::Duration;

use trainyard_core::State;
use trainyard_core::identity;
use trainyard_core::lease::LeaseTimes;
use trainyard_core::load::return_window;
use trainyard_core::sessions::{Heard, Session, Ticket};
use trainyard_proto::v1::{
    AgentMessage, Hello, SchedulerMessage, Welcome, agent_message, scheduler_message,
};
use trainyard_scheduler::replica::changes::Subscription;
use trainyard_store::v1::RegisterNode;
use trainyard_store::v1::command::Kind;

use super::{Desk, Duties, STOP_GRACE_MS};
use crate::clock::MS;
use crate::env::Env;
use crate::event::Frame;
use crate::member::Member;
use crate::work::{Duty, Reader, Waiter};

/// A session that is served.
pub(super) struct Serving {
    session: Session,
    desired: Subscription,
    pub(super) reporting: bool,
}

/// An agent between Hello and the registration of its node.
pub(super) struct Greeted {
    node: String,
    hello: Hello,
    ticket: Ticket,
    desired: Subscription,
    /// What it has said since it was welcomed; with the first it is registered.
    said: Vec<AgentMessage>,
}

fn changed(subscription: &mut Subscription) -> bool {
    let mut context = Context::from_waker(Waker::noop());
    pin!(subscription.changed()).poll(&mut context).is_ready()
}

impl Member {
    /// An agent opens a session.
    pub(crate) fn hello(&mut self, env: &mut Env, link: u64, hello: Hello) {
        let now_ms = self.clock.boottime_ms(env.now);
        let leader = self.leader();
        let Some(process) = &mut self.process else {
            return;
        };
        let Some(duties) = &mut process.duties else {
            return env.push(link, false, Frame::End(leader));
        };
        let node = format!("nodes/{}", hello.node);
        let state = Arc::clone(&process.state);
        let state = state.read().unwrap_or_else(PoisonError::into_inner);
        let ticket = match duties.table.admit(&state, &hello, now_ms) {
            Ok(ticket) => ticket,
            Err(doubt) => {
                env.note(|| format!("refused: {doubt}"));
                return env.push(link, false, Frame::End(None));
            }
        };
        let knows = hello.observed.as_ref().is_some_and(|o| o.dismissed);
        if knows && !state.has_node(&node) {
            return env.push(link, false, Frame::End(None));
        }
        drop(state);
        // Before the registration, so that no change after it is missed.
        let Ok(desired) = process.changes.desired(&node) else {
            return env.push(link, false, Frame::End(None));
        };
        duties.table.hello_received(&node, now_ms);
        let greeted = Greeted {
            node,
            hello,
            ticket,
            desired,
            said: Vec::new(),
        };
        duties.greeted.insert(link, greeted);
        process.confirm(Reader::Arrival(link));
        self.wake(env);
    }

    /// An agent says something in its session.
    pub(crate) fn hear(&mut self, env: &mut Env, link: u64, message: AgentMessage) {
        let now_ms = self.clock.boottime_ms(env.now);
        let Some(process) = &mut self.process else {
            return env.push(link, false, Frame::End(None));
        };
        let Some(duties) = &mut process.duties else {
            return env.push(link, false, Frame::End(None));
        };
        if let Some(greeted) = duties.greeted.get_mut(&link) {
            greeted.said.push(message);
            return self.register(env, link);
        }
        if duties.hear(env, link, message, now_ms) {
            process.changes.placement.notify_one();
        }
        self.duties_soon(env, MS / 10);
    }

    /// Registers the node of an agent that has answered for the first time.
    fn register(&mut self, env: &mut Env, link: u64) {
        let time = self.time(env);
        let Some(process) = &mut self.process else {
            return;
        };
        let Some(duties) = &mut process.duties else {
            return;
        };
        let Some(greeted) = duties.greeted.get(&link) else {
            return;
        };
        let [first] = greeted.said.as_slice() else {
            return;
        };
        let state = process.state.read().unwrap_or_else(PoisonError::into_inner);
        if duties.table.register(&state, &greeted.ticket).is_err() {
            return duties.end_session(env, link);
        }
        let mut hello = greeted.hello.clone();
        hello.instance.clear();
        if let Some(agent_message::Kind::Observed(observed)) = &first.kind {
            hello.observed = Some(observed.clone());
        }
        if let Some(observed) = &mut hello.observed {
            trainyard_core::sessions::prepare_report(observed);
        }
        drop(state);
        let register = Kind::RegisterNode(RegisterNode { hello: Some(hello) });
        process.propose(Waiter::Duty(Duty::Register(link)), time, register);
        self.wake(env);
    }

    /// The agent has ended its session.
    pub(crate) fn hung_up(&mut self, link: u64) {
        let duties = self.process.as_mut().and_then(|p| p.duties.as_mut());
        if let Some(duties) = duties {
            // Once a node is being registered, that continues.
            let registers = |greeted: &Greeted| !greeted.said.is_empty();
            if !duties.greeted.get(&link).is_some_and(registers) {
                duties.greeted.remove(&link);
            }
            if let Some(serving) = duties.sessions.remove(&link) {
                let session = &serving.session;
                duties.table.close(session.node(), session.epoch());
            }
        }
    }
}

impl Duties {
    pub(super) fn welcome(&mut self, desk: &mut Desk<'_>, link: u64) {
        if !self.greeted.contains_key(&link) {
            return;
        }
        let LeaseTimes {
            lease_ms,
            heartbeat_ms,
            ..
        } = desk.env.conditions.lease;
        let nodes = desk.state(State::node_count);
        let window = return_window(nodes, Duration::from_millis(lease_ms));
        let welcome = scheduler_message::Kind::Welcome(Welcome {
            return_window_ms: u64::try_from(window.as_millis()).unwrap_or(u64::MAX),
            term: self.term,
            lease_ms,
            heartbeat_ms,
            ..Default::default()
        });
        let welcome = SchedulerMessage {
            kind: Some(welcome),
        };
        desk.env.push(link, false, Frame::Down(welcome));
    }

    /// Something that an agent says in its session; gives whether placement should look again.
    fn hear(&mut self, env: &mut Env, link: u64, message: AgentMessage, now_ms: u64) -> bool {
        let Some(serving) = self.sessions.get_mut(&link) else {
            env.push(link, false, Frame::End(None));
            return false;
        };
        let session = &mut serving.session;
        match message.kind {
            Some(agent_message::Kind::Heartbeat(heartbeat)) => {
                let heard = self.table.renew(session.node(), session.epoch(), now_ms);
                if heard.is_ok() {
                    self.table
                        .witnessed(session.node(), heartbeat.witness, now_ms);
                }
                match heard {
                    Ok(Heard::Renewed { was_silent }) => {
                        session.renewed(heartbeat.sequence, now_ms);
                        return was_silent;
                    }
                    Ok(Heard::Unproven) => {}
                    Err(_) => self.end_session(env, link),
                }
            }
            Some(agent_message::Kind::Observed(observed)) => session.observed(observed),
            Some(agent_message::Kind::Hello(_) | agent_message::Kind::Usage(_)) | None => {}
        }
        false
    }

    pub(super) fn open(&mut self, desk: &mut Desk<'_>, link: u64, epoch: u64) {
        let Some(greeted) = self.greeted.remove(&link) else {
            return;
        };
        let node = greeted.node;
        let speaker = identity::speaker(&greeted.hello);
        match self.table.open(&node, speaker, epoch, link, desk.now_ms) {
            Err(_) => return desk.env.push(link, false, Frame::End(None)),
            Ok(Some(older)) => self.end_session(desk.env, older),
            Ok(None) => {}
        }
        if desk.env.link(link).is_none() {
            return self.table.close(&node, epoch);
        }
        let serving = Serving {
            session: Session::new(&node, epoch),
            desired: greeted.desired,
            reporting: false,
        };
        self.sessions.insert(link, serving);
        for message in greeted.said {
            self.hear(desk.env, link, message, desk.now_ms);
        }
        desk.changes().placement.notify_one();
    }

    pub(super) fn cancel_registration(&mut self, env: &mut Env, link: u64) {
        if let Some(greeted) = self.greeted.get(&link) {
            self.table.cancel_registration(&greeted.node);
        }
        self.end_session(env, link);
    }

    /// Says and learns what is due in each session.
    pub(super) fn serve(&mut self, desk: &mut Desk<'_>) {
        let mut messages = Vec::new();
        let mut reports = Vec::new();
        let mut deleted = Vec::new();
        for (link, serving) in &mut self.sessions {
            let state = desk.process.state();
            if changed(&mut serving.desired) {
                if !state.has_node(serving.session.node()) {
                    deleted.push(*link);
                    continue;
                }
                serving.session.desired_changed();
            }
            if !serving.reporting
                && let Some(report) = serving.session.next_report(&state)
            {
                serving.reporting = true;
                reports.push((*link, report));
            }
            while serving.session.has_message() {
                let message = serving.session.next_message(&state, STOP_GRACE_MS);
                messages.push((*link, message));
            }
        }
        for link in deleted {
            self.end_session(desk.env, link);
        }
        for (link, message) in messages {
            desk.env.push(link, false, Frame::Down(message));
        }
        for (link, report) in reports {
            let kind = Kind::ReportAttempts(report.clone());
            desk.propose(Duty::Report(link, report), kind);
        }
    }

    pub(super) fn end_session(&mut self, env: &mut Env, link: u64) {
        if let Some(serving) = self.sessions.remove(&link) {
            let session = &serving.session;
            self.table.close(session.node(), session.epoch());
        }
        self.greeted.remove(&link);
        env.push(link, false, Frame::End(None));
    }
}
