//! Seeded sites and queues: planning always ends, no job gets an unsuitable node, and every job
//! that was not refused runs.

use fastrand::Rng;
use trainyard_core::placement;

use super::*;

const JOBS: usize = 10;
const LABELS: [&str; 2] = ["x", "y"];

fn random_spec(rng: &mut Rng) -> JobSpec {
    let clusters = rng.choice(["a", "b", "d", "a,b", "b,a", "d,b,a"]).unwrap();
    let mut spec = spec(clusters, rng.u32(1..=2));
    spec.scheduling_priority = rng.i32(1..=3);
    spec.resources_per_node = Some(ResourcesPerNode {
        gpus: rng.bool().then_some(1),
        gpu_memory_gb: if rng.u8(..5) == 0 { 40 } else { 0 },
        ..ResourcesPerNode::default()
    });
    let selector = spec.node_selector.get_or_insert_default();
    match rng.u8(..5) {
        0 => selector.gpu_models = texts(&["t4"]),
        1 | 2 => selector.labels = texts(&[rng.choice(LABELS).unwrap()]),
        3 => selector.exclude_nodes = vec![format!("n{}", rng.u8(..8))],
        _ => spec.node_selector = None,
    }
    spec
}

fn plan_and_check(w: &mut World, seed: u64) {
    for _ in 0..100 {
        let plan = placement::plan(&w.state, &w.unresponsive, &w.time());
        if placement::is_empty(&plan) {
            return;
        }
        let (before, starts) = (allocations(&w.state), plan.starts.clone());
        w.ok(Kind::ApplyPlan(plan));
        assert_eq!(
            check_new_allocations(&w.state, &before),
            Ok(()),
            "seed {seed}"
        );
        for start in starts {
            let job = w.state.job(&start.job).unwrap();
            let first = job.attempts.last().map(|it| &it.nodes[0].node);
            assert_eq!(
                first,
                Some(&start.nodes[0].node),
                "seed {seed}: a start was skipped"
            );
        }
    }
    panic!("seed {seed}: planning does not end");
}

/// Finishes one job that holds nodes, if there is one.
fn finish_one(w: &mut World, rng: &mut Rng) -> bool {
    let mut jobs = all_jobs(&w.state);
    jobs.retain(|job| {
        job.attempts
            .last()
            .is_some_and(|it| it.phase() != AttemptPhase::Ended)
    });
    let chosen = rng.choice(jobs);
    chosen
        .inspect(|job| finish(w, job.name.rsplit('/').next().unwrap()))
        .is_some()
}

#[test]
fn every_accepted_job_runs_and_only_on_suitable_nodes() {
    run_sites(false, false);
}

#[test]
fn every_accepted_gang_runs_on_one_architecture() {
    run_sites(true, false);
}

#[test]
fn every_accepted_gang_runs_in_its_segments() {
    run_sites(false, true);
    run_sites(true, true);
}

fn run_sites(is_mixed: bool, has_racks: bool) {
    // Seed 81 has clusters that each hold a part of a gang.
    for seed in [81]
        .into_iter()
        .chain(0..u64::from(crate::properties::cases()))
    {
        let rng = &mut Rng::with_seed(seed);
        let mut w = site();
        for index in 0..8 {
            let labels: Vec<&str> = LABELS.into_iter().filter(|_| rng.bool()).collect();
            node_of(
                &mut w,
                &format!("n{index}"),
                if is_mixed && rng.bool() {
                    "aarch64"
                } else {
                    ""
                },
                rng.choice([T4, A100]).unwrap(),
                &labels,
            );
            if has_racks {
                set_topology(
                    &mut w,
                    &format!("n{index}"),
                    rng.choice(["", "r", "r/1", "r/1", "s/2", "s/2"]).unwrap(),
                );
            }
        }
        cluster(&mut w, "a", fixed(2), preempting().filter(|_| rng.bool()));
        cluster(&mut w, "b", auto(0, rng.u32(2..5)), None);
        cluster(&mut w, "d", auto(0, 2), preempting().filter(|_| rng.bool()));
        for index in 0..JOBS {
            let mut spec = random_spec(rng);
            if has_racks && rng.bool() {
                (spec.node_count, spec.segment) =
                    rng.choice([(2, 2), (2, 2), (3, 3), (4, 2)]).unwrap();
            }
            if w.state
                .unmet_hardware(&W.parse().unwrap(), &spec, None)
                .is_none()
            {
                w.try_job(&format!("j{index}"), spec, "").unwrap();
            }
            if rng.bool() {
                plan_and_check(&mut w, seed);
            }
            if rng.u8(..4) == 0 {
                finish_one(&mut w, rng);
            }
        }
        let mut idle_rounds = 0;
        while idle_rounds < 3 {
            plan_and_check(&mut w, seed);
            idle_rounds = if finish_one(&mut w, rng) {
                0
            } else {
                idle_rounds + 1
            };
            w.now += if idle_rounds > 0 { 600 } else { 10 };
        }
        for job in all_jobs(&w.state) {
            let why = w.state.explain(&job.name, &w.unresponsive, &w.time());
            assert_eq!(
                job.execution_state(),
                ExecutionState::Succeeded,
                "seed {seed}: {why:?}\n{:?}\n{:?}",
                all_jobs(&w.state)
                    .iter()
                    .filter(|it| it.execution_state() == ExecutionState::Queued)
                    .map(|it| &it.spec)
                    .collect::<Vec<_>>(),
                w.state.nodes("", usize::MAX)
            );
        }
    }
}

#[test]
fn clusters_that_compete_for_two_racks_run_all_jobs_without_a_turn() {
    run_competing_clusters(100, |spec, _| spec.segment = 2);
}

#[test]
fn clusters_that_compete_for_two_labels_run_all_jobs_without_a_turn() {
    run_competing_clusters(32, |spec, rng| {
        spec.node_selector.get_or_insert_default().labels = texts(&[rng.choice(LABELS).unwrap()]);
    });
}

#[test]
fn clusters_that_compete_for_racks_and_gpu_models_run_all_jobs_without_a_turn() {
    run_competing_clusters(32, |spec, rng| {
        if rng.bool() {
            spec.segment = 2;
        } else {
            let model = rng.choice(["t4", "a100"]).unwrap();
            spec.node_selector.get_or_insert_default().gpu_models = texts(&[model]);
        }
    });
}

/// Two auto-scaling clusters share two kinds of nodes. `restrict` ties a gang of two to one kind.
fn run_competing_clusters(seeds: u32, restrict: fn(&mut JobSpec, &mut Rng)) {
    let is_stuck = |&seed: &u64| {
        let rng = &mut Rng::with_seed(seed);
        let (mut w, nodes) = (site(), rng.u32(3..7));
        for index in 0..nodes {
            let name = format!("n{index}");
            let kind = index as usize % 2;
            node(&mut w, &name, [T4, A100][kind], &[LABELS[kind]]);
            set_topology(&mut w, &name, LABELS[kind]);
        }
        for id in ["a", "b"] {
            cluster(&mut w, id, auto(0, nodes), None);
        }
        for index in 0..JOBS {
            let widths = [(1, false), (2, false), (2, true), (nodes, false)];
            let (width, is_restricted) = rng.choice(widths).unwrap();
            let mut spec = spec(rng.choice(["a", "b"]).unwrap(), width);
            if is_restricted {
                restrict(&mut spec, rng);
            }
            if w.state
                .unmet_hardware(&W.parse().unwrap(), &spec, None)
                .is_none()
            {
                w.try_job(&format!("j{index}"), spec, "").unwrap();
            }
            plan_and_check(&mut w, seed);
        }
        (0..2 * JOBS).all(|_| {
            w.now += if finish_one(&mut w, rng) { 10 } else { 600 };
            plan_and_check(&mut w, seed);
            let mut jobs = all_jobs(&w.state).into_iter();
            jobs.any(|job| job.execution_state() == ExecutionState::Queued)
        })
    };
    let seeds = 0..u64::from(crate::properties::cases().max(seeds));
    let stuck: Vec<u64> = seeds.filter(is_stuck).collect();
    assert!(stuck.is_empty(), "seeds {stuck:?}");
}
