//! Stalls: jobs that hang, storage that hangs on all hosts, and an operator who pauses the site.
//! The leader's `Stalls` decides.
//!
//! A healthy task makes progress except while the storage hangs, or shows none but keeps computing.
//! A hung one stands still. These must hold:
//!
//! - No healthy job is stopped for a stall, however long the storage hangs.
//! - While the site is paused, no attempt starts and none is stopped for a stall.
//! - Every hung job is stopped. It has no time limit, so the history would not come to rest
//!   otherwise.

use std::collections::{BTreeMap, BTreeSet};

use prost_types::Timestamp;
use trainyard_agent::layout::AttemptKey;
use trainyard_core::State;
use trainyard_core::stalls::{Stalls, Verdict, Watched, timed_out};
use trainyard_proto::v1::{
    AttemptProgress, JobStacks, PauseSiteRequest, RankActivity, ResumeSiteRequest,
};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_store::v1::command::Kind;

use crate::clock::{MS, Nanos, SECOND};
use crate::env::Env;
use crate::event::{Event, StallStep};
use crate::host::Host;
use crate::jobs::{ENDLESS_MS, script};
use crate::member::Member;
use crate::place::Place;
use crate::work::{Duty, Waiter};
use crate::world::World;

/// Time between two looks of the leaders.
const LOOK: Nanos = 250 * MS;
/// Longest time until an agent notices that the storage hangs.
const NOTICE: Nanos = SECOND;

/// The true state of the storage, each leader's table, and what the checks remember.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    hangs_since: Option<Nanos>,
    wants_pause: bool,
    /// By member: its term, and the table of that term.
    tables: BTreeMap<u64, (u64, Stalls)>,
    /// The start of the pause at the last look, and the attempts then.
    paused: Option<(Option<Timestamp>, Attempts)>,
}

/// UUID of the job, number of the attempt, and whether it was stopped for a stall.
type Attempts = BTreeSet<(String, u32, bool)>;

/// Starts the steps, in the histories that have them.
pub(crate) fn begin(env: &mut Env) {
    if env.conditions.stalling {
        env.at(0, Event::Stalls(StallStep::Look));
        env.at(2 * SECOND, Event::Stalls(StallStep::Storage));
        env.at(2 * SECOND, Event::Stalls(StallStep::Operator));
    }
}

impl World {
    pub(crate) fn stall_step(&mut self, step: StallStep) {
        let (env, watch) = (&mut self.env, &mut self.stalls);
        match step {
            StallStep::Look => {
                env.after(LOOK, Event::Stalls(StallStep::Look));
                if let Some(violation) = env.witness.with_state(|state| watch.check(state)) {
                    env.witness.accuse(|| violation);
                }
                for member in self.members.values_mut() {
                    watch.lead(env, member, &self.hosts);
                }
            }
            StallStep::Storage => {
                let hangs = watch.hangs_since.is_none() && !env.healed && env.rng.bool();
                watch.hangs_since = hangs.then_some(env.now);
                env.note(|| format!("the storage hangs: {hangs}"));
                for host in 0..self.hosts.len() {
                    let delay = env.between(MS, NOTICE);
                    env.after(delay, Event::Stalls(StallStep::Notice(host)));
                }
                let delay = env.between(2 * NOTICE, 12 * SECOND);
                env.after(delay, Event::Stalls(StallStep::Storage));
            }
            StallStep::Notice(host) => {
                if let Some(host) = self.hosts.get_mut(host) {
                    host.knows_outage = watch.hangs_since.is_some();
                    host.report(env);
                }
            }
            StallStep::Operator => {
                watch.wants_pause = !watch.wants_pause && !env.healed && env.rng.bool();
                let delay = env.between(SECOND, 10 * SECOND);
                env.after(delay, Event::Stalls(StallStep::Operator));
            }
        }
    }
}

impl Watch {
    /// Carries out the operator's wish and the polls that are due, if the member believes that it
    /// leads.
    fn lead(&mut self, env: &mut Env, member: &mut Member, hosts: &[Host]) {
        let leading = member.leading().filter(|_| member.paused_until <= env.now);
        let (now_ms, time) = (member.clock.boottime_ms(env.now), member.time(env));
        let Some((term, process)) = leading.zip(member.process.as_mut()) else {
            return;
        };
        let mut commands = Vec::new();
        {
            let state = process.state();
            if state.pause().is_some() != self.wants_pause {
                commands.push(if self.wants_pause {
                    Kind::PauseSite(PauseSiteRequest::default())
                } else {
                    Kind::ResumeSite(ResumeSiteRequest {})
                });
            }
            let (known, stalls) = self.tables.entry(member.id).or_default();
            if std::mem::replace(known, term) != term {
                *stalls = Stalls::default();
            }
            for watched in stalls.due(&state, now_ms).0 {
                let responding = responding(env, member.id, hosts, &watched);
                let report = |host| progress(env, &state, &watched, host, self.hangs_since);
                let reports: Vec<AttemptProgress> = responding.filter_map(report).collect();
                match stalls.judge(&watched, &reports, &time, now_ms) {
                    Verdict::Unchanged => {}
                    Verdict::Write(command) | Verdict::Stalled(command) => {
                        commands.push(Kind::ReportProgress(command))
                    }
                    Verdict::TimedOut(mark) => {
                        let command = timed_out(mark, &JobStacks::default(), false, None);
                        commands.push(Kind::ReportProgress(command));
                    }
                }
                stalls.finish(&watched);
            }
        }
        for command in commands {
            process.propose(Waiter::Duty(Duty::Repeated), time, command);
        }
        member.wake_if_asked(env);
    }

    /// What must never be and is, if anything.
    fn check(&mut self, state: &State) -> Option<String> {
        let mut attempts = Attempts::new();
        for job in state.jobs("workspaces/-/experiments/-", "", usize::MAX) {
            for attempt in &job.attempts {
                let has_stalled = attempt
                    .errors
                    .iter()
                    .any(|error| error.code == ErrorCode::JobStalled);
                if has_stalled && script(job.spec.as_ref()).0 != ENDLESS_MS {
                    return Some(format!("the healthy {} was stopped for a stall", job.name));
                }
                attempts.insert((job.uid.clone(), attempt.number, has_stalled));
            }
        }
        let now = state.pause().map(|pause| (pause.start_time, attempts));
        let before = std::mem::replace(&mut self.paused, now);
        let ((started, before), (start, attempts)) = before.as_ref().zip(self.paused.as_ref())?;
        let (uid, number, has_stalled) = attempts.difference(before).find(|_| started == start)?;
        let what = if *has_stalled { "stalled" } else { "started" };
        Some(format!("attempt {number} of {uid} {what} during a pause"))
    }
}

/// The hosts of an attempt whose agents answer a request of this member now.
fn responding<'a>(
    env: &'a Env,
    member: u64,
    hosts: &'a [Host],
    watched: &'a Watched,
) -> impl Iterator<Item = &'a Host> {
    hosts.iter().filter(move |host| {
        let (from, to) = (Place::Member(member), Place::Host(host.index));
        let name = format!("nodes/n{}", host.node);
        watched.running.nodes.iter().any(|(node, _)| *node == name)
            && host.paused_until <= env.now
            && !env.cuts.contains(&(from, to))
            && !env.cuts.contains(&(to, from))
    })
}

/// What a host's agent reports of an attempt, if it has it.
fn progress(
    env: &Env,
    state: &State,
    watched: &Watched,
    host: &Host,
    hangs_since: Option<Nanos>,
) -> Option<AttemptProgress> {
    let target = &watched.running.target;
    let key = AttemptKey {
        uid: target.uid.clone(),
        attempt: target.attempt,
    };
    host.agent.as_ref()?.slots.get(&key)?;
    let started = *env.witness.timing.starts.get(&key)?;
    let is_hung = script(state.job(&target.job)?.spec.as_ref()).0 == ENDLESS_MS;
    let is_silent = !is_hung && target.job.ends_with(['0', '3', '6']);
    let last_step = if is_hung || is_silent {
        started
    } else {
        hangs_since.map_or(env.now, |since| since.max(started))
    };
    Some(AttemptProgress {
        uid: key.uid,
        watched_ms: (env.now - started) / MS,
        progress_age_ms: Some((env.now - last_step) / MS),
        has_steps: true,
        ranks: Some(RankActivity {
            still_ms: if is_silent {
                0
            } else {
                (env.now - last_step) / MS
            },
            doubt: if is_silent { "it uses the CPU" } else { "" }.to_owned(),
            has_ranks: true,
            ..RankActivity::default()
        }),
        has_outage: host.knows_outage,
        ..AttemptProgress::default()
    })
}
