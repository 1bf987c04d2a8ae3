//! Runs `tests/slurm-diff`, which starts its own sites of Slurm and of Trainyard.

use std::process::Command;

use trainyard_e2e::cluster::{Binary, binary};

#[test]
fn nightly_no_scenario_differs_from_slurm_silently() {
    let commands = binary(Binary::Slurm).unwrap();
    let status = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../slurm-diff/run"))
        .arg("--bin")
        .arg(commands.parent().unwrap())
        .status();
    assert!(status.unwrap().success(), "the output has the differences");
}

#[test]
fn nightly_a_private_site_finishes_a_sweep_across_allocations() {
    let commands = binary(Binary::Slurm).unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../slurm-diff/private-site");
    let status = Command::new(script)
        .arg(commands.parent().unwrap())
        .status();
    assert!(status.unwrap().success(), "the output has the failed check");
}
