//! Simulated clients. Each sends one request at a time and, like the client library, retries an
//! unanswered request with the same request ID.
//!
//! Each client has its own jobs, which must be created exactly once. All clients also create, read
//! and delete a few shared jobs, and write and read a few registers (the tags of workspaces), whose
//! histories are checked for linearizability.

use std::collections::BTreeMap;

use trainyard_core::RefusalKind;
use trainyard_core::levels::Level;
use trainyard_history::records::{Answer as Told, Op};
#[cfg(feature = "planted")]
use trainyard_planted::{Fault, is_planted};
use trainyard_proto::v1::IfExists;

use crate::call::{Answer, Call, Care, Shown, Wish};
use crate::clock::{MS, Nanos, SECOND};
use crate::conditions::pick;
use crate::env::Env;
use crate::event::Event;
use crate::jobs::{last_spec, single_spec};
use crate::place::Place;
use crate::{sets, setup};

/// How long a client waits for one answer.
const PATIENCE: Nanos = 3 * SECOND;
/// Jobs of its own that a client makes: a long queue tells nothing new.
const JOBS_MAX: u64 = 12;

/// A client.
#[derive(Debug)]
pub(crate) struct Client {
    index: usize,
    /// Wishes in order, the next one last.
    wishes: Vec<Wish>,
    current: Option<Current>,
    leader: Option<u64>,
    number: u64,
    made: u64,
    /// Values that it has made up.
    written: u64,
    /// The last etag that it saw of each register.
    etags: BTreeMap<String, String>,
    /// It waits a moment before it asks again.
    paused: bool,
    /// It has made its last job.
    parted: bool,
    /// Nothing more is wished.
    pub(crate) finished: bool,
    /// Where its jobs are.
    experiment: String,
}

#[derive(Debug)]
struct Current {
    wish: Wish,
    request_id: String,
    /// What a read must at least reflect.
    floor: u64,
    tries: u32,
    /// Where it stands in the history of the registers.
    recorded: Option<trainyard_history::Call>,
}

impl Client {
    /// A client; the first one sets the cluster up.
    pub(crate) fn new(index: usize, nodes: u32, shared: bool, trials: bool) -> Self {
        let wishes = match index {
            0 => setup::steps(nodes, shared, trials)
                .into_iter()
                .map(Wish::SetUp)
                .collect(),
            _ => Vec::new(),
        };
        Client {
            index,
            wishes,
            current: None,
            leader: None,
            number: 0,
            made: 0,
            written: 0,
            etags: BTreeMap::new(),
            paused: false,
            parted: false,
            finished: false,
            experiment: setup::experiment(index, shared),
        }
    }

    /// Goes on: with the next wish, or by asking again after `call` got no answer.
    pub(crate) fn proceed(&mut self, env: &mut Env, call: u64) {
        if call != self.number || self.finished {
            return;
        }
        if self.current.is_none() {
            match self.wish(env) {
                Some(wish) => {
                    let needs_id = wish.has_request_id();
                    let recorded = match &wish {
                        Wish::Register(op) => {
                            let client = self.index as u64;
                            Some(env.witness.history.invoke(client, op.clone()))
                        }
                        _ => None,
                    };
                    self.current = Some(Current {
                        request_id: if needs_id { env.uuid() } else { String::new() },
                        floor: env.witness.seen(),
                        wish,
                        tries: 0,
                        recorded,
                    });
                }
                None => {
                    self.finished = true;
                    return;
                }
            }
        } else if !std::mem::take(&mut self.paused) {
            // No answer came.
            self.leader = None;
            if self.gives_up(env) {
                return self.rest(env);
            }
        }
        self.ask(env);
    }

    /// Nobody knows what became of a write: one that may not be repeated is left at that.
    fn gives_up(&mut self, env: &mut Env) -> bool {
        let is_write =
            |current: &mut Current| matches!(current.wish, Wish::Register(Op::Update { .. }));
        let Some(current) = self.current.take_if(is_write) else {
            return false;
        };
        if let Some(call) = current.recorded {
            env.witness.history.unknown(call);
        }
        true
    }

    fn ask(&mut self, env: &mut Env) {
        let Some(current) = &mut self.current else {
            return;
        };
        current.tries += 1;
        #[cfg(feature = "planted")]
        if current.tries > 1 && is_planted(Fault::RetryWithoutRequestId) {
            current.request_id.clear();
        }
        self.number += 1;
        let member = match self.leader {
            Some(leader) => leader,
            None => env.any_server(),
        };
        let call = Call {
            client: self.index,
            number: self.number,
            wish: current.wish.clone(),
            request_id: current.request_id.clone(),
        };
        env.note(|| format!("client {} asks member {member}: {call:?}", self.index));
        let (from, to) = (Place::Client(self.index), Place::Member(member));
        env.send(from, to, Event::Call { member, call });
        let patience = if env.hastes() {
            env.between(30 * MS, 400 * MS)
        } else {
            PATIENCE
        };
        self.again(env, patience);
    }

    /// Looks again after `delay`, unless an answer comes first.
    fn again(&self, env: &mut Env, delay: Nanos) {
        let (client, call) = (self.index, self.number);
        env.after(delay, Event::Client { client, call });
    }

    /// An answer.
    pub(crate) fn hear(&mut self, env: &mut Env, call: u64, answer: Answer) {
        // An answer to an earlier try is as good as lost: the caller has hung up.
        if call != self.number {
            return;
        }
        match answer {
            Answer::NotLeader(leader) => {
                self.leader = leader;
                self.pause(env);
            }
            Answer::Busy => self.pause(env),
            Answer::Unknown => {
                if self.gives_up(env) {
                    self.rest(env)
                } else {
                    self.pause(env)
                }
            }
            Answer::Seen { index, shown } => {
                if let Some(current) = self.current.take() {
                    if index < current.floor {
                        env.witness.accuse(|| {
                            format!(
                                "{:?} shows index {index}, but {} was acknowledged before it began",
                                current.wish, current.floor
                            )
                        });
                    }
                    env.witness.answered(index);
                    if let (Wish::Register(Op::Read { name }), Some(shown)) =
                        (&current.wish, &shown)
                    {
                        self.etags.insert(name.clone(), shown.etag.clone());
                    }
                    record(env, current, None, shown);
                }
                self.rest(env);
            }
            Answer::Decided {
                index,
                refusal,
                shown,
            } => {
                if let Some(current) = self.current.take() {
                    env.witness.acknowledged(index, &current.request_id);
                    env.witness.answered(index);
                    if let Some(refusal) = refusal {
                        self.refused(env, &current, refusal);
                    }
                    record(env, current, refusal, shown);
                }
                self.rest(env);
            }
        }
    }

    fn refused(&self, env: &mut Env, current: &Current, refusal: RefusalKind) {
        let own = format!("{}/jobs/c{}-", self.experiment, self.index);
        let must_succeed = match &current.wish {
            Wish::SetUp(_) => true,
            Wish::Create(name, _) | Wish::CreateSet(name, _) => name.starts_with(&own),
            Wish::Read(_)
            | Wish::Terminate(_)
            | Wish::Requeue(_)
            | Wish::Delete(_)
            | Wish::Register(_)
            | Wish::Tend(_) => false,
        };
        if must_succeed {
            env.witness.accuse(|| {
                format!(
                    "{:?} was refused after {} tries: {refusal:?}",
                    current.wish, current.tries
                )
            });
        }
    }

    /// Asks again in a moment.
    fn pause(&mut self, env: &mut Env) {
        self.paused = true;
        self.number += 1;
        let number = self.number;
        let longest = if env.hastes() { 60 * MS } else { 300 * MS };
        let delay = env.between(20 * MS, longest);
        let client = self.index;
        env.after(
            delay,
            Event::Client {
                client,
                call: number,
            },
        );
    }

    /// Wishes the next thing in a while.
    fn rest(&mut self, env: &mut Env) {
        self.number += 1;
        let delay = match env.rng.u32(..3) {
            _ if env.hastes() => env.between(MS, 20 * MS),
            0 => env.between(MS, 20 * MS),
            _ => env.between(20 * MS, 3_000 * MS),
        };
        self.again(env, delay);
    }

    fn wish(&mut self, env: &mut Env) -> Option<Wish> {
        if let Some(wish) = self.wishes.pop() {
            return Some(wish);
        }
        let experiment = self.experiment.clone();
        let shared = |env: &mut Env| format!("{experiment}/jobs/s{}", env.rng.u32(..3));
        let made = self.made;
        let target = |env: &mut Env, client: usize| {
            if !env.conditions.sets || env.rng.bool() {
                return shared(env);
            }
            let member = pick(&mut env.rng, &sets::MEMBERS);
            format!("{experiment}/jobs/c{client}-{made}-{member}")
        };
        // One alone, who opens all of them again in the end.
        let tends = self.index == 0 && env.conditions.tended;
        if tends && !env.healed && env.rng.u32(..5) == 0 {
            return Some(Wish::Tend(Care::draw(env)));
        }
        if env.healed {
            // One more job of each client must run to its end.
            if std::mem::replace(&mut self.parted, true) {
                return None;
            }
            if tends {
                let hosts = 0..env.conditions.hosts;
                self.wishes
                    .extend(hosts.map(|host| Wish::Tend(Care::Open(host))));
            }
            let name = format!("{experiment}/jobs/c{}-last", self.index);
            return Some(Wish::Create(name, Box::new(last_spec())));
        }
        Some(match env.rng.u32(..31) {
            30 => Wish::SetUp(setup::Step::Level(Level::NEWEST.number())),
            20.. => Wish::Register(self.register_wish(env)),
            0..8 if self.made < JOBS_MAX => {
                self.made += 1;
                let name = format!("{experiment}/jobs/c{}-{}", self.index, self.made);
                if env.conditions.sets && env.rng.bool() {
                    Wish::CreateSet(name, sets::entries(env, self.index))
                } else {
                    Wish::Create(name, Box::new(single_spec(env)))
                }
            }
            8..11 => {
                let (name, mut spec) = (shared(env), single_spec(env));
                if env.conditions.continues {
                    spec.set_if_exists(IfExists::Continue);
                }
                Wish::Create(name, Box::new(spec))
            }
            0..8 | 11..15 => Wish::Read(shared(env)),
            15 => Wish::Requeue(target(env, self.index)),
            16 | 17 => Wish::Terminate(target(env, self.index)),
            _ => Wish::Delete(target(env, self.index)),
        })
    }

    fn register_wish(&mut self, env: &mut Env) -> Op {
        let name = format!("workspaces/r{}", env.rng.u32(..2));
        self.written += 1;
        let value = format!("{}.{}", self.index, self.written);
        match env.rng.u32(..10) {
            0 => Op::Create { name, value },
            1..5 => {
                let etag = self.etags.get(&name).filter(|_| env.rng.bool()).cloned();
                Op::Update { name, value, etag }
            }
            _ => Op::Read { name },
        }
    }
}

/// Writes down what a client was told of a register.
fn record(env: &mut Env, current: Current, refusal: Option<RefusalKind>, shown: Option<Shown>) {
    let Some(call) = current.recorded else {
        return;
    };
    let creates = matches!(current.wish, Wish::Register(Op::Create { .. }));
    let told = match (refusal, shown) {
        // A repeated create shows what the resource has become since.
        (None, _) if creates => Told::Done,
        (None, Some(Shown { value, etag })) => Told::Is { value, etag },
        (None, None) | (Some(RefusalKind::NotFound), _) => Told::Missing,
        (Some(RefusalKind::AlreadyExists), _) => Told::Exists,
        (Some(RefusalKind::Aborted), _) => Told::Conflict,
        (Some(other), _) => {
            env.witness
                .accuse(|| format!("{:?} was refused: {other:?}", current.wish));
            return env.witness.history.unknown(call);
        }
    };
    env.witness.history.answer(call, told);
}
