//! Measures how long ago each attempt made progress on this node. The leader combines the nodes and decides.
//!
//! Samples are taken only when the leader polls, so an idle agent does nothing. Progress is dated to the sample that shows it, and only
//! the monotonic clock is used: a late poll or a restart of the agent can delay a stall, but never cause one.

mod files;
mod lines;
mod losses;
mod output;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use trainyard_proto::v1::AttemptProgress;
use trainyard_shared::job::log_metrics::Source;

use crate::os::file::replace;
use crate::os::processes::{self, Process};
use crate::process::job_files::tails::Tail;
use crate::process::shim;
use crate::supervisor::reconcile::AttemptKey;
use files::Files;
use lines::Shown;
use output::Output;

/// File in an attempt's state directory that keeps its pace across restarts of the agent.
const PACE_FILE: &str = "pace.json";
/// Starts of the names of notebook servers and editors.
const NOTEBOOKS: [&str; 5] = ["jupyter", "notebook", "marimo", "code-server", "rserver"];
/// The same for servers that also run beside training.
const SERVERS: [&str; 3] = ["sshd", "tensorboard", "ttyd"];
/// How long after the last step the CPU time of a new process is work. It may also be a restarted rank that spins.
const HELPER_MS: u64 = 30 * 60_000;
/// How long a dump of the flight recorder may write and print.
const DUMP_MS: u64 = 5_000;
/// How long a job counts as computing after it last did, so that one idle sample does not shorten its timeout.
const COMPUTING_MS: u64 = 5_000;
/// Polls come at least every 30 s. A longer time without one was an outage of the schedulers.
const UNWATCHED_MS: u64 = 120_000;
/// For how many samples after the job's last write a change of a file is its own. Other jobs may use the same directory.
const WRITE_SAMPLES: u8 = 4;

/// The monitors of the attempts that have been polled. Cheap to share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Monitors(Arc<Mutex<BTreeMap<AttemptKey, Arc<Mutex<Monitor>>>>>);

impl Monitors {
    fn of(&self, key: &AttemptKey) -> Arc<Mutex<Monitor>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(all.entry(key.clone()).or_default())
    }

    /// Forgets the other attempts.
    pub(crate) fn retain(&self, is_running: impl Fn(&AttemptKey) -> bool) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|key, _| is_running(key));
    }

    /// Takes a sample; blocks. `None`: the previous sample has not finished.
    pub(crate) fn sample(
        &self,
        key: &AttemptKey,
        state_dir: &Path,
        logs: Vec<(File, PathBuf, Source)>,
    ) -> Option<AttemptProgress> {
        let monitor = self.of(key);
        let progress = monitor.try_lock().ok()?.sample(state_dir, logs);
        Some(AttemptProgress {
            uid: key.uid.clone(),
            ..progress
        })
    }

    /// The time until now is no pause of the job's own, so its pace must not be learned from it.
    pub(crate) fn excuse(&self, key: &AttemptKey) {
        if let Ok(mut monitor) = self.of(key).try_lock() {
            monitor.excused_ms = Some(monitor.now_ms());
        }
    }

    /// Whether to read the attempt's files now. If so, [`Monitors::add_files`] must follow.
    pub(crate) fn wants_files(&self, key: &AttemptKey) -> bool {
        self.of(key).try_lock().is_ok_and(|mut it| {
            // Before the first step, every write counts.
            let is_quiet = it.pace.has_steps && it.progress_ms != Some(it.sampled_ms);
            is_quiet && it.recent_writes > 0 && !std::mem::replace(&mut it.is_reading_files, true)
        })
    }

    /// Takes the ends of the attempt's files, which count in its next sample. `None`: they could not be read. Blocks.
    pub(crate) fn add_files(&self, key: &AttemptKey, tails: Option<Vec<Tail>>) {
        let monitor = self.of(key);
        let mut monitor = monitor.lock().unwrap_or_else(PoisonError::into_inner);
        monitor.is_reading_files = false;
        monitor.has_file_progress = tails.is_some_and(|tails| monitor.files.read(tails));
    }

    /// The tasks are about to write and print on request, which is no progress.
    pub(crate) fn expect_dump(&self, key: &AttemptKey) {
        if let Ok(mut monitor) = self.of(key).try_lock() {
            monitor.dump_until_ms = Some(monitor.now_ms() + DUMP_MS);
        }
    }
}

/// What is kept across restarts of the agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct Pace {
    longest_pause_ms: u64,
    has_steps: bool,
}

/// One attempt. Times are milliseconds since the first sample.
#[derive(Debug, Default)]
struct Monitor {
    started: Option<Instant>,
    output: Output,
    files: Files,
    is_reading_files: bool,
    has_file_progress: bool,
    /// Counts down from [`WRITE_SAMPLES`].
    recent_writes: u8,
    counters: work::Sample,
    /// The processes that existed at the last step.
    trainers: BTreeSet<(i32, u64)>,
    /// The [`program`] of each Python process.
    programs: BTreeMap<(i32, u64), String>,
    pace: Pace,
    sampled_ms: u64,
    step_ms: u64,
    progress_ms: Option<u64>,
    output_ms: Option<u64>,
    excused_ms: Option<u64>,
    computed_ms: Option<u64>,
    dump_until_ms: Option<u64>,
}

impl Monitor {
    fn now_ms(&self) -> u64 {
        let elapsed = self.started.map(|it| it.elapsed()).unwrap_or_default();
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }

    fn sample(&mut self, state_dir: &Path, logs: Vec<(File, PathBuf, Source)>) -> AttemptProgress {
        let (is_first, pace_file) = (self.started.is_none(), state_dir.join(PACE_FILE));
        if is_first {
            self.started = Some(Instant::now());
            let stored = std::fs::read(&pace_file).unwrap_or_default();
            self.pace = serde_json::from_slice(&stored).unwrap_or_default();
        }
        let (now_ms, pace) = (self.now_ms(), self.pace);
        if now_ms - self.sampled_ms > UNWATCHED_MS {
            self.excused_ms = Some(now_ms);
        }
        let (processes, has_session) = job_processes(state_dir);
        let counters = work::sample(&processes);
        let (shown, log_bytes) = self.output.read(logs, now_ms);
        if shown == Shown::Step || is_first {
            self.trainers = counters.keys().copied().collect();
            self.step_ms = now_ms;
        }
        if !is_first {
            let has_helpers = pace.has_steps && now_ms - self.step_ms < HELPER_MS;
            let activity = work::between(
                (&self.counters, &counters),
                now_ms - self.sampled_ms,
                log_bytes,
                |process| has_helpers && !self.trainers.contains(process),
            );
            self.recent_writes = match activity.may_have_written {
                true => WRITE_SAMPLES,
                false => self.recent_writes.saturating_sub(1),
            };
            let shown = match std::mem::take(&mut self.has_file_progress) {
                true => shown.max(Shown::News),
                false => shown,
            };
            self.note(shown, activity, now_ms);
        }
        if shown == Shown::Step && !pace.has_steps {
            // Starting takes longer than any later pause should.
            self.pace = Pace {
                longest_pause_ms: 0,
                has_steps: true,
            };
        }
        if self.pace != pace {
            // Without the file, the pace is learned again.
            let _ = replace(
                &pace_file,
                &serde_json::to_vec(&self.pace).unwrap_or_default(),
            );
        }
        (self.counters, self.sampled_ms) = (counters, now_ms);
        let programs = self.programs_of(&processes);
        let runs = |names: &[&str]| {
            programs
                .iter()
                .any(|it| names.iter().any(|name| it.starts_with(name)))
        };
        // A user may open a shell in a training job to inspect its hang.
        let is_interactive =
            runs(&NOTEBOOKS) || !self.pace.has_steps && (has_session || runs(&SERVERS));
        AttemptProgress {
            uid: String::new(),
            has_outage: false,
            watched_ms: now_ms,
            progress_age_ms: self.progress_ms.map(|at| now_ms - at),
            output_age_ms: self.output_ms.map(|at| now_ms - at),
            longest_pause_ms: self.pace.longest_pause_ms,
            has_steps: self.pace.has_steps,
            is_computing: self
                .computed_ms
                .is_some_and(|at| now_ms - at < COMPUTING_MS),
            is_interactive,
            nan_loss: self
                .output
                .losses
                .diverged(now_ms)
                .unwrap_or_default()
                .to_owned(),
            has_loss: !self.output.losses.is_empty(),
        }
    }

    /// Reads each command line only once, because reading it can block while a thread of the process hangs.
    fn programs_of(&mut self, processes: &[Process]) -> Vec<String> {
        let mut known = std::mem::take(&mut self.programs);
        let name = |process: &Process| {
            let (name, key) = (process.name.as_str(), (process.pid, process.start));
            let is_python = name.starts_with("python");
            let found = is_python.then(|| known.remove(&key).or_else(|| program(process)));
            let Some(found) = found.flatten() else {
                return name.to_owned();
            };
            self.programs.insert(key, found.clone());
            found
        };
        processes.iter().map(name).collect()
    }

    fn note(&mut self, shown: Shown, activity: work::Activity, now_ms: u64) {
        let is_dumping = self.dump_until_ms.is_some();
        self.dump_until_ms = self.dump_until_ms.filter(|until| *until > now_ms);
        if activity.has_computed {
            self.computed_ms = Some(now_ms);
        }
        if is_dumping && shown != Shown::Step {
            return;
        }
        let has_progressed = shown >= Shown::News || activity.has_worked;
        let has_output = shown >= Shown::Repeat || activity.has_written;
        if has_progressed || has_output && !self.pace.has_steps {
            let output_ms = self.output_ms.filter(|_| !self.pace.has_steps);
            // Up to the previous sample: the progress may have come directly after it.
            let last_ms = self
                .progress_ms
                .max(output_ms)
                .max(self.excused_ms)
                .unwrap_or(0);
            let pause = self.sampled_ms.saturating_sub(last_ms);
            self.pace.longest_pause_ms = self.pace.longest_pause_ms.max(pause);
        }
        if has_progressed {
            self.progress_ms = Some(now_ms);
        }
        if has_output {
            self.output_ms = Some(now_ms);
        }
    }
}

/// The name of a Python process, or of the module or installed program that it runs, as in `python -m jupyterlab`. `None`: not known yet.
fn program(process: &Process) -> Option<String> {
    // A process that waits for storage may hold the lock that reading its memory needs.
    if process.state == 'D' {
        return None;
    }
    let line = std::fs::read(format!("/proc/{}/cmdline", process.pid)).ok();
    let line = line.filter(|line| !line.is_empty())?;
    let line = String::from_utf8_lossy(&line);
    let first = line.split('\0').skip(1).find(|word| !word.starts_with('-'));
    let first = first.filter(|word| !word.ends_with(".py"));
    let program = first.and_then(|word| word.rsplit('/').next());
    Some(program.unwrap_or(process.name.as_str()).to_owned())
}

/// The processes of an attempt without those of `job exec`, and whether there are such commands. Blocks.
pub(crate) fn job_processes(state_dir: &Path) -> (Vec<Process>, bool) {
    let tasks = shim::supervised(&state_dir.join("tasks")).into_iter();
    let (sessions, tasks): (Vec<_>, Vec<_>) =
        tasks.partition(|task| task.name.starts_with("exec-"));
    let (mut host, mut found) = (None, Vec::new());
    for task in tasks
        .iter()
        .filter(|task| !task.name.starts_with("stacks-"))
    {
        match &task.group {
            Some(group) => {
                let pids = std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
                let pids = pids.lines().filter_map(|pid| pid.parse().ok());
                found.extend(
                    pids.filter(|pid| *pid != task.shim)
                        .filter_map(processes::get),
                );
            }
            None => {
                let host = host.get_or_insert_with(processes::all);
                found.extend(processes::descendants(host, task.shim, None));
            }
        }
    }
    (found, !sessions.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_agent_keeps_the_pace_and_sees_no_progress_in_old_output() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("stdout.txt");
        let logs = || vec![(File::open(&path).unwrap(), path.clone(), Source::Stdout)];
        std::fs::write(&path, "step 1\nstep 2\n").unwrap();
        let mut monitor = Monitor::default();
        monitor.sample(directory.path(), logs());
        let earlier = Instant::now().checked_sub(std::time::Duration::from_secs(9));
        monitor.started = earlier;
        assert_eq!(monitor.sample(directory.path(), logs()).longest_pause_ms, 0);
        std::fs::write(&path, "step 1\nstep 2\nstep 3\n").unwrap();
        let resumed = monitor.sample(directory.path(), logs());
        assert_eq!(resumed.progress_age_ms, Some(0));
        assert!(resumed.longest_pause_ms >= 9_000);

        let restarted = Monitor::default().sample(directory.path(), logs());
        assert_eq!(restarted.progress_age_ms, None);
        assert_eq!(restarted.longest_pause_ms, resumed.longest_pause_ms);
        assert!(restarted.has_steps && restarted.watched_ms < 9_000);
    }
}
