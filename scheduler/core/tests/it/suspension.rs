//! Pauses of the site, and outages that nodes report: what they suspend, and what they do not.

use trainyard_core::levels;
use trainyard_core::{Reply, State, placement};
use trainyard_proto::v1::*;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{World, job, status};

pub(crate) fn pause(w: &mut World, reason: &str) {
    let reason = reason.to_owned();
    let command = levels::command(Kind::PauseSite(PauseSiteRequest { reason }), w.time());
    let caller = store::Caller {
        user: "olga".to_owned(),
        ..store::Caller::default()
    };
    w.log.push(levels::asked_by(caller, command));
    let outcome = w.state.apply(w.log.len() as u64, w.log.last().unwrap());
    outcome.reply.unwrap();
    w.check();
}

pub(crate) fn resume(w: &mut World) -> Reply {
    w.ok(Kind::ResumeSite(ResumeSiteRequest {})).0
}

/// The node's agent reports warnings with these names, and no other condition.
pub(crate) fn report_conditions(w: &mut World, node: &str, names: &[&str]) {
    let node = format!("nodes/{node}");
    let condition = |name: &&str| NodeCondition {
        name: (*name).to_owned(),
        severity: NodeConditionSeverity::Warning.into(),
        ..NodeCondition::default()
    };
    w.ok(Kind::ReportAttempts(store::ReportAttempts {
        session_epoch: w.state.node(&node).unwrap().session_epoch,
        node,
        conditions: names.iter().map(condition).collect(),
        ..store::ReportAttempts::default()
    }));
}

fn site(nodes: u32) -> World {
    let mut w = World::new(nodes, 4);
    w.rise();
    w
}

#[test]
fn no_job_starts_during_a_pause_and_every_explanation_says_why() {
    let mut w = site(1);
    w.submit("j", 1);
    let earlier = placement::plan(&w.state, &w.unresponsive, &w.time());
    pause(&mut w, " new switches ");
    w.ok(Kind::ApplyPlan(earlier));
    w.plan();
    assert_eq!(w.execution("j"), ExecutionState::Queued);
    let summary = w.explain("j").summary;
    assert!(
        summary.starts_with("the site is paused by olga: new switches; "),
        "{summary}"
    );
    let mut rows = [JobSummary {
        name: job("j"),
        state: ExecutionState::Queued.into(),
        ..JobSummary::default()
    }];
    (w.state).explain_summaries(&mut rows, true, &w.unresponsive, &w.time());
    assert_eq!(rows[0].wait_reason(), WaitReason::SitePaused);
    assert_eq!(rows[0].pause, "by olga: new switches");
    let record = w.state.audit_records(0, 100).pop().unwrap();
    assert_eq!((&*record.action, &*record.user), ("PauseSite", "olga"));
    let restored = State::from_snapshot(&w.state.to_snapshot()).unwrap();
    assert_eq!(restored.pause().unwrap().reason, "new switches");

    assert_eq!(
        [resume(&mut w), resume(&mut w)],
        [Reply::Count(1), Reply::Count(0)]
    );
    w.plan();
    assert_eq!(w.execution("j"), ExecutionState::Running);
}

#[test]
fn a_second_pause_replaces_the_reason_and_a_bad_reason_is_refused() {
    let mut w = site(1);
    pause(&mut w, "first");
    let start = w.state.pause().unwrap().start_time;
    w.now += 100;
    pause(&mut w, "second");
    for reason in ["two\nlines".to_owned(), "x".repeat(201)] {
        let command = Kind::PauseSite(PauseSiteRequest { reason });
        assert!(w.apply(command).reply.is_err());
    }
    let pause = w.state.pause().unwrap();
    assert_eq!((&*pause.reason, pause.start_time), ("second", start));
}

#[test]
fn a_pause_suspends_preemption_but_not_the_deadline_of_a_drain() {
    let mut w = site(1);
    let policy = SchedulingPolicy {
        preemption: Some(PreemptionSettings {
            by_priority: true,
            minimum_run_time: Some(prost_types::Duration::default()),
            ..Default::default()
        }),
        ..SchedulingPolicy::default()
    };
    w.ok(Kind::UpdateCluster(store::UpdateCluster {
        cluster: Some(Cluster {
            name: crate::world::C.to_owned(),
            scheduling_policy: Some(policy),
            ..Cluster::default()
        }),
        update_mask: Some(prost_types::FieldMask {
            paths: vec!["scheduling_policy".to_owned()],
        }),
    }));
    w.submit_priority("low", 1, SchedulingPriority::Low);
    w.plan();
    w.report("n1", "low", AttemptNodePhase::Running);
    w.submit_priority("high", 1, SchedulingPriority::High);
    w.now += 1_000;
    let earlier = placement::plan(&w.state, &w.unresponsive, &w.time());
    assert_eq!(earlier.preemptions.len(), 1);
    pause(&mut w, "");
    w.ok(Kind::ApplyPlan(earlier));
    w.plan();
    assert_eq!(w.attempt("low").phase(), AttemptPhase::Run);

    w.ok(Kind::ReserveNode(store::ReserveNode {
        node: "nodes/n1".to_owned(),
        reservation: Some(NodeReservation {
            deadline: Some(w.time()),
            ..NodeReservation::default()
        }),
        clear_deadline: false,
    }));
    w.plan();
    assert_eq!(w.attempt("low").errors[0].code, "NodeReserved");
}

#[test]
fn explain_names_the_node_that_is_still_preparing() {
    let mut w = site(2);
    w.submit("j", 2);
    w.plan();
    w.report("n1", "j", AttemptNodePhase::Prepared);
    w.report("n2", "j", AttemptNodePhase::Preparing);
    let explanation = w.explain("j");
    assert_eq!(explanation.preparing_nodes, ["nodes/n2"]);
    assert_eq!(
        explanation.summary,
        "the job is starting on 2 nodes, and waits for n2 to prepare it"
    );
    w.report("n2", "j", AttemptNodePhase::Prepared);
    assert_eq!(w.explain("j").summary, "the job is running on 2 nodes");
}

/// Fails every attempt on these nodes for want of an answer, and lets the others succeed. The nodes
/// report the outage.
fn run_with_outage(w: &mut World, jobs: &[String], affected: &[&str], seconds: i64) {
    let end = w.now + seconds;
    while w.now < end {
        // Every command advances the clock, but a round takes one second.
        let now = w.now + 1;
        w.plan();
        for id in jobs {
            w.now = now;
            if w.execution(id) != ExecutionState::Running {
                continue;
            }
            let node = w.nodes_of(id).remove(0);
            let is_affected = affected.contains(&&*node);
            let mut ended = status(AttemptNodePhase::Exited);
            ended.exit_code = Some(0);
            if is_affected {
                ended = status(AttemptNodePhase::Failed);
                ended.errors.push(BatchAiError {
                    code: "JobUserError".to_owned(),
                    details: [
                        ("cause", "StorageTimeout"),
                        ("node", &format!("nodes/{node}")),
                    ]
                    .map(|(name, value)| NameValuePair {
                        name: name.to_owned(),
                        value: value.to_owned(),
                    })
                    .into(),
                    ..BatchAiError::default()
                });
            }
            let mut cleaned = ended.clone();
            cleaned.set_phase(AttemptNodePhase::Cleaned);
            for status in [ended, cleaned] {
                let name = format!("nodes/{node}");
                let known = w.state.node(&name).unwrap();
                let mut conditions = known.conditions;
                conditions.retain(|condition| condition.name == "UserLookupFails");
                w.ok(Kind::ReportAttempts(store::ReportAttempts {
                    node: name,
                    session_epoch: known.session_epoch,
                    attempts: vec![w.observed(id, status)],
                    conditions,
                    ..store::ReportAttempts::default()
                }));
            }
        }
        w.now = now;
    }
}

/// The nodes that were quarantined at any time, after 64 jobs have run through an outage on some
/// nodes of four.
fn quarantined_by_outage(affected: &[&str]) -> Vec<String> {
    let mut w = site(4);
    let mut jobs = Vec::new();
    for node in affected {
        report_conditions(&mut w, node, &["UserLookupFails"]);
    }
    let mut quarantined = std::collections::BTreeSet::new();
    for round in 0..60 {
        // A quarantine needs a failure after the first success elsewhere.
        for index in (0..32).filter(|_| round == 0 || round == 20) {
            let id = format!("j{round}-{index}");
            w.submit_gpus(&id, 1, 1);
            jobs.push(id);
        }
        let affected = if round < 30 { affected } else { &[] };
        if round == 30 {
            for node in ["n1", "n2", "n3", "n4"] {
                report_conditions(&mut w, node, &[]);
            }
        }
        run_with_outage(&mut w, &jobs, affected, 5);
        let nodes = w.state.nodes("", usize::MAX).into_iter();
        quarantined.extend(
            nodes
                .filter(|node| node.quarantine.is_some())
                .map(|node| node.name),
        );
    }
    for id in &jobs {
        assert_eq!(
            (w.execution(id), w.job(id).retry_count),
            (ExecutionState::Succeeded, 0)
        );
    }
    quarantined.into_iter().collect()
}

#[test]
fn an_outage_on_several_nodes_quarantines_none_and_costs_no_retry() {
    assert!(quarantined_by_outage(&["n1", "n2", "n3", "n4"]).is_empty());
    assert!(quarantined_by_outage(&["n1", "n2"]).is_empty());
    assert_eq!(quarantined_by_outage(&["n1"]), ["nodes/n1"]);
}

#[test]
fn the_last_node_to_recover_from_an_outage_is_quarantined_only_if_it_takes_minutes() {
    for (later_s, expected) in [(3, false), (40, false), (150, true)] {
        let mut w = site(2);
        let jobs: Vec<String> = (0..32).map(|index| format!("j{index}")).collect();
        for id in &jobs {
            w.submit_gpus(id, 1, 1);
        }
        for node in ["n1", "n2"] {
            report_conditions(&mut w, node, &["UserLookupFails"]);
        }
        run_with_outage(&mut w, &jobs, &["n1", "n2"], 20);
        report_conditions(&mut w, "n1", &[]);
        run_with_outage(&mut w, &jobs, &["n2"], later_s);
        report_conditions(&mut w, "n2", &[]);
        w.plan();
        let quarantine = w.state.node("nodes/n2").unwrap().quarantine;
        assert_eq!(quarantine.is_some(), expected, "{later_s} s later");
    }
}
