//! The guarantees of the queue in `docs/reference/scheduling-rules.md`, each tried on seeded
//! workloads with and without time limits.

mod short_jobs;
mod site;

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use prost_types::{Duration, FieldMask, Timestamp};
use trainyard_core::{State, placement};
use trainyard_proto::v1::*;
use trainyard_store::v1 as store;
use trainyard_store::v1::command::Kind;

use crate::hardware::{keeps_segments, set_topology};
use crate::world::{C, World, job, spec, status};
use site::{Site, Wish};

const NODES: u32 = 4;
const GPUS: u32 = 4;
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const USERS: [&str; 4] = ["ann", "bob", "cyd", "dan"];

fn seconds(seconds: i64) -> Duration {
    Duration { seconds, nanos: 0 }
}

/// Each seed with time limits and without.
fn workloads(seeds: u64) -> impl Iterator<Item = (u64, Rng, bool)> {
    (0..seeds * 2).map(|seed| (seed, Rng::with_seed(seed), seed % 2 == 0))
}

#[test]
fn a_user_who_had_less_goes_first_however_large_and_old_the_others_backlog() {
    for (seed, mut rng, limited) in workloads(4) {
        let mut site = Site::new(QueueOrder::Fairshare, false);
        for _ in 0..150 {
            site.submit(Wish::new(
                "ann",
                1,
                GPUS,
                rng.i64(2 * HOUR..8 * HOUR),
                limited,
            ));
        }
        while site.now < 3 * DAY {
            site.plan();
            site.pass(HOUR);
            if rng.u32(..6) > 0 {
                continue;
            }
            site.submit(Wish::random(&mut rng, limited));
            let waiting = site.waiting.keys();
            let overdue = waiting.filter(|name| site.is_overdue(name)).count();
            assert!(overdue <= 1, "seed {seed}");
            // The usage of each user, in the order of their first jobs.
            let mut seen = BTreeSet::new();
            let request = GetClusterQueueRequest {
                name: C.into(),
                limit: 1_000,
                ..Default::default()
            };
            let queue = site
                .state
                .cluster_queue(&request, &BTreeSet::new(), &site.time());
            let jobs = queue
                .unwrap()
                .jobs
                .into_iter()
                .filter(|it| !site.is_overdue(&it.job));
            let users = jobs.map(|it| &site.wishes[&it.job].user);
            let usage: Vec<i64> = users
                .filter(|user| seen.insert(*user))
                .map(|user| site.usage.get(user).copied().unwrap_or(0))
                .collect();
            // Usage decays by less than a hundredth here.
            let is_fair = usage
                .windows(2)
                .all(|pair| pair[0] * 99 <= pair[1] * 100 + 2_000);
            assert!(is_fair, "seed {seed}: {usage:?}");
        }
    }
}

#[test]
fn a_reservation_moves_only_to_nodes_that_are_certain_to_be_free_earlier() {
    let mut moves = 0;
    for (seed, mut rng, limited) in workloads(6) {
        let mut site = Site::new(QueueOrder::Fifo, false);
        for _ in 0..150 {
            while site.waiting.len() < 6 {
                site.submit(Wish::random(&mut rng, limited));
            }
            loop {
                let before = site.clone();
                if site.step().is_none() {
                    break;
                }
                let (old, new) = (
                    before.stored.reservations.first(),
                    site.stored.reservations.first(),
                );
                let Some((old, new)) = old.zip(new).filter(|(old, new)| old.job == new.job) else {
                    continue;
                };
                let needs = before.wishes[&new.job].gpus;
                // By when the time limits of running jobs leave room on a node, and whether there
                // is room now.
                let room = |node: &String| {
                    let runs = before
                        .ends
                        .iter()
                        .filter(|(name, _)| before.nodes_of(name).contains(node));
                    let mut ends: Vec<(i64, u32)> = runs
                        .map(|(name, end)| {
                            (end + before.wishes[name].runs, before.wishes[name].gpus)
                        })
                        .collect();
                    ends.sort_unstable();
                    let mut held = needs;
                    let last = ends.iter().rev().find(|(_, gpus)| {
                        held += gpus;
                        held > GPUS
                    });
                    last.map_or(before.now, |(end, _)| *end)
                };
                for node in new.nodes.iter().filter(|node| !old.nodes.contains(node)) {
                    moves += 1;
                    let latest = old.nodes.iter().map(room).max().unwrap();
                    assert!(room(node) < latest, "seed {seed}: {old:?} became {new:?}");
                    assert!(
                        limited || room(node) == before.now,
                        "seed {seed}: {node} is busy"
                    );
                }
            }
            site.pass(HOUR);
        }
    }
    assert!(moves > 0, "the workloads must move reservations");
}

#[test]
fn a_gang_starts_behind_an_endless_stream_of_jobs_that_overrun_their_estimates() {
    const LONGEST: i64 = 60;
    for (seed, mut rng, limited) in workloads(4) {
        let order = [QueueOrder::Fifo, QueueOrder::Fairshare][rng.usize(..2)];
        let mut site = Site::new(order, false);
        let mut gang = None;
        for event in 0.. {
            while site.waiting.len() < 4 {
                let runs = (1.0 - 10.0 * (1.0 - rng.f64()).ln()) as i64;
                site.submit(Wish::new("bob", 1, 1, runs.min(LONGEST), limited));
            }
            if event == 50 {
                gang = Some(site.submit(Wish::new("ann", 2, GPUS, 10, limited)));
            }
            site.plan();
            match gang.as_ref().map(|name| site.waiting.get(name)) {
                Some(None) => break,
                Some(Some(since)) => assert!(site.now - since <= 6 * LONGEST, "seed {seed}"),
                None => {}
            }
            site.pass(HOUR);
        }
    }
}

#[test]
fn the_oldest_job_starts_within_the_bound_though_new_users_never_stop_coming() {
    const LONGEST: i64 = 4 * HOUR;
    for (seed, mut rng, limited) in workloads(8) {
        let orders = [
            QueueOrder::Fairshare,
            QueueOrder::Multifactor,
            QueueOrder::Leastattained,
        ];
        let (racks, segment): (&[&str], u32) = match seed {
            0..8 => (&[], 0),
            8..12 => (&["a", "b", "a", "b"], 2),
            _ => (&["a", "a", "b", "a"], 3),
        };
        let mut site = Site::in_racks(orders[rng.usize(..3)], false, racks);
        site.submit(Wish::new("ann", NODES, GPUS, LONGEST / 2, limited));
        site.plan();
        let nodes = match segment {
            0 => rng.u32(2..=NODES),
            size => size * rng.u32(1..=NODES / size),
        };
        let gang = site.submit(Wish {
            segment,
            ..Wish::new("ann", nodes, GPUS, HOUR, limited)
        });
        while let Some(since) = site.waiting.get(&gang).copied() {
            assert!(site.now - since <= DAY + 7 * LONGEST, "seed {seed}");
            while site.waiting.len() < 20 {
                let user = format!("u{}", site.wishes.len());
                let runs = rng.i64(HOUR..LONGEST / 2);
                let wish = Wish::new(&user, 1, rng.u32(2..=GPUS), runs, limited);
                site.submit(Wish {
                    trial: runs % 4 == 0,
                    ..wish
                });
            }
            site.plan();
            site.pass(HOUR);
        }
    }
}

#[test]
fn what_preemption_frees_is_kept_for_the_job_and_nothing_is_preempted_in_vain() {
    use SchedulingPriority::{High, Low, Normal};
    let mut preempted = 0;
    for (seed, mut rng, limited) in workloads(6) {
        let mut site = Site::new(QueueOrder::Fairshare, true);
        // The jobs that were preempted for each waiting job.
        let mut victims: BTreeMap<String, Vec<(String, i64)>> = BTreeMap::new();
        for _ in 0..200 {
            if site.waiting.len() < 8 {
                let mut wish = Wish::random(&mut rng, limited);
                wish.priority = [Low, Low, Normal, High][rng.usize(..4)];
                // Short enough to fit into the time in which others stop.
                if rng.u32(..4) == 0 {
                    (wish.runs, wish.limit) = (5, limited.then_some(10));
                }
                site.submit(wish);
            }
            while let Some(plan) = site.step() {
                for start in &plan.starts {
                    victims.remove(&start.job);
                }
                let Some(first) = plan.preemptions.first() else {
                    continue;
                };
                let mut claims = site.stored.reservations.iter();
                let claim = claims.find(|it| it.job == first.to && it.is_claim).unwrap();
                let mut stopped = Vec::new();
                for victim in &plan.preemptions {
                    let nodes = site.nodes_of(&victim.job);
                    assert!(
                        nodes.iter().any(|node| claim.nodes.contains(node)),
                        "seed {seed}: {victim:?}"
                    );
                    let end = site.now + rng.i64(1..40);
                    site.ends.insert(victim.job.clone(), end);
                    stopped.push((victim.job.clone(), end));
                    preempted += 1;
                }
                let earlier = victims.insert(first.to.clone(), stopped);
                assert_eq!(earlier, None, "seed {seed}: {} preempts twice", first.to);
            }
            for (name, stopped) in &victims {
                // It may also wait for jobs that were stopping already.
                let last = stopped.iter().map(|(_, end)| *end).max().unwrap();
                assert!(site.now < last + 40, "seed {seed}: {name} has not started");
            }
            site.pass(if victims.is_empty() { 900 } else { 7 });
        }
    }
    assert!(preempted > 50, "only {preempted} attempts were preempted");
}

#[test]
fn a_node_that_is_away_for_a_moment_voids_neither_a_reservation_nor_a_claim() {
    for away in 1..=NODES {
        let away = BTreeSet::from([format!("nodes/n{away}")]);
        let mut site = Site::new(QueueOrder::Fifo, false);
        site.submit(Wish::new("ann", 1, GPUS, HOUR, true));
        site.submit(Wish::new("bob", NODES, GPUS, HOUR, true));
        site.submit(Wish::new("cyd", 1, GPUS, DAY, true));
        site.plan();
        site.away = away.clone();
        assert_eq!(site.step(), None);

        let mut site = Site::new(QueueOrder::Fifo, true);
        for _ in 0..NODES {
            site.submit(Wish::new("ann", 1, GPUS, DAY, false));
        }
        site.plan();
        site.pass(HOUR);
        site.submit(Wish {
            priority: SchedulingPriority::High,
            ..Wish::new("bob", 2, GPUS, HOUR, false)
        });
        assert_eq!(site.step().unwrap().preemptions.len(), 2);
        site.away = away;
        assert_eq!(site.step(), None);
    }
}

#[test]
fn placement_wakes_when_a_minimum_run_time_ends() {
    let mut site = Site::new(QueueOrder::Fairshare, true);
    site.submit(Wish::new("ann", NODES, GPUS, DAY, false));
    site.plan();
    site.submit(Wish {
        priority: SchedulingPriority::High,
        ..Wish::new("bob", 1, GPUS, HOUR, false)
    });
    assert_eq!(site.step(), None);
    site.now = placement::next_change(&site.state, &site.time())
        .unwrap()
        .seconds;
    assert_eq!(site.step().unwrap().preemptions.len(), 1);
}

#[test]
fn a_shorter_time_limit_never_costs_a_place_or_a_start() {
    use QueueOrder::{Fairshare, Fifo, Leastattained, Multifactor};
    for (seed, mut rng, limited) in workloads(4) {
        let order = [Fairshare, Fifo, Leastattained, Multifactor][seed as usize / 2];
        let mut site = Site::new(order, false);
        for _ in 0..60 {
            site.work(&mut rng, limited, 8);
            let wish = Wish::random(&mut rng, false);
            let limits = [
                Some(30 * DAY),
                None,
                Some(2 * DAY),
                Some(5 * HOUR),
                Some(HOUR),
                Some(60),
            ];
            let outcomes = limits.map(|limit| {
                let mut site = site.clone();
                let name = site.submit(Wish {
                    limit,
                    ..wish.clone()
                });
                let position = site.explain(&name).queue_position;
                site.plan();
                (position, site.waiting.contains_key(&name))
            });
            let never_worse =
                |pair: &[(u64, bool)]| pair[1].0 <= pair[0].0 && pair[1].1 <= pair[0].1;
            assert!(
                outcomes.windows(2).all(never_worse),
                "seed {seed}: {outcomes:?}"
            );
        }
    }
}
