//! When the programs of a set are launched, and when their success counts.

use trainyard_proto::v1::*;

use super::{entry, site};
use crate::world::{job, spec, status};

#[test]
fn a_success_counts_only_when_the_set_can_no_longer_undo_it() {
    let mut w = site(3, 1);
    w.submit_set("rl", &[entry("data", 1), entry("trainer", 1).retries(1)]);
    let mut reader = spec(1);
    reader.depends_on.push(JobDependency {
        job: Some(ResourceId {
            id: "rl-data".into(),
        }),
        ..JobDependency::default()
    });
    w.try_job("early", reader.clone(), "early").unwrap();
    w.launch("rl");
    w.finish("rl-data", 0);
    w.try_job("late", reader, "late").unwrap();
    let mut shown = w.job("rl-data");
    w.state.show_job(&mut shown);
    assert_eq!(shown.execution_state(), ExecutionState::Running);
    for id in ["early", "late"] {
        assert_eq!(w.job(id).waiting_for, [job("rl-data")]);
    }
    w.finish("rl-trainer", 0);
    for id in ["early", "late"] {
        assert!(w.job(id).waiting_for.is_empty());
    }
    w.check();
}

#[test]
fn programs_start_when_the_service_accepts_connections() {
    let mut w = site(2, 1);
    for node in ["n1", "n2"] {
        w.upgrade_agent(node);
    }
    let limit = Some(prost_types::Duration {
        seconds: 60,
        nanos: 0,
    });
    let server = entry("server", 1).service();
    let server = server.with(|spec| spec.set_member.as_mut().unwrap().ready_within = limit);
    w.submit_set("rl", &[entry("trainer", 1), server]);
    w.plan();
    for id in ["rl-trainer", "rl-server"] {
        w.report_everywhere(id, AttemptNodePhase::Prepared);
    }
    w.report_everywhere("rl-server", AttemptNodePhase::Running);
    assert_eq!(w.attempt("rl-server").phase(), AttemptPhase::Run);
    assert_eq!(w.attempt("rl-trainer").phase(), AttemptPhase::Prepare);
    assert!(
        w.explain("rl-trainer")
            .summary
            .contains("when rl-server accepts")
    );
    let listening = AttemptNodeStatus {
        is_listening: true,
        ..status(AttemptNodePhase::Running)
    };
    let node = w.nodes_of("rl-server").remove(0);
    w.report_status(&node, "rl-server", listening);
    assert_eq!(w.attempt("rl-trainer").phase(), AttemptPhase::Run);
    w.check();
}
