//! Requirements hold wherever nodes are chosen.

use trainyard_core::placement;
use trainyard_proto::v1::blocker::Reason;

use super::*;

/// Cluster `a` with the nodes n1 (T4), n2 (A100) and n3 (A100, label `ib`).
fn mixed(policy: Option<SchedulingPolicy>) -> World {
    let mut w = site();
    node(&mut w, "n1", T4, &[]);
    node(&mut w, "n2", A100, &[]);
    node(&mut w, "n3", A100, &["ib"]);
    cluster(&mut w, "a", fixed(3), policy);
    w
}

fn with_memory(mut spec: JobSpec, gigabytes: u32) -> JobSpec {
    spec.resources_per_node
        .get_or_insert_default()
        .gpu_memory_gb = gigabytes;
    spec
}

fn selecting(models: &[&str], excluded: &[&str]) -> JobSpec {
    let selector = NodeSelector {
        gpu_models: texts(models),
        exclude_nodes: texts(excluded),
        ..NodeSelector::default()
    };
    JobSpec {
        node_selector: Some(Box::new(selector)),
        ..spec("a", 1)
    }
}

fn held(w: &World, id: &str) -> Vec<String> {
    w.state.cluster(&cluster_name(id)).unwrap().nodes
}

#[test]
fn each_kind_of_requirement_chooses_the_node_also_at_creation() {
    for (wanted, expected) in [
        (with_memory(spec("a", 1), 40), "n2"),
        (selecting(&["h100", "A100"], &[]), "n2"),
        (labelled(spec("a", 1), "roce|IB"), "n3"),
        (selecting(&[], &["n[1-2]"]), "n3"),
    ] {
        let mut w = mixed(None);
        let create = store::CreateJob {
            job: Some(Job {
                name: world::job("j"),
                spec: Some(wanted.clone()),
                ..Job::default()
            }),
            ..store::CreateJob::default()
        };
        let early = placement::start_with(&w.state, &create, |_| BTreeSet::new(), &w.time());
        assert_eq!(
            early.unwrap().starts[0].nodes[0].node,
            format!("nodes/{expected}")
        );
        submit(&mut w, "j", wanted);
        assert_eq!(w.nodes_of("j"), [expected]);
    }
}

#[test]
fn a_plan_that_names_an_unsuitable_node_is_skipped() {
    let mut w = mixed(None);
    w.try_job("j", labelled(spec("a", 1), "ib"), "").unwrap();
    let plan = placement::plan(&w.state, &w.unresponsive, &w.time());
    assert_eq!(plan.starts.len(), 1);
    node(&mut w, "n3", A100, &[]);
    w.ok(Kind::ApplyPlan(plan));
    assert!(is_queued(&w, "j"));
}

#[test]
fn a_job_waits_for_its_hardware_and_leaves_other_nodes_to_later_jobs() {
    let mut w = mixed(None);
    submit(&mut w, "first", labelled(spec("a", 1), "ib"));
    submit(&mut w, "second", labelled(spec("a", 1), "ib"));
    let summary = w.explain("second").summary;
    assert!(
        summary.contains("0 free, 2 without label ib, 1 busy"),
        "{summary}"
    );
    submit(&mut w, "any", spec("a", 2));
    assert_eq!(w.nodes_of("any"), ["n1", "n2"]);
    finish(&mut w, "first");
    w.plan();
    assert_eq!(w.nodes_of("second"), ["n3"]);
}

#[test]
fn a_job_that_no_node_suits_is_refused_and_blocks_no_one() {
    let strict = SchedulingPolicy {
        order: QueueOrder::Fifo.into(),
        backfill_depth: Some(0),
        ..SchedulingPolicy::default()
    };
    let mut w = mixed(Some(strict));
    let refusal = |spec: &JobSpec, sweep| {
        let found = w.state.unmet_hardware(&W.parse().unwrap(), spec, sweep);
        found.map(|violation| violation.to_string())
    };
    let large = with_memory(labelled(spec("a", 1), "ib"), 80);
    let message = refusal(&large, None).unwrap();
    for part in [
        "resourcesPerNode.gpuMemoryGB: ",
        "at least 80 GB",
        "1 with 2 × Tesla T4 of 16 GB",
        "labels: ib",
    ] {
        assert!(message.contains(part), "{message}");
    }
    assert!(
        refusal(&with_memory(spec("a", 3), 40), None)
            .unwrap()
            .contains("cluster a has 2")
    );
    assert!(
        refusal(&selecting(&[], &["m1"]), None)
            .unwrap()
            .contains("no node is named m1")
    );
    assert_eq!(refusal(&with_memory(spec("c,a", 2), 40), None), None);
    let sweep = ParameterSweep {
        parameters: vec![SweepParameter {
            name: "GPU".to_owned(),
            values: texts(&["t4", "a100", "h100"]),
            ..SweepParameter::default()
        }],
        ..ParameterSweep::default()
    };
    let message = refusal(&selecting(&["$PARAM_GPU"], &[]), Some(&sweep)).unwrap();
    assert!(message.contains("GPU model h100"), "{message}");

    // As if the nodes had changed after the submission.
    submit(&mut w, "large", large);
    submit(&mut w, "later", spec("a", 3));
    assert!(is_queued(&w, "large") && !is_queued(&w, "later"));
    let Some(Reason::NoSuitableNodes(why)) = w.explain("large").blockers.remove(0).reason else {
        panic!("{:?}", w.explain("large"));
    };
    assert_eq!(
        (why.field.as_str(), why.suitable),
        ("resourcesPerNode.gpuMemoryGB", 0)
    );
}

#[test]
fn only_jobs_on_suitable_nodes_are_preempted() {
    let mut w = mixed(preempting());
    submit(&mut w, "old", labelled(spec("a", 1), "ib"));
    w.now += 1_000;
    submit(&mut w, "cheap", spec("a", 1));
    submit(&mut w, "urgent", urgent(labelled(spec("a", 1), "ib")));
    assert!(is_queued(&w, "old") && !is_queued(&w, "cheap"));
    finish(&mut w, "old");
    w.plan();
    assert_eq!(w.nodes_of("urgent"), ["n3"]);
}

#[test]
fn an_elastic_job_takes_only_suitable_nodes_later() {
    let mut w = mixed(None);
    submit(&mut w, "other", labelled(spec("a", 1), "ib"));
    submit(&mut w, "impossible", labelled(spec("a", 1), "none"));
    let elastic = JobSpec {
        custom_toolkit_settings: None,
        torchrun_settings: Some(Box::new(TorchrunSettings {
            rendezvous_backend: "c10d".into(),
            min_nodes: 1,
            ..TorchrunSettings::default()
        })),
        ..with_memory(spec("a", 2), 40)
    };
    submit(&mut w, "j", elastic);
    w.report("n2", "j", AttemptNodePhase::Prepared);
    w.report("n2", "j", AttemptNodePhase::Running);
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n2", ""]);
    finish(&mut w, "other");
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n2", "n3"]);
}

/// An auto-scaling cluster `a`, and a pool of five nodes of which only n5 has the label `ib`.
fn growing(minimum: u32, maximum: u32) -> World {
    let mut w = site();
    for name in ["n1", "n2", "n3", "n4"] {
        node(&mut w, name, T4, &[]);
    }
    node(&mut w, "n5", T4, &["ib"]);
    cluster(&mut w, "a", auto(minimum, maximum), None);
    w
}

#[test]
fn a_cluster_grows_only_by_nodes_that_its_jobs_can_use() {
    let mut w = growing(0, 5);
    submit(&mut w, "impossible", labelled(spec("a", 1), "none"));
    assert!(held(&w, "a").is_empty());
    for id in ["j1", "j2", "j3"] {
        submit(&mut w, id, labelled(spec("a", 1), "ib"));
    }
    assert_eq!(held(&w, "a"), ["nodes/n5"]);
    submit(&mut w, "any", spec("a", 1));
    assert_eq!(held(&w, "a"), ["nodes/n1", "nodes/n5"]);
}

#[test]
fn free_gpus_of_an_unsuitable_node_do_not_keep_a_cluster_from_growing() {
    let mut w = growing(0, 5);
    let mut one = spec("a", 1);
    one.resources_per_node.get_or_insert_default().gpus = Some(1);
    submit(&mut w, "any", one.clone());
    submit(&mut w, "j", labelled(one, "ib"));
    assert_eq!(w.nodes_of("j"), ["n5"]);
}

#[test]
fn a_full_cluster_exchanges_an_idle_node_although_other_jobs_could_use_it() {
    let mut w = growing(1, 1);
    submit(&mut w, "running", spec("a", 1));
    submit(&mut w, "j", labelled(spec("a", 1), "ib"));
    submit(&mut w, "later", spec("a", 1));
    assert_eq!(held(&w, "a"), ["nodes/n1"]);
    finish(&mut w, "running");
    w.plan();
    assert_eq!(w.nodes_of("j"), ["n5"]);
}
