//! Healthy and faulty nodes under everyday work: what the rules for nodes cost, and what they find.
//!
//! `cargo test -p trainyard-sim --test bad_nodes -- --nocapture` prints the table.
#![allow(clippy::unwrap_used)]

mod site;
mod table;

use site::{Seen, Site};
use table::Situation;

/// A node that has failed this many attempts in a row must be named by `status`.
const SERIES: usize = 6;
const SEEDS: u64 = 3;

/// The goals that a run has missed.
fn missed(situation: &Situation, seen: &Seen) -> Vec<&'static str> {
    let is_healthy = |node: &String| situation.faults.iter().all(|(id, _)| !node.ends_with(id));
    let is_unnamed =
        |(node, length): (&String, &usize)| *length >= SERIES && !seen.named.contains(node);
    let goals = [
        (
            seen.quarantined.iter().any(is_healthy),
            "healthy node quarantined",
        ),
        (
            situation.faults.is_empty() && seen.reruns > 0,
            "broken job run again",
        ),
        (seen.waited_s > 0, "a person waited"),
        (seen.retry_waited_s > 0, "a first retry waited"),
        (seen.lost > situation.most_lost, "too many jobs lost"),
        (
            seen.idle_s > situation.most_idle_s,
            "GPUs idle for too long",
        ),
        (
            seen.longest_series.iter().any(is_unnamed),
            "bad node not named",
        ),
    ];
    goals
        .into_iter()
        .filter_map(|(is_missed, goal)| is_missed.then_some(goal))
        .collect()
}

#[test]
fn every_situation_meets_the_goals() {
    let mut failed = Vec::new();
    println!(
        "{:46} lost  idle GPU-s  restart  named  quarantined  seconds",
        "worst run of"
    );
    for situation in table::all() {
        let runs = (0..SEEDS).map(|seed| Site::run(&situation, seed).seen);
        let seen = runs
            .max_by_key(|seen| (missed(&situation, seen).len(), seen.lost, seen.idle_s))
            .unwrap();
        let (name, missed) = (situation.name, missed(&situation, &seen).join(", "));
        let (named, quarantined) = (seen.named.len(), seen.quarantined.len());
        println!(
            "{name:46} {:4} {:11} {:8} {named:6} {quarantined:12} {:8}  {missed}",
            seen.lost, seen.idle_s, seen.restart_s, seen.took_s
        );
        failed.extend((!missed.is_empty()).then_some(name));
    }
    assert_eq!(failed, [""; 0]);
}
