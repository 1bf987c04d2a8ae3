//! Combines what the nodes report of an attempt: for how long the whole job has been quiet, and
//! whether its hang is proven.

use std::collections::BTreeSet;

use trainyard_proto::v1::{AttemptProgress, RankActivity};

/// A stall is reported after this multiple of the longest earlier pause.
const WARNING_PACE: u64 = 3;
/// The timeout is at least this multiple of the longest earlier pause, up to [`LONGEST_TIMEOUT`]
/// times its setting.
const TIMEOUT_PACE: u64 = 2;
const LONGEST_TIMEOUT: u64 = 3;
/// A job that is probably working, as in one long computation, is reported after this multiple of
/// the time.
const PATIENCE: u64 = 4;

/// The progress of all nodes together.
#[derive(Debug)]
pub(super) struct Progress<'a> {
    /// Time since any node saw progress, and what that was.
    pub(super) last: Option<(u64, &'a str)>,
    /// Time for which all nodes have been watching without seeing progress.
    pub(super) quiet_ms: u64,
    /// Time for which the job has certainly not advanced.
    pub(super) proven_ms: u64,
    pub(super) longest_pause_ms: u64,
    /// Whether the job's own signal has replaced all other evidence.
    pub(super) has_signal: bool,
    is_cautious: bool,
    /// A rank waits in a collective or for a GPU, so a wait for something outside holds up the job.
    awaits_peers: bool,
    /// A thread waits on a connection that leaves the job.
    awaits_server: bool,
    reports: &'a [AttemptProgress],
}

/// The times without progress at which something happens to an attempt.
#[derive(Debug, Clone, Copy)]
pub(super) struct Limits {
    /// Progress that is more recent than this ends a stall.
    pub(super) recent_ms: u64,
    pub(super) warning_ms: u64,
    pub(super) timeout_ms: Option<u64>,
}

impl<'a> Progress<'a> {
    /// `is_cautious`: a missing signal proves no hang, and neither does a wait for something
    /// outside, whatever the other ranks do.
    pub(super) fn of(reports: &'a [AttemptProgress], is_cautious: bool) -> Self {
        let has_signal = reports.iter().any(|report| report.signal_age_ms.is_some());
        let has_steps = reports.iter().any(|report| report.has_steps);
        let last = |report: &'a AttemptProgress| {
            if has_signal {
                return Some((report.signal_age_ms?, "its progress signal"));
            }
            let cause = report.ranks.as_ref()?.last_progress.as_str();
            Some((report.progress_age_ms?, cause))
        };
        let quiet = |report| last(report).map_or(report.watched_ms, |(age_ms, _)| age_ms);
        let quiet_ms = reports.iter().map(quiet).min().unwrap_or(0);
        // The whole job has paused no longer than any one node. A node that fell silent before the
        // others was in a pause, too.
        let pause =
            |report: &'a AttemptProgress| report.longest_pause_ms.max(quiet(report) - quiet_ms);
        let stepping = reports
            .iter()
            .filter(|report| report.has_steps == has_steps);
        let awaits_peers = !is_cautious && activities(reports).any(|ranks| ranks.awaits_peers);
        let own: BTreeSet<&u64> = activities(reports)
            .flat_map(|ranks| &ranks.own_sockets)
            .collect();
        let mut awaited = activities(reports).flat_map(|ranks| &ranks.awaited_sockets);
        let awaits_server = !awaits_peers && awaited.any(|end| !own.contains(end));
        let still = |report: &AttemptProgress| {
            report
                .ranks
                .as_ref()
                .map_or(0, |ranks| still_ms(ranks, awaits_peers))
        };
        let has_ranks = activities(reports).any(|ranks| ranks.has_ranks);
        let still_ms = reports
            .iter()
            .map(still)
            .min()
            .filter(|_| has_ranks && !awaits_server)
            .unwrap_or(0);
        Self {
            last: reports.iter().filter_map(last).min(),
            quiet_ms,
            proven_ms: match (has_signal, is_cautious) {
                (true, true) => 0,
                (true, false) => quiet_ms,
                (false, _) => still_ms,
            },
            longest_pause_ms: stepping
                .map(pause)
                .min()
                .filter(|_| !has_signal)
                .unwrap_or(0),
            has_signal,
            is_cautious,
            awaits_peers,
            awaits_server,
            reports,
        }
    }

    /// The job's timeout, unless it cannot stop the job.
    pub(super) fn timeout(&self, timeout_ms: Option<u64>) -> Option<u64> {
        timeout_ms.filter(|_| !(self.has_signal && self.is_cautious))
    }

    /// The settings of a job, adjusted to its pace.
    pub(super) fn limits(&self, warning_ms: u64, timeout_ms: Option<u64>) -> Limits {
        let paced = |times: u64| self.longest_pause_ms.saturating_mul(times);
        let timeout_ms = self.timeout(timeout_ms);
        let paced_timeout = timeout_ms.map(|set| {
            paced(TIMEOUT_PACE)
                .min(set.saturating_mul(LONGEST_TIMEOUT))
                .max(set)
        });
        let recent_ms = paced(WARNING_PACE)
            .max(warning_ms)
            .min(paced_timeout.unwrap_or(u64::MAX));
        let is_working = !self.has_signal && self.reports.iter().any(|report| report.is_computing);
        let patient_ms = warning_ms
            .min(timeout_ms.unwrap_or(u64::MAX))
            .saturating_mul(PATIENCE);
        Limits {
            recent_ms,
            warning_ms: if is_working {
                recent_ms.max(patient_ms)
            } else {
                recent_ms
            },
            timeout_ms: paced_timeout,
        }
    }

    /// Why the hang is only suspected. A doubt from the first half of the quiet time is no longer
    /// mentioned.
    pub(super) fn doubt(&self) -> &'a str {
        let of_node = |ranks: &'a RankActivity| {
            let is_recent = still_ms(ranks, self.awaits_peers) < self.quiet_ms / 2;
            Some(ranks.doubt.as_str()).filter(|doubt| !doubt.is_empty() && is_recent)
        };
        let has_ranks = activities(self.reports).any(|ranks| ranks.has_ranks);
        let found = activities(self.reports)
            .find_map(of_node)
            .or(self
                .awaits_server
                .then_some("it waits for a server outside the job"))
            .or((!has_ranks).then_some("no rank was found"));
        found.filter(|_| !self.has_signal).unwrap_or_default()
    }

    /// Why the job is not watched closely.
    pub(super) fn limitation(&self) -> Option<&'a str> {
        activities(self.reports)
            .map(|ranks| ranks.limitation.as_str())
            .find(|limitation| !limitation.is_empty() && !self.has_signal)
    }
}

fn activities(reports: &[AttemptProgress]) -> impl Iterator<Item = &RankActivity> {
    reports.iter().filter_map(|report| report.ranks.as_ref())
}

fn still_ms(ranks: &RankActivity, awaits_peers: bool) -> u64 {
    ranks
        .still_ms
        .max(if awaits_peers { ranks.waiting_ms } else { 0 })
}
