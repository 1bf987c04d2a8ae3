//! Decides which attempts have stalled, from the progress that the leader polls from their nodes.
//!
//! A quiet attempt is only reported. It is stopped if its hang is proven, or if the progress signal
//! that its owner chose is missing for a timeout that someone has set.
//!
//! A job is judged as a whole: progress on any node counts, and there is no verdict unless every
//! node responds. Only monotonic clocks are compared, and only time in which this leader watched
//! the whole job counts. The count starts again after a node was unreachable, after a pause of the
//! site, and after an outage that one of the job's nodes reported. A job of a set stalls only while
//! the other jobs of the set do.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    Attempt, AttemptNodePhase, AttemptPhase, AttemptProgress, BatchAiError, InsideTarget, Job,
    JobProgress, JobStacks, PrintedMetric, ProgressWatch, Stall, StallEvidence,
};
use trainyard_shared::job::accessors::detail;
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::log_metrics::{diverged_loss, is_auxiliary_loss, is_training_loss};
use trainyard_shared::job::stall;
use trainyard_shared::text::{duration, escape};
use trainyard_store::v1::ReportProgress;

use super::progress::Progress;
use super::stall_settings::{POLLS, Settings};
use crate::model::attempt::phase_of;
use crate::model::job::open_attempt;
use crate::model::sets::is_service;
use crate::model::time;
use crate::state::State;

/// For how long a stored loss must not be finite. Nodes store its last value once a minute, which
/// may be that of a skipped batch.
const STORED_NAN_MS: u64 = 150_000;
/// Ranks are sampled after this part of the shorter of the two times, and after this long at the
/// latest.
const SAMPLE_AFTER: (u64, u64) = (5, 60_000);
/// Most bytes of a sentence from a node.
const SENTENCE_BYTES: usize = 300;
/// A poll that is later than this was not just slow: the leader was stopped or cut off, and the job
/// may have waited for it.
const LATE_MS: u64 = 5_000;

/// The nodes of a running attempt.
#[derive(Debug, Clone, PartialEq)]
pub struct RunningAttempt {
    /// The attempt, as agents know it.
    pub target: InsideTarget,
    /// Resource names and agent addresses of the nodes that may run its processes.
    pub nodes: Vec<(String, String)>,
}

/// An attempt to poll, with its settings.
#[derive(Debug, Clone, PartialEq)]
pub struct Watched {
    /// Where it runs.
    pub running: RunningAttempt,
    /// Whether the site was paused, or one of its nodes reported an outage, since the last poll.
    pub is_suspended: bool,
    /// What its nodes need to know.
    pub watch: ProgressWatch,
    epoch: u64,
    stall: Option<Stall>,
    settings: Settings,
    /// A loss among the stored metrics that is not finite. These include TensorBoard scalars, which
    /// polls do not.
    stored_nan: Option<String>,
    /// The keys of the other running jobs of its set, each with whether it is a service.
    peers: Vec<((String, u64), bool)>,
}

/// What the leader must write after a poll.
#[derive(Debug, Clone, PartialEq)]
pub enum Verdict {
    /// Nothing.
    Unchanged,
    /// This command.
    Write(ReportProgress),
    /// The attempt has just stalled: collect the stacks, and write this mark [`with_stacks`].
    Stalled(ReportProgress),
    /// The hang is proven: collect the stacks, and write this mark [`with_stacks`] and then
    /// [`timed_out`].
    TimedOut(ReportProgress),
}

/// The attempts that the leader polls. Each new leader starts with an empty table.
#[derive(Debug, Default)]
pub struct Stalls {
    /// By UUID of the job and epoch of the attempt.
    polls: BTreeMap<(String, u64), Poll>,
}

#[derive(Debug, Clone)]
struct Poll {
    last_ms: u64,
    /// When the attempt was last judged, or first seen.
    judged_ms: u64,
    /// The time without progress that counts towards a stall.
    quiet_ms: u64,
    /// Whether the attempt was suspended at some time since it was last judged.
    was_suspended: bool,
    /// A node that joins or leaves an elastic attempt interrupts the others.
    nodes: usize,
    is_pending: bool,
    has_signal: bool,
    /// Since when a stored loss has not been finite.
    stored_nan_ms: Option<u64>,
    /// The part of `quiet_ms` for which the hang is proven.
    proven_ms: u64,
    /// At the last poll that all nodes answered.
    progress: Option<JobProgress>,
}

impl Stalls {
    /// The attempts to poll now, and when the next is due. Each is returned again only after
    /// [`Stalls::finish`].
    pub fn due(&mut self, state: &State, now_ms: u64) -> (Vec<Watched>, Option<u64>) {
        let (mut polls, mut due, mut next) = (BTreeMap::new(), Vec::new(), None::<u64>);
        for running in state.limited() {
            let (job, attempt) = (running.job, running.attempt);
            if !is_launched(attempt) || job.spec.as_ref().is_some_and(stall::is_interactive) {
                continue;
            }
            let key = (job.uid.clone(), attempt.epoch);
            let nodes = attempt.nodes.iter().map(phase_of).filter(is_active).count();
            let known = self.polls.remove(&key).filter(|poll| poll.nodes == nodes);
            let mut poll = known.unwrap_or(Poll {
                last_ms: now_ms,
                judged_ms: now_ms,
                quiet_ms: 0,
                proven_ms: 0,
                was_suspended: false,
                nodes,
                is_pending: false,
                has_signal: false,
                stored_nan_ms: None,
                progress: None,
            });
            poll.was_suspended |= state.suspension(attempt).is_some();
            let settings = Settings::of(state, job);
            // Multiples of the interval, so that the jobs of a node share one request.
            let interval = settings.interval_ms();
            let at = (poll.last_ms / interval + 1) * interval;
            if !poll.is_pending && at <= now_ms {
                (poll.last_ms, poll.is_pending) = (now_ms, true);
                due.push(watched(state, job, attempt, settings, &poll));
            } else if !poll.is_pending {
                next = Some(next.map_or(at, |next| next.min(at)));
            }
            polls.insert(key, poll);
        }
        self.polls = polls;
        (due, next)
    }

    /// Judges an attempt by the responses of its nodes. `now` is only stored.
    pub fn judge(
        &mut self,
        watched: &Watched,
        reports: &[AttemptProgress],
        now: &Timestamp,
        now_ms: u64,
    ) -> Verdict {
        let (set_quiet_ms, set_proven_ms) = self.of_peers(watched);
        let Some(poll) = self.polls.get_mut(&watched.key()) else {
            return Verdict::Unchanged;
        };
        let passed_ms = now_ms.saturating_sub(std::mem::replace(&mut poll.judged_ms, now_ms));
        if reports.len() < watched.running.nodes.len() {
            poll.quiet_ms = 0;
            return Verdict::Unchanged;
        }
        let progress = Progress::of(reports, watched.settings.is_default);
        (poll.has_signal, poll.progress) = (progress.has_signal, Some(summary(watched, &progress)));
        // A node may know of an outage before the log does, or may only suspect one. That stops the
        // count, and does not restart it.
        let counted_ms = if reports.iter().any(|report| report.has_outage) {
            0
        } else {
            passed_ms.min(watched.settings.interval_ms() + LATE_MS)
        };
        poll.quiet_ms = if std::mem::take(&mut poll.was_suspended) {
            0
        } else {
            progress
                .quiet_ms
                .min(poll.quiet_ms.saturating_add(counted_ms))
        };
        poll.proven_ms = poll.quiet_ms.min(progress.proven_ms);
        let write = |stall, error| ReportProgress {
            job: watched.running.target.job.clone(),
            epoch: watched.epoch,
            stall,
            error,
        };
        poll.stored_nan_ms = watched
            .stored_nan
            .as_ref()
            .map(|_| poll.stored_nan_ms.unwrap_or(now_ms));
        let has_lasted = poll
            .stored_nan_ms
            .is_some_and(|since_ms| now_ms >= since_ms + STORED_NAN_MS);
        if let Some(loss) = nan_loss(watched, reports, has_lasted) {
            return Verdict::Write(write(None, Some(nan_error(loss))));
        }
        let limits = progress.limits(watched.settings.warning_ms, watched.settings.timeout_ms);
        // Polls are not evenly spaced, and one that is a moment early must not cost an interval.
        let early_ms = watched.settings.interval_ms() / POLLS;
        let mut ages = progress
            .last
            .iter()
            .map(|(age_ms, _)| *age_ms)
            .chain([set_quiet_ms]);
        let has_resumed = ages.any(|age_ms| age_ms < limits.recent_ms.saturating_sub(early_ms));
        if has_resumed || !progress.has_signal && reports.iter().any(|report| report.is_interactive)
        {
            return match watched.stall {
                Some(_) => Verdict::Write(write(None, None)),
                None => Verdict::Unchanged,
            };
        }
        let is_proven = limits
            .timeout_ms
            .is_some_and(|timeout_ms| poll.proven_ms.min(set_proven_ms) + early_ms >= timeout_ms);
        let reported_ms = if watched.stall.is_some() {
            limits.recent_ms
        } else {
            limits.warning_ms
        };
        if poll.quiet_ms.min(set_quiet_ms) < reported_ms && !is_proven {
            return Verdict::Unchanged;
        }
        let mut stall = watched.stall.clone().unwrap_or(Stall {
            since: Some(time::before_ms(now, progress.quiet_ms)),
            detection_time: Some(*now),
            longest_pause_seconds: seconds(progress.longest_pause_ms),
            ..Stall::default()
        });
        stall.timeout_seconds = seconds(limits.timeout_ms.unwrap_or(0));
        let evidence = stall.evidence.get_or_insert_with(|| {
            Box::new(StallEvidence {
                last_progress: sentence(progress.last.map_or("", |(_, cause)| cause)),
                ..StallEvidence::default()
            })
        });
        evidence.doubt = sentence(if is_proven { "" } else { progress.doubt() });
        // The mark is written again only if it promises something else, not each time the words of
        // a doubt change.
        let promise = |stall: &Stall| {
            (
                stall.timeout_seconds > 0,
                stall
                    .evidence
                    .iter()
                    .any(|evidence| !evidence.doubt.is_empty()),
            )
        };
        match &watched.stall {
            _ if is_proven => Verdict::TimedOut(write(Some(stall), None)),
            None => Verdict::Stalled(write(Some(stall), None)),
            Some(marked) if promise(marked) != promise(&stall) => {
                Verdict::Write(write(Some(stall), None))
            }
            Some(_) => Verdict::Unchanged,
        }
    }

    /// For how long all other jobs of the attempt's set have been quiet, and proven to hang. A
    /// service that waits for requests never hangs, so it only has to be quiet.
    fn of_peers(&self, watched: &Watched) -> (u64, u64) {
        let times = watched
            .peers
            .iter()
            .map(|(key, is_service)| match self.polls.get(key) {
                Some(poll) if *is_service => (poll.quiet_ms, poll.quiet_ms),
                Some(poll) => (poll.quiet_ms, poll.quiet_ms.min(poll.proven_ms)),
                None => (0, 0),
            });
        times.fold((u64::MAX, u64::MAX), |all, one| {
            (all.0.min(one.0), all.1.min(one.1))
        })
    }

    /// What last counted as progress of a job's running attempt.
    pub fn progress(&self, job: &Job) -> Option<JobProgress> {
        let key = (job.uid.clone(), job.attempts.last()?.epoch);
        self.polls.get(&key)?.progress.clone()
    }

    /// The verdict on this attempt has been carried out.
    pub fn finish(&mut self, watched: &Watched) {
        if let Some(poll) = self.polls.get_mut(&watched.key()) {
            poll.is_pending = false;
        }
    }
}

impl Watched {
    fn key(&self) -> (String, u64) {
        (self.running.target.uid.clone(), self.epoch)
    }
}

impl State {
    /// The nodes of the job's latest attempt that have launched their tasks. A node without tasks
    /// may still run ranks of `mpirun`.
    pub fn running_attempt(&self, job: &Job) -> RunningAttempt {
        let attempt = job.attempts.last();
        let parts = attempt.iter().flat_map(|attempt| &attempt.nodes);
        let active = parts.filter(|part| is_active(&phase_of(part)));
        let nodes = active.filter_map(|part| self.nodes.get(&part.node));
        RunningAttempt {
            target: InsideTarget {
                user: String::new(),
                job: job.name.clone(),
                uid: job.uid.clone(),
                attempt: attempt.map_or(0, |attempt| attempt.number),
            },
            nodes: nodes
                .map(|node| (node.name.clone(), node.agent_address.clone()))
                .collect(),
        }
    }
}

/// A mark that names the ranks that are probably stuck.
pub fn with_stacks(mut mark: ReportProgress, stacks: &JobStacks) -> ReportProgress {
    if let Some(evidence) = mark
        .stall
        .as_mut()
        .and_then(|stall| stall.evidence.as_mut())
    {
        evidence.ranks.clone_from(&stacks.summary);
    }
    mark
}

/// The command that fails an attempt after its `mark`. `is_saved`: the stacks are among its logs.
/// `log`: see [`stall::log_before_stop`].
pub fn timed_out(
    mark: ReportProgress,
    stacks: &JobStacks,
    is_saved: bool,
    log: Option<(String, u64)>,
) -> ReportProgress {
    let stall = mark.stall.clone().unwrap_or_default();
    let timeout = duration::length(stall.timeout_seconds.into());
    let last = match stall.evidence.unwrap_or_default().last_progress.as_str() {
        "" => String::new(),
        cause => format!(" after {cause},"),
    };
    let mut message = format!(
        "The job made no progress for at least {timeout}{last} and was stopped. {}",
        stacks.summary
    );
    let odd = stacks.groups.iter().filter(|group| group.odd);
    let odd: Vec<_> = odd.flat_map(|group| group.ranks.clone()).collect();
    let mut details = Vec::new();
    if !odd.is_empty() {
        let ranks = escape::bounded(&stall::name_ranks(&odd, 8), 500);
        details.push(detail("oddRanks", ranks));
    }
    if let Some(first) = odd
        .first()
        .filter(|first| odd.iter().all(|rank| rank.node == first.node))
    {
        details.push(detail("node", first.node.as_str()));
    }
    if is_saved {
        let file = stall::stacks_file(stacks.attempt);
        message.push_str(&format!(
            " `trainyard job stacks` shows all stacks, which are in {file}."
        ));
        details.push(detail("stacks", file));
    }
    if let Some((file, bytes)) = log {
        details.extend([
            detail(stall::LOG_FILE, file),
            detail(stall::LOG_BYTES, bytes.to_string()),
        ]);
    }
    message.push_str(" If the pause was normal, raise --stall-timeout.");
    let error = BatchAiError {
        code: ErrorCode::JobStalled.into(),
        message,
        details,
    };
    ReportProgress {
        error: Some(error),
        ..mark
    }
}

fn watched(
    state: &State,
    job: &Job,
    attempt: &Attempt,
    settings: Settings,
    poll: &Poll,
) -> Watched {
    let mut statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
    let stored_nan = statuses.find_map(|status| stored_divergence(&status.metrics));
    let own = job
        .spec
        .as_ref()
        .and_then(|spec| spec.constraints.as_deref());
    let sample_after_ms = (settings.shortest_ms / SAMPLE_AFTER.0).clamp(1, SAMPLE_AFTER.1);
    Watched {
        running: state.running_attempt(job),
        is_suspended: poll.was_suspended,
        watch: ProgressWatch {
            uid: job.uid.clone(),
            sample_after_ms: if poll.has_signal { 0 } else { sample_after_ms },
            timeout_ms: settings.timeout_ms.unwrap_or(settings.warning_ms),
            is_single_node: poll.nodes == 1,
            progress_file: own.map(|own| own.progress_file.clone()).unwrap_or_default(),
            progress_pattern: own
                .map(|own| own.progress_pattern.clone())
                .unwrap_or_default(),
        },
        epoch: attempt.epoch,
        stall: attempt.stall.clone(),
        settings,
        stored_nan: stored_nan.map(|metric| metric.name.clone()),
        peers: (state
            .open_jobs_of_set(job)
            .filter(|peer| peer.uid != job.uid))
        .filter_map(|peer| {
            Some((
                (peer.uid.clone(), open_attempt(peer)?.epoch),
                is_service(peer),
            ))
        })
        .collect(),
    }
}

/// A loss that is not finite, unless it may be a placeholder: it never was finite, while another
/// loss is. An auxiliary loss does not count while the training loss is finite.
fn stored_divergence(metrics: &[PrintedMetric]) -> Option<&PrintedMetric> {
    let is_loss = |it: &PrintedMetric| {
        let diverged = PrintedMetric {
            last: f64::INFINITY,
            ..it.clone()
        };
        diverged_loss(&[diverged]).is_some()
    };
    let has_finite = || metrics.iter().any(|it| it.last.is_finite() && is_loss(it));
    let still_trains = metrics
        .iter()
        .any(|metric| metric.last.is_normal() && is_training_loss(&metric.name) && is_loss(metric));
    let diverged = metrics.chunks(1).filter_map(diverged_loss);
    let mut diverged = diverged.filter(|loss| !(still_trains && is_auxiliary_loss(&loss.name)));
    diverged.find(|it| it.lowest.is_finite() || it.last_is_nan && !has_finite())
}

fn is_active(phase: &AttemptNodePhase) -> bool {
    matches!(phase, AttemptNodePhase::Running | AttemptNodePhase::Exited)
}

/// Whether tasks are running, and no node is still starting.
fn is_launched(attempt: &Attempt) -> bool {
    let phases = || attempt.nodes.iter().map(phase_of);
    attempt.phase() == AttemptPhase::Run
        && phases().any(|phase| phase == AttemptNodePhase::Running)
        && phases().all(|phase| is_active(&phase) || phase == AttemptNodePhase::Lost)
}

fn summary(watched: &Watched, progress: &Progress<'_>) -> JobProgress {
    let (age_ms, cause) = progress.last.unwrap_or_default();
    let wants_signal =
        !watched.watch.progress_file.is_empty() || !watched.watch.progress_pattern.is_empty();
    let signal = (wants_signal && !progress.has_signal)
        .then(|| "its progress signal has not been seen yet".to_owned());
    let limitation = progress
        .limitation()
        .map(|why| format!("not watched closely, because {}", sentence(why)));
    let timeout_ms = progress.timeout(watched.settings.timeout_ms);
    JobProgress {
        cause: sentence(cause),
        age_seconds: seconds(age_ms),
        stall_timeout_seconds: seconds(timeout_ms.unwrap_or(0)),
        limitation: signal
            .into_iter()
            .chain(limitation)
            .collect::<Vec<_>>()
            .join("; "),
    }
}

fn sentence(from_node: &str) -> String {
    escape::bounded(from_node, SENTENCE_BYTES)
}

/// `has_lasted`: see [`STORED_NAN_MS`].
fn nan_loss<'a>(
    watched: &'a Watched,
    reports: &'a [AttemptProgress],
    has_lasted: bool,
) -> Option<&'a str> {
    let mut printed = reports.iter().map(|it| it.nan_loss.as_str());
    let stored = watched.stored_nan.as_deref();
    let stored = stored.filter(|_| has_lasted && !reports.iter().any(|it| it.has_loss));
    let found = printed.find(|name| !name.is_empty()).or(stored);
    found.filter(|_| watched.settings.fails_on_nan)
}

fn nan_error(loss: &str) -> BatchAiError {
    let loss = escape::bounded(loss, 100);
    BatchAiError {
        code: ErrorCode::LossIsNaN.into(),
        message: format!(
            "The metric {loss} is NaN or infinite, so the job was stopped; check the learning rate and the data, and resume from an \
             earlier checkpoint."
        ),
        details: vec![detail("metric", loss)],
    }
}

fn seconds(ms: u64) -> u32 {
    u32::try_from(ms / 1_000).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_placeholder_is_no_divergence() {
        let metric = |name: &str, lowest: f64, last: f64| PrintedMetric {
            name: name.to_owned(),
            lowest,
            last,
            last_is_nan: !last.is_finite(),
            ..PrintedMetric::default()
        };
        let (never, finite) = (f64::INFINITY, metric("loss", 0.1, 0.1));
        let placeholder = metric("val_loss", never, never);
        assert!(stored_divergence(&[finite.clone(), placeholder]).is_none());
        assert!(stored_divergence(&[finite.clone(), metric("aux_loss", 0.2, never)]).is_none());
        assert!(stored_divergence(&[finite, metric("val_loss", 0.2, never)]).is_some());
        assert!(stored_divergence(&[metric("loss", never, never)]).is_some());
    }
}
