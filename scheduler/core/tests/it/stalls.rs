//! The leader's verdicts on stalled attempts, and their effect on jobs and nodes.

use AttemptNodePhase::{Cleaned, Prepared, Running};
use prost_types::Duration;
use trainyard_core::stalls::{Stalls, Verdict, timed_out, with_stacks};
use trainyard_proto::v1::*;
use trainyard_store::v1::{ReportProgress, UpdateCluster, command::Kind};

use crate::suspension::{pause, report_conditions, resume};
use crate::world::{self, World};

/// A job `j` on two nodes, and a leader that polls it every second.
struct Site {
    w: World,
    stalls: Stalls,
    now_s: u64,
}

pub(crate) fn timeout(seconds: i64) -> JobConstraints {
    JobConstraints {
        stall_timeout: Some(Duration { seconds, nanos: 0 }),
        max_retry_count: 1,
        ..JobConstraints::default()
    }
}

/// A node whose last step was at that second.
pub(crate) fn stepped(at_s: u64, now_s: u64) -> AttemptProgress {
    AttemptProgress {
        progress_age_ms: Some(now_s.saturating_sub(at_s) * 1_000),
        has_steps: true,
        ..silent(now_s)
    }
}

/// A node whose ranks have stood still for as long as the others allow.
pub(crate) fn silent(now_s: u64) -> AttemptProgress {
    AttemptProgress {
        watched_ms: now_s * 1_000,
        ranks: Some(RankActivity {
            last_progress: "a step".to_owned(),
            still_ms: now_s * 1_000,
            has_ranks: true,
            ..RankActivity::default()
        }),
        ..AttemptProgress::default()
    }
}

/// A node with a rank that runs without visible progress.
fn doubtful(now_s: u64) -> AttemptProgress {
    AttemptProgress {
        ranks: Some(RankActivity {
            doubt: "rank 1 runs".to_owned(),
            limitation: "rank 1 is not a Python program".to_owned(),
            has_ranks: true,
            ..RankActivity::default()
        }),
        ..silent(now_s)
    }
}

impl Site {
    fn new(constraints: JobConstraints) -> Self {
        let mut w = World::new(2, 4);
        w.rise();
        Self::on(w, constraints)
    }

    fn on(mut w: World, constraints: JobConstraints) -> Self {
        let spec = JobSpec {
            constraints: Some(Box::new(constraints)),
            ..world::spec(2)
        };
        w.try_job("j", spec, "").unwrap();
        let mut site = Self {
            w,
            stalls: Stalls::default(),
            now_s: 0,
        };
        site.start();
        site
    }

    fn start(&mut self) {
        self.w.plan();
        self.report(Prepared);
        self.report(Running);
        self.now_s = 0;
        self.stalls.due(&self.w.state, 0);
    }

    fn report(&mut self, phase: AttemptNodePhase) {
        self.w.report("n1", "j", phase);
        self.w.report("n2", "j", phase);
    }

    /// Polls up to that second. Returns the seconds at which a command was written.
    fn run(&mut self, until_s: u64, reports: impl Fn(u64) -> Vec<AttemptProgress>) -> Vec<u64> {
        let mut written = Vec::new();
        while self.now_s < until_s {
            self.now_s += 1;
            let now_ms = self.now_s * 1_000;
            for watched in self.stalls.due(&self.w.state, now_ms).0 {
                let (reports, now) = (reports(self.now_s), self.w.time());
                let verdict = self.stalls.judge(&watched, &reports, &now, now_ms);
                self.stalls.finish(&watched);
                let command = match verdict {
                    Verdict::Unchanged => continue,
                    Verdict::Write(command) => command,
                    Verdict::Stalled(mark) => {
                        let summary = "Probably stuck: rank 1.".to_owned();
                        with_stacks(
                            mark,
                            &JobStacks {
                                summary,
                                ..JobStacks::default()
                            },
                        )
                    }
                    Verdict::TimedOut(mark) => timed_out(mark, &JobStacks::default(), true, None),
                };
                self.w.ok(Kind::ReportProgress(command));
                written.push(self.now_s);
            }
        }
        written
    }
}

#[test]
fn without_a_timeout_a_stall_is_marked_once_and_cleared_once() {
    let mut site = Site::new(JobConstraints::default());
    let written = site.run(9_000, |now| vec![stepped(600, now), silent(now)]);
    assert_eq!(written, [900]);
    assert_eq!(site.w.execution("j"), ExecutionState::Running);
    assert!(site.w.explain("j").summary.contains("has stalled"));
    let restarted = site.run(9_200, |now| vec![silent(now - 9_000); 2]);
    assert!(
        restarted.is_empty(),
        "a restarted agent knows of no progress"
    );
    let written = site.run(9_900, |now| vec![stepped(now, now), silent(now)]);
    assert_eq!(written, [9_210]);
    assert_eq!(site.w.attempt("j").stall, None);
}

#[test]
fn a_stalled_attempt_fails_is_retried_and_blames_no_node() {
    let mut site = Site::new(timeout(10));
    for state in [ExecutionState::Queued, ExecutionState::Failed] {
        if state == ExecutionState::Failed {
            site.start();
        }
        let written = site.run(60, |now| vec![stepped(20, now), silent(now)]);
        assert_eq!(written, [30]);
        site.report(Cleaned);
        assert_eq!(site.w.execution("j"), state);
        assert_eq!(site.w.attempt("j").cause(), FailureCause::Stall);
    }
    assert_eq!(site.w.error_code("j"), "JobStalled");
    assert!(site.w.job("j").avoided_nodes.is_empty());
    assert_eq!(site.w.state.node("nodes/n1").unwrap().faults, 0);
    site.w.check();
}

#[test]
fn a_poll_that_is_a_moment_early_does_not_delay_the_stop() {
    for (last_step, stop) in [(61, 360), (64, 390)] {
        let reports = |now| vec![stepped(last_step, now), silent(now)];
        assert_eq!(Site::new(timeout(300)).run(400, reports), [stop]);
    }
}

#[test]
fn earlier_pauses_extend_the_timeout() {
    let paused = |now| AttemptProgress {
        longest_pause_ms: 8_000,
        ..stepped(20, now)
    };
    assert_eq!(
        Site::new(timeout(10)).run(99, |now| vec![paused(now), silent(now)]),
        [36]
    );
}

#[test]
fn a_doubt_on_any_node_allows_only_a_warning_which_names_the_rank() {
    let mut site = Site::new(timeout(10));
    assert_eq!(
        site.run(999, |now| vec![stepped(5, now), doubtful(now)]),
        [15]
    );
    assert_eq!(site.w.attempt("j").phase(), AttemptPhase::Run);
    let summary = site.w.explain("j").summary;
    let expected = "(last progress: a step); the job keeps running, because a hang is only suspected: rank 1 runs. Probably stuck: rank 1";
    assert!(summary.contains(expected), "{summary}");
    let progress = site.stalls.progress(&site.w.job("j")).unwrap();
    assert_eq!(
        (progress.cause.as_str(), progress.age_seconds),
        ("a step", 994)
    );
    assert_eq!(
        progress.limitation,
        "not watched closely, because rank 1 is not a Python program"
    );

    // The proof takes a whole timeout after the last doubt.
    let settled = |now: u64| AttemptProgress {
        watched_ms: now * 1_000,
        ..silent(now - 999)
    };
    let written = site.run(1_099, |now| {
        vec![
            stepped(5, now),
            AttemptProgress {
                has_steps: false,
                ..settled(now)
            },
        ]
    });
    assert_eq!(written.last(), Some(&1_009));
    assert_ne!(site.w.attempt("j").phase(), AttemptPhase::Run);
}

#[test]
fn a_job_that_is_probably_working_is_reported_later() {
    let working = |now| AttemptProgress {
        is_computing: true,
        ..doubtful(now)
    };
    let mut site = Site::new(timeout(10));
    assert_eq!(
        site.run(999, |now| vec![stepped(5, now), working(now)]),
        [45]
    );
    assert_eq!(site.w.attempt("j").phase(), AttemptPhase::Run);
}

#[test]
fn nodes_without_ranks_prove_nothing() {
    let empty = |now| {
        let mut report = stepped(5, now);
        report.ranks.as_mut().unwrap().has_ranks = false;
        report
    };
    let mut site = Site::new(timeout(10));
    assert_eq!(site.run(99, |now| vec![empty(now), empty(now)]), [15]);
    assert_eq!(site.w.attempt("j").phase(), AttemptPhase::Run);
}

#[test]
fn a_signal_replaces_all_other_evidence_once_it_has_been_seen() {
    let constraints = JobConstraints {
        progress_pattern: "step".to_owned(),
        ..timeout(10)
    };
    let mut site = Site::new(constraints);
    assert!(
        site.run(50, |now| vec![stepped(now, now), doubtful(now)])
            .is_empty()
    );
    let limitation = site.stalls.progress(&site.w.job("j")).unwrap().limitation;
    assert!(limitation.starts_with("its progress signal has not been seen"));
    let signalled = |now: u64| AttemptProgress {
        signal_age_ms: Some(now.saturating_sub(80) * 1_000),
        ..silent(now)
    };
    assert_eq!(
        site.run(200, |now| vec![signalled(now), stepped(now, now)]),
        [90]
    );
    site.report(Cleaned);
    assert_eq!(site.w.attempt("j").cause(), FailureCause::Stall);
}

#[test]
fn time_in_which_a_node_was_unreachable_does_not_count() {
    let written = Site::new(timeout(10)).run(99, |now| match now {
        8..=50 => vec![stepped(5, now)],
        _ => vec![stepped(5, now), silent(now)],
    });
    assert_eq!(written, [60]);
}

/// Reports of a job whose last step was at second 5.
fn stuck(now_s: u64) -> Vec<AttemptProgress> {
    vec![stepped(5, now_s), silent(now_s)]
}

#[test]
fn an_outage_on_any_node_does_not_count_then_or_afterwards() {
    for name in [
        "VolumeFails",
        "JobVolumeFails",
        "StorageHangs",
        "UserLookupFails",
    ] {
        let mut site = Site::new(timeout(10));
        assert!(site.run(12, stuck).is_empty());
        report_conditions(&mut site.w, "n2", &[name]);
        assert!(site.run(500, stuck).is_empty(), "{name}");
        let summary = site.w.explain("j").summary;
        assert!(
            summary.contains(&format!("node n2 reports {name}")),
            "{summary}"
        );
        report_conditions(&mut site.w, "n2", &[]);
        assert_eq!(site.run(600, stuck), [510], "{name}");
    }
}

#[test]
fn other_conditions_do_not_delay_a_stall() {
    let mut site = Site::new(timeout(10));
    report_conditions(&mut site.w, "n2", &["VolumeFull", "ClockOff"]);
    assert_eq!(site.run(99, stuck), [15]);
}

#[test]
fn the_count_stands_still_while_a_node_checks_for_an_outage() {
    let written = Site::new(timeout(10)).run(99, |now| {
        let checking = AttemptProgress {
            has_outage: (8..=50).contains(&now),
            ..silent(now)
        };
        vec![stepped(5, now), checking]
    });
    assert_eq!(written, [58]);
}

#[test]
fn a_pause_does_not_count_and_overrides_an_earlier_verdict() {
    let mut site = Site::new(timeout(10));
    assert!(site.run(12, stuck).is_empty());
    pause(&mut site.w, "");
    assert!(site.run(500, stuck).is_empty());
    let late = ReportProgress {
        job: world::job("j"),
        epoch: site.w.attempt("j").epoch,
        ..ReportProgress::default()
    };
    let late = timed_out(late, &JobStacks::default(), false, None);
    site.w.ok(Kind::ReportProgress(late));
    assert_eq!(site.w.attempt("j").phase(), AttemptPhase::Run);
    resume(&mut site.w);
    assert_eq!(site.run(600, stuck), [510]);
}

#[test]
fn time_in_which_the_leader_stood_still_does_not_count() {
    let mut site = Site::new(timeout(60));
    assert!(site.run(12, stuck).is_empty());
    site.now_s += 7_200;
    // Seven seconds before the gap, and one interval with its tolerance.
    assert_eq!(site.run(9_000, stuck), [7_260]);
}

#[test]
fn a_notebook_never_stalls() {
    let notebook = |now| AttemptProgress {
        is_interactive: true,
        ..silent(now)
    };
    assert!(
        Site::new(timeout(10))
            .run(2_000, |now| vec![notebook(now), silent(now)])
            .is_empty()
    );
}

#[test]
fn a_nan_loss_fails_only_a_job_that_asks_for_it() {
    for fail_on_nan in [false, true] {
        let mut site = Site::new(JobConstraints {
            fail_on_nan,
            ..JobConstraints::default()
        });
        let diverged = |now| AttemptProgress {
            nan_loss: "loss".to_owned(),
            ..stepped(now, now)
        };
        let written = site.run(99, |now| vec![diverged(now), silent(now)]);
        assert_eq!(written.len(), usize::from(fail_on_nan));
        if fail_on_nan {
            site.report(Cleaned);
            assert_eq!(site.w.error_code("j"), "LossIsNaN");
            assert_eq!(site.w.attempt("j").cause(), FailureCause::Nan);
        }
    }
}

#[test]
fn a_nan_in_an_event_file_must_last() {
    let mut site = Site::new(JobConstraints {
        fail_on_nan: true,
        ..JobConstraints::default()
    });
    for (last, until_s, stops) in [
        (f64::INFINITY, 120, 0),
        (0.5, 180, 0),
        (f64::INFINITY, 300, 0),
        (f64::INFINITY, 400, 1),
    ] {
        let metrics = vec![PrintedMetric {
            name: "loss".to_owned(),
            last,
            ..PrintedMetric::default()
        }];
        site.w.report_status(
            "n1",
            "j",
            AttemptNodeStatus {
                metrics,
                ..world::status(Running)
            },
        );
        let written = site.run(until_s, |now| vec![stepped(now, now), silent(now)]);
        assert_eq!(written.len(), stops, "until {until_s}");
    }
}

#[test]
fn a_wait_for_something_outside_is_stopped_only_while_a_rank_waits_for_its_peers() {
    for (polls, socket, awaits_peers, is_stopped) in [
        (true, None, false, false),
        (true, None, true, true),
        (false, Some(1_u64), false, true),
        (false, Some(2), false, false),
        (false, Some(2), true, true),
    ] {
        let mut site = Site::new(timeout(10));
        site.run(60, |now_s| {
            let [mut first, mut second] = [silent(now_s), silent(now_s)];
            let (one, other) = (
                first.ranks.as_mut().unwrap(),
                second.ranks.as_mut().unwrap(),
            );
            one.waiting_ms = if polls {
                std::mem::take(&mut one.still_ms)
            } else {
                one.still_ms
            };
            one.awaited_sockets.extend(socket);
            (other.own_sockets, other.awaits_peers) = (vec![1], awaits_peers);
            vec![first, second]
        });
        let attempt = site.w.attempt("j");
        assert!(attempt.stall.is_some());
        assert_eq!(
            attempt.phase() == AttemptPhase::Stop,
            is_stopped,
            "{polls} {socket:?} {awaits_peers}"
        );
    }
}

fn set_cluster_timeout(seconds: i64) -> Kind {
    Kind::UpdateCluster(UpdateCluster {
        cluster: Some(Cluster {
            name: world::C.into(),
            job_limits: Some(JobLimits {
                stall_timeout: Some(Duration { seconds, nanos: 0 }),
                ..JobLimits::default()
            }),
            ..Cluster::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["job_limits.stall_timeout".into()],
        }),
    })
}

#[test]
fn a_new_cluster_stops_a_proven_hang_after_ten_minutes() {
    let mut site = Site::on(World::newest(2, 4), JobConstraints::default());
    let written = site.run(900, |now| vec![stepped(0, now), silent(now)]);
    assert_eq!(written, [300, 600]);
    assert_eq!(site.w.attempt("j").errors[0].code, "JobStalled");
}

#[test]
fn zero_turns_the_default_timeout_off_for_a_job_or_a_cluster() {
    for is_of_job in [true, false] {
        let mut w = World::newest(2, 4);
        if !is_of_job {
            w.ok(set_cluster_timeout(0));
        }
        let own = is_of_job.then(|| timeout(0));
        let mut site = Site::on(w, own.unwrap_or_default());
        assert_eq!(site.run(9_000, |now| vec![silent(now); 2]), [300]);
        assert_eq!(site.w.execution("j"), ExecutionState::Running);
    }
}

#[test]
fn only_a_timeout_that_is_set_stops_a_wait_outside_or_a_missing_signal() {
    type Change = fn(&mut AttemptProgress, u64);
    let cases: [(Change, &str); 3] = [
        (
            |report, _| {
                let ranks = report.ranks.as_mut().unwrap();
                ranks.waiting_ms = std::mem::take(&mut ranks.still_ms);
                ranks.doubt = "rank 0 may wait for something outside the job".into();
            },
            "outside the job",
        ),
        (
            |report, _| report.ranks.as_mut().unwrap().awaited_sockets = vec![2],
            "a server outside the job",
        ),
        (
            |report, now_s| report.signal_age_ms = Some(now_s * 1_000),
            "has no stall timeout",
        ),
    ];
    for (change, why) in cases {
        let reports = |now_s| {
            let [mut first, mut second] = [silent(now_s), silent(now_s)];
            change(&mut first, now_s);
            second.ranks.as_mut().unwrap().awaits_peers = true;
            vec![first, second]
        };
        let mut site = Site::on(World::newest(2, 4), JobConstraints::default());
        assert_eq!(site.run(9_000, reports), [300], "{why}");
        let summary = site.w.explain("j").summary;
        assert!(summary.contains(why), "{summary}");

        site.w.ok(set_cluster_timeout(600));
        site.run(9_700, reports);
        assert_eq!(site.w.attempt("j").errors[0].code, "JobStalled", "{why}");
    }
}
