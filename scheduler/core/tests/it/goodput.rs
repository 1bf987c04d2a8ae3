//! How GPU-hours are split, from the reports of nodes to usage reports.

use prost_types::Timestamp;
use trainyard_core::{Samples, State, sessions};
use trainyard_proto::v1::AttemptNodePhase::{Cleaned, Running};
use trainyard_proto::v1::{
    AttemptNodeStatus, AttemptNodeUsage, Observed, ReportUsageRequest, Stall, UsageCurve,
    UsageGrouping, UsagePoint,
};
use trainyard_shared::job::goodput::parts;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{self, World};

/// 2026-11-30T23:50:00Z, ten minutes before a new month.
const START: i64 = 1_796_082_600;

fn at(offset: i64) -> Timestamp {
    Timestamp {
        seconds: START + offset,
        nanos: 0,
    }
}

/// A job on one GPU that is allocated at `START`, and launched 100 s later.
fn launched() -> World {
    let mut w = World::new(1, 1);
    w.rise();
    w.now = START - 1;
    w.submit("j", 1);
    w.plan();
    assert_eq!(w.attempt("j").start_time, Some(at(0)));
    w.now = START + 100;
    w.report("n1", "j", Running);
    w
}

/// Steps of 100 s from the launch: `b` is busy, `i` is idle, and `.` has no sample. A first idle
/// step is start-up.
fn running(steps: &str, checkpoint_seconds: u32) -> AttemptNodeStatus {
    let points = (1..).zip(steps.chars()).filter(|(_, step)| *step != '.');
    let points = points.map(|(place, step)| UsagePoint {
        offset_seconds: place * 100,
        sampled_seconds: 100.0,
        gpu_percent: Some(if step == 'i' { 0.0 } else { 90.0 }),
        measured_gpu_seconds: 100.0,
        idle_gpu_seconds: if step == 'i' { 100.0 } else { 0.0 },
        ..UsagePoint::default()
    });
    let usage = AttemptNodeUsage {
        curve: Some(UsageCurve {
            step_seconds: 100,
            points: points.collect(),
            end_seconds: 100.0 * (steps.len() + 1) as f64,
            ..Default::default()
        }),
        startup_gpu_seconds: if steps.starts_with("ib") { 100.0 } else { 0.0 },
        checkpoint_seconds,
        possible_checkpoint_seconds: 0,
        ..Default::default()
    };
    AttemptNodeStatus {
        usage: Some(Box::new(usage)),
        ..world::status(Running)
    }
}

/// The job succeeds 1000 s after its allocation.
fn succeed(w: &mut World, status: AttemptNodeStatus) {
    w.now = START + 999;
    w.exit("n1", "j", 0);
    let status = AttemptNodeStatus {
        phase: Cleaned.into(),
        exit_code: Some(0),
        ..status
    };
    w.report_status("n1", "j", status);
}

/// Rows with productive, idle, start-up, lost, stalled, unmeasured and unknown GPU-seconds.
pub(crate) fn rows(state: &State, by: UsageGrouping) -> Vec<(String, [i64; 7])> {
    let request = ReportUsageRequest {
        group_by: by.into(),
        ..ReportUsageRequest::default()
    };
    let rows = state.report_usage(&request, &at(1_000)).rows.into_iter();
    let rows = rows.map(|row| {
        let parts = parts(&row.goodput.unwrap());
        assert!((parts.iter().sum::<f64>() - row.gpu_hours).abs() < 1e-9);
        (row.name, parts.map(|it| (it * 3_600.0).round() as i64))
    });
    rows.collect()
}

/// The job's split, which the job, the report and a snapshot agree on.
fn split(w: &World) -> [i64; 7] {
    let name = world::job("j");
    let usage = w.state.job_usage(&name, &Samples::default(), &at(1_000));
    let own = parts(&usage.unwrap().goodput.unwrap()).map(|it| (it * 3_600.0).round() as i64);
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    for state in [&w.state, &restored] {
        assert_eq!(rows(state, UsageGrouping::Job), [(name.clone(), own)]);
    }
    own
}

#[test]
fn only_measured_time_is_productive_or_idle() {
    let (mut w, status) = (launched(), running("ibbi..bbb", 0));
    w.report_status("n1", "j", status.clone());
    assert_eq!(split(&w), [500, 100, 200, 0, 0, 200, 0]);
    succeed(&mut w, status);
    assert_eq!(split(&w), [500, 100, 200, 0, 0, 200, 0]);
    let attempt = w.attempt("j");
    assert_eq!(attempt.usage.unwrap().curve.unwrap().points.len(), 7);
    assert_eq!(attempt.nodes[0].status.as_ref().unwrap().usage, None);
}

#[test]
fn an_interrupted_attempt_loses_its_work_since_the_last_checkpoint() {
    for (checkpoint, expected) in [
        (0, [0, 100, 200, 700, 0, 0, 0]),
        (450, [250, 100, 200, 450, 0, 0, 0]),
    ] {
        let mut w = launched();
        w.report_status("n1", "j", running("ibbbib", checkpoint));
        w.now = START + 1_000;
        w.lose("n1");
        assert_eq!(split(&w), expected);
    }
}

#[test]
fn work_that_a_checkpoint_may_have_saved_is_unknown() {
    for (checkpoint, possible, expected) in [
        (0, 450, [0, 100, 200, 450, 0, 0, 250]),
        (450, 300, [250, 100, 200, 450, 0, 0, 0]),
        (450, u32::MAX, [250, 100, 200, 0, 0, 0, 450]),
    ] {
        let mut status = running("ibbbib", checkpoint);
        status.usage.as_mut().unwrap().possible_checkpoint_seconds = possible;
        let mut w = launched();
        w.report_status("n1", "j", status);
        assert_eq!(
            split(&w)[6],
            0,
            "nothing is in doubt before an interruption"
        );
        w.now = START + 1_000;
        w.lose("n1");
        assert_eq!(split(&w), expected);
    }
}

#[test]
fn stalled_time_is_not_productive_even_if_the_job_recovers() {
    let mut w = launched();
    for (now, since) in [(400, Some(300)), (600, None)] {
        w.now = START + now;
        w.ok(Kind::ReportProgress(store::ReportProgress {
            job: world::job("j"),
            epoch: w.attempt("j").epoch,
            stall: since.map(|since| Stall {
                since: Some(at(since)),
                ..Stall::default()
            }),
            ..Default::default()
        }));
    }
    succeed(&mut w, running("bbbibbbbb", 0));
    assert_eq!(split(&w), [600, 100, 100, 0, 200, 0, 0]);
}

#[test]
fn start_up_belongs_to_the_first_month_and_lost_work_to_the_last() {
    let mut w = launched();
    w.report_status("n1", "j", running("bbbbbbbb", 700));
    w.now = START + 1_000;
    w.lose("n1");
    let expected = [
        ("2026-11".to_owned(), [500, 0, 100, 0, 0, 0, 0]),
        ("2026-12".to_owned(), [100, 0, 0, 300, 0, 0, 0]),
    ];
    assert_eq!(rows(&w.state, UsageGrouping::Month), expected);
}

#[test]
fn an_attempt_with_two_models_is_divided_between_them() {
    let mut w = World::new(2, 1);
    w.rise();
    let mut snapshot: store::Snapshot = prost::Message::decode(&*w.state.to_snapshot()).unwrap();
    for (node, model) in snapshot.nodes.iter_mut().zip(["A100", "H100"]) {
        node.inventory.as_mut().unwrap().gpus[0].model = model.into();
    }
    w.state = State::from_snapshot(&prost::Message::encode_to_vec(&snapshot)).unwrap();
    w.now = START - 1;
    w.submit("j", 2);
    w.plan();
    let starting = [0, 0, 1_000, 0, 0, 0, 0];
    let expected = [("A100".to_owned(), starting), ("H100".to_owned(), starting)];
    assert_eq!(rows(&w.state, UsageGrouping::GpuModel), expected);
}

#[test]
fn short_jobs_store_no_usage_and_share_their_gpu_model() {
    let mut w = World::new(1, 1);
    w.rise();
    for id in ["a", "b"] {
        w.submit(id, 1);
        w.plan();
        w.exit("n1", id, 0);
        w.report("n1", id, Cleaned);
        assert_eq!(w.attempt(id).usage, None);
    }
    let snapshot: store::Snapshot = prost::Message::decode(&*w.state.to_snapshot()).unwrap();
    let stored = snapshot.usage.iter();
    let stored = stored.map(|it| (it.goodput.is_some(), it.gpu_models.is_some()));
    assert_eq!(stored.collect::<Vec<_>>(), [(false, true), (false, false)]);
}

#[test]
fn the_log_gets_no_damaged_curve() {
    let (w, good) = (launched(), running("b", 0));
    let mut damaged = good.clone();
    damaged.usage.as_mut().unwrap().startup_gpu_seconds = f32::NAN;
    for (status, is_kept) in [(good, true), (damaged, false)] {
        let mut observed = Observed {
            attempts: vec![w.observed("j", status)],
            ..Observed::default()
        };
        sessions::prepare_report(&mut observed);
        let status = observed.attempts[0].status.as_ref().unwrap();
        assert_eq!(status.usage.is_some(), is_kept);
    }
}
