//! Decides whether the ranks of a quiet attempt move, may be working, or stand still. Pure.
//!
//! A hang is in the main thread of each rank, and monitors are in other threads and processes. A
//! main thread stands still if it has not run, or if it shows frames and variables that it has
//! shown before and does not compute. Any other thread may work for it, unless that thread uses
//! little CPU time and already ran beside the job's earlier work.
//!
//! A rank that spins in CUDA, NCCL or MPI waits. A look into the C library shows nothing, and
//! neither does a sample that fails. A thread that is seen computing anywhere else may be working,
//! which prevents a proof, and so does any change in its Python frames or variables. A rank whose
//! variables cannot be read is not watched closely: its hang is proven only if it does not run at
//! all, and a sample has shown how it waits.
//!
//! A monitor is a thread or program that uses little CPU time and keeps, for three samples or more,
//! the pace that it had beside the training. Its activity is no progress. It prevents a proof only
//! if it is a Python process, or if a rank polls or waits for its own threads or processes. A side
//! thread that only wakes from a timed lock, such as tqdm's, is never work. Rising numbers of a
//! monitor can also count as progress, if it started after the ranks and shortly before their hang,
//! or if no rank is a Python program.

use std::collections::BTreeSet;

use trainyard_shared::job::samples::Wait;

use super::{Circumstances, Evidence, Ranks, Sampled, View};
use crate::attempt::progress::frames::{JOINING, SERVING};
use crate::attempt::progress::threads::Thread;
use crate::attempt::ranks::Role;

impl Ranks {
    /// The strongest evidence of any thread.
    pub(in crate::attempt::progress) fn judge(&self, job: Circumstances) -> Evidence {
        let views: Vec<View<'_>> = self
            .members
            .iter()
            .map(|member| self.view(member))
            .collect();
        // The children of a process that only waits for them do its work. Parents come before their
        // children.
        let (mut leading, mut delegating, mut may_await) =
            (BTreeSet::new(), BTreeSet::new(), false);
        for view in &views {
            let process = &view.member.process;
            let main = |pid| self.threads.main(pid);
            let is_awaited = view.member.role == Role::Child
                && leading.contains(&process.parent)
                && main(process.parent).is_some_and(Thread::awaits_process)
                && !main(process.pid).is_some_and(Thread::is_established);
            if matches!(view.member.role, Role::Rank | Role::Shell)
                || is_awaited
                || self.is_awaited_by_script(view.member)
                || delegating.contains(&process.parent)
            {
                leading.insert(process.pid);
                // Without frames, nothing says what a process waits for.
                let is_unknown = view.member.role != Role::Shell && view.frames().is_none();
                if view.delegates() || is_unknown {
                    delegating.insert(process.pid);
                }
                let polls = |main| view.polls(main) && !view.spins(main);
                may_await |= is_unknown || view.delegates() || main(process.pid).is_some_and(polls);
            }
        }
        let of_thread = |view: &View<'_>, thread: &Thread| {
            let is_leading = leading.contains(&view.member.process.pid);
            if is_leading && thread.is_main() {
                main_thread(view, thread, job)
            } else {
                other_thread(view, thread, job, (is_leading, may_await))
            }
        };
        let all = views.iter().flat_map(|view| {
            self.threads
                .of(view.member.process.pid)
                .map(|thread| of_thread(view, thread))
        });
        let transfers = views
            .iter()
            .filter_map(|view| Some(view.transfer(self.threads.main(view.member.process.pid)?)));
        all.chain(transfers).max().unwrap_or_default()
    }
}

fn main_thread(view: &View<'_>, main: &Thread, job: Circumstances) -> Evidence {
    if view.is_in(&SERVING) {
        return if job.has_steps {
            Evidence::Work(view.say("waits for requests"))
        } else {
            Evidence::Progress("a server that waits for requests")
        };
    }
    let unknown_wait = || Evidence::Doubt(view.say("waits, and is not watched closely"));
    let running = match view.has_moved(main) {
        _ if !main.has_run => match view.wait(main) {
            None if view.member.role == Role::Shell => Evidence::Still,
            None if view.sampled.is_some() => unknown_wait(),
            None | Some(Wait::Outside) => view.waiting(),
            // Only the frames tell a pause from a collective with a timeout.
            Some(Wait::TimedLock) if view.frames().is_none() => unknown_wait(),
            Some(_) => Evidence::Still,
        },
        Some(true) if view.goes_in_circles(main) => Evidence::Work(view.say("uses the CPU")),
        Some(true) if main.is_busy => Evidence::Progress("a change in the variables of a rank"),
        Some(true) => slow_movement(view, job),
        _ if main.is_busy && !view.spins(main) => Evidence::Work(view.say("uses the CPU")),
        Some(false) if main.has_read => Evidence::Doubt(view.say("still reads")),
        Some(false) if view.polls(main) => view.waiting(),
        Some(false) => Evidence::Still,
        None if main.is_busy || job.repeats || view.frames().is_some() => {
            Evidence::Doubt(view.say("runs, and is not watched closely"))
        }
        None => Evidence::Work(view.say("runs, and is not watched closely")),
    };
    view.pause(main, job).max(running)
}

/// A thread changes its variables, but mostly sleeps. That is slow work, or a loop that counts its
/// retries.
fn slow_movement(view: &View<'_>, job: Circumstances) -> Evidence {
    if job.repeats {
        Evidence::Doubt(view.say("repeats its output, but its variables change"))
    } else if job.has_steps || job.has_counted {
        Evidence::Work(view.say("mostly sleeps, but its variables change"))
    } else {
        Evidence::Progress("a change in the variables of a rank")
    }
}

/// `is_leading`: its process does the job's work. `may_await`: a main thread may be waiting for
/// other threads or processes.
fn other_thread(
    view: &View<'_>,
    thread: &Thread,
    job: Circumstances,
    (is_leading, may_await): (bool, bool),
) -> Evidence {
    let has_moved = view.has_moved(thread);
    let is_awaited = is_leading && view.delegates();
    if thread.stays_busy && !view.spins(thread) {
        let advances = has_moved == Some(true) && !view.goes_in_circles(thread);
        return if advances && (thread.is_main() || is_awaited) {
            Evidence::Progress("a change in the variables of a worker")
        } else {
            Evidence::Work(view.say("has a thread that uses the CPU"))
        };
    }
    // A thread that only wakes from a timed lock does no work, whatever its variables say.
    let is_idle = view.wait(thread) == Some(&Wait::TimedLock)
        && !thread.is_main()
        && !thread.is_busy
        && !thread.has_read
        && !thread.has_written();
    if is_idle && thread.wakes > 1 {
        return if is_leading && view.is_in(&JOINING) {
            view.waiting()
        } else {
            Evidence::Still
        };
    }
    let role = view.member.role;
    let is_starter = matches!(role, Role::Launcher | Role::Forwarder | Role::Shell);
    // A monitor may start a short program for each measurement.
    let is_short = thread.is_new && !is_leading;
    let may_work = is_awaited || view.is_loader_worker() || !thread.is_established();
    if view.member.is_python
        && may_work
        && let pause @ Evidence::Work(_) = view.pause(thread, job)
    {
        return pause;
    }
    if is_awaited && !thread.has_run && view.wait(thread) == Some(&Wait::Outside) {
        return view.waiting();
    }
    if !thread.has_run || is_starter || is_short {
        return Evidence::Still;
    }
    let moves = || view.say("has a thread that still runs");
    if has_moved == Some(false) {
        // A thread that sleeps between its tries may poll for a file on behalf of the rank.
        let sleeps = view.sampled.is_some_and(|Sampled { last, .. }| {
            last.other_sleeps.contains_key(&thread.id()) || thread.is_main() && last.sleep.is_some()
        });
        return if may_work && (sleeps || is_awaited && !thread.is_established()) {
            view.waiting()
        } else {
            Evidence::Still
        };
    }
    if thread.is_main() && has_moved == Some(true) && view.is_loader_worker() {
        return Evidence::Work(view.say("is a worker of a DataLoader whose variables change"));
    }
    if !thread.is_established() {
        return match has_moved {
            Some(_) if is_awaited => slow_movement(view, job),
            // It has been sampled only once.
            None if view.frames().is_some() => Evidence::Doubt(moves()),
            _ => Evidence::Work(moves()),
        };
    }
    // A rank can wait for another process through a socket, a file or shared memory.
    let is_script = view.member.is_python && thread.is_main();
    if is_leading && view.is_in(&JOINING) {
        Evidence::Work(view.say("waits for its threads, of which one still runs"))
    } else if is_script || may_await && (view.member.is_python || is_leading) {
        Evidence::Doubt(moves())
    } else {
        Evidence::Still
    }
}
