//! The shim's main loop: starts the task, monitors it, stops it and records its exit.

mod remaining;

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::signal::Signal;
use nix::sys::signalfd::SignalFd;
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{Pid, getpid, getppid, getsid, setsid};

use super::copier::Copier;
use super::exit::{ExitFile, ExitReason, ExitRecord, Leftover};
use super::filters::Filters;
use super::graceful::{Stop, is_on_master};
use super::guard::Guard;
use super::job_groups::Membership;
use super::lease::Lease;
use super::log_limit::LogLimit;
use super::log_pipes::LogPipes;
use super::oom_kills::OomKills;
use super::pid_file::{PidFile, claim};
use super::protocol::{Answer, READY, TaskSpec, answer, leave_pipes};
use super::ranks::{LOOK_AGAIN, children};
use super::run_error::{RunError, not_started};
use super::session::Session;
use super::signals::{Delivery, take_signals};
use super::slurm_signals::StepSignals;
use super::spool_watch::SpoolWatch;
use super::torchrun::Torchrun;
use super::usage::Usage;
use super::{job_groups, limits, relay, slurm_exec, stop, task};
use crate::os::processes::{self, Process, descendants, signal_all};
use crate::os::{clock, sys};
use remaining::Remaining;

/// Time between two looks for processes that were forked while the others were killed.
const KILL_AGAIN: Duration = Duration::from_millis(20);
/// Most names of killed processes in a record.
const OVERDUE_MAX: usize = 8;

/// Runs a task to its end.
///
/// # Errors
/// The task did not start. Once it has started nothing is an error: the exit record says what there
/// is to say.
pub(super) fn run(spec: &TaskSpec) -> Result<(), RunError> {
    if getsid(None) != Ok(getpid()) {
        setsid().map_err(RunError::Setup)?;
    }
    nix::sys::prctl::set_child_subreaper(true).map_err(RunError::Setup)?;
    let _ = nix::sys::prctl::set_name(c"trainyard-shim");
    let signals = take_signals().map_err(RunError::Setup)?;

    let shim_pid = getpid().as_raw();
    let claimed = claim(
        &spec.dir,
        &PidFile {
            shim_pid,
            shim_start: processes::get(shim_pid).map_or(0, |own| own.start),
            boot_id: clock::boot_id(),
            uid: spec.user.uid,
            group: spec.group.clone(),
            bounds: spec
                .bounds
                .iter()
                .map(|bound| bound.group.clone())
                .collect(),
        },
    );
    match claimed {
        Ok(true) => {}
        Ok(false) => return Err(RunError::Taken(spec.dir.display().to_string())),
        Err(error) => return Err(RunError::Claim(spec.dir.display().to_string(), error)),
    }
    let exit = ExitFile::reserve(&spec.dir).map_err(RunError::Record)?;
    let not_started = |error| not_started(spec, &exit, error);
    let lease = spec.lease_file.as_deref().map(Lease::open).transpose();
    let lease = lease.map_err(|error| not_started(RunError::Lease(error)))?;
    if lease.as_ref().is_some_and(Lease::has_passed) {
        return Err(not_started(RunError::LeasePassed));
    }
    let attendant = spec.attendant.map(attendant).transpose();
    let attendant = attendant.map_err(|error| not_started(RunError::Alone(error)))?;
    let session = Session::open(spec);
    let opened = LogPipes::open(spec).map_err(RunError::Start);
    let (pipes, task_ends) = opened.map_err(not_started)?;
    let guard = Guard::start(spec, &pipes).map_err(|error| not_started(RunError::Guard(error)))?;
    limits::raise();
    let delivery = Delivery::new(spec);
    let oom_kills = OomKills::of(spec);
    let started = task::make_bounds(spec).and_then(|()| {
        let (relay, relayed) = relay::start(spec, &guard.descriptors())?.unzip();
        Ok((task::start(spec, relayed.or(task_ends))?, relay))
    });
    let (
        task::Started {
            pid: main,
            input,
            late,
        },
        relay,
    ) = match started {
        Ok(started) => started,
        Err(error) => {
            guard.dismiss();
            return Err(not_started(RunError::Start(error)));
        }
    };
    answer(&Answer::Started { task_pid: main });
    let _ = leave_pipes();

    let (copier, mut share_error) = match Copier::start(spec, &guard.descriptors()) {
        Ok(copier) => (copier, None),
        Err(error) => (
            None,
            Some(format!("cannot start copying to the share: {error}")),
        ),
    };
    let (copier, spool_watch) = copier.unzip();
    let mut supervisor = Supervisor {
        spec,
        main: Pid::from_raw(main),
        signals,
        filters: Filters::new(spec, input.as_ref()),
        input,
        pipes,
        lease,
        attendant,
        session,
        remaining: Remaining::WithFirst,
        guard: Some(guard),
        membership: Membership::new(spec),
        copiers: (copier.iter().chain(relay.iter().map(|it| &it.process)))
            .map(Copier::pid)
            .collect(),
        relay,
        step_signals: StepSignals::default(),
        ending: None,
        stop: None,
        overdue: Vec::new(),
        torchrun: Torchrun::default(),
        logs: LogLimit::new(spec),
        delivery,
        kill_until: None,
        status: None,
        oom_kills,
    };
    let leftover = supervisor.watch(spool_watch);
    supervisor.dismiss_guard();
    // Nothing is left to fence, and the copier may outlast the lease.
    supervisor.lease = None;
    supervisor.pipes.finish();
    if let Some(line) = supervisor.filters.notice() {
        match &supervisor.relay {
            Some(relay) => relay.process.notify(&line),
            None => supervisor.pipes.notify(&line),
        }
    }
    let mut record = supervisor.record(leftover);
    slurm_exec::note_failure(late, &mut record);
    // The copier is the last to finish: it has inherited the pipe to the relay, which is therefore
    // told by a message.
    let relay = supervisor.relay.take().map(relay::Relay::end);
    for copier in relay.into_iter().chain(copier) {
        let finished = copier.finish(Duration::from_millis(spec.copy_deadline_ms));
        share_error = share_error.or(finished.err());
    }
    record.share_error = share_error;
    slurm_exec::mask(spec, &mut record);
    supervisor.logs.finish();
    if let Some(group) = &spec.group {
        job_groups::remove(group);
    }
    exit.write(&record).map_err(RunError::Record)
}

/// The parent, unless that has ended already.
fn attendant(pid: i32) -> io::Result<OwnedFd> {
    let attendant = sys::pidfd_open(pid)?;
    if getppid().as_raw() == pid {
        Ok(attendant)
    } else {
        Err(io::ErrorKind::NotFound.into())
    }
}

/// How the first process of the task ended.
#[derive(Clone, Copy)]
struct Status {
    code: i32,
    signal: Option<i32>,
    time_ms: u64,
}

struct Supervisor<'a> {
    spec: &'a TaskSpec,
    /// First process of the task.
    main: Pid,
    signals: SignalFd,
    /// Keeps the task's stdin open.
    input: Option<File>,
    lease: Option<Lease>,
    /// The process with which the task ends.
    attendant: Option<OwnedFd>,
    session: Option<Session>,
    remaining: Remaining,
    /// Not part of the task.
    guard: Option<Guard>,
    membership: Membership,
    /// Not part of the task either.
    copiers: Vec<i32>,
    /// One of those.
    relay: Option<relay::Relay>,
    step_signals: StepSignals,
    /// Why the shim is stopping the task, if it is.
    ending: Option<ExitReason>,
    /// A graceful stop is under way.
    stop: Option<Stop>,
    /// Names of those that were killed when the grace of that stop was over.
    overdue: Vec<String>,
    torchrun: Torchrun,
    logs: LogLimit,
    /// The signals that are still to be delivered.
    delivery: Delivery,
    /// SIGKILL was sent; then what is left is given up.
    kill_until: Option<Instant>,
    filters: Filters,
    pipes: LogPipes,
    /// Set when the first process has ended.
    status: Option<Status>,
    oom_kills: OomKills,
}

impl Supervisor<'_> {
    /// Returns when nothing of the task is left, with what could not be ended.
    fn watch(&mut self, mut spool_watch: Option<SpoolWatch>) -> Vec<Process> {
        self.check_lease();
        let is_watched = Torchrun::is_watched(self.spec);
        loop {
            if is_watched {
                self.torchrun
                    .look(self.spec, self.main.as_raw(), self.ending.is_some());
            }
            let mut empty = self.reap();
            if self.status.is_some() && self.is_only_guard_left() {
                self.dismiss_guard();
                empty = self.reap();
            }
            if self.status.is_some() && empty {
                return Vec::new();
            }
            if self.ending.is_none() {
                let stop = self.stop.take();
                self.stop = stop.filter(|stop| stop.has_savers(self.spec, &self.living()));
            }
            let now = Instant::now();
            let (lingering, serving) = (self.advance_remaining(now), self.serve_session(now));
            // What the first process left behind gets the rest of a graceful stop.
            let stop_over = self.stop.as_ref().is_none_or(|stop| stop.until <= now);
            let has_exited =
                self.remaining.must_end() && self.ending.is_none() && self.stop.is_none();
            let task = || living(&self.copiers, self.guard.as_ref());
            let drain = has_exited.then(|| self.filters.wait(now, task)).flatten();
            let must_kill = match self.ending {
                None if drain.is_some() || self.stop.is_some() => false,
                None | Some(ExitReason::Exited | ExitReason::NotStarted) => {
                    self.remaining.must_end()
                }
                Some(ExitReason::Stopped) => stop_over,
                Some(ExitReason::Killed | ExitReason::Lease) => true,
            };
            if must_kill {
                if self.kill_until.is_some_and(|until| until <= now) {
                    return self.living();
                }
                self.kill(now);
            } else if let Some(stop) = &mut self.stop {
                let launcher = self.spec.has_ranks.then_some(self.main.as_raw());
                let living =
                    || stop::name_torchrun(living(&self.copiers, self.guard.as_ref()), launcher);
                stop.advance(self.spec, &self.filters, self.torchrun.suspended, living);
            }
            let until = match (self.kill_until, &self.stop) {
                (Some(_), _) => Some(now + KILL_AGAIN),
                (None, Some(stop)) => Some(stop.until),
                (None, None) => drain,
            };
            let guard = self.guard.as_mut();
            let replaced = guard.and_then(|it| it.replace_when_due(self.spec, &self.pipes, now));
            let task = || living(&self.copiers, self.guard.as_ref());
            let checked = self.logs.check(now, self.remaining.is_detached(), task);
            let watch = spool_watch.as_mut();
            let until = until
                .into_iter()
                .chain(self.deliver(now))
                .chain(is_watched.then(|| now + LOOK_AGAIN))
                .chain(lingering)
                .chain(serving)
                .chain(checked)
                .chain(replaced)
                .chain(watch.and_then(|watch| watch.add_when_due(self.spec, now)))
                .chain(self.membership.join_when_due(self.spec, now))
                .min();
            self.sleep(until);
            self.obey();
            self.check_lease();
            self.check_attendant();
            if self.ending.is_some() {
                self.membership.leave();
            }
        }
    }

    /// Sends the signals that are due, and says when the next one is.
    fn deliver(&mut self, now: Instant) -> Option<Instant> {
        let has_ended = self.ending.is_some() || self.remaining == Remaining::Lingering;
        if has_ended && !self.delivery.is_in_progress() {
            return None;
        }
        let launcher = self.spec.has_ranks.then_some(self.main.as_raw());
        let processes =
            || stop::name_torchrun(living(&self.copiers, self.guard.as_ref()), launcher);
        let left = self
            .delivery
            .deliver(self.spec, self.main.as_raw(), processes);
        left.map(|left| now + left)
    }

    /// Collects the dead. True: no child is left.
    fn reap(&mut self) -> bool {
        loop {
            match waitpid(None, Some(WaitPidFlag::WNOHANG)) {
                Ok(WaitStatus::Exited(pid, code)) => self.ended(pid, code, None),
                Ok(WaitStatus::Signaled(pid, signal, _)) => {
                    self.ended(pid, 128 + signal as i32, Some(signal as i32));
                }
                Ok(WaitStatus::StillAlive) => return false,
                Err(Errno::ECHILD) => return true,
                // A real-time signal has no name in nix, but the child is gone; look on.
                Ok(_) | Err(Errno::EINTR | Errno::EINVAL) => {}
                Err(_) => return true,
            }
        }
    }

    fn is_only_guard_left(&self) -> bool {
        let Some(guard) = self.guard.as_ref().and_then(Guard::pid) else {
            return false;
        };
        let children = children(getpid().as_raw());
        // Some kernels do not list children.
        if children.contains(&guard) {
            children
                .iter()
                .all(|pid| *pid == guard || self.copiers.contains(pid))
        } else {
            self.living().is_empty()
        }
    }

    fn dismiss_guard(&mut self) {
        if let Some(guard) = self.guard.take() {
            guard.dismiss();
        }
    }

    fn ended(&mut self, pid: Pid, code: i32, signal: Option<i32>) {
        let guard = self
            .guard
            .take_if(|guard| guard.pid() == Some(pid.as_raw()));
        if guard.is_some() || pid == self.main {
            self.membership.leave();
        }
        // A shell that fails would fail again at once.
        if guard.is_some() && signal == Some(Signal::SIGKILL as i32) {
            self.guard = Guard::start_own(self.spec, &self.pipes).ok();
        }
        if pid == self.main {
            if self.delivery.in_allocation && self.ending.is_none() {
                // If Slurm's SIGTERM ended the process, its status is no result, and its children
                // still need their grace time.
                std::thread::sleep(super::SLURM_SIGNAL_SPREAD);
                self.obey();
            }
            self.status = Some(Status {
                code,
                signal,
                time_ms: clock::unix_ms(),
            });
            self.remaining = self.after_exit(code);
            if self.remaining == Remaining::AwaitingFilters {
                self.pipes.flush();
                // Without the file the agent gives the task up at its deadline.
                let _ = File::create(self.spec.dir.join(READY));
            }
        }
    }

    /// Waits for a signal, the lease's deadline or the time, and copies the logs meanwhile.
    fn sleep(&mut self, until: Option<Instant>) {
        let mut events = vec![self.signals.as_fd()];
        events.extend(self.lease.as_ref().map(Lease::alarm));
        let is_flushing = matches!(self.remaining, Remaining::Flushing(_));
        let relay = self.relay.iter().filter(|_| is_flushing);
        events.extend(relay.filter_map(relay::Relay::flush_reply));
        events.extend(self.attendant.as_ref().map(AsFd::as_fd));
        events.extend(self.session.iter().flat_map(Session::awaited));
        let asked = self.stop.iter().flat_map(Stop::awaited);
        events.extend(asked.chain(self.torchrun.ranks.living()).map(AsFd::as_fd));
        self.pipes.copy_until(&events, until);
    }

    /// Takes the requests that came as signals.
    fn obey(&mut self) {
        while let Ok(Some(info)) = self.signals.read_signal() {
            let mut signal = Signal::try_from(info.ssi_signo as i32);
            match signal {
                Ok(Signal::SIGUSR1) => self.input = None,
                Ok(Signal::SIGUSR2) if !self.hang_up() => signal = Ok(Signal::SIGTERM),
                // The task has its result, which this request must not change.
                Ok(Signal::SIGTERM | Signal::SIGINT | Signal::SIGQUIT)
                    if self.remaining == Remaining::AwaitingFilters =>
                {
                    self.remaining = Remaining::Ending;
                }
                _ => {}
            }
            let has_exited = self.remaining.must_end() && self.ending.is_none();
            match signal {
                Ok(Signal::SIGINT | Signal::SIGQUIT) if has_exited => self.stop = None,
                Ok(Signal::SIGHUP) if has_exited && self.stop.is_none() => {}
                Ok(Signal::SIGTERM) if self.ending.is_none() && !has_exited => {
                    self.membership.leave();
                    let mut stop = Stop::start(self.spec, &self.living());
                    if self.delivery.in_allocation && info.ssi_uid == 0 {
                        stop.skip_sigterm(self.spec);
                        self.delivery.warn_now();
                        self.deliver(Instant::now());
                    }
                    // torchrun gets the signal too, or may lose its rendezvous.
                    if self.spec.slurm.is_some() || !is_on_master(self.spec) {
                        self.torchrun.ranks.note_risk();
                    }
                    self.ending = Some(ExitReason::Stopped);
                    self.stop = Some(stop);
                    if let Some(relay) = &self.relay {
                        relay::announce_stop(self.spec, relay);
                    }
                }
                Ok(Signal::SIGHUP) => {
                    self.delivery.reload(self.spec);
                    let processes = || living(&self.copiers, self.guard.as_ref());
                    let is_stopping = self.ending.is_some();
                    self.step_signals
                        .deliver(self.spec, &self.filters, is_stopping, processes);
                    if self.step_signals.is_terminated {
                        self.torchrun.ranks.note_risk();
                    }
                }
                Ok(Signal::SIGINT | Signal::SIGQUIT) if self.ending != Some(ExitReason::Lease) => {
                    self.ending = Some(ExitReason::Killed);
                }
                _ => {}
            }
        }
    }

    fn check_lease(&mut self) {
        if let Some(lease) = &mut self.lease
            && self.ending != Some(ExitReason::Lease)
            && !lease.keep()
        {
            self.ending = Some(ExitReason::Lease);
            self.lease = None;
        }
    }

    fn check_attendant(&mut self) {
        let has_ended = |attendant: &OwnedFd| sys::pidfd_has_ended(attendant.as_fd());
        let ended = self.attendant.take_if(|attendant| has_ended(attendant));
        if ended.is_some() && !self.hang_up() {
            self.ending.get_or_insert(ExitReason::Killed);
        }
    }

    /// Kills all of the task; called again until nothing is left.
    fn kill(&mut self, now: Instant) {
        let living = self.living();
        if self.kill_until.is_none() {
            let launcher = self.spec.has_ranks.then_some(self.main.as_raw());
            let is_idle = self.spec.has_ranks
                && stop::is_only_torchrun(&stop::name_torchrun(living.clone(), launcher));
            if self.ending == Some(ExitReason::Stopped) && !is_idle {
                let names = living
                    .iter()
                    .map(|process| process.name.as_str().to_owned());
                self.overdue = names.take(OVERDUE_MAX).collect();
            }
            self.kill_until = Some(now + Duration::from_millis(self.spec.kill_deadline_ms));
            // Nobody looks after them any more.
            self.stop = None;
        }
        if let Some(group) = &self.spec.group {
            let _ = std::fs::write(group.join("cgroup.kill"), "1");
        }
        signal_all(&living, Signal::SIGKILL);
    }

    fn living(&self) -> Vec<Process> {
        living(&self.copiers, self.guard.as_ref())
    }

    fn record(&self, leftover: Vec<Process>) -> ExitRecord {
        let status = self.status.unwrap_or(Status {
            code: 128 + Signal::SIGKILL as i32,
            signal: Some(Signal::SIGKILL as i32),
            time_ms: clock::unix_ms(),
        });
        let reason = self.ending.unwrap_or(ExitReason::Exited);
        let has_sigkill =
            reason == ExitReason::Exited && status.code == 128 + Signal::SIGKILL as i32;
        let failed_ms = self.torchrun.ranks.failed_ms();
        let mut record = ExitRecord {
            exit_code: status.code,
            signal: status.signal,
            reason,
            message: String::new(),
            time_ms: status.time_ms,
            end_ns: Some(clock::boottime_ns()),
            share_error: None,
            leftover: leftover
                .iter()
                .map(|process| Leftover {
                    pid: process.pid,
                    start: process.start,
                })
                .collect(),
            overdue: self.overdue.clone(),
            warned: self.delivery.was_warning_received(),
            failed_ms: (failed_ms.filter(|_| self.spec.has_ranks))
                .or((self.remaining == Remaining::Saving).then_some(status.time_ms)),
            out_of_memory: self.oom_kills.explain_end(self.spec, has_sigkill),
            written_bytes: processes::written_bytes().saturating_sub(self.pipes.copied_bytes()),
            usage: self.spec.slurm.as_ref().and_then(|_| Usage::of_children()),
        };
        record.message = record.describe(self.spec.stop_grace_ms);
        record
    }
}

/// The task's remaining processes.
fn living(copiers: &[i32], guard: Option<&Guard>) -> Vec<Process> {
    let mut task = descendants(&processes::all(), getpid().as_raw(), None);
    task.retain(|it| Some(it.pid) != guard.and_then(Guard::pid) && !copiers.contains(&it.pid));
    task
}
