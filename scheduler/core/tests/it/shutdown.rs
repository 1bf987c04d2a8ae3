//! What agents say beside their attempts: that the host shuts down, and which results they keep.

use trainyard_core::sessions::Session;
use trainyard_proto::v1::*;
use trainyard_store::v1::command::Kind;

use crate::world::{World, job};

fn session(w: &World, node: &str) -> Session {
    Session::new(node, w.state.node(node).unwrap().session_epoch)
}

#[test]
fn the_jobs_of_a_host_that_shuts_down_move_at_once_and_keep_their_retries() {
    let mut w = World::new(2, 4);
    w.rise();
    w.submit("j", 1);
    w.plan();
    let id = w.nodes_of("j").remove(0);
    w.report(&id, "j", AttemptNodePhase::Running);
    let name = format!("nodes/{id}");
    let mut session = session(&w, &name);
    let mut says = |w: &World| {
        session.observed(Observed {
            shut_down: true,
            ..Observed::default()
        });
        session.next_report(&w.state)
    };
    assert!(!w.state.desired(&name).lost);

    let report = says(&w).unwrap();
    // A repeated report must not make the node ready again.
    for _ in 0..2 {
        w.ok(Kind::ReportAttempts(report.clone()));
        let node = w.state.node(&name).unwrap();
        assert_eq!(
            (node.state(), node.state_reason.as_str()),
            (NodeState::Lost, "the host shut down")
        );
    }
    assert_eq!(says(&w), None);
    assert!(w.state.desired(&name).lost);
    w.plan();
    assert_eq!(w.execution("j"), ExecutionState::Running);
    assert_ne!(w.nodes_of("j"), [id]);
    assert_eq!(w.job("j").retry_count, 0);
    w.check();
}

#[test]
fn a_node_learns_which_of_its_kept_results_belong_to_deleted_jobs() {
    let mut w = World::new(1, 4);
    w.submit("j", 1);
    let uid = w.job("j").uid;
    let kept = [("j", uid.as_str()), ("j", "earlier"), ("gone", "gone")];
    let kept = kept.map(|(id, uid)| KeptResults {
        job: job(id),
        uid: uid.to_owned(),
        ..Default::default()
    });
    let mut session = session(&w, "nodes/n1");
    session.next_message(&w.state, 0);
    session.observed(Observed {
        kept: kept.into(),
        ..Observed::default()
    });
    assert_eq!(session.next_report(&w.state), None);
    assert!(session.has_message());
    let Some(scheduler_message::Kind::Desired(desired)) = session.next_message(&w.state, 0).kind
    else {
        panic!("no view");
    };
    assert_eq!(desired.deleted_jobs, ["earlier", "gone"]);
}

#[test]
fn a_shutdown_stops_all_ranks_and_their_exit_is_no_success() {
    let mut w = World::new(2, 4);
    w.rise();
    w.submit("j", 2);
    w.plan();
    for node in ["n1", "n2"] {
        w.report(node, "j", AttemptNodePhase::Running);
    }
    crate::suspension::report_conditions(&mut w, "n2", &["ShuttingDown"]);
    assert_eq!(w.desired_phase("n1", "j"), Some(AttemptPhase::Stop));
    w.exit("n1", "j", 0);
    w.report("n1", "j", AttemptNodePhase::Cleaned);
    w.lose("n2");
    w.plan();
    assert_eq!(
        (w.execution("j"), w.job("j").retry_count),
        (ExecutionState::Queued, 0)
    );
}
