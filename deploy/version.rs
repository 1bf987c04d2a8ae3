//! The build script of the four programs: gives them `TRAINYARD_VERSION`, which names the commit,
//! such as `0.1.0 (fce4068)`.
//!
//! It names the commit in release builds only: every other build would otherwise compile the
//! programs again after each commit. `TRAINYARD_COMMIT` names it in any build, also from sources
//! without git. It must never fail a build.

use std::env::var;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=TRAINYARD_COMMIT");
    let given = var("TRAINYARD_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty());
    let is_release = var("PROFILE").is_ok_and(|profile| profile == "release");
    let commit = given.or_else(|| is_release.then(head).flatten());
    let version = var("CARGO_PKG_VERSION").unwrap_or_default();
    let named = commit.map_or(version.clone(), |commit| format!("{version} ({commit})"));
    println!("cargo::rustc-env=TRAINYARD_VERSION={named}");
}

/// The commit that is checked out, if this is a checkout and no copy within somebody else's.
fn head() -> Option<String> {
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    // It is written whenever HEAD comes to mean another commit.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    println!("cargo::rerun-if-changed={log}");
    git(&["rev-parse", "--short", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let text = text.trim();
    (output.status.success() && !text.is_empty()).then(|| text.to_owned())
}
