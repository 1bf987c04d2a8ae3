//! Sweeps of which many jobs fail because of their parameters.

use super::{End, Site, index, is_blamed};

const JOBS: usize = 120;

/// Which jobs of a sweep fail anywhere.
fn bad_parameters(seed: u64, percent: u32) -> Vec<bool> {
    let mut rng = fastrand::Rng::with_seed(seed);
    (0..JOBS).map(|_| rng.u32(..100) < percent).collect()
}

#[test]
fn a_high_rate_of_failure_rarely_blames_hardware() {
    let mut repeated = Vec::new();
    for seed in 0..12 {
        let (nodes, gpus) = [(2, 1), (1, 4), (2, 2)][seed as usize % 3];
        let is_bad = bad_parameters(seed, [50, 75][seed as usize % 2]);
        let mut site = Site::new(nodes, gpus);
        site.submit("sweep", "ann", JOBS, 0);
        site.run(|id, _| End::Exit(1, is_bad[index(id)].into()));
        let tests = site.all.iter().filter(|id| site.w.attempt(id).number > 1);
        repeated.extend(tests.map(|id| (seed, id.clone())));
    }
    // Seed 4 has twelve failures in a row on one GPU. A fixed threshold repeats 16 jobs.
    assert!(repeated.len() <= 1, "{repeated:?}");
}

#[test]
fn hardware_that_breaks_during_such_a_sweep_is_still_found() {
    for (gpus, fault) in [(1, End::Exit(0, 1)), (4, End::BadGpu(0, 5))] {
        let is_bad = bad_parameters(1, 40);
        let end = |id: &str, _: &str| End::Exit(5, is_bad[index(id)].into());
        let mut site = Site::new(2, gpus);
        site.submit("sweep", "ann", JOBS, 0);
        site.run_for(100 / i64::from(gpus), end);
        site.named = None;
        site.run_for(
            10,
            |id, node| if node == "n1" { fault } else { end(id, node) },
        );
        assert!(site.named.is_some(), "{fault:?}");
        assert!(site.open.len() > JOBS / 4, "{fault:?}: {}", site.open.len());
    }
}

#[test]
fn a_job_that_forbids_a_requeue_is_not_told_of_one() {
    for (nodes, gpus, fault) in [(2, 1, End::Exit(0, 1)), (1, 4, End::BadGpu(0, 20))] {
        let mut site = Site::new(nodes, gpus);
        site.no_requeue = true;
        site.submit("sweep", "ann", 16, 0);
        site.run(|_, node| {
            if node == "n1" {
                fault
            } else {
                End::Exit(20, 0)
            }
        });
        let failed = site.failed();
        assert!(failed.iter().any(is_blamed), "{fault:?}");
        let errors = format!("{failed:?}");
        assert!(!errors.contains("is queued again"), "{errors}");
    }
}
