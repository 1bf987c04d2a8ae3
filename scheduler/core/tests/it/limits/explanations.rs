//! Seeded property: every explanation agrees with the state, and with what plans then do.

use std::collections::BTreeMap;

use trainyard_proto::v1::blocker::Reason;
use trainyard_proto::v1::start_option::Change;

use super::*;

/// How often each kind of statement was checked.
type Seen = BTreeMap<&'static str, u32>;

fn note(seen: &mut Seen, what: &'static str, count: u32) {
    *seen.entry(what).or_default() += count;
}

fn part_of(job: &Job) -> Option<[u32; 3]> {
    let part = job.spec.as_ref()?.resources_per_node?;
    let gpus = part.gpus?;
    Some([gpus, part.cpus.max(u32::from(gpus == 0)), part.memory_gb])
}

/// Counts the nodes of the job's cluster from the nodes and the running jobs alone.
fn count_nodes(site: &Site, job: &Job) -> NotEnoughNodes {
    let spec = job.spec.as_ref().unwrap();
    let running = site.jobs(ExecutionState::Running);
    let mut found = NotEnoughNodes {
        wanted: spec.node_count,
        ..NotEnoughNodes::default()
    };
    for node in site.w.state.nodes("", usize::MAX) {
        if node.cluster != spec.cluster.as_ref().unwrap().id {
            continue;
        }
        let all = [GPUS, CPUS, MEMORY_GB];
        let is_here = |job: &&Job| {
            job.attempts[0]
                .nodes
                .iter()
                .any(|part| part.node == node.name)
        };
        let held: Vec<[u32; 3]> = running
            .iter()
            .filter(is_here)
            .map(|job| part_of(job).unwrap_or(all))
            .collect();
        let mut free = [0, 1, 2].map(|at| all[at] - held.iter().map(|part| part[at]).sum::<u32>());
        let left = spec.resources_per_node.unwrap_or_default();
        free[1] = free[1].saturating_sub(free[0] * left.cpus_left_per_gpu);
        free[2] = free[2].saturating_sub(free[0] * left.memory_gb_left_per_gpu);
        let lacks = part_of(job).and_then(|part| (0..3).find(|at| part[*at] > free[*at]));
        if node.reservations.iter().any(|kept| kept.end_time.is_none()) {
            found.reserved += 1;
            found.drained += 1;
        } else if site.w.unresponsive.contains(&node.name) {
            found.unusable += 1;
            found.silent += 1;
        } else if lacks.is_some() || part_of(job).is_none() && !held.is_empty() {
            found.busy += 1;
            found.too_few_gpus += u32::from(lacks == Some(0));
            found.too_few_cpus += u32::from(lacks == Some(1));
            found.too_little_memory += u32::from(lacks == Some(2));
        } else {
            found.free += 1;
        }
    }
    found
}

fn check_quota(site: &Site, job: &Job, over: &OverQuota, seen: &mut Seen) {
    let limits = site.limits_of(job);
    let is_named = |limit: &&Counted| {
        limit.scope == (&*over.quota, over.user.clone()) && limit.unit == over.limit_name
    };
    let limit = limits.iter().find(is_named).expect("such a limit");
    assert_eq!(
        (over.limit, over.wanted),
        (limit.most.into(), limit.wanted.into())
    );
    if over.wanted > over.limit {
        return note(seen, "impossible quota", 1);
    }
    assert!(
        limits.iter().all(|limit| limit.wanted <= limit.most),
        "the job can never start"
    );
    assert_eq!(over.used, f64::from(limit.used));
    assert!(over.used + over.kept + over.wanted > over.limit);
    assert_eq!(over.kept > 0.0, limit.admits());
    note(seen, "user limit", u32::from(!over.user.is_empty()));
    if over.kept_for.is_empty() {
        return;
    }
    note(seen, "kept quota", 1);
    let holder = site.w.state.job(&over.kept_for).unwrap().into_owned();
    assert_eq!(holder.execution_state(), ExecutionState::Queued);
    assert!(
        !site
            .w
            .state
            .warnings(&holder)
            .concat()
            .contains("cannot start"),
        "kept for a job that can never start"
    );
    let theirs = site.limits_of(&holder);
    assert_eq!(
        f64::from(theirs.iter().find(is_named).unwrap().wanted),
        over.kept
    );
    let mut narrower = theirs.iter().take_while(|it| it.scope != limit.scope);
    assert!(
        narrower.all(Counted::admits),
        "kept for a job that a narrower limit holds back"
    );
}

fn check_reason(site: &Site, job: &Job, blocker: &Blocker, seen: &mut Seen) {
    let nodes = count_nodes(site, job);
    match blocker.reason.as_ref().unwrap() {
        Reason::OverQuota(over) => check_quota(site, job, over, seen),
        Reason::NotEnoughNodes(found) => {
            assert_eq!(*found, nodes);
            assert!(found.free < found.wanted);
            let waiting_helps = found.free + found.busy >= found.wanted;
            assert_eq!(
                blocker.remedy == "it starts when running jobs finish",
                waiting_helps
            );
            note(seen, "drained", found.drained);
            note(seen, "CPUs", found.too_few_cpus);
            note(seen, "memory", found.too_little_memory);
        }
        Reason::BehindOthers(behind) => {
            let first = site.explain(&behind.first);
            assert!(first.queue_position < site.explain(&job.name).queue_position);
            let is_limited = matches!(first.blockers[0].reason, Some(Reason::OverQuota(_)));
            // While no node answers, placement does not know how many GPUs a whole node has.
            let is_dark = nodes.free + nodes.busy + nodes.reserved == 0;
            assert!(!is_limited || is_dark, "behind a job that holds no nodes");
            note(seen, "behind", 1);
        }
        Reason::RoomKept(kept) => {
            let all = site.w.state.nodes("", usize::MAX);
            let mut windows = all.iter().flat_map(|node| &node.reservations);
            assert!(nodes.free >= nodes.wanted && windows.any(|it| it.start_time == kept.from));
            note(seen, "maintenance", 1);
        }
        Reason::LargerThanCluster(it) => {
            assert!(it.wanted > nodes.free + nodes.busy + nodes.reserved + nodes.unusable);
        }
        Reason::LargerThanNode(it) => {
            let at = ["", "cpus", "memoryGB"]
                .iter()
                .position(|name| *name == it.resource);
            assert!(it.wanted == part_of(job).unwrap()[at.unwrap()] && it.wanted > it.largest);
        }
        other => panic!("{other:?}"),
    }
}

/// Makes the suggested change in a copy of the site. A job that must be submitted again keeps its
/// place only at the end of the queue.
fn check_option(site: &Site, job: &Job, change: &Change, keeps_place: bool, seen: &mut Seen) {
    let mut copy = site.copy();
    let mut spec = job.spec.clone().unwrap();
    let mut name = job.name.clone();
    let (what, path) = match change {
        Change::MaxWallClockTime(time) => {
            spec = with_time(spec, time.seconds);
            ("shorter time", Some("spec.constraints"))
        }
        Change::Cluster(cluster) => {
            spec.cluster = Some(ResourceId {
                id: cluster.clone(),
            });
            ("other cluster", Some("spec.cluster"))
        }
        _ if !keeps_place => return,
        Change::NodeCount(nodes) => {
            spec.node_count = *nodes;
            ("fewer nodes", None)
        }
        Change::GpusPerNode(gpus) => {
            spec.resources_per_node.get_or_insert_default().gpus = Some(*gpus);
            ("fewer GPUs", None)
        }
    };
    if let Some(path) = path {
        copy.update(&name, spec, path).unwrap();
    } else {
        copy.end(&name);
        let id = format!("{}/again", name.split('/').nth(1).unwrap());
        copy.w.now = site.w.now;
        copy.submit(&id, &job.user, spec).unwrap();
        name = world::job(&id);
    }
    copy.w.now = site.w.now;
    let has_started = !copy.w.state.job(&name).unwrap().attempts.is_empty();
    assert!(
        has_started || copy.next_plan().starts.iter().any(|it| it.job == name),
        "{change:?}"
    );
    note(seen, what, 1);
}

fn disturb(site: &mut Site, random: &mut Rng) {
    let node = format!("nodes/n{}", random.u32(1..=5));
    // Later than any run lasts, so that the window never opens.
    let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
    let reservation = match random.u8(..3) {
        0 => {
            site.w.unresponsive.insert(node);
            return;
        }
        1 => NodeReservation::default(),
        _ => NodeReservation {
            start_time: at(16_000),
            end_time: at(30_000),
            ..NodeReservation::default()
        },
    };
    let reservation = Some(reservation);
    site.w.apply(Kind::ReserveNode(store::ReserveNode {
        node,
        reservation,
        clear_deadline: false,
    }));
}

fn run(seed: u64, seen: &mut Seen) {
    let mut random = Rng::with_seed(seed);
    let (has_time_limits, has_quotas) = (seed & 1 == 0, seed & 2 == 0);
    let is_fifo = seed & 4 == 0;
    let mut site = Site::new();
    if has_quotas {
        site.set_random_quotas(&mut random);
    }
    for (workspace, name, _) in CLUSTERS.into_iter().filter(|_| is_fifo) {
        let cluster = Cluster {
            name: format!("workspaces/{workspace}/clusters/{name}"),
            scheduling_policy: Some(SchedulingPolicy {
                order: QueueOrder::Fifo.into(),
                backfill_depth: random.choice([0, 1, 16]),
                ..SchedulingPolicy::default()
            }),
            ..Cluster::default()
        };
        site.update_cluster(cluster, &["scheduling_policy"])
            .unwrap();
    }
    site.set_limits(JobLimits {
        cpus_per_gpu: random.u32(..2),
        memory_gb_per_gpu: random.u32(..2) * 8,
        ..JobLimits::default()
    });
    for step in 0..24 {
        site.w.now += random.i64(0..500);
        match random.u8(..12) {
            0 => disturb(&mut site, &mut random),
            1..4 => site.end_any(&mut random),
            _ => site.submit_random(&mut random, has_time_limits),
        }
        // An explanation walks one queue, so it does not see the quota that starts on other
        // clusters are about to take.
        if !has_quotas {
            let plan = site.next_plan();
            for job in site.jobs(ExecutionState::Queued) {
                let (why, starts) = (
                    site.explain(&job.name),
                    plan.starts.iter().any(|it| it.job == job.name),
                );
                assert_eq!(why.blockers.is_empty(), starts, "seed {seed}: {why:?}");
                note(seen, "starts", starts.into());
            }
        }
        site.settle();
        for job in site.jobs(ExecutionState::Queued) {
            let why = site.explain(&job.name);
            // Shown if the test fails.
            println!("seed {seed}, step {step}: {}: {}", job.name, why.summary);
            assert!(!why.blockers.is_empty());
            for blocker in &why.blockers {
                check_reason(&site, &job, blocker, seen);
            }
            // Under a quota, the jobs behind one that changes may take what it leaves.
            if has_quotas && why.queue_length > 1 {
                continue;
            }
            let keeps_place = !has_quotas && why.queue_position == why.queue_length;
            for option in why
                .starts_now_with
                .iter()
                .filter(|_| is_fifo && step % 3 == 0)
            {
                check_option(
                    &site,
                    &job,
                    option.change.as_ref().unwrap(),
                    keeps_place,
                    seen,
                );
            }
        }
    }
}

#[test]
fn explanations_agree_with_the_state_and_with_plans() {
    let mut seen = Seen::new();
    for seed in 0..96 {
        run(seed, &mut seen);
    }
    assert!(
        seen.len() == 13 && seen.values().all(|count| *count > 0),
        "{seen:?}"
    );
}
