//! Combines the output, the files, the counters and the samples of one attempt into the times that
//! the leader judges. Pure.
//!
//! Progress is dated to the sample that shows it, and all times end at the last sample: a late
//! poll, a slow sample or a restart of the agent can delay a stall, but never cause one.

use trainyard_proto::v1::{AttemptProgress, ProgressWatch, RankActivity};

use super::evidence::{Circumstances, Evidence, Ranks, Writer};
use super::lines::Shown;
use crate::node::inventory::gpus::GpuLoad;

/// How long a dump of the flight recorder may write and print.
const DUMP_MS: u64 = 5_000;
/// Polls come at least every 30 s. A longer time without one was an outage of the schedulers.
const UNWATCHED_MS: u64 = 120_000;
/// Samples in a row in which the ranks must stand still.
const STILL_SAMPLES: u32 = 3;
/// Samples with a rising count after which a job is expected to keep counting.
const COUNT_SAMPLES: u32 = 3;
/// A GPU or its memory is busy from this utilisation.
const GPU_PERCENT: u32 = 5;

/// What is kept across restarts of the agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(super) struct Pace {
    pub(super) longest_pause_ms: u64,
    pub(super) has_steps: bool,
}

/// What has happened since the last sample.
#[derive(Debug, Clone, Default)]
pub(super) struct Observation {
    /// What the logs show. `None`: they have not grown.
    pub(super) logs: Option<Shown>,
    pub(super) files: Shown,
    /// See [`super::work`].
    pub(super) has_worked: bool,
    pub(super) is_heavy: bool,
    pub(super) has_signalled: bool,
    /// The job waits for a user.
    pub(super) is_interactive: bool,
}

impl Observation {
    /// Adds what an earlier poll has shown.
    pub(super) fn add(&mut self, earlier: &Self) {
        self.logs = self.logs.max(earlier.logs);
        self.has_worked |= earlier.has_worked;
        self.is_heavy |= earlier.is_heavy;
    }
}

/// The time from one sample of the ranks to the next, if it took `cost_ms`. That keeps samples to a
/// hundredth of one CPU, unless a stall could then not be proven within the timeout. The reported
/// ages stand still meanwhile, so the rest is also no longer than the warning time, which is five
/// times the wait for the first sample.
pub(super) fn rest_ms(cost_ms: u64, watch: &ProgressWatch) -> u64 {
    cost_ms
        .saturating_mul(100)
        .min(watch.timeout_ms / (u64::from(STILL_SAMPLES) + 2))
        .min(watch.sample_after_ms.saturating_mul(5))
}

/// One attempt. Times are milliseconds since the first sample.
#[derive(Debug, Default)]
pub(super) struct Monitor {
    pub(super) ranks: Ranks,
    pub(super) pace: Pace,
    pub(super) sampled_ms: u64,
    /// The last sample, or a later poll without one.
    pub(super) polled_ms: u64,
    progress: Option<(u64, &'static str)>,
    signal_ms: Option<u64>,
    output_ms: Option<u64>,
    excused_ms: Option<u64>,
    dump_until_ms: Option<u64>,
    is_interactive: bool,
    count_samples: u32,
    /// Why a Python rank cannot be sampled.
    unreadable: Option<String>,
    /// The rest is about the time since the last progress.
    repeats: bool,
    work_ms: Option<u64>,
    doubt: Option<(u64, String)>,
    still_samples: u32,
    /// The last sign of a wait for something outside the job.
    waiting: Option<(u64, String)>,
    /// When a rank was last seen waiting in a collective or for a GPU.
    peers_ms: u64,
}

impl Monitor {
    /// Excuses the current pause, so that the job's pace is not learned from it.
    pub(super) fn excuse(&mut self, now_ms: u64) {
        self.excused_ms = Some(now_ms);
    }

    /// The tasks are about to write and print on request, which is no progress.
    pub(super) fn expect_dump(&mut self, now_ms: u64) {
        self.dump_until_ms = Some(now_ms + DUMP_MS);
    }

    /// What the output, the files and the counters of whole processes show.
    pub(super) fn weigh(&self, seen: &Observation) -> Evidence {
        let logs = seen.logs.unwrap_or_default();
        if logs == Shown::Step {
            return Evidence::Progress("a new step in its output");
        }
        if seen.is_interactive {
            return Evidence::Progress("waiting for its user");
        }
        if self.dump_until_ms.is_some() {
            return Evidence::Still;
        }
        let writer = self.ranks.writer();
        let weight = |shown: Shown, progress: &'static str| match (writer, shown) {
            (_, Shown::Nothing | Shown::Repeat) | (Writer::Established, Shown::News) => {
                Evidence::Still
            }
            (Writer::Established, _) => {
                Evidence::Doubt("a background thread or process still counts".to_owned())
            }
            (Writer::Other, Shown::News) => {
                Evidence::Work("a new thread or process still writes".to_owned())
            }
            (Writer::Other | Writer::Rank, _) => Evidence::Progress(progress),
        };
        // A monitor numbers the rows of its file, and its sizes may rise for ever.
        let files = if writer == Writer::Established {
            seen.files.min(Shown::News)
        } else {
            seen.files
        };
        let written = weight(logs, "new output").max(weight(files, "a change in its files"));
        match written {
            Evidence::Progress(_) => written,
            _ if !seen.has_worked => written,
            _ if seen.is_heavy || !self.pace.has_steps || self.ranks.have_run() => {
                Evidence::Progress("reading, writing or allocating")
            }
            _ => Evidence::Work("another thread or process reads, writes or allocates".to_owned()),
        }
    }

    /// Whether a poll must take a sample although the last one was recent: the job may have
    /// continued, reaches its timeout now, or is about to be stopped and has printed something new.
    pub(super) fn is_urgent(&self, seen: &Observation, watch: &ProgressWatch, now_ms: u64) -> bool {
        let reaches = |since_ms: u64| {
            (self.sampled_ms + 1..=now_ms).contains(&since_ms.saturating_add(watch.timeout_ms))
        };
        let starts = [self.progress_ms(), self.sampled_ms - self.still_ms()];
        let has_news = seen.logs >= Some(Shown::News) || seen.has_worked;
        seen.logs == Some(Shown::Step)
            || seen.has_worked && seen.is_heavy
            || seen.has_signalled
            || seen.is_interactive
            || starts.into_iter().chain(self.signal_ms).any(reaches)
            || has_news && self.still_ms() >= watch.timeout_ms
    }

    /// The leader has polled, so the job is still watched.
    pub(super) fn note_poll(&mut self, now_ms: u64) {
        if now_ms - self.polled_ms > UNWATCHED_MS {
            self.excuse(now_ms);
        }
        self.polled_ms = now_ms;
    }

    /// Whether the job has been quiet for long enough to sample its ranks.
    pub(super) fn is_quiet(&self, watch: &ProgressWatch, now_ms: u64) -> bool {
        watch.sample_after_ms > 0 && now_ms - self.progress_ms() >= watch.sample_after_ms
    }

    /// The job has given its progress signal before the first sample.
    pub(super) fn note_early_signal(&mut self) {
        self.signal_ms = Some(0);
    }

    /// The job has printed a step.
    pub(super) fn note_step(&mut self) {
        if !self.pace.has_steps {
            // Starting takes longer than any later pause should.
            self.pace = Pace {
                longest_pause_ms: 0,
                has_steps: true,
            };
        }
    }

    /// Whether the job has given its progress signal on this node.
    pub(super) fn has_signal(&self) -> bool {
        self.signal_ms.is_some()
    }

    fn progress_ms(&self) -> u64 {
        self.progress.map_or(0, |(at_ms, _)| at_ms)
    }

    /// Takes a sample. The threads of [`Monitor::ranks`] are up to date, and so are its samples if
    /// the job is quiet.
    pub(super) fn note(
        &mut self,
        seen: &Observation,
        gpus: &[GpuLoad],
        watch: &ProgressWatch,
        now_ms: u64,
    ) {
        let previous_ms = self.polled_ms;
        self.note_poll(now_ms);
        let (is_quiet, is_own) = (
            self.is_quiet(watch, now_ms),
            self.ranks.writer() == Writer::Rank,
        );
        let logs = seen.logs.filter(|_| self.dump_until_ms.is_none());
        // Without a step to compare with, a repeated line may be all that a healthy job prints.
        self.repeats |= is_own
            && (logs == Some(Shown::Nothing) || logs == Some(Shown::Repeat) && self.pace.has_steps);
        self.count_samples += u32::from(is_own && logs == Some(Shown::Count));
        let mut evidence = self.weigh(seen);
        if matches!(evidence, Evidence::Progress(_)) {
            self.ranks.forget_samples();
        } else {
            let job = Circumstances {
                has_steps: self.pace.has_steps,
                has_counted: self.count_samples >= COUNT_SAMPLES,
                repeats: self.repeats,
                timeout_ms: watch.timeout_ms,
            };
            evidence = evidence
                .max(self.ranks.judge(job))
                .max(self.weigh_gpus(gpus, watch));
        }
        // What a sample has found out stays known while the job is not sampled.
        self.unreadable = self
            .ranks
            .unreadable()
            .or(self.unreadable.take().filter(|_| !is_quiet));
        if self.ranks.awaits_peers() {
            self.peers_ms = now_ms;
        }
        match evidence {
            Evidence::Progress(cause) => self.note_progress(cause, previous_ms, now_ms),
            Evidence::Still => self.still_samples += u32::from(is_quiet),
            Evidence::Waiting(why) => {
                self.waiting = is_quiet.then_some((now_ms, why));
                self.still_samples += u32::from(is_quiet);
            }
            Evidence::Work(why) if is_quiet => {
                (self.work_ms, self.doubt, self.still_samples) =
                    (Some(now_ms), Some((now_ms, why)), 0);
            }
            Evidence::Work(why) | Evidence::Doubt(why) => {
                (self.doubt, self.still_samples) = (Some((now_ms, why)), 0)
            }
        }
        if seen.logs == Some(Shown::Step) || is_own && seen.files == Shown::Step {
            self.note_step();
        }
        self.signal_ms = seen.has_signalled.then_some(now_ms).or(self.signal_ms);
        self.output_ms = (logs >= Some(Shown::Repeat))
            .then_some(now_ms)
            .or(self.output_ms);
        self.dump_until_ms = self.dump_until_ms.filter(|until_ms| *until_ms > now_ms);
        (self.is_interactive, self.sampled_ms) = (seen.is_interactive, now_ms);
    }

    /// A GPU that waits for other ranks is busy, so its load counts only if there are none, or if
    /// it also uses its memory.
    fn weigh_gpus(&self, gpus: &[GpuLoad], watch: &ProgressWatch) -> Evidence {
        let is_alone = watch.is_single_node && self.ranks.ranks().count() <= 1;
        let is_own = |pid: u32| {
            self.ranks
                .members
                .iter()
                .any(|member| member.process.pid.cast_unsigned() == pid)
        };
        let loads: Vec<(u32, u32)> = gpus.iter().map(|gpu| gpu.of_processes(is_own)).collect();
        match loads[..] {
            [(GPU_PERCENT.., _)] if is_alone && !self.pace.has_steps => {
                Evidence::Progress("work on its GPU")
            }
            [(GPU_PERCENT.., _)] if is_alone => Evidence::Work("its only GPU is busy".to_owned()),
            // A display reads the memory of a GPU that is not busy.
            _ if loads
                .iter()
                .any(|(busy, memory)| *busy.min(memory) >= GPU_PERCENT) =>
            {
                Evidence::Work("a GPU uses its memory".to_owned())
            }
            _ => Evidence::Still,
        }
    }

    fn note_progress(&mut self, cause: &'static str, previous_ms: u64, now_ms: u64) {
        // Up to the previous poll: the progress may have come directly after it.
        let pause_ms =
            previous_ms.saturating_sub(self.progress_ms().max(self.excused_ms.unwrap_or(0)));
        self.pace.longest_pause_ms = self.pace.longest_pause_ms.max(pause_ms);
        (self.progress, self.waiting) = (Some((now_ms, cause)), None);
        (self.repeats, self.work_ms, self.doubt, self.still_samples) = (false, None, None, 0);
        self.ranks.note_progress();
    }

    /// For how long nothing has shown work.
    pub(super) fn still_ms(&self) -> u64 {
        let doubt_ms = self.doubt.as_ref().map_or(0, |(at_ms, _)| *at_ms);
        self.sampled_ms - doubt_ms.max(self.progress_ms())
    }

    pub(super) fn report(&self, watch: &ProgressWatch) -> AttemptProgress {
        let age = |at_ms: u64| self.sampled_ms - at_ms;
        let (doubt_ms, mut doubt) = self
            .doubt
            .clone()
            .max(self.waiting.clone())
            .unwrap_or_default();
        let mut waiting_ms = 0;
        if self.still_samples >= STILL_SAMPLES {
            // Only time that samples have covered counts towards a proof. If that is the smaller
            // part, the user is told.
            let (unseen_ms, unseen) = self.ranks.unseen().unwrap_or_default();
            waiting_ms = self.still_ms().saturating_sub(unseen_ms);
            if unseen_ms > waiting_ms {
                (waiting_ms, doubt) = (0, unseen);
            }
        }
        let (own_sockets, awaited_sockets) = self.ranks.sockets();
        AttemptProgress {
            uid: watch.uid.clone(),
            watched_ms: self.sampled_ms,
            progress_age_ms: self.progress.map(|(at_ms, _)| age(at_ms)),
            output_age_ms: self.output_ms.map(age),
            signal_age_ms: self.signal_ms.map(age),
            longest_pause_ms: self.pace.longest_pause_ms,
            has_steps: self.pace.has_steps,
            is_computing: self
                .work_ms
                .is_some_and(|at_ms| age(at_ms) < watch.timeout_ms),
            is_interactive: self.is_interactive,
            ranks: Some(RankActivity {
                last_progress: self.progress.map_or("", |(_, cause)| cause).to_owned(),
                still_ms: waiting_ms.min(age(doubt_ms)),
                waiting_ms,
                awaits_peers: self.peers_ms > self.progress_ms()
                    && age(self.peers_ms) <= self.still_ms(),
                own_sockets,
                awaited_sockets,
                doubt,
                has_ranks: self.ranks.ranks().next().is_some(),
                limitation: self
                    .ranks
                    .foreign()
                    .or(self.unreadable.clone())
                    .unwrap_or_default(),
            }),
            ..AttemptProgress::default()
        }
    }
}
