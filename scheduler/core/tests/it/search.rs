//! Searches of jobs, and previews of jobs that do not exist yet.

use std::collections::BTreeSet;

use trainyard_core::filter::{Filter, Kind as FilterKind};
use trainyard_core::{JobsQuery, ListCursor, Samples, Search, SearchOrder, SearchQuery};
use trainyard_proto::v1::{
    AttemptNodePhase, AttemptNodeStatus, Job, JobPreview, JobSpec, ParameterSweep, PrintedMetric,
    SearchJobsResponse, SweepParameter,
};
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{W, World, job, spec, status};

const ANYWHERE: &str = "workspaces/-/experiments/-";

fn filter(text: &str) -> Filter {
    Filter::parse(FilterKind::Job, text).unwrap()
}

fn query(text: &str, order: &str) -> SearchQuery {
    SearchQuery {
        parent: ANYWHERE.to_owned(),
        filter: filter(text),
        row_filter: Filter::default(),
        order: SearchOrder::parse(order).unwrap(),
        folds_arrays: false,
        skip: 0,
        page_size: 100,
    }
}

fn search_as(w: &World, query: SearchQuery, may_read: bool) -> SearchJobsResponse {
    let mut search = Search::new(query, Samples::default(), w.time());
    while search.step(&w.state, |_| may_read, 3) {}
    search.sort();
    search.page(&w.state, "ann")
}

fn ids(w: &World, query: SearchQuery) -> Vec<String> {
    let rows = search_as(w, query, true).rows.into_iter();
    rows.map(|row| row.name.rsplit('/').next().unwrap().to_owned())
        .collect()
}

pub(crate) fn array(w: &mut World, id: &str, values: Vec<String>) {
    w.ok(Kind::CreateJobArray(store::CreateJobArray {
        job: Some(Job {
            name: job(id),
            uid: "00000000-0000-4000-8000-000000000000".into(),
            user: "ann".into(),
            spec: Some(spec(1)),
            ..Job::default()
        }),
        sweep: Some(ParameterSweep {
            parameters: vec![SweepParameter {
                name: "LR".into(),
                values,
                ..SweepParameter::default()
            }],
            ..ParameterSweep::default()
        }),
        ..store::CreateJobArray::default()
    }));
}

/// Three finished jobs that printed losses, a cancelled job, and an array of 12 of which one job
/// runs.
fn site() -> World {
    let mut w = World::new(1, 2);
    w.rise();
    for (id, loss, code) in [("Good", 0.1, 0), ("nan", f64::NAN, 0), ("bad", 2.0, 3)] {
        w.submit(id, 1);
        w.plan();
        let metric = PrintedMetric {
            name: "Train/Loss".into(),
            last: if loss.is_nan() { f64::INFINITY } else { loss },
            last_is_nan: loss.is_nan(),
            lowest: loss.min(9.0),
            highest: loss.min(9.0),
            ..PrintedMetric::default()
        };
        for phase in [AttemptNodePhase::Exited, AttemptNodePhase::Cleaned] {
            let status = AttemptNodeStatus {
                metrics: vec![metric.clone()],
                exit_code: Some(code),
                ..status(phase)
            };
            w.report_status("n1", id, status);
        }
    }
    w.submit("gone", 1);
    w.terminate("gone");
    array(
        &mut w,
        "lr",
        (0..12).map(|n| (20 - n).to_string()).collect(),
    );
    w.plan();
    w
}

#[test]
fn a_search_finds_the_same_jobs_as_a_list() {
    // A list reads the digests that a search has left, so it gets a state of its own.
    let (w, unsearched) = (site(), site());
    for (text, jobs) in [
        ("", 16),
        ("name ~ good", 1),
        ("name ~ LR-1*", 3),
        ("path ~ w/*/?a?", 2),
        ("state = failed", 1),
        ("state = cancelled", 1),
        ("state != held AND state != idle AND state = queued", 11),
        ("exit_code = 3", 1),
        (
            "user = ann AND cluster = c AND priority = normal AND node_count = 1",
            12,
        ),
        (
            "array != x AND tool_type = custom AND creation_time > 1970-01-01T00:00:00Z",
            16,
        ),
        ("blamed_node != n9 AND name : a", 2),
    ] {
        let list = JobsQuery {
            parent: ANYWHERE.to_owned(),
            filter: filter(text),
            ..JobsQuery::default()
        };
        let list = |w: &World| {
            w.state
                .list_jobs(&list, &ListCursor::default(), 100, 100)
                .items
        };
        let listed = list(&unsearched);
        assert_eq!(list(&w), listed, "{text}");
        let listed: BTreeSet<String> = listed.into_iter().map(|job| job.name).collect();
        let found = search_as(&w, query(text, ""), true).rows;
        assert_eq!(
            found
                .into_iter()
                .map(|row| row.name)
                .collect::<BTreeSet<_>>(),
            listed,
            "{text}"
        );
        assert_eq!(listed.len(), jobs, "{text}");
    }
    let unreadable = search_as(&w, query("", ""), false);
    assert!(unreadable.rows.is_empty() && unreadable.counts.is_empty());
}

#[test]
fn rows_are_sorted_over_all_jobs_and_missing_values_come_last() {
    let w = site();
    let page = |text, order, skip, page_size| {
        ids(
            &w,
            SearchQuery {
                skip,
                page_size,
                ..query(text, order)
            },
        )
    };
    assert_eq!(page("", "loss", 0, 2), ["Good", "bad"]);
    assert_eq!(page("", "loss desc", 0, 2), ["bad", "Good"]);
    assert_eq!(page("name : lr", "name", 9, 9), ["lr-9", "lr-10", "lr-11"]);
    assert_eq!(page("", "parameter.LR", 0, 2), ["lr-11", "lr-10"]);
    assert_eq!(page("", "state", 0, 1), ["lr-0"]);
    assert_eq!(page("", "creation_time", 1, 2), ["nan", "bad"]);
    assert!(page("", "", 99, 9).is_empty());
    assert!(SearchOrder::parse("colour").is_err());
}

#[test]
fn a_page_is_right_when_surplus_rows_were_dropped_on_the_way() {
    let mut w = World::new(0, 0);
    array(
        &mut w,
        "lr",
        (0..5_000).map(|n| (n * 7 % 5_000).to_string()).collect(),
    );
    let query = SearchQuery {
        skip: 1,
        page_size: 2,
        ..query("", "parameter.LR desc")
    };
    let rows = search_as(&w, query, true).rows;
    let values: Vec<&str> = rows
        .iter()
        .map(|row| row.parameters[0].value.as_str())
        .collect();
    assert_eq!(values, ["4998", "4997"]);
}

#[test]
fn an_array_is_one_row_with_the_counts_of_all_its_jobs() {
    let w = site();
    let folded = |text| SearchQuery {
        folds_arrays: true,
        ..query(text, "")
    };
    let found = search_as(
        &w,
        SearchQuery {
            row_filter: filter("state = queued"),
            ..folded("")
        },
        true,
    );
    assert_eq!(
        (found.total_rows, found.total_jobs, found.own_jobs),
        (1, 11, 11)
    );
    assert_eq!(
        format!("{:?}", found.counts),
        r#"{"cancelled": 1, "failed": 1, "queued": 11, "running": 1, "succeeded": 2}"#
    );
    let row = &found.rows[0];
    assert_eq!((row.jobs, row.state.as_str()), (11, "queued"));
    assert_eq!(
        format!("{:?}", row.array_counts),
        r#"{"queued": 11, "running": 1}"#
    );
    let single = &search_as(&w, folded("name = lr-0"), true).rows[0];
    assert_eq!(
        (single.jobs, single.gpus, &single.nodes[..]),
        (1, Some(2), &["nodes/n1".to_owned()][..])
    );
}

#[test]
fn a_retried_job_is_not_found_by_its_old_state() {
    let mut w = site();
    assert_eq!(ids(&w, query("exit_code = 3", "")), ["bad"]);
    let bad = store::JobReference {
        name: job("bad"),
        uid: String::new(),
    };
    w.ok(Kind::RetryJob(store::RetryJob { job: Some(bad) }));
    w.terminate("bad");
    assert_eq!(ids(&w, query("state = cancelled", "name")), ["bad", "gone"]);
}

fn preview(w: &World, spec: JobSpec) -> JobPreview {
    let new = Job {
        name: job("new"),
        spec: Some(spec),
        ..Job::default()
    };
    w.state
        .preview(&W.parse().unwrap(), &new, &BTreeSet::new(), &w.time())
        .unwrap()
}

#[test]
fn a_preview_says_what_the_explanation_of_the_submitted_job_says() {
    let mut w = World::new(2, 4);
    let free = preview(&w, spec(2));
    assert!(
        free.starts_now && free.gpus == 8 && free.warnings.is_empty(),
        "{free:?}"
    );
    let large = preview(&w, spec(40));
    assert!(
        !large.starts_now && large.warnings[0].contains("cannot start"),
        "{large:?}"
    );
    w.submit("running", 2);
    w.submit("ahead", 2);
    w.plan();
    let later = preview(&w, spec(2));
    assert!(!later.starts_now && later.jobs_ahead == 1, "{later:?}");
    w.submit("new", 2);
    assert_eq!(
        later.estimated_start.unwrap().time,
        w.explain("new").estimated_start.unwrap().time
    );
}

#[test]
fn a_metric_ranks_in_both_directions_with_diverged_jobs_last() {
    let w = site();
    let first = |order| ids(&w, query("", order))[..3].join(" ");
    assert_eq!(first("metric.Train/Loss"), "Good bad nan");
    assert_eq!(first("metric.train_loss desc"), "bad Good nan");
}
