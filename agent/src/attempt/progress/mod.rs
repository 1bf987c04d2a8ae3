//! Measures how long ago each attempt made progress on this node, and for how long its ranks have
//! stood still. The leader combines the nodes and decides.
//!
//! An attempt is examined only when the leader polls, so an idle agent does nothing. Each time, the
//! agent reads what is new in its logs and the kernel's counters. It reads the job's files only if
//! those show no progress, and samples its ranks only once it is quiet.
//!
//! Files are read only while the job writes and shows no other progress: the last 2 KiB of the four
//! newest files in each of up to four directories, as the job's user. Sampling starts after a fifth
//! of the warning time or timeout, and after one minute at the latest. It reads local variables and
//! the script's global variables, and keeps only hashes. It does not pause a rank, except that a
//! busy thread is interrupted twelve times to see which library it is in.
//!
//! After a sample of the ranks, polls only collect what the logs and counters show, until
//! [`monitor::rest_ms`] has passed or they show progress.

mod evidence;
mod files;
mod frames;
mod holding;
mod interactive;
mod lines;
mod losses;
mod monitor;
mod output;
mod states;
#[cfg(test)]
mod tests;
mod threads;
mod work;

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::time::TimeSpec;
use nix::time::ClockId;
use parking_lot::Mutex;
use tokio::task::spawn_blocking;
use trainyard_proto::v1::{AttemptProgress, GetProgressHereRequest, ProgressWatch};
use trainyard_runtime::daemon::spawn;
use trainyard_shared::job::files::NAMED_WORKDIR;
use trainyard_shared::job::log_metrics::Source;
use trainyard_shared::job::progress_signal;

use crate::attempt::exec::common::key;
use crate::attempt::metrics::logs::{FILES_MAX, open_logs};
use crate::attempt::ranks::{self, job_processes, sampler};
use crate::attempt::registry::Registry;
use crate::attempt::usage::sampler::loads_of;
use crate::files::job::tails::Version;
use crate::isolation::sandbox::View;
use crate::layout::AttemptKey;
use crate::node::host::Host;
use crate::observed::AttemptFiles;
use crate::os::file::{load_json, replace};
use crate::os::processes::Process;
use crate::storage::workdir;
use evidence::Evidence;
use monitor::{Monitor, Observation};

/// File in an attempt's state directory that keeps its pace across restarts of the agent.
const PACE_FILE: &str = "pace.json";
/// How long a poll waits for new samples. After that it gets the previous ones, which delays a stop
/// by a whole interval. The leader waits five seconds.
const POLL_WAIT: Duration = Duration::from_secs(3);
/// For how many samples after the job's last write a change of a file is its own. Other jobs may
/// use the same directory.
const WRITE_SAMPLES: u8 = 4;
/// Most threads of an attempt that are followed.
const THREADS_MAX: usize = 8_192;

/// The monitors of the attempts that have been polled. Cheap to share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Monitors(Arc<Mutex<BTreeMap<AttemptKey, Slot>>>);

#[derive(Debug)]
struct Slot {
    /// `None` while it takes a sample, which can be slow: storage and processes can hang.
    watcher: Option<Box<Watcher>>,
    report: Option<AttemptProgress>,
    /// Both are for the next sample.
    is_excused: bool,
    expects_dump: bool,
}

impl Monitors {
    /// The progress of the attempts that the leader asks about. An outage excuses a pause, and
    /// an upload to an object store stops its count.
    pub(crate) async fn report(
        &self,
        host: &Arc<Host>,
        registry: &Registry,
        request: &GetProgressHereRequest,
    ) -> Vec<AttemptProgress> {
        let checks = &host.hung_storage.checks;
        let (has_outage, mounts) = (host.observed.has_outage(), host.mounted.targets());
        let watched = request.attempts.iter().filter_map(|target| {
            let is_excused = has_outage || request.suspended.contains(&target.uid);
            let watch = request
                .watches
                .iter()
                .find(|watch| watch.uid == target.uid)?;
            Some((key(target), watch.clone(), is_excused))
        });
        let mut attempts = self.poll(host, registry, watched.collect()).await;
        if attempts
            .iter()
            .any(|attempt| attempt.progress_age_ms != Some(0))
        {
            checks.request();
        }
        for attempt in &mut attempts {
            let target = request
                .attempts
                .iter()
                .find(|target| target.uid == attempt.uid);
            let scratch = host.scratch_of(&AttemptKey::new(
                &attempt.uid,
                target.map_or(0, |target| target.attempt),
            ));
            let is_saving = |mount: &PathBuf| {
                mount.starts_with(&scratch)
                    && host.mounted.daemon(mount).files().keeps_program_waiting()
            };
            attempt.has_outage = has_outage || checks.is_slow() || mounts.iter().any(is_saving);
        }
        attempts
    }

    /// Samples the attempts, and forgets those that no longer run. With each comes whether the time
    /// until now was no pause of its own.
    async fn poll(
        &self,
        host: &Arc<Host>,
        registry: &Registry,
        attempts: Vec<(AttemptKey, ProgressWatch, bool)>,
    ) -> Vec<AttemptProgress> {
        let is_running = |key: &AttemptKey| registry.remote.orders(key).is_some();
        self.0.lock().retain(|key, _| is_running(key));
        let attempts: Vec<_> = attempts
            .into_iter()
            .filter(|(key, ..)| is_running(key))
            .collect();
        let mut samples = Vec::new();
        for (key, watch, is_excused) in &attempts {
            if let Some(watcher) = self.take(key, *is_excused) {
                let (monitors, host, key, watch) =
                    (self.clone(), Arc::clone(host), key.clone(), watch.clone());
                let registry = registry.clone();
                samples.push(spawn::spawn(async move {
                    let sampled = watcher.sample(&host, &registry, &key, &watch).await;
                    if let Some(slot) = monitors.0.lock().get_mut(&key) {
                        slot.report = sampled.as_ref().map(|watcher| watcher.report(&watch));
                        slot.watcher = Some(sampled.unwrap_or_default());
                    }
                }));
            }
        }
        let deadline = tokio::time::Instant::now() + POLL_WAIT;
        for sample in samples {
            let _ = tokio::time::timeout_at(deadline, sample).await;
        }
        let slots = self.0.lock();
        attempts
            .iter()
            .filter_map(|(key, ..)| slots.get(key)?.report.clone())
            .collect()
    }

    fn take(&self, key: &AttemptKey, is_excused: bool) -> Option<Box<Watcher>> {
        let mut slots = self.0.lock();
        let slot = slots.entry(key.clone()).or_insert_with(|| Slot {
            watcher: Some(Box::default()),
            report: None,
            is_excused: false,
            expects_dump: false,
        });
        slot.is_excused |= is_excused;
        let mut watcher = slot.watcher.take()?;
        let now_ms = watcher.now_ms();
        if std::mem::take(&mut slot.is_excused) {
            watcher.monitor.excuse(now_ms);
        }
        if std::mem::take(&mut slot.expects_dump) {
            watcher.monitor.expect_dump(now_ms);
        }
        Some(watcher)
    }

    /// The tasks are about to write and print on request, which is no progress.
    pub(crate) fn expect_dump(&self, key: &AttemptKey) {
        if let Some(slot) = self.0.lock().get_mut(key) {
            slot.expects_dump = true;
        }
    }
}

/// Gathers what the [`Monitor`] of one attempt judges.
#[derive(Debug, Default)]
struct Watcher {
    monitor: Monitor,
    started: Option<Instant>,
    output: output::Output,
    files: files::Files,
    programs: interactive::Programs,
    counters: work::Sample,
    /// Counts down from [`WRITE_SAMPLES`].
    recent_writes: u8,
    /// The progress file at the last sample. `None`: it has not been examined.
    signal_file: Option<Option<Version>>,
    /// What the polls since the last sample have shown.
    held: Observation,
    /// When the ranks may be sampled again.
    rested_ms: u64,
}

impl Watcher {
    fn now_ms(&self) -> u64 {
        let elapsed = self
            .started
            .map(|started| started.elapsed())
            .unwrap_or_default();
        u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
    }

    /// `None`: the runtime is shutting down.
    async fn sample(
        mut self: Box<Self>,
        host: &Arc<Host>,
        registry: &Registry,
        key: &AttemptKey,
        watch: &ProgressWatch,
    ) -> Option<Box<Self>> {
        let (state_dir, is_first) = (
            host.dirs.state_dir(&key.uid, key.attempt),
            self.started.is_none(),
        );
        if is_first && !watch.progress_pattern.is_empty() {
            self.output.pattern = progress_signal::compile(&watch.progress_pattern).ok();
        }
        let read = {
            let (steps, key, state_dir) = (registry.steps.clone(), key.clone(), state_dir.clone());
            let spool = host.dirs.spool_dir(&key.uid, key.attempt);
            let scratch = host.scratch_of(&key);
            spawn_blocking(move || {
                let mut found = self.read(&state_dir, open_logs(&spool, &scratch, FILES_MAX));
                let (seen, processes, _) = &mut found;
                let only_holds = !self.monitor.pace.has_steps && holding::only_holds(processes);
                seen.is_interactive |= steps.waits_for_user(&key, only_holds);
                (self, found)
            })
        };
        let (mut this, (mut seen, processes, now_ms)) = read.await.ok()?;
        let files = host
            .observed
            .files(key)
            .map(|files| files.borrow().clone())
            .unwrap_or_default();
        seen.has_signalled |= this
            .has_touched(host, key, (&files, &processes), &watch.progress_file)
            .await;
        seen.add(&std::mem::take(&mut this.held));
        if now_ms < this.rested_ms && !this.monitor.is_urgent(&seen, watch, now_ms) {
            this.monitor.note_poll(now_ms);
            this.held = seen;
            return Some(this);
        }
        let advance = move || {
            let threads = processes.iter().flat_map(|it| threads::read(it.pid));
            let elapsed_ms = now_ms - this.monitor.sampled_ms;
            (this.monitor.ranks.threads).advance(threads.take(THREADS_MAX).collect(), elapsed_ms);
            (this, processes)
        };
        let (mut this, processes) = spawn_blocking(advance).await.ok()?;
        let identity = |process: &Process| (process.pid, process.start, process.name);
        let known = this
            .monitor
            .ranks
            .members
            .iter()
            .map(|member| identity(&member.process));
        if !known.eq(processes.iter().map(identity)) {
            this.monitor.ranks.members = ranks::find(processes).await;
        }
        if is_first {
            if seen.has_signalled {
                this.monitor.note_early_signal();
            }
            // Anything else that was there before is no progress.
            return Some(this);
        }
        let has_progressed = |this: &Self, seen: &Observation| {
            matches!(this.monitor.weigh(seen), Evidence::Progress(_))
        };
        if let Some(user) = files
            .credentials
            .as_ref()
            .filter(|_| !has_progressed(&this, &seen))
        {
            if this.recent_writes > 0 {
                let directories = files
                    .directories
                    .iter()
                    .filter(|directory| directory.id != "stdouterr");
                let tails = host.share.read_tails(
                    user,
                    directories
                        .map(|directory| directory.path.clone())
                        .collect(),
                );
                seen.files = tails
                    .await
                    .map(|tails| this.files.read(tails))
                    .unwrap_or_default();
            }
            if this.monitor.is_quiet(watch, now_ms) && !has_progressed(&this, &seen) {
                let begun_ms = this.now_ms();
                let samples = sampler::run(user, this.monitor.ranks.targets()).await;
                this.rested_ms = now_ms + monitor::rest_ms(this.now_ms() - begun_ms, watch);
                this.monitor.ranks.add_samples(samples);
            }
        }
        let pace = this.monitor.pace;
        this.monitor.note(
            &seen,
            &loads_of(host, &registry.metrics, key),
            watch,
            now_ms,
        );
        if !this.monitor.is_quiet(watch, now_ms) {
            this.rested_ms = 0;
        }
        if this.monitor.pace != pace {
            let text = serde_json::to_vec(&this.monitor.pace).unwrap_or_default();
            // Without the file, the pace is learned again.
            let _ = spawn_blocking(move || replace(&state_dir.join(PACE_FILE), &text)).await;
        }
        Some(this)
    }

    /// Reads the logs and the kernel's counters. Returns what they show, the processes with the
    /// oldest first, and the time. Blocks.
    fn read(
        &mut self,
        state_dir: &Path,
        logs: Vec<(File, PathBuf, Source)>,
    ) -> (Observation, Vec<Process>, u64) {
        let is_first = self.started.is_none();
        if is_first {
            self.started = Some(Instant::now());
            self.monitor.pace = load_json(&state_dir.join(PACE_FILE)).unwrap_or_default();
        }
        let now_ms = self.now_ms();
        let elapsed_ms = now_ms - self.monitor.polled_ms;
        // The logs come first, so that the counters include the writes of all that was read.
        let (shown, log_bytes) = self.output.read(logs, now_ms);
        // The job may already hang, and would otherwise be taken for one that is still starting.
        if is_first && shown == lines::Shown::Step {
            self.monitor.note_step();
        }
        let (processes, has_session) = job_processes(state_dir);
        let counters = work::sample(&processes);
        let activity = work::between((&self.counters, &counters), elapsed_ms, log_bytes);
        self.counters = counters;
        self.recent_writes = if activity.may_have_written {
            WRITE_SAMPLES
        } else {
            // Polls without a sample do not count.
            (self.recent_writes).saturating_sub(u8::from(now_ms >= self.rested_ms))
        };
        let seen = Observation {
            logs: (log_bytes > 0).then_some(shown),
            files: lines::Shown::Nothing,
            has_worked: activity.has_worked,
            is_heavy: activity.is_heavy,
            has_signalled: std::mem::take(&mut self.output.has_matched),
            is_interactive: self.programs.is_interactive(
                &processes,
                has_session,
                self.monitor.pace.has_steps,
            ),
        };
        (seen, processes, now_ms)
    }

    /// Whether the job has touched its progress file. Once it has, a file that cannot be examined
    /// counts as touched.
    async fn has_touched(
        &mut self,
        host: &Host,
        key: &AttemptKey,
        (files, processes): (&AttemptFiles, &[Process]),
        path: &str,
    ) -> bool {
        let start = files
            .directory(NAMED_WORKDIR)
            .or(files.directory(workdir::ID));
        let Some((user, start)) = files
            .credentials
            .as_ref()
            .zip(start)
            .filter(|_| !path.is_empty())
        else {
            return false;
        };
        // With a context, the working directory is a link to a path that only the job sees.
        let scratch = host.scratch_of(key);
        let name = start.split().filter(|(parent, _)| *parent == scratch);
        let linked = name.and_then(|(_, name)| scratch.join(name).read_link().ok());
        let start = linked.map_or_else(|| start.clone(), |target| scratch.join(target).into());
        match host
            .share
            .modified(user, View::on_host(&files.views, start.join(path)))
            .await
        {
            Ok(version) => {
                match self.signal_file.replace(version) {
                    Some(last) => version.is_some() && version != last,
                    // An earlier attempt may have left the file.
                    None => version.zip(Self::start_time(processes)).is_some_and(
                        |((seconds, nanos, _), start)| TimeSpec::new(seconds, nanos) >= start,
                    ),
                }
            }
            Err(_) => self.monitor.has_signal(),
        }
    }

    /// When the oldest process started, by the wall clock.
    fn start_time(processes: &[Process]) -> Option<TimeSpec> {
        let ticks = processes.iter().map(|process| process.start).min()?;
        let boot = ClockId::CLOCK_REALTIME.now().ok()? - ClockId::CLOCK_BOOTTIME.now().ok()?;
        // The times of files lag by up to one tick.
        Some(boot + Duration::from_millis(ticks.saturating_sub(1) * threads::TICK_MS).into())
    }

    fn report(&self, watch: &ProgressWatch) -> AttemptProgress {
        let losses = &self.output.losses;
        // This node's ranks also stand still while they wait for an evaluation on another node.
        let is_still = watch.is_single_node && self.monitor.still_ms() >= watch.timeout_ms;
        AttemptProgress {
            nan_loss: losses
                .diverged(self.monitor.sampled_ms, is_still)
                .unwrap_or_default()
                .to_owned(),
            has_loss: !losses.is_empty(),
            ..self.monitor.report(watch)
        }
    }
}
