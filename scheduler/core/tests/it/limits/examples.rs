//! Each limit in one small situation.

use super::*;

fn gpus(limit: u32) -> Quota {
    Quota {
        gpus: Some(limit),
        ..Quota::default()
    }
}

fn user_gpus(limit: u32) -> UserLimits {
    UserLimits {
        gpus: Some(limit),
        ..UserLimits::default()
    }
}

fn time_of(site: &Site, id: &str) -> Option<i64> {
    Some(
        site.w
            .job(id)
            .spec?
            .constraints?
            .max_wall_clock_time?
            .seconds,
    )
}

#[test]
fn quota_is_kept_across_clusters_until_the_job_has_its_nodes() {
    let mut site = Site::new();
    site.set_quota(QUOTAS[0], gpus(8));
    site.submit("runs", "bob", spec("d", 1, Some(1))).unwrap();
    site.submit("no-gpu", "bob", spec("d", 2, Some(0))).unwrap();
    site.submit("never", "ann", spec("d", 3, None)).unwrap();
    site.submit("gang", "ann", spec("d", 2, None)).unwrap();
    site.submit("small", "bob", spec("c", 1, Some(1))).unwrap();
    site.settle();
    let summary = site.w.explain("small").summary;
    assert!(
        summary.contains("1 used, 8 reserved for workspaces/w/experiments/e/jobs/gang"),
        "{summary}"
    );
    site.end(&world::job("runs"));
    site.settle();
    assert!(!site.runs("gang") && !site.runs("small"));
    site.end(&world::job("no-gpu"));
    site.settle();
    assert!(site.runs("gang") && !site.runs("small"));
}

#[test]
fn whole_nodes_above_a_quota_are_told_to_request_gpus() {
    let mut site = Site::new();
    site.set_quota(QUOTAS[0], gpus(1));
    site.submit("whole", "ann", spec("d", 1, None)).unwrap();
    site.submit("part", "ann", spec("d", 1, Some(2))).unwrap();
    site.settle();
    let has_hint = |id| format!("{:?}", site.w.explain(id)).contains("`-g N`");
    assert!(has_hint("whole") && !has_hint("part"));
}

#[test]
fn a_job_that_waits_for_a_drained_node_keeps_no_quota() {
    let mut site = Site::new();
    site.set_quota(QUOTAS[0], gpus(8));
    let node = site.w.state.cluster(world::C).unwrap().nodes.remove(0);
    let reservation = Some(NodeReservation::default());
    site.w.ok(Kind::ReserveNode(store::ReserveNode {
        node,
        reservation,
        clear_deadline: false,
    }));
    site.submit("gang", "ann", spec("c", 2, None)).unwrap();
    site.submit("small", "bob", spec("c", 1, Some(1))).unwrap();
    site.settle();
    assert!(site.runs("small"));
}

#[test]
fn a_user_at_their_limit_blocks_no_other_user() {
    let mut site = Site::new();
    site.w.set_policy(QueueOrder::Fifo, 0);
    let quota = Quota {
        each_user: Some(user_gpus(2)),
        users: [("cyd".to_owned(), user_gpus(3))].into(),
        ..gpus(7)
    };
    site.set_quota(QUOTAS[0], quota);
    for user in USERS {
        for number in 0..20 {
            site.submit(&format!("{user}{number}"), user, spec("c", 1, Some(1)))
                .unwrap();
        }
    }
    // The jobs that a plan skips are only those that cannot start.
    site.submit("no-gpu", "ann", spec("c", 1, Some(0))).unwrap();
    site.w.plan();
    let running = site.jobs(ExecutionState::Running);
    let counts = USERS.map(|user| running.iter().filter(|job| job.user == user).count());
    assert_eq!(counts, [3, 2, 3]);
    let summary = site.w.explain("bob5").summary;
    assert!(
        summary.starts_with("the quota of user bob in workspace w limits GPUs to 2: 2 used"),
        "{summary}"
    );
}

#[test]
fn a_cluster_that_scales_grows_for_the_job_that_has_the_quota() {
    let mut w = World::new(0, 0);
    w.rise();
    w.auto_cluster("workspaces/w/clusters/auto");
    for node in ["n1", "n2"] {
        w.hello(node, GPUS, "boot", vec![]);
    }
    let mut site = Site { w };
    site.set_quota(QUOTAS[0], gpus(8));
    site.submit("runs", "bob", spec("auto", 1, Some(1)))
        .unwrap();
    site.settle();
    site.submit("gang", "ann", spec("auto", 2, None)).unwrap();
    let mut small = spec("auto", 1, Some(1));
    small.set_scheduling_priority(SchedulingPriority::Low);
    site.submit("small", "bob", small).unwrap();
    site.settle();
    assert!(!site.runs("small"));
    site.end(&world::job("runs"));
    site.settle();
    assert!(site.runs("gang"));
}

#[test]
fn time_limits_get_the_default_and_stay_within_the_maximum() {
    let mut site = Site::new();
    let waiting = || spec("c", 9, None);
    site.submit("old", "ann", with_time(waiting(), 9_000))
        .unwrap();
    let mut limits = JobLimits {
        max_time: seconds(7_200),
        ..JobLimits::default()
    };
    site.set_limits(limits);
    site.submit("capped", "ann", waiting()).unwrap();
    limits.default_time = seconds(600);
    site.set_limits(limits);
    site.submit("default", "ann", waiting()).unwrap();
    assert_eq!(
        ["capped", "default"].map(|id| time_of(&site, id)),
        [Some(7_200), Some(600)]
    );
    let refusal = site
        .submit("long", "ann", with_time(waiting(), 7_201))
        .unwrap_err();
    assert!(
        refusal.message.contains(", 2h;") && refusal.message.contains("an owner of workspace w"),
        "{refusal}"
    );

    let (capped, old) = (world::job("capped"), world::job("old"));
    site.update(&capped, with_time(waiting(), 7_201), "spec.constraints")
        .unwrap_err();
    site.update(&capped, waiting(), "spec.constraints").unwrap();
    assert_eq!(time_of(&site, "capped"), Some(600));
    site.update(&old, with_time(waiting(), 9_000), "spec.constraints")
        .unwrap();
    site.update(&old, spec("d", 1, None), "spec.cluster")
        .unwrap();
    site.update(&old, waiting(), "spec.cluster").unwrap_err();
    // The maximum also holds for a job that runs.
    site.submit("runs", "ann", spec("c", 1, None)).unwrap();
    site.settle();
    assert!(site.runs("runs"));
    let runs = world::job("runs");
    site.update(&runs, with_time(waiting(), 7_201), "spec.constraints")
        .unwrap_err();
    site.update(&runs, with_time(waiting(), 7_200), "spec.constraints")
        .unwrap();
    site.w.check();
}

#[test]
fn a_limit_of_a_cluster_changes_only_when_it_is_named() {
    let mut site = Site::new();
    let limits = JobLimits {
        default_time: seconds(600),
        cpus_per_gpu: 2,
        ..JobLimits::default()
    };
    site.set_limits(limits);
    site.w.set_policy(QueueOrder::Fifo, 0);
    let with_max = |time| Cluster {
        name: world::C.into(),
        job_limits: Some(JobLimits {
            max_time: seconds(time),
            ..JobLimits::default()
        }),
        ..Cluster::default()
    };
    site.update_cluster(with_max(599), &["job_limits.max_time"])
        .unwrap_err();
    site.update_cluster(with_max(900), &["job_limits.max_time"])
        .unwrap();
    let cluster = site.w.state.cluster(world::C).unwrap();
    assert_eq!(
        cluster.job_limits,
        Some(JobLimits {
            max_time: seconds(900),
            ..limits
        })
    );
    assert!(cluster.scheduling_policy.is_some());
}

#[test]
fn jobs_without_gpus_leave_the_cpus_and_memory_of_free_gpus() {
    let mut site = Site::new();
    site.set_limits(JobLimits {
        cpus_per_gpu: 1,
        memory_gb_per_gpu: 10,
        ..JobLimits::default()
    });
    for number in 0..9 {
        site.submit(&format!("cpu{number}"), "ann", spec("c", 1, Some(0)))
            .unwrap();
    }
    site.w.plan();
    assert_eq!(site.jobs(ExecutionState::Running).len(), 8);
    assert!(
        site.w
            .explain("cpu8")
            .summary
            .contains("2 with too few free CPUs")
    );
    site.submit("gpu", "bob", spec("c", 2, Some(GPUS))).unwrap();
    site.w.plan();
    let part = site.w.job("gpu").spec.unwrap().resources_per_node.unwrap();
    assert_eq!((site.runs("gpu"), part.cpus, part.memory_gb), (true, 4, 40));

    let mut large = spec("c", 1, Some(0));
    large.resources_per_node.get_or_insert_default().memory_gb = 25;
    site.submit("large", "ann", large).unwrap();
    let warnings = site.w.state.warnings(&site.w.job("large"));
    assert!(
        warnings[0].contains("has 24; the cluster keeps another 40 GB of memory for GPU jobs"),
        "{warnings:?}"
    );
}

#[test]
fn a_job_that_can_never_start_is_accepted_with_a_warning() {
    let mut site = Site::new();
    site.w.auto_cluster("workspaces/w/clusters/auto");
    let quota = Quota {
        users: [("bob".to_owned(), user_gpus(2))].into(),
        ..gpus(30)
    };
    site.set_quota("quota", quota);
    let cases = [
        (
            "bob",
            spec("c", 1, None),
            "user bob limits GPUs to 2, and the job needs 4",
        ),
        (
            "ann",
            spec("auto", 8, None),
            "an operator or administrator raises the limit",
        ),
        ("ann", spec("c", 3, None), "an owner of workspace w"),
        ("ann", spec("auto", 1, Some(5)), "the largest node has 4"),
        ("ann", spec("auto", 6, Some(1)), "the site has 5"),
    ];
    for (number, (user, spec, words)) in cases.into_iter().enumerate() {
        let id = format!("j{number}");
        site.submit(&id, user, spec).unwrap();
        let warnings = site.w.state.warnings(&site.w.job(&id));
        assert!(
            warnings.len() == 1 && warnings[0].contains(words),
            "{warnings:?}"
        );
    }
    site.submit("fits", "ann", spec("auto", 5, None)).unwrap();
    assert_eq!(site.w.state.warnings(&site.w.job("fits")), [""; 0]);
}

#[test]
fn the_most_specific_maximum_priority_applies() {
    let mut site = Site::new();
    let up_to = |priority: SchedulingPriority| UserLimits {
        max_priority: priority.into(),
        ..UserLimits::default()
    };
    let may = |site: &Site, id: &str, user: &str| {
        site.w
            .state
            .check_priority(&world::job(id), user, SchedulingPriority::High)
            .is_ok()
    };
    assert!(may(&site, "j", "ann"));
    let everywhere = Quota {
        each_user: Some(up_to(SchedulingPriority::Normal)),
        users: [("bob".to_owned(), up_to(SchedulingPriority::High))].into(),
        ..Quota::default()
    };
    site.set_quota("quota", everywhere);
    let in_v = Quota {
        each_user: Some(up_to(SchedulingPriority::High)),
        ..Quota::default()
    };
    site.set_quota(QUOTAS[1], in_v);
    assert!(!may(&site, "j", "ann") && may(&site, "j", "bob") && may(&site, "v/j", "ann"));
}
