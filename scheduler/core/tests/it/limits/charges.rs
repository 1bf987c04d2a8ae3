//! Jobs that block GPUs with their CPUs or memory, and quotas for GPU models. Each cluster of `w`
//! has one node with H100s and one with A10s.

use super::*;

fn per_gpu(site: &mut Site) {
    site.set_limits(JobLimits {
        cpus_per_gpu: 1,
        memory_gb_per_gpu: 8,
        ..JobLimits::default()
    });
}

/// `memory_gb`: `None` for all.
fn taking(gpus: u32, cpus: u32, memory_gb: Option<u32>) -> JobSpec {
    let mut spec = spec("c", 1, Some(gpus));
    let part = spec.resources_per_node.as_mut().unwrap();
    (part.cpus, part.memory_gb, part.all_memory) =
        (cpus, memory_gb.unwrap_or(0), memory_gb.is_none());
    spec
}

fn used(site: &Site, name: &str) -> f64 {
    let usages = site.w.state.usages(world::W, &site.w.time());
    usages
        .iter()
        .find(|it| it.name == name)
        .unwrap()
        .current_value
}

fn h100(gpus: Option<u32>, each_user: Option<u32>) -> Quota {
    let limits = GpuModelLimits {
        gpus,
        each_user,
        ..Default::default()
    };
    Quota {
        gpu_models: [("h100".to_owned(), limits)].into(),
        ..Quota::default()
    }
}

fn only_h100(mut spec: JobSpec) -> JobSpec {
    spec.node_selector.get_or_insert_default().gpu_models = vec!["H100".into()];
    spec
}

fn gpus_on_h100(site: &Site, user: &str) -> usize {
    let running = site.jobs(ExecutionState::Running);
    let own = running
        .iter()
        .filter(|job| job.name.starts_with(world::W) && job.user.starts_with(user));
    let parts = own.flat_map(|job| &job.attempts.last().unwrap().nodes);
    parts
        .filter(|part| part.node.ends_with(['1', '3', '5']))
        .map(|part| part.gpus.len())
        .sum()
}

#[test]
fn a_job_counts_as_its_largest_share_of_the_node() {
    let mut site = Site::new();
    site.submit("before", "ann", taking(1, 8, None)).unwrap();
    assert_eq!(used(&site, "gpus"), 1.0);
    per_gpu(&mut site);
    for (number, (gpus, cpus, memory, charged)) in [
        (1, 0, Some(0), 0),
        (1, 3, Some(31), 0),
        (1, 4, Some(0), 2),
        (1, 5, Some(48), 3),
        (2, 0, Some(47), 0),
        (1, 0, None, 4),
        (0, 4, Some(20), 0),
        (0, 1, None, 4),
    ]
    .into_iter()
    .enumerate()
    {
        let id = format!("j{number}");
        site.submit(&id, "ann", taking(gpus, cpus, memory)).unwrap();
        let job = site.w.job(&id);
        let is_told = site
            .w
            .state
            .warnings(&job)
            .concat()
            .contains(&format!("counts as {charged}"));
        let part = job.spec.unwrap().resources_per_node.unwrap();
        assert_eq!(
            (part.charged_gpus, is_told),
            (charged, charged > 0),
            "{part:?}"
        );
    }
    let earlier = site
        .w
        .job("before")
        .spec
        .unwrap()
        .resources_per_node
        .unwrap();
    assert_eq!(earlier.charged_gpus, 0);
}

#[test]
fn blocked_gpus_count_in_quotas_and_are_not_free() {
    let mut site = Site::new();
    per_gpu(&mut site);
    site.set_quota(
        QUOTAS[0],
        Quota {
            gpus: Some(5),
            ..Quota::default()
        },
    );
    for id in ["first", "second"] {
        site.submit(id, "ann", taking(1, 0, None)).unwrap();
    }
    site.settle();
    assert!(site.runs("first") && !site.runs("second"));
    assert_eq!(used(&site, "gpus"), 4.0);
    let node = site
        .w
        .state
        .node(&site.w.job("first").attempts[0].nodes[0].node)
        .unwrap();
    assert_eq!((node.free_gpus, node.blocked_gpus), (Some(0), 3));
    site.w.now += 3_600;
    site.end(&world::job("first"));
    for site in [&site, &site.copy()] {
        assert!((used(site, "gpuHours") - 4.0).abs() < 0.01);
    }
    site.set_quota(
        QUOTAS[0],
        Quota {
            gpus: Some(2),
            ..Quota::default()
        },
    );
    let remedy = &site.w.explain("second").blockers[0].remedy;
    assert!(
        remedy.contains("request fewer CPUs or less memory"),
        "{remedy}"
    );
}

#[test]
fn fair_share_remembers_blocked_gpus() {
    let mut site = Site::new();
    per_gpu(&mut site);
    site.submit("blocks", "ann", taking(1, 0, None)).unwrap();
    site.submit("uses", "bob", taking(2, 0, Some(0))).unwrap();
    site.settle();
    site.w.now += 3_600;
    for (id, user) in [("ann", "ann"), ("bob", "bob")] {
        site.submit(id, user, spec("c", 2, None)).unwrap();
    }
    site.end(&world::job("blocks"));
    site.end(&world::job("uses"));
    site.settle();
    assert!(site.runs("bob"));
}

#[test]
fn a_job_over_the_quota_of_a_model_uses_other_nodes_or_waits() {
    let mut site = Site::new();
    site.set_quota(QUOTAS[0], h100(Some(2), None));
    site.submit("one", "ann", only_h100(spec("c", 1, Some(1))))
        .unwrap();
    site.submit("two", "ann", only_h100(spec("c", 1, Some(2))))
        .unwrap();
    site.submit("later", "ann", only_h100(spec("c", 1, Some(1))))
        .unwrap();
    site.submit("any", "ann", spec("c", 1, Some(3))).unwrap();
    site.submit("never", "ann", only_h100(spec("c", 1, Some(3))))
        .unwrap();
    site.settle();
    assert!(site.runs("any"));
    assert_eq!(
        (gpus_on_h100(&site, ""), used(&site, "gpus:h100")),
        (1, 1.0)
    );
    let summary = site.w.explain("later").summary;
    assert!(
        summary.contains("limits h100 GPUs to 2: 1 used, 2 reserved"),
        "{summary}"
    );
    let warnings = site.w.state.warnings(&site.w.job("never")).concat();
    assert!(
        warnings.contains("limits h100 GPUs to 2, and the job needs 3"),
        "{warnings}"
    );
    site.end(&world::job("one"));
    site.settle();
    assert!(site.runs("two") && !site.runs("later"));
}

#[test]
fn a_job_for_any_model_is_told_of_the_quota_that_closes_the_free_nodes() {
    let mut site = Site::new();
    site.set_quota(QUOTAS[0], h100(Some(2), None));
    site.submit("one", "ann", only_h100(spec("c", 1, Some(1))))
        .unwrap();
    site.submit("others", "ann", spec("c", 1, Some(4))).unwrap();
    site.settle();
    for id in ["first", "second"] {
        site.submit(id, "ann", spec("c", 1, Some(2))).unwrap();
        site.settle();
        let explanation = site.w.explain(id);
        let text = format!("{explanation:?}");
        assert!(
            explanation.summary.contains("limits h100 GPUs to 2"),
            "{text}"
        );
        assert!(!text.contains("of its user failed"), "{text}");
    }
}

#[test]
fn a_plan_from_before_another_start_does_not_exceed_the_quota_of_a_model() {
    let mut site = Site::new();
    site.set_quota(QUOTAS[0], h100(Some(2), None));
    site.w
        .try_job("first", only_h100(spec("c", 1, Some(2))), "")
        .unwrap();
    let plan = site.next_plan();
    site.w
        .try_job("second", only_h100(spec("d", 1, Some(2))), "")
        .unwrap();
    let mut other = site.copy();
    other.end(&world::job("first"));
    site.w.ok(Kind::ApplyPlan(other.next_plan()));
    site.w.ok(Kind::ApplyPlan(plan));
    assert!(site.runs("second") && !site.runs("first"));
}

#[test]
fn random_jobs_stay_within_the_quotas_of_models_and_all_start() {
    for seed in 0..20 {
        let (mut site, mut random) = (Site::new(), Rng::with_seed(seed));
        let (all, each) = (random.u32(2..8), random.u32(2..6));
        site.set_quota(QUOTAS[0], h100(Some(all), Some(each)));
        for step in 0..120 {
            if step < 60 && random.u8(..3) > 0 {
                let spec = spec(
                    random.choice(["c", "d"]).unwrap(),
                    random.u32(1..=2),
                    Some(random.u32(1..=2)),
                );
                let spec = if spec.node_count == 1 && random.bool() {
                    only_h100(spec)
                } else {
                    spec
                };
                site.submit(&format!("j{step}"), random.choice(USERS).unwrap(), spec)
                    .unwrap();
            } else {
                site.end_any(&mut random);
            }
            site.settle();
            assert!(gpus_on_h100(&site, "") <= all as usize, "seed {seed}");
            for user in USERS {
                assert!(gpus_on_h100(&site, user) <= each as usize, "seed {seed}");
            }
        }
        for job in site.jobs(ExecutionState::Queued) {
            assert!(
                gpus_of(&job) > all.min(each),
                "seed {seed}: {} never started",
                job.name
            );
        }
    }
}

#[test]
fn a_job_that_waits_for_a_model_leaves_the_other_models_to_its_team() {
    let mut site = Site::new();
    site.set_quota(
        QUOTAS[0],
        Quota {
            gpus: Some(4),
            ..h100(Some(2), None)
        },
    );
    site.submit("never", "ann", only_h100(spec("c", 1, Some(4))))
        .unwrap();
    site.submit("other", "bob", spec("c", 1, Some(3))).unwrap();
    site.settle();
    assert!(site.runs("other"));
}

#[test]
fn small_jobs_of_another_cluster_do_not_starve_a_job_that_needs_a_model() {
    let mut site = Site::new();
    site.set_quota(QUOTAS[0], h100(Some(4), None));
    site.submit("runs", "bob", only_h100(spec("c", 1, Some(1))))
        .unwrap();
    site.submit("large", "ann", only_h100(spec("d", 1, Some(4))))
        .unwrap();
    site.submit("small", "bob", only_h100(spec("c", 1, Some(1))))
        .unwrap();
    site.settle();
    assert!(!site.runs("small"));
    site.end(&world::job("runs"));
    site.settle();
    assert!(site.runs("large") && !site.runs("small"));
}

#[test]
fn a_cluster_scales_only_with_the_models_that_its_jobs_may_use() {
    let mut site = Site::new();
    site.set_quota(QUOTAS[0], h100(Some(0), None));
    for cluster in [world::C, "workspaces/w/clusters/d"] {
        site.w.delete(cluster).unwrap();
    }
    site.w.auto_cluster("workspaces/w/clusters/auto");
    site.submit("never", "ann", only_h100(spec("auto", 1, Some(1))))
        .unwrap();
    site.settle();
    let nodes = |site: &Site| {
        site.w
            .state
            .cluster("workspaces/w/clusters/auto")
            .unwrap()
            .nodes
    };
    assert_eq!(nodes(&site), [""; 0]);
    site.submit("any", "ann", spec("auto", 1, Some(1))).unwrap();
    site.settle();
    assert!(
        site.runs("any") && nodes(&site).len() == 1,
        "{:?}",
        nodes(&site)
    );
}
