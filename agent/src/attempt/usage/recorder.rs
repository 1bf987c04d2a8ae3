//! Records the curve of one attempt on this node, and since when each of its GPUs has been idle.
//! Pure: [`super`] takes the samples.
//!
//! A GPU is idle in a sample if its utilisation is 0 %. A GPU without a reading is unknown, and
//! never idle. All times are in seconds from the start of the attempt on this node.

use std::collections::BTreeMap;

use prost::Message as _;
use prost_types::Timestamp;
use serde::{Deserialize, Serialize};
use trainyard_proto::v1::{AttemptNodeUsage, GpuMetrics, UsageCurve, UsagePoint};
use trainyard_shared::job::curve;

/// Longest idle time after the launch that counts as start-up.
const STARTUP_MAX_S: f32 = 600.0;
/// Longest time without a sample after which a GPU that is still idle counts as idle throughout.
const IDLE_GAP_S: f64 = 90.0;
/// The first report, and the longest time between two. Each is an entry in the schedulers' log.
const FIRST_REPORT_S: f64 = 30.0;
const REPORT_MAX_S: f64 = 300.0;
/// Points of all nodes of a large attempt, and least points of one node.
const ATTEMPT_POINTS: usize = 4_096;
const LEAST_POINTS: u32 = 8;
const MIB: f32 = 1_048_576.0;

/// One sample of an attempt.
#[derive(Debug, Clone, Default)]
pub(super) struct Reading {
    /// CPU time since this agent first saw the attempt's processes, including their earlier time.
    pub(super) cpu_ms: u64,
    pub(super) memory_bytes: u64,
    /// The attempt's GPUs whose utilisation is known.
    pub(super) gpus: Vec<GpuMetrics>,
}

/// What a search says about an attempt's checkpoints. A time is 0 if nothing was found.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Saves {
    /// The time of the last checkpoint.
    pub(crate) saved: f64,
    /// The time of the last write that may have been a checkpoint.
    pub(crate) possible: f64,
    /// It may have saved at any time, because the search could not see its files.
    pub(crate) is_unseen: bool,
}

/// See the module. The fields that are not skipped survive a restart of the agent.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Recorder {
    /// When the attempt started, by the boot-time clock.
    pub(super) begun_ns: u64,
    /// Indexes of its GPUs.
    pub(super) gpus: Vec<u32>,
    most_points: u32,
    launched: f64,
    /// The time of the last sample, or of the launch.
    sampled: f64,
    was_busy: bool,
    idle_since: BTreeMap<u32, f64>,
    /// The latest [`Saves::possible`].
    #[serde(default)]
    possible_seconds: u32,
    #[serde(with = "encoded")]
    usage: AttemptNodeUsage,
    /// `None`: unknown since a restart.
    #[serde(skip)]
    pub(super) cpu_ms: Option<u64>,
    /// The last sample, as for one second, and its GPUs.
    #[serde(skip)]
    last: Option<(UsagePoint, Vec<GpuMetrics>)>,
    #[serde(skip)]
    next_report: f64,
}

impl Recorder {
    /// For an attempt with this many nodes that has launched its tasks.
    pub(super) fn new(
        begun_ns: u64,
        start: Timestamp,
        gpus: Vec<u32>,
        nodes: usize,
        now: f64,
    ) -> Self {
        let most_points = u32::try_from(ATTEMPT_POINTS / nodes.max(1)).unwrap_or(0);
        Self {
            begun_ns,
            gpus,
            most_points: most_points.clamp(LEAST_POINTS, curve::MAX_POINTS),
            launched: now,
            sampled: now,
            usage: AttemptNodeUsage {
                start_time: Some(start),
                ..AttemptNodeUsage::default()
            },
            cpu_ms: Some(0),
            next_report: FIRST_REPORT_S,
            ..Self::default()
        }
    }

    /// Whether the attempt has run long enough to be sampled. Shorter attempts record nothing.
    pub(super) fn is_due(&self, now: f64, interval: f64) -> bool {
        now - self.launched >= interval / 2.0 && now > self.sampled
    }

    /// Adds a sample, which stands for the time since the previous one unless samples are missing.
    pub(super) fn add(&mut self, now: f64, interval: f64, reading: Reading) {
        let passed = now - self.sampled;
        let Some(before_ms) = self.cpu_ms.replace(reading.cpu_ms) else {
            // The CPU time since the last sample is unknown, so the time until this one stays a
            // gap.
            self.note_idle(now, passed, reading.gpus);
            self.sampled = now;
            return;
        };
        let count = reading.gpus.len() as f32;
        let idle = reading
            .gpus
            .iter()
            .filter(|it| it.busy_percent == 0)
            .count() as f32;
        let mean = |value: fn(&GpuMetrics) -> f32| {
            (count > 0.0).then(|| reading.gpus.iter().map(value).sum::<f32>() / count)
        };
        let rates = UsagePoint {
            offset_seconds: 0,
            sampled_seconds: 1.0,
            gpu_percent: mean(|it| it.busy_percent.min(100) as f32),
            gpu_memory_mib: mean(|it| it.memory_bytes as f32 / MIB).unwrap_or(0.0),
            cpus: (reading.cpu_ms.saturating_sub(before_ms) as f64 / 1_000.0 / passed) as f32,
            memory_mib: reading.memory_bytes as f32 / MIB,
            measured_gpu_seconds: count,
            idle_gpu_seconds: idle,
        };
        if idle < count && !std::mem::replace(&mut self.was_busy, true) {
            let points = self.usage.curve.iter().flat_map(|it| &it.points);
            let so_far = points.fold(0.0, |sum, it| sum + it.idle_gpu_seconds);
            self.usage.startup_gpu_seconds = so_far.min(STARTUP_MAX_S * self.gpus.len() as f32);
        }
        let is_late = passed > 2.0 * interval + 10.0;
        let from = if is_late {
            now - interval
        } else {
            self.sampled
        };
        self.extend(from, now, interval, &rates);
        let gpus = self.note_idle(now, passed, reading.gpus);
        self.last = Some((rates, gpus));
    }

    /// Lets the last sample stand for the time until the tasks exited, up to one interval. No
    /// sample follows.
    pub(super) fn finish(&mut self, now: f64, interval: f64) {
        if let Some((rates, _)) = self.last.take() {
            let to = now.min(self.sampled + interval);
            self.extend(self.sampled, to, interval, &rates);
        }
    }

    /// Notes only which GPUs are idle, because the curve has ended.
    pub(super) fn add_after_exit(&mut self, now: f64, gpus: Vec<GpuMetrics>) {
        self.note_idle(now, now - self.sampled, gpus);
        self.sampled = now;
    }

    fn extend(&mut self, from: f64, to: f64, interval: f64, rates: &UsagePoint) {
        let seconds = (to - from) as f32;
        let sample = UsagePoint {
            sampled_seconds: seconds,
            measured_gpu_seconds: rates.measured_gpu_seconds * seconds,
            idle_gpu_seconds: rates.idle_gpu_seconds * seconds,
            ..*rates
        };
        let curve = self.usage.curve.get_or_insert_with(|| UsageCurve {
            step_seconds: interval as u32,
            ..UsageCurve::default()
        });
        curve::add(curve, from, to, &sample, self.most_points);
        self.sampled = self.sampled.max(to);
    }

    /// Returns the GPUs with their idle times.
    fn note_idle(&mut self, now: f64, passed: f64, mut gpus: Vec<GpuMetrics>) -> Vec<GpuMetrics> {
        let before = std::mem::take(&mut self.idle_since);
        for gpu in gpus.iter_mut().filter(|gpu| gpu.busy_percent == 0) {
            let since = before.get(&gpu.index).filter(|_| passed <= IDLE_GAP_S);
            let since = since.copied().unwrap_or(now);
            gpu.idle_seconds = (now - since) as u64;
            self.idle_since.insert(gpu.index, since);
        }
        gpus
    }

    /// For how long all GPUs were seen idle. `None` if one is busy or unknown, or the last sample
    /// is too old.
    pub(super) fn idle_for(&self, now: f64) -> Option<f64> {
        let mut gpus = self.gpus.iter().map(|gpu| self.idle_since.get(gpu));
        let since = gpus.try_fold(0.0, |latest, since| Some(since?.max(latest)))?;
        let is_known = !self.gpus.is_empty() && now - self.sampled <= IDLE_GAP_S;
        is_known.then(|| (self.sampled - since).max(0.0))
    }

    /// How many GPUs were seen idle for this long. 0 if the last sample is too old.
    pub(super) fn idle_count(&self, now: f64, seconds: f64) -> u32 {
        let since = self.idle_since.values();
        let idle = since
            .filter(|since| self.sampled - **since >= seconds && now - self.sampled <= IDLE_GAP_S);
        u32::try_from(idle.count()).unwrap_or(u32::MAX)
    }

    /// The GPUs that are idle count as idle since the last sample.
    pub(super) fn restart_idle_time(&mut self) {
        for since in self.idle_since.values_mut() {
            *since = self.sampled;
        }
    }

    /// Notes the result of a search. A change is reported with the next sample. Files from before
    /// the launch are no checkpoints.
    pub(super) fn set_saves(&mut self, saves: Saves, now: f64) {
        let seconds = |at: f64| {
            Some(at.min(now))
                .filter(|at| *at > self.launched)
                .map_or(0, |at| at.round() as u32)
        };
        let saved = seconds(saves.saved).max(self.usage.checkpoint_seconds);
        self.possible_seconds = seconds(saves.possible).max(self.possible_seconds);
        let possible = if saves.is_unseen {
            u32::MAX
        } else {
            self.possible_seconds
        };
        let usage = &mut self.usage;
        if (saved, possible) != (usage.checkpoint_seconds, usage.possible_checkpoint_seconds) {
            (usage.checkpoint_seconds, usage.possible_checkpoint_seconds) = (saved, possible);
            self.next_report = 0.0;
        }
    }

    /// `None` before the first sample.
    pub(super) fn usage(&self) -> Option<&AttemptNodeUsage> {
        Some(&self.usage).filter(|usage| usage.curve.is_some())
    }

    /// The GPUs in the last sample. `None` once the tasks have exited.
    pub(super) fn last_gpus(&self) -> Option<&[GpuMetrics]> {
        self.last.as_ref().map(|(_, gpus)| gpus.as_slice())
    }

    /// The usage, if a report is due. The time between reports grows with the attempt's age.
    pub(super) fn report(&mut self, now: f64) -> Option<AttemptNodeUsage> {
        let usage = self.usage().filter(|_| now >= self.next_report)?.clone();
        self.next_report = now + now.clamp(FIRST_REPORT_S, REPORT_MAX_S);
        Some(usage)
    }
}

/// Stores the message in the protocol's encoding.
mod encoded {
    use serde::de::Error as _;

    use super::*;

    pub(super) fn serialize<S: serde::Serializer>(
        usage: &AttemptNodeUsage,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.serialize_str(&hex::encode(usage.encode_to_vec()))
    }

    pub(super) fn deserialize<'de, D: serde::Deserializer<'de>>(
        from: D,
    ) -> Result<AttemptNodeUsage, D::Error> {
        let bytes = hex::decode(String::deserialize(from)?).unwrap_or_default();
        let usage = AttemptNodeUsage::decode(bytes.as_slice()).ok();
        usage
            .filter(|it| it.curve.as_ref().is_none_or(curve::is_valid))
            .ok_or_else(|| D::Error::custom("the curve is damaged"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recorder() -> Recorder {
        Recorder::new(0, Timestamp::default(), vec![0, 1], 1, 0.0)
    }

    /// Adds a sample in which one CPU and these GPUs are busy.
    fn sample(recorder: &mut Recorder, now: u32, percents: &[u32]) {
        let gpus = (0..).zip(percents).map(|(index, percent)| GpuMetrics {
            index,
            busy_percent: *percent,
            ..GpuMetrics::default()
        });
        let reading = Reading {
            cpu_ms: u64::from(now) * 1_000,
            memory_bytes: 1 << 30,
            gpus: gpus.collect(),
        };
        recorder.add(now.into(), 10.0, reading);
    }

    #[test]
    fn gpus_are_idle_only_while_all_are_seen_idle() {
        let mut it = recorder();
        sample(&mut it, 10, &[0, 1]);
        assert_eq!(it.idle_for(10.0), None);
        sample(&mut it, 20, &[0, 0]);
        sample(&mut it, 30, &[0, 0]);
        assert_eq!((it.idle_for(35.0), it.idle_for(500.0)), (Some(10.0), None));
        sample(&mut it, 40, &[0]);
        assert_eq!(it.idle_for(40.0), None, "one GPU is unknown");
        sample(&mut it, 50, &[0, 0]);
        sample(&mut it, 500, &[0, 0]);
        assert_eq!(it.idle_for(500.0), Some(0.0), "after a long gap");
    }

    #[test]
    fn idle_time_is_start_up_only_before_the_first_work() {
        let mut it = recorder();
        sample(&mut it, 10, &[0, 0]);
        assert_eq!(it.usage().unwrap().startup_gpu_seconds, 0.0);
        for (now, percent) in [(20, 90), (30, 0), (40, 90)] {
            sample(&mut it, now, &[percent, percent]);
        }
        assert_eq!(it.usage().unwrap().startup_gpu_seconds, 20.0);
    }

    #[test]
    fn a_restart_keeps_the_curve_and_leaves_a_gap() {
        let mut it = recorder();
        sample(&mut it, 10, &[0, 0]);
        let mut it: Recorder = serde_json::from_slice(&serde_json::to_vec(&it).unwrap()).unwrap();
        sample(&mut it, 40, &[0, 0]);
        sample(&mut it, 50, &[0, 0]);
        it.finish(54.0, 10.0);
        assert_eq!(it.idle_for(54.0), Some(44.0));
        let points = it.usage().unwrap().curve.iter().flat_map(|it| &it.points);
        let points = points.map(|it| (it.offset_seconds, it.sampled_seconds, it.cpus));
        let expected = [(0, 10.0, 1.0), (40, 10.0, 1.0), (50, 4.0, 1.0)];
        assert_eq!(points.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn an_hour_takes_few_reports_and_a_short_attempt_none() {
        let mut it = recorder();
        assert!(!it.is_due(4.0, 10.0) && it.report(100.0).is_none());
        let reports = (10..=3_600).step_by(10).filter(|now| {
            sample(&mut it, *now, &[50, 50]);
            it.report((*now).into()).is_some()
        });
        assert_eq!(reports.count(), 15);
        let saves = Saves {
            saved: 3_590.0,
            ..Saves::default()
        };
        it.set_saves(saves, 3_600.0);
        assert_eq!(it.report(3_601.0).unwrap().checkpoint_seconds, 3_590);
    }

    #[test]
    fn doubt_from_a_failed_search_ends_with_the_next_good_one() {
        let mut recorder = recorder();
        for (possible, is_unseen, expected) in
            [(20.0, false, 20), (0.0, true, u32::MAX), (0.0, false, 20)]
        {
            let saves = Saves {
                saved: 0.0,
                possible,
                is_unseen,
            };
            recorder.set_saves(saves, 100.0);
            assert_eq!(recorder.usage.possible_checkpoint_seconds, expected);
        }
    }

    #[test]
    fn each_gpu_counts_as_idle_by_its_own_time() {
        let mut recorder = recorder();
        for (now, percents) in [(10, [0, 90]), (20, [0, 0]), (30, [0, 90])] {
            sample(&mut recorder, now, &percents);
        }
        let counts = [(30.0, 20.0), (30.0, 21.0), (500.0, 20.0)];
        assert_eq!(
            counts.map(|(now, seconds)| recorder.idle_count(now, seconds)),
            [1, 0, 0]
        );
    }
}
