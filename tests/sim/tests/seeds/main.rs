//! What every change must pass: the same seeds each time, a few new ones, and the proof that a seed
//! is a history.
#![allow(clippy::panic, clippy::unwrap_used)]

mod restore;

use trainyard_sim::conditions::Conditions;
use trainyard_sim::conditions::WITH_SETS;
use trainyard_sim::seeds::{Summary, run_many, run_one};
use trainyard_sim::situations::Situation;

/// Seeds that each run repeats.
const FIXED: u64 = 12;
/// Seeds that are new each time.
const FRESH: u64 = 4;

fn check(first: u64, count: u64) -> Summary {
    let summary = run_many(first, count, 1);
    if let Some(failure) = summary.failures.first() {
        panic!(
            "{}\nseed {}: {}\nrepeat it: cargo run -p trainyard-sim -- --seeds 1 --from {}",
            failure.trace.join("\n"),
            failure.seed,
            failure.violation,
            failure.seed,
        );
    }
    assert_eq!(summary.seeds, count);
    assert!(summary.tasks > 0 && summary.entries > 0);
    summary
}

#[test]
fn known_histories_hold() {
    check(1, FIXED);
}

#[test]
fn histories_with_job_sets_hold() {
    check(WITH_SETS, FIXED);
}

#[test]
fn rare_histories_hold() {
    for (seed, situation) in [
        (9, Situation::SmallGangNeedsLentNodes),
        (44_743_526_940_451, Situation::SmallGangNeedsLentNodes),
        (57, Situation::CleanupNotReported),
        (383, Situation::StepFailsUnderWrongClock),
        (110, Situation::RepeatedQuarantine),
        (35, Situation::RepeatedQuarantine),
        (29, Situation::OutdatedAssignment),
        (60, Situation::ShortJob),
        (140, Situation::GangAfterTrial),
    ] {
        assert!(
            check(seed, 1).situations.contains_key(&situation),
            "seed {seed} no longer has {situation:?}; `tests/run seeds` prints seeds that do"
        );
    }
}

#[test]
fn a_copy_that_answers_late_does_not_replace_the_registered_agent() {
    check(44_743_526_940_509, 1);
}

#[test]
fn a_job_without_requeues_moves_if_its_attempt_was_only_prepared() {
    check(44_743_526_941_062, 1);
}

#[test]
fn spare_nodes_for_a_retry_do_not_move_back_and_forth() {
    check(57_310_468_201_569, 1);
}

#[test]
fn nodes_of_two_racks_are_not_reclaimed_for_one_segment() {
    check(68_421_579_300_921, 1);
}

#[test]
fn a_service_does_not_keep_a_node_that_its_set_waits_for() {
    check(140_737_488_355_384, 1);
}

#[test]
fn new_histories_hold() {
    let first = fastrand::u64(..1 << 48);
    println!("seeds {first} to {}", first + FRESH - 1);
    check(first, FRESH);
}

#[test]
fn the_same_seed_is_the_same_history() {
    let (first, again) = (run_one(7, false), run_one(7, false));
    assert_eq!(first, again);
    // Looking at it must not change it.
    assert_eq!(run_one(7, true).digest, first.digest);
    assert_ne!(run_one(8, false).digest, first.digest);
}

/// Only some histories have jobs with steps.
#[test]
fn histories_in_which_steps_lose_their_tasks_hold() {
    let has_steps = |seed: &u64| {
        let conditions = Conditions::draw(&mut fastrand::Rng::with_seed(*seed));
        conditions.shared && conditions.hosts > 2
    };
    let mut lost = 0;
    for (count, seed) in (1..).filter(has_steps).take(30).enumerate() {
        if count >= 6 && lost > 0 {
            break;
        }
        let outcome = run_one(seed, true);
        assert_eq!(outcome.violation, None, "seed {seed}");
        let lines = outcome.trace.iter();
        lost += lines.filter(|line| line.contains("ended: Lost")).count();
    }
    assert!(lost > 0);
}

/// Only some histories have faulty GPUs.
#[test]
fn histories_with_automatic_repairs_hold() {
    let mut resets = 0;
    for seed in [21, 32, 43, 54] {
        let outcome = run_one(seed, true);
        assert_eq!(outcome.violation, None, "seed {seed}");
        resets += outcome
            .trace
            .iter()
            .filter(|line| line.ends_with(": Repaired"))
            .count();
    }
    assert!(resets > 0);
}

/// Only some histories have racks.
#[test]
fn histories_with_segments_hold() {
    let has_racks = |seed: &u64| {
        let conditions = Conditions::draw(&mut fastrand::Rng::with_seed(*seed));
        seed % 13 < 3 && conditions.shared && conditions.hosts > 2
    };
    for seed in (1..).filter(has_racks).take(2) {
        check(seed, 1);
    }
}

#[test]
fn histories_with_continued_jobs_hold() {
    let continues = |seed: &u64| {
        seed % 19 == 18 && Conditions::draw(&mut fastrand::Rng::with_seed(*seed)).shared
    };
    let mut continued = 0;
    for seed in (1..).filter(continues).take(3) {
        let outcome = run_one(seed, true);
        assert_eq!(outcome.violation, None, "seed {seed}");
        let lines = outcome.trace.iter();
        continued += lines
            .filter(|line| line.contains("continues a job"))
            .count();
    }
    assert!(continued > 0);
}

/// Only some histories have images.
#[test]
fn histories_with_changing_images_hold() {
    let has_images = |seed: &u64| {
        let conditions = Conditions::draw(&mut fastrand::Rng::with_seed(*seed));
        (13..15).contains(&(seed % 17)) && conditions.shared && conditions.hosts > 1
    };
    let mut copies = 0;
    for seed in (1..).filter(has_images).take(3) {
        let outcome = run_one(seed, true);
        assert_eq!(outcome.violation, None, "seed {seed}");
        let lines = outcome.trace.iter();
        copies += lines.filter(|line| line.contains("image 'copy")).count();
    }
    assert!(copies > 0);
}

#[test]
fn a_history_with_an_abandoned_start_holds() {
    let outcome = run_one(52, true);
    assert_eq!(outcome.violation, None);
    assert!(
        outcome
            .trace
            .iter()
            .any(|line| line.contains("AbandonStarts"))
    );
}

#[test]
fn a_set_that_restarts_holds_all_its_nodes_or_none() {
    check(140_737_488_357_832, 1);
    check(140_737_488_358_212, 1);
}
