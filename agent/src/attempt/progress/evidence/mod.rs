//! Keeps the samples of a quiet attempt, and says what they show about each process. Pure.
//!
//! Nothing here reads what a job prints. A sample that fails is no evidence of work, because some
//! rank of a large job always has one. Nor is it evidence of a hang: see [`Ranks::unseen`].

mod judge;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use trainyard_shared::job::samples::{Sample, Sleep, Target, Wait};
use trainyard_shared::job::stall::{COLLECTIVES, DATA_LOADER_FRAME, WORKER_FRAME, library_frames};

use super::frames::DELEGATING;
use super::states::{Passed, States};
use super::threads::{Thread, Threads};
use super::work::READ_BYTES;
use crate::attempt::ranks::{Member, Role};

/// A single sleep is waited for if it lasts at most this many stall timeouts. A longer one is the
/// hang.
const SLEEP_TIMEOUTS: u64 = 10;
/// Bytes a second on one connection that are more than polls and heartbeats.
const TRANSFER_BYTES: u64 = 4 << 10;
/// Most connections in a report.
const SOCKETS_MAX: usize = 1_024;

/// What a sample shows, in ascending order, with words for the user.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Evidence {
    /// Nothing moves.
    #[default]
    Still,
    /// A thread may wait for something outside the job, such as a file or a server.
    Waiting(String),
    /// Something that hung jobs also do, but that prevents a proof.
    Doubt(String),
    /// Something that is usually work, so that the job is reported later.
    Work(String),
    /// The job has advanced.
    Progress(&'static str),
}

/// Who has written since the last sample, in ascending order of weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Writer {
    /// Only threads that ran beside the job's earlier work.
    Established,
    /// Another thread, or a process that has exited.
    Other,
    /// The main thread of a rank.
    Rank,
}

/// What is known about the job apart from its threads.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Circumstances {
    pub(super) has_steps: bool,
    /// The ranks have printed a rising count.
    pub(super) has_counted: bool,
    /// The ranks print, but say nothing new.
    pub(super) repeats: bool,
    pub(super) timeout_ms: u64,
}

/// The processes of one attempt.
#[derive(Debug, Default)]
pub(super) struct Ranks {
    /// The oldest first.
    pub(super) members: Vec<Member>,
    pub(super) threads: Threads,
    /// By process ID and start time, since the job fell quiet.
    sampled: BTreeMap<(i32, u64), Sampled>,
}

#[derive(Debug, Default)]
struct Sampled {
    last: Sample,
    main: States,
    others: States,
    passed: Passed,
    /// The most bytes that one of its connections has carried since the sample before.
    transferred: u64,
    /// Rounds since the last sample that succeeded.
    age: u32,
    /// For how long it has run since its variables were last read.
    unseen_ms: u64,
}

/// One process as the last sample shows it.
struct View<'a> {
    member: &'a Member,
    sampled: Option<&'a Sampled>,
}

impl View<'_> {
    fn frames(&self) -> Option<&[String]> {
        Some(library_frames(&self.sampled?.last.python.as_ref()?.frames))
    }

    fn is_in(&self, parts: &[&str]) -> bool {
        let mut frames = self.frames().into_iter().flatten();
        frames.any(|frame| parts.iter().any(|part| frame.contains(part)))
    }

    /// Whether it waits for its own threads or processes. A DataLoader waits for one batch, and the
    /// rank moves when that arrives.
    fn delegates(&self) -> bool {
        self.is_in(&DELEGATING) && !self.is_in(&[DATA_LOADER_FRAME])
    }

    fn is_loader_worker(&self) -> bool {
        let python = self
            .sampled
            .and_then(|sampled| sampled.last.python.as_ref());
        python.is_some_and(|python| {
            python
                .frames
                .iter()
                .any(|frame| frame.starts_with(WORKER_FRAME))
        })
    }

    /// Whether the main thread wakes up to look for something other than a batch, a rank or a GPU.
    fn polls(&self, main: &Thread) -> bool {
        let place = self
            .sampled
            .and_then(|sampled| sampled.last.spinning.get(&main.id()));
        main.has_run && place.is_none_or(String::is_empty) && !self.is_in(&[DATA_LOADER_FRAME])
    }

    /// Work, if the thread is in one sleep that will end soon enough.
    fn pause(&self, thread: &Thread, job: Circumstances) -> Evidence {
        let sleep = self.sampled.and_then(|Sampled { last, .. }| {
            let of_main = last.sleep.filter(|_| thread.is_main());
            of_main.or(last.other_sleeps.get(&thread.id()).copied())
        });
        let pauses = job.timeout_ms / 2..=job.timeout_ms.saturating_mul(SLEEP_TIMEOUTS);
        match sleep {
            Some(Sleep::Length(ms)) if pauses.contains(&ms) => {
                Evidence::Work(self.say("is in a sleep that will end"))
            }
            _ => Evidence::Still,
        }
    }

    fn transfer(&self, main: &Thread) -> Evidence {
        let bytes = self.sampled.map_or(0, |sampled| sampled.transferred);
        match bytes.saturating_mul(1_000) / main.elapsed_ms.max(1) {
            READ_BYTES.. => Evidence::Progress("a transfer over the network"),
            TRANSFER_BYTES.. => Evidence::Work(self.say("sends or receives data")),
            _ => Evidence::Still,
        }
    }

    fn spins(&self, thread: &Thread) -> bool {
        self.sampled
            .is_some_and(|sampled| sampled.last.spinning.contains_key(&thread.id()))
    }

    fn wait(&self, thread: &Thread) -> Option<&Wait> {
        self.sampled?.last.waits.get(&thread.id())
    }

    fn waiting(&self) -> Evidence {
        Evidence::Waiting(self.say("may wait for something outside the job"))
    }

    fn goes_in_circles(&self, thread: &Thread) -> bool {
        thread.is_main()
            && self
                .sampled
                .is_some_and(|sampled| sampled.passed.has_returned)
    }

    fn has_moved(&self, thread: &Thread) -> Option<bool> {
        let sampled = self.sampled?;
        if thread.is_main() {
            return sampled.main.has_moved;
        }
        // One hash covers all of Python's other threads. Those of NCCL and CUDA have no variables.
        let python = sampled.last.python.as_ref();
        let is_native = python.is_some_and(|python| python.native_threads.contains(&thread.id()));
        sampled.others.has_moved.map(|moved| moved && !is_native)
    }

    /// A sentence about the process.
    fn say(&self, predicate: &str) -> String {
        match self.member.rank.filter(|_| self.member.role == Role::Rank) {
            Some(rank) => format!("rank {rank} {predicate}"),
            None => {
                let process = &self.member.process;
                format!(
                    "process {} ({}) {predicate}",
                    process.pid,
                    process.name.as_str()
                )
            }
        }
    }
}

impl Ranks {
    fn view<'a>(&'a self, member: &'a Member) -> View<'a> {
        let sampled = self
            .sampled
            .get(&(member.process.pid, member.process.start));
        View { member, sampled }
    }

    pub(super) fn ranks(&self) -> impl Iterator<Item = &Member> {
        self.members
            .iter()
            .filter(|member| member.role == Role::Rank)
    }

    /// Whether the job's script waits for this process and not for its ranks, which may be idle
    /// services.
    fn is_awaited_by_script(&self, member: &Member) -> bool {
        let is_sleep = member.process.name.as_str() == "sleep";
        // In bash, the commands of a monitor's loop in the background look as if they were in the
        // foreground.
        let mut scripts = self
            .members
            .iter()
            .enumerate()
            .filter(|(at, script)| *at == 0 || script.role == Role::Shell);
        match member.role {
            // The shell has executed its last command.
            Role::Launcher => is_sleep,
            Role::Other => {
                (is_sleep
                    || member.is_in_foreground() && !self.ranks().any(Member::is_in_foreground))
                    && scripts.any(|(_, script)| script.process.pid == member.process.parent)
            }
            _ => false,
        }
    }

    /// Whether the main thread of any rank has run since the last sample.
    pub(super) fn have_run(&self) -> bool {
        self.ranks()
            .filter_map(|rank| self.threads.main(rank.process.pid))
            .any(|main| main.has_run)
    }

    pub(super) fn writer(&self) -> Writer {
        // In a shell script, short processes do the work.
        if !self.ranks().any(|rank| rank.is_python) {
            return Writer::Rank;
        }
        let of_member = |member: &Member| {
            let threads = self
                .threads
                .of(member.process.pid)
                .filter(|thread| thread.has_written());
            let writers = threads.map(|thread| match member.role {
                Role::Forwarder => Writer::Rank,
                Role::Rank | Role::Shell if thread.is_main() => Writer::Rank,
                _ if member.role == Role::Launcher || thread.is_established() => {
                    Writer::Established
                }
                _ => Writer::Other,
            });
            writers.max()
        };
        // The loop of a monitor in a subshell writes through commands that have exited. It may
        // precede a job that hangs at its start.
        let has_looped = |member: &Member| {
            let is_older = self
                .ranks()
                .all(|rank| rank.process.start >= member.process.start);
            let main = self
                .threads
                .main(member.process.pid)
                .filter(|main| (is_older || main.is_established()) && main.awaits_process());
            matches!(member.role, Role::Other | Role::Child)
                && !member.is_python
                && main.is_some_and(|main| main.asleep_ms <= main.elapsed_ms)
        };
        self.members
            .iter()
            .filter_map(of_member)
            .max()
            .or(self
                .members
                .iter()
                .skip(1)
                .any(has_looped)
                .then_some(Writer::Established))
            .unwrap_or(Writer::Other)
    }

    /// The job has made progress. If a main thread took part, the other threads have run beside its
    /// work.
    pub(super) fn note_progress(&mut self) {
        let is_working = |member: &Member| {
            let is_rank = member.role == Role::Rank;
            let main = self.threads.main(member.process.pid);
            main.is_some_and(|main| {
                is_rank && main.has_written() || (is_rank || member.is_python) && main.is_busy
            })
        };
        if self.members.iter().any(is_working) {
            self.threads.age();
        }
    }

    /// Earlier samples are no longer a basis for comparison.
    pub(super) fn forget_samples(&mut self) {
        self.sampled.clear();
    }

    /// The processes to sample, those with the oldest sample first. One that has not run since its
    /// last sample is unchanged, unless the kernel transfers data for it.
    pub(super) fn targets(&self) -> Vec<Target> {
        let target = |member: &Member| {
            let threads = || self.threads.of(member.process.pid);
            let busy = threads().filter(|thread| thread.is_busy).map(Thread::id);
            let target = Target {
                pid: member.process.pid,
                is_python: member.is_python && member.role != Role::Launcher,
                busy_threads: busy.collect(),
            };
            let is_wanted = target.is_python
                || !target.busy_threads.is_empty()
                || self.is_awaited_by_script(member)
                || matches!(member.role, Role::Rank | Role::Child);
            let may_differ = self.view(member).sampled.is_none_or(|sampled| {
                !sampled.last.waits.contains_key(&target.pid)
                    || !sampled.last.connections.is_empty()
            }) || threads().any(|thread| thread.has_run);
            (is_wanted && may_differ).then_some(target)
        };
        let mut members: Vec<&Member> = self.members.iter().collect();
        members.sort_by_key(|member| {
            (
                Reverse(
                    self.view(member)
                        .sampled
                        .map_or(u32::MAX, |sampled| sampled.age),
                ),
                member.role != Role::Rank,
            )
        });
        members.into_iter().filter_map(target).collect()
    }

    pub(super) fn add_samples(&mut self, mut samples: BTreeMap<i32, Sample>) {
        let mut known = std::mem::take(&mut self.sampled);
        for member in &self.members {
            let key = (member.process.pid, member.process.start);
            let (earlier, new) = (known.remove(&key), samples.remove(&key.0));
            let was_read = earlier.iter().any(|earlier| earlier.last.pid != 0);
            // The sampler sets the ID in each sample that it takes in time.
            let mut new = new.filter(|new| new.pid != 0 || !was_read);
            let has_variables = new.iter().any(|new| new.python.is_some());
            if let Some((new, earlier)) = new.as_mut().zip(earlier.as_ref())
                && new.python.is_none()
            {
                new.python.clone_from(&earlier.last.python);
            }
            if earlier.is_none() && new.is_none() {
                continue;
            }
            let both = earlier.as_ref().zip(new.as_ref());
            let transferred = both.map_or(0, |(earlier, new)| transferred(&earlier.last, new));
            let mut sampled = Sampled {
                transferred,
                ..earlier.unwrap_or_default()
            };
            sampled.age = sampled.age.saturating_add(1);
            if has_variables || sampled.last.python.is_none() {
                sampled.unseen_ms = 0;
            } else if let Some(thread) = self.threads.of(key.0).find(|thread| thread.has_run) {
                sampled.unseen_ms = sampled.unseen_ms.saturating_add(thread.elapsed_ms);
            }
            if self.threads.main(key.0).is_none_or(|main| main.has_run) {
                // An earlier sample says nothing about a new wait.
                sampled.last.waits.remove(&key.0);
                sampled.last.sleep = None;
            }
            if let Some(mut sample) = new {
                sampled.age = if sample.pid != 0 { 0 } else { u32::MAX };
                // The first sample of a sleep shows all that remained of it.
                sample.sleep = sampled
                    .last
                    .sleep
                    .or(sample.sleep.map(|sleep| self.length(key.0, key.0, sleep)));
                for (id, sleep) in &mut sample.other_sleeps {
                    *sleep = self.length(key.0, *id, *sleep);
                }
                sampled.last = sample;
            }
            let python = sampled.last.python.as_ref();
            // A thread may wake up after its counters were read. Its new state must still be new
            // when they show that it has run.
            if sampled.main.seen.is_empty()
                || self.threads.main(key.0).is_some_and(|main| main.has_run)
            {
                sampled
                    .main
                    .add(python.and_then(|python| python.main_state));
            }
            if sampled.others.seen.is_empty()
                || self
                    .threads
                    .of(key.0)
                    .any(|thread| !thread.is_main() && thread.has_run)
            {
                sampled.others.add(python.map(|python| python.other_state));
            }
            sampled
                .passed
                .add(python.map_or(&[], |python| &python.next_states));
            self.sampled.insert(key, sampled);
        }
    }

    fn length(&self, pid: i32, id: i32, sleep: Sleep) -> Sleep {
        match (sleep, self.threads.get(pid, id)) {
            (Sleep::Remaining(ms), Some(thread)) => {
                Sleep::Length(ms.saturating_add(thread.asleep_ms))
            }
            _ => sleep,
        }
    }

    /// The longest time for which a process has run since its variables were last read, and a
    /// sentence about that process.
    pub(super) fn unseen(&self) -> Option<(u64, String)> {
        let views = self.members.iter().map(|member| self.view(member));
        let (unseen_ms, view) = views
            .filter_map(|view| Some((view.sampled?.unseen_ms, view)))
            .max_by_key(|(unseen_ms, _)| *unseen_ms)?;
        Some((unseen_ms, view.say("runs, but can no longer be sampled")))
    }

    /// Whether a rank waits in a collective or for a GPU.
    pub(super) fn awaits_peers(&self) -> bool {
        self.ranks().map(|rank| self.view(rank)).any(|view| {
            let innermost = view.frames().and_then(<[String]>::first);
            let mut places = view
                .sampled
                .iter()
                .flat_map(|sampled| sampled.last.spinning.values());
            places.any(|place| !place.is_empty())
                || innermost
                    .is_some_and(|frame| COLLECTIVES.iter().any(|part| frame.contains(part)))
        })
    }

    /// The job's ends of connections, and the remote ends for which its threads wait. Only the
    /// leader can tell whether those are on another node of the job.
    pub(super) fn sockets(&self) -> (Vec<u64>, Vec<u64>) {
        let samples = || self.sampled.values().map(|sampled| &sampled.last);
        let awaited =
            samples()
                .flat_map(|sample| sample.waits.values())
                .flat_map(|wait| match wait {
                    Wait::Sockets(ends) => ends.as_slice(),
                    _ => &[],
                });
        let own = samples().flat_map(|sample| &sample.sockets);
        (
            own.copied().take(SOCKETS_MAX).collect(),
            awaited.copied().take(SOCKETS_MAX).collect(),
        )
    }

    /// A sentence about a rank that is in another language.
    pub(super) fn foreign(&self) -> Option<String> {
        let rank = self.ranks().find(|rank| !rank.is_python)?;
        Some(self.view(rank).say("is not a Python program"))
    }

    /// A sentence about a Python rank whose samples have all failed.
    pub(super) fn unreadable(&self) -> Option<String> {
        self.ranks().filter(|rank| rank.is_python).find_map(|rank| {
            let view = self.view(rank);
            let sampled = view
                .sampled
                .filter(|sampled| sampled.main.seen.is_empty())?;
            Some(view.say(&match sampled.last.error.as_str() {
                "" => "has variables that cannot be read".to_owned(),
                error => format!("cannot be read: {error}"),
            }))
        })
    }
}

/// The most bytes that one connection has carried between two samples. One that was not active
/// before may have carried them long ago.
fn transferred(earlier: &Sample, new: &Sample) -> u64 {
    let added = |(inode, bytes): (&u32, &u64)| bytes.checked_sub(*earlier.connections.get(inode)?);
    new.connections.iter().filter_map(added).max().unwrap_or(0)
}
