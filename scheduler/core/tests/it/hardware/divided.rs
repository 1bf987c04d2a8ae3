//! Nodes with MIG instances and replicas.

use trainyard_core::placement;
use trainyard_proto::v1::blocker::Reason;

use super::*;

fn gpu(index: u32, profile: &str, gigabytes: u64, replicas: u32) -> Gpu {
    Gpu {
        index,
        model: format!("A100 {profile}"),
        memory_bytes: gigabytes * 1_000_000_000,
        card: (replicas > 0 || !profile.is_empty()).then_some(index % 1000),
        mig_profile: profile.to_owned(),
        replicas,
        ..Gpu::default()
    }
}

fn register(w: &mut World, name: &str, gpus: Vec<Gpu>) {
    let hello = Hello {
        node: name.to_owned(),
        inventory: Some(Inventory {
            cpus: 8,
            gpus,
            ..Inventory::default()
        }),
        boot_id: "boot".to_owned(),
        node_class: "any".to_owned(),
        ..Hello::default()
    };
    w.ok(Kind::RegisterNode(store::RegisterNode {
        hello: Some(hello),
    }));
}

/// Cluster `a`, which preempts, with one node.
fn with_node(gpus: Vec<Gpu>) -> World {
    let mut w = site();
    register(&mut w, "n1", gpus);
    cluster(&mut w, "a", fixed(1), preempting());
    w
}

fn replicas() -> Vec<Gpu> {
    [0, 1, 1000, 1001, 2000, 2001]
        .map(|index| gpu(index, "", 40, 3))
        .to_vec()
}

fn instances() -> Vec<Gpu> {
    vec![
        gpu(1000, "3g.20gb", 20, 0),
        gpu(9000, "1g.5gb", 5, 0),
        gpu(10_000, "1g.5gb", 5, 0),
    ]
}

fn asking(gpus: u32, gpu_memory_gb: u32) -> JobSpec {
    JobSpec {
        resources_per_node: Some(ResourcesPerNode {
            gpus: Some(gpus),
            gpu_memory_gb,
            ..ResourcesPerNode::default()
        }),
        ..spec("a", 1)
    }
}

/// Submits a job, and returns the GPUs that it gets at once.
fn gets(w: &mut World, id: &str, spec: JobSpec) -> Vec<u32> {
    submit(w, id, spec);
    let mut gpus = if is_queued(w, id) {
        Vec::new()
    } else {
        w.attempt(id).nodes[0].gpus.clone()
    };
    gpus.sort_unstable();
    gpus
}

fn refusal(w: &World, spec: &JobSpec) -> String {
    let unmet = w.state.unmet_hardware(&W.parse().unwrap(), spec, None);
    unmet.map(|it| it.message).unwrap_or_default()
}

#[test]
fn replicas_are_spread_and_a_job_never_gets_one_card_twice() {
    let mut w = with_node(replicas());
    for (id, index) in [
        ("a", 0),
        ("b", 1),
        ("c", 1000),
        ("d", 1001),
        ("e", 2000),
        ("f", 2001),
    ] {
        assert_eq!(gets(&mut w, id, asking(1, 0)), [index]);
    }
    for id in ["b", "d"] {
        finish(&mut w, id);
    }
    assert!(
        gets(&mut w, "two", asking(2, 0)).is_empty(),
        "both free GPUs are card 1"
    );
    let why = w
        .state
        .explain(&world::job("two"), &w.unresponsive, &w.time())
        .unwrap();
    let Some(Reason::NotEnoughNodes(nodes)) = &why.blockers[0].reason else {
        panic!("{why:?}")
    };
    assert_eq!((nodes.too_few_gpus, nodes.avoided), (1, 0), "{why:?}");
    finish(&mut w, "c");
    w.plan();
    let cards: BTreeSet<u32> = w.attempt("two").nodes[0]
        .gpus
        .iter()
        .map(|it| it % 1000)
        .collect();
    assert_eq!(cards, [0, 1].into());
    assert!(refusal(&w, &asking(3, 0)).contains("3 separate GPUs"));
}

#[test]
fn a_plan_with_one_card_twice_is_skipped() {
    let mut w = with_node(replicas());
    w.try_job("two", asking(2, 0), "").unwrap();
    let mut plan = placement::plan(&w.state, &w.unresponsive, &w.time());
    plan.starts[0].nodes[0].gpus = vec![0, 1000];
    w.ok(Kind::ApplyPlan(plan));
    assert!(is_queued(&w, "two"));
}

#[test]
fn a_whole_node_is_each_unsplit_card_once_or_else_all_instances() {
    let mixed = [instances(), vec![gpu(1, "", 40, 0)]].concat();
    for (gpus, expected) in [
        (replicas(), &[0, 1][..]),
        (mixed, &[1]),
        (instances(), &[1000, 9000, 10_000]),
    ] {
        let mut w = with_node(gpus);
        assert_eq!(gets(&mut w, "whole", spec("a", 1)), expected);
        assert!(gets(&mut w, "next", asking(1, 0)).is_empty());
    }
}

#[test]
fn model_and_memory_select_single_instances() {
    let mut w = with_node([instances(), vec![gpu(1, "", 40, 0), gpu(2, "", 40, 0)]].concat());
    let mut by_model = asking(1, 0);
    by_model.node_selector.get_or_insert_default().gpu_models = texts(&["3g.20gb"]);
    assert_eq!(gets(&mut w, "any", asking(1, 0)), [9000], "the smallest");
    assert_eq!(gets(&mut w, "model", by_model.clone()), [1000]);
    assert_eq!(gets(&mut w, "two", asking(2, 0)), [1, 2]);
    assert!(gets(&mut w, "large", asking(1, 10)).is_empty());
    assert_eq!(
        gets(&mut w, "small", asking(1, 5)),
        [10_000],
        "the waiting job blocks nothing"
    );
    finish(&mut w, "model");
    w.plan();
    assert_eq!(w.attempt("large").nodes[0].gpus, [1000]);
    by_model.resources_per_node = asking(1, 30).resources_per_node;
    assert!(refusal(&w, &by_model).contains("both the model and the memory"));
}

#[test]
fn no_job_is_preempted_for_an_instance_that_would_not_do() {
    let mut w = with_node(instances());
    submit(&mut w, "large", urgent(asking(1, 10)));
    for id in ["a", "b"] {
        submit(&mut w, id, asking(1, 0));
    }
    submit(&mut w, "urgent", urgent(asking(1, 10)));
    w.now += 600;
    let plan = placement::plan(&w.state, &w.unresponsive, &w.time());
    assert_eq!(plan.preemptions, []);
}

#[test]
fn a_job_with_several_gpus_needs_a_node_with_whole_cards() {
    let mut w = site();
    register(&mut w, "n1", instances());
    cluster(&mut w, "a", auto(0, 2), None);
    let why = refusal(&w, &asking(2, 0));
    assert!(
        why.contains("2 separate GPUs") && why.contains("1 card offered as"),
        "{why}"
    );
    node(&mut w, "n2", A100, &[]);
    assert_eq!(refusal(&w, &asking(2, 0)), "");
    submit(&mut w, "two", asking(2, 0));
    w.plan();
    assert_eq!(
        w.state.cluster(&cluster_name("a")).unwrap().nodes,
        ["nodes/n2"]
    );
    assert!(!is_queued(&w, "two"));
}

#[test]
fn a_drained_card_is_one_problem_of_its_node() {
    let mut instances = instances();
    for gpu in &mut instances {
        gpu.uuid = format!("MIG-{}", gpu.index);
    }
    let mut replicas = replicas();
    for gpu in &mut replicas {
        gpu.uuid = format!("GPU-{}", gpu.index % 1000);
    }
    for gpus in [instances, replicas] {
        let mut w = with_node(gpus);
        w.ok(Kind::ChangeNodeHardware(store::ChangeNodeHardware {
            name: "nodes/n1".to_owned(),
            action: HardwareAction::DrainGpus.into(),
            gpus: texts(&["0"]),
            reason: String::new(),
        }));
        let node = w.state.node("nodes/n1").unwrap();
        let problems = format!("{:?}", trainyard_shared::health::of_node(&node, &w.time()));
        assert_eq!(
            problems.matches("GPU 0 is drained").count(),
            1,
            "{problems}"
        );
    }
}

#[test]
fn a_card_stays_drained_when_its_instances_change() {
    let named = |gpus: Vec<Gpu>, prefix: &str| -> Vec<Gpu> {
        let name = |gpu: Gpu| Gpu {
            uuid: format!("{prefix}-{}", gpu.index),
            ..gpu
        };
        gpus.into_iter().map(name).collect()
    };
    let mut w = with_node(named(instances(), "MIG-a"));
    w.ok(Kind::ChangeNodeHardware(store::ChangeNodeHardware {
        name: "nodes/n1".to_owned(),
        action: HardwareAction::DrainGpus.into(),
        gpus: texts(&["0"]),
        reason: String::new(),
    }));
    let whole = named(vec![gpu(0, "", 40, 0)], "GPU");
    for gpus in [
        named(instances(), "MIG-b"),
        whole,
        named(instances(), "MIG-c"),
    ] {
        register(&mut w, "n1", gpus);
        let node = w.state.node("nodes/n1").unwrap();
        assert_eq!(node.inventory.unwrap().gpus, []);
    }
}
