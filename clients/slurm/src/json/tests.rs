use super::*;
use crate::node::Node;
use crate::partitions::tests::site_with_nodes;
use crate::record::{Record, examples};

/// `wanted` has words of the form `POINTER=JSON`.
fn assert_has(document: &Value, wanted: &str) {
    for word in wanted.split_whitespace() {
        let (pointer, value) = word.split_once('=').unwrap();
        let found = document
            .pointer(&format!("/{pointer}"))
            .map(Value::to_string);
        assert_eq!(found.as_deref(), Some(value), "{pointer}");
    }
}

#[test]
fn documents_keep_any_text_and_cannot_control_a_terminal() {
    let record = json!({"name": "\"a\n\u{9b}\u{202e}ü", "state": ["no"], "flags": []});
    let text = |syntax: Syntax, count| -> String {
        syntax
            .document("jobs", vec![record.clone(); count].into_iter(), "site", 7)
            .collect()
    };
    for count in 0..3 {
        let text = text(Syntax::Json, count);
        assert_eq!(escape::lines(&text), text);
        let document: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(document["jobs"], json!(vec![&record; count]));
        assert_has(
            &document,
            r#"meta/slurm/version/minor="11" last_update/number=7 errors=[]"#,
        );
    }
    let wanted = r#"jobs:
  -
    name: "\"a\n\u009b\u202eü"
    state:
      - "no"
    flags: []
last_"#;
    assert!(text(Syntax::Yaml, 1).starts_with(wanted));
    assert!(text(Syntax::Yaml, 0).starts_with("jobs: []\nlast_"));
}

#[test]
fn the_queue_has_running_jobs_and_waiting_arrays() {
    let (listing, viewer) = (examples::listing(), examples::viewer());
    let record = |index: usize| Record::new(&listing.jobs[index], &viewer);
    assert_has(
        &queue::job(&record(1)),
        r#"job_id=10001 job_state=["RUNNING"] user_name="login" user_id=1000 time_limit/number=120 memory_per_node/number=4096
           tres_per_node="gres/gpu:2" job_resources/nodes/allocation/1/name="n1" job_resources/nodes/allocation/1/cpus/count=4
           derived_exit_code/return_code/number=3 standard_output="/home/ann/slurm-10001.out" array_task_id/set=false"#,
    );
    assert_has(
        &queue::job(&record(2)),
        r#"array_task_string="0-2,7%2" state_reason="JobArrayTaskLimit" job_resources=null start_time/number=0 user_id=4294967294"#,
    );
    assert_has(
        &queue::step(&record(1).steps().last().unwrap()),
        r#"id="10001.1" nodes="n1" time/running/number=4800"#,
    );
}

#[test]
fn accounting_has_steps_with_their_results() {
    let (listing, viewer) = (examples::listing(), examples::viewer());
    let job = |index: usize| {
        let record = Record::new(&listing.jobs[index], &viewer);
        accounting::job(&record, record.steps())
    };
    assert_has(
        &job(0),
        r#"state/current=["CANCELLED"] kill_request_user="login" tres/allocated=[] steps=[]"#,
    );
    assert_has(
        &job(1),
        r#"time/elapsed=5400 time/end=0 tres/allocated/3={"type":"gres","name":"gpu","id":1001,"count":4} script=""
           steps/0/step/id="10001.batch" steps/0/tres/requested/max/0/count=2097152 steps/1/exit_code/status=["ERROR"]"#,
    );
    assert_has(
        &exit_code((0, 9)),
        r#"status=["SIGNALED"] return_code/set=false signal/name="KILL""#,
    );
}

#[test]
fn nodes_have_their_state_and_resources() {
    let site = site_with_nodes();
    let (name, partition) = site
        .names()
        .into_iter()
        .find(|(name, _)| name == "gpu")
        .unwrap();
    let drained = Node::all(partition)
        .find(|node| node.status.name == "g12")
        .unwrap();
    assert_has(
        &site::node(drained, &[&name]),
        r#"state=["IDLE","DRAIN"] reason="fans" cpus=8 gres="gpu:a100:4" features=["ib","a100"] free_mem/set=false"#,
    );
}
