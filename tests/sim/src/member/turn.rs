//! One turn of a scheduler: it feeds pending input or a finished job to the engine, sends messages
//! and responses, and starts the next job. A crash can happen at any point.

use bytes::Bytes;
use trainyard_core::Reply;
use trainyard_replication::engine::Outbox;
use trainyard_replication::node::{ReadPurpose, Role, StepError};
use trainyard_replication::store::SnapshotSource;
use trainyard_replication::{Applied, ProposeError, REMOVED, ReadError, member_of};
use trainyard_scheduler::replica::state_machine::Decision;

use super::{Doom, ELECTION_TICKS, Member, Process, TICK};
use crate::call::{Answer, Call, Shown};
use crate::clock::MS;
use crate::env::Env;
use crate::event::{Event, Packet};
use crate::place::Place;
use crate::work::{Reader, SimJob, Waiter, Work};

/// Takes what one turn sends.
#[derive(Default)]
struct Outgoing {
    packets: Vec<(u64, Packet)>,
    failed: Vec<u64>,
}

impl Outbox for Outgoing {
    fn message(&mut self, to: u64, message: Bytes) {
        self.packets.push((to, Packet::Message(message)));
    }

    fn snapshot(&mut self, to: u64, message: Bytes, mut source: SnapshotSource) {
        let mut data = Vec::new();
        loop {
            match source.next_chunk() {
                Ok(Some(chunk)) => data.extend_from_slice(&chunk),
                Ok(None) => break,
                Err(_) => {
                    self.failed.push(to);
                    return;
                }
            }
        }
        let packet = Packet::Snapshot(message, data.into());
        self.packets.push((to, packet));
    }

    fn flush(&mut self) {}
}

fn proposed(result: &Result<Applied<Decision>, ProposeError>) -> Answer {
    match result {
        Ok(applied) => Answer::Decided {
            index: applied.index,
            refusal: applied.outcome.as_ref().err().map(|refusal| refusal.kind),
            shown: match &applied.outcome {
                Ok(Reply::Workspace(workspace)) => Some(Shown::of(workspace)),
                _ => None,
            },
        },
        Err(ProposeError::NotLeader { leader }) => Answer::NotLeader(*leader),
        Err(ProposeError::Overloaded | ProposeError::TooLarge { .. }) => Answer::Busy,
        Err(ProposeError::Uncertain | ProposeError::Stopped) => Answer::Unknown,
    }
}

fn reply(env: &mut Env, member: u64, call: &Call, answer: Answer) {
    let (client, number) = (call.client, call.number);
    let (from, to) = (Place::Member(member), Place::Client(client));
    if env.is_open(from, to) && !env.chance(env.conditions.loss) {
        let delay = env.delay();
        let event = Event::Answer {
            client,
            call: number,
            answer,
        };
        env.after(delay, event);
    }
}

impl Member {
    /// One turn, as the replication thread does it, or whoever stands in for it: with what has
    /// gathered, or with the result of a job.
    pub(crate) fn turn(&mut self, env: &mut Env, work: Option<Work>) {
        let doom = self.doom;
        if doom == Some(Doom::BeforeSync) {
            self.platter.set_failing(true);
        }
        let Some(process) = &mut self.process else {
            return;
        };
        let term = process.engine.node().term();
        let mut out = Outgoing::default();
        let has_worked = work.is_some();
        let turned = match work {
            Some(work) => process.engine.finish(work.done(), &mut out),
            None => {
                process.turning = false;
                process.feed(env);
                process.fatal.take().map_or(Ok(()), Err)
            }
        };
        let turned = turned.and_then(|()| process.engine.look(&mut out));
        if let Err(error) = turned {
            let error = error.to_string();
            // What was sent before the failure is on its way.
            self.post(env, out.packets);
            if error == REMOVED {
                // Whoever had it removed waits for an answer.
                if let Some(process) = &mut self.process {
                    process.peers.settle(env, &process.engine);
                }
                return self.leave(env);
            }
            return self.fail(env, doom, &error);
        }
        if !process.engine.is_receiving() {
            let taken = process.taken.drain(..);
            out.packets
                .extend(taken.map(|(from, taken)| (from, Packet::SnapshotTaken(taken))));
        }
        let job = process.engine.take_job(&mut out);
        if let Some(job) = process.engine.take_encode_job() {
            // Elsewhere, while entries go on being applied.
            let (member, life, encoded) = (self.id, self.life, job.run());
            let delay = env.between(MS / 10, 300 * MS);
            let event = Event::Encoded {
                member,
                life,
                encoded,
            };
            env.after(delay, event);
        }
        if let Some(Doom::AfterMessages(count)) = doom {
            out.packets.truncate(count);
        }
        for peer in out.failed {
            process.engine.report_snapshot(peer, false);
        }
        let node = process.engine.node();
        let entered = node.term() > term && node.role() == Role::Follower;
        let tells = has_worked && !out.packets.is_empty();
        let reached = self.post(env, out.packets);
        if doom == Some(Doom::AtNewTerm) && entered {
            self.doom = Some(Doom::AfterVote);
        } else if doom == Some(Doom::AfterVote) && tells {
            return self.flicker(env, "in a new term");
        }
        if matches!(doom, Some(Doom::AfterMessages(_) | Doom::BeforeAnswers)) {
            let power = env.rng.bool();
            return self.crash(env, power, "in the middle of a turn");
        }
        if !reached.is_empty()
            && let Some(process) = &mut self.process
        {
            process.inbox.unreachable.extend(reached);
        }
        if let Some(process) = &mut self.process {
            process.peers.settle(env, &process.engine);
            process.peers.introduce(env, &process.engine);
        }
        self.answer(env);
        self.lead(env);
        if let Some(job) = job {
            self.work(env, job);
        }
    }

    /// A job takes its time. It may have done its work long before its end is noticed, or do it all
    /// at the end.
    fn work(&self, env: &mut Env, job: SimJob) {
        let disk = !job.applies();
        let delay = if disk {
            env.between(MS / 10, env.conditions.sync_max)
        } else if env.rng.u32(..400) == 0 {
            env.between(MS, 4_000 * MS)
        } else {
            env.between(MS / 100, MS / 5)
        };
        let work = if env.rng.bool() {
            Work::Done(Box::new(job.run()))
        } else {
            Work::Job(Box::new(job))
        };
        let (member, life) = (self.id, self.life);
        let event = Event::Worked {
            member,
            life,
            disk,
            work,
        };
        env.after(delay, event);
    }

    fn fail(&mut self, env: &mut Env, doom: Option<Doom>, error: &str) {
        let told = doom.is_some() || error.contains("no space") || error.contains("told to fail");
        if !told {
            let id = self.id;
            env.witness
                .accuse(|| format!("member {id} stopped by itself: {error}"));
        }
        // What a failed sync leaves behind is anybody's guess, whatever ended the process.
        let power = doom == Some(Doom::BeforeSync) || env.rng.bool();
        self.crash(env, power, error);
    }

    /// Sends what a turn gave; gives the peers that could not be reached.
    fn post(&self, env: &mut Env, packets: Vec<(u64, Packet)>) -> Vec<u64> {
        let mut unreachable = Vec::new();
        for (to, packet) in packets {
            if !self.process.as_ref().is_some_and(|p| p.peers.knows(to)) {
                continue;
            }
            let from = self.seat.raft_id;
            let (here, there) = (Place::Member(self.id), Place::Member(member_of(to)));
            let duplicate = env.conditions.duplicate;
            let loss = env.conditions.loss;
            let is_snapshot = matches!(packet, Packet::Snapshot(..));
            if is_snapshot {
                // A transfer ends for its sender in any case, also when nobody is there to take it
                // or to say that it was taken. A failure that is told after a success changes
                // nothing.
                let fate = Event::Peer {
                    from: to,
                    to: from,
                    packet: Packet::SnapshotTaken(false),
                };
                let delay = env.between(1_000 * MS, 20_000 * MS);
                env.after(delay, fate);
            }
            if !env.is_open(here, there) || env.chance(loss) {
                if !is_snapshot && env.rng.bool() {
                    unreachable.push(to);
                }
                continue;
            }
            if !is_snapshot && env.chance(duplicate) {
                let (delay, packet) = (env.delay(), packet.clone());
                env.after(delay, Event::Peer { from, to, packet });
            }
            let delay = env.delay();
            env.after(delay, Event::Peer { from, to, packet });
        }
        unreachable
    }

    fn answer(&mut self, env: &mut Env) {
        let Some(process) = &mut self.process else {
            return;
        };
        let results = process.engine.take_results();
        for (waiter, result) in results.proposals {
            match waiter {
                Waiter::Client(call) => {
                    let answer = proposed(&result);
                    env.note(|| format!("member {} answers {call:?}: {answer:?}", self.id));
                    reply(env, self.id, &call, answer);
                }
                Waiter::Duty(duty) => {
                    if let Some(process) = &mut self.process
                        && let Some(duties) = &mut process.duties
                    {
                        duties.decided.push((duty, result));
                        self.duties_soon(env, MS / 10);
                    }
                }
            }
        }
        for (reader, result) in results.reads {
            let Some(process) = &mut self.process else {
                return;
            };
            let call = match reader {
                Reader::Client(call) => call,
                Reader::Arrival(_) | Reader::Proof(_) => {
                    if let Some(duties) = &mut process.duties {
                        duties.confirmed.push((reader, result.is_ok()));
                        self.duties_soon(env, MS / 10);
                    }
                    continue;
                }
            };
            let answer = match result {
                Ok(_) => call.read(&process.state()),
                Err(ReadError::NotLeader { leader }) => Answer::NotLeader(leader),
                Err(ReadError::TimedOut | ReadError::Overloaded | ReadError::Stopped) => {
                    Answer::Busy
                }
            };
            reply(env, self.id, &call, answer);
        }
    }

    /// Notices, a moment late, that the leadership has come or gone.
    fn lead(&mut self, env: &mut Env) {
        let Some(process) = &self.process else {
            return;
        };
        let node = process.engine.node();
        let leading = node.is_ready().then(|| node.term());
        if let Some(term) = leading {
            env.witness.leads(node.raft_id(), term);
        }
        if leading != process.duties.as_ref().map(|duties| duties.term) {
            let delay = env.moment();
            self.duties_soon(env, delay);
        } else if leading.is_some() {
            self.duties_soon(env, MS / 5);
        }
    }
}

impl Process {
    /// Hands over what has gathered, in the order of the replication thread.
    fn feed(&mut self, env: &mut Env) {
        let inbox = std::mem::take(&mut self.inbox);
        for peer in inbox.unreachable {
            self.engine.report_unreachable(peer);
        }
        for (from, packet) in inbox.peers {
            let stepped = match packet {
                Packet::Hello => {
                    self.peers.meet(&self.engine, from);
                    Ok(())
                }
                Packet::Removed => {
                    self.engine.told_removed();
                    Ok(())
                }
                Packet::Message(message) => self.engine.step(from, &message),
                Packet::Snapshot(message, data) => {
                    let stepped = self.engine.step_snapshot(from, &message, data);
                    self.taken.push((from, stepped.is_ok()));
                    stepped
                }
                Packet::Gone => {
                    self.engine.report_gone(from);
                    Ok(())
                }
                Packet::SnapshotTaken(taken) => {
                    self.engine.report_snapshot(from, taken);
                    Ok(())
                }
            };
            if let Err(StepError::Fatal(error)) = stepped {
                self.fatal = Some(error);
                return;
            }
        }
        for encoded in inbox.encoded {
            self.engine.encoded(encoded);
        }
        if !inbox.proposals.is_empty() {
            self.engine.propose(inbox.proposals);
        }
        for reader in inbox.reads {
            let question = match reader {
                Reader::Client(_) | Reader::Arrival(_) => ReadPurpose::State,
                Reader::Proof(_) => ReadPurpose::Leadership,
            };
            self.engine.read(reader, question);
        }
        self.peers.feed(&mut self.engine);
        if let Some(to) = inbox.transfer
            && self.engine.transfer(to).is_ok()
        {
            self.transfer_until = Some(env.now + 2 * ELECTION_TICKS as u64 * TICK);
        }
        if self.transfer_until.is_some_and(|until| until <= env.now) {
            self.transfer_until = None;
            if self.engine.node().is_leader() {
                self.engine.abort_transfer();
            }
        }
        if inbox.ticks > 0 {
            self.engine.tick();
        }
    }
}
