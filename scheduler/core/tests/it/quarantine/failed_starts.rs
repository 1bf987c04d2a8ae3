//! When jobs that could not start are evidence against their node.

use super::{End, Site};

#[test]
fn an_input_that_appears_late_quarantines_no_node() {
    for run_s in [0, 100] {
        let mut site = Site::new(2, 4);
        site.submit("sweep", "ann", 4, 0);
        let missing = std::cell::Cell::new(4_u32);
        let end = |_: &str, _: &str| match missing.replace(missing.get().saturating_sub(1)) {
            0 => End::Exit(run_s, 0),
            _ => End::NoStart("LaunchError"),
        };
        // The clock of a real site advances between a failure and the next start.
        site.w.plan();
        for id in site.open.clone() {
            site.advance(&id, &end);
        }
        site.w.now += 1;
        site.run_for(200, end);
        assert_eq!(
            (site.open.len(), site.failed().len(), site.named),
            (0, 0, None)
        );
    }
}

#[test]
fn unrelated_jobs_that_cannot_start_one_after_another_quarantine_their_node() {
    let mut site = Site::new(2, 4);
    for name in ["train", "evaluate", "convert"] {
        assert_eq!(site.named, None);
        site.submit(name, "ann", 1, 0);
        site.run(|_, node| match node {
            "n1" => End::NoStart("LaunchError"),
            _ => End::Exit(2, 0),
        });
    }
    assert!(site.node("n1").quarantine.is_some());
}

#[test]
fn a_sweep_that_works_once_its_input_exists_quarantines_no_node() {
    for run_s in [0, 100] {
        let mut site = Site::new(2, 4);
        site.submit("sweep", "ann", 4, 0);
        site.run_for(2, |_, _| End::Exit(0, 1));
        assert_eq!(site.failed().len(), 4);
        site.submit_as("again", "sweep", "ann", 1, 0);
        site.run_for(200, |_, _| End::Exit(run_s, 0));
        assert_eq!(site.w.nodes_of("again-0"), ["n2"]);
        assert_eq!(site.named, None, "{run_s} s");
        assert!(!site.failed().iter().any(super::is_blamed));
    }
}

#[test]
fn retries_that_succeed_are_evidence_only_if_a_failure_followed_such_a_retry() {
    for is_late_file in [true, false] {
        let mut site = Site::new(2, 4);
        let end = |_: &str, node: &str| End::Exit(2, i32::from(node == "n1"));
        for name in ["train", "evaluate", "convert"] {
            site.submit(name, "ann", 1, 1);
            if !is_late_file {
                site.run(end);
            }
        }
        // The clock of a real site advances between a failure and the next start.
        if is_late_file {
            site.w.plan();
            for id in site.open.clone() {
                site.advance(&id, &|_, _| End::Exit(0, 1));
            }
            site.w.now += 1;
        }
        site.run(end);
        assert!(site.all.iter().all(|id| site.w.attempt(id).number == 2));
        assert_eq!(site.named.is_none(), is_late_file);
    }
}
