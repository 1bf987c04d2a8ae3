//! Both daemons give journald the priority of each line, and only journald.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::process::Command;
use std::time::Duration;

use trainyard_e2e::cluster::{Binary, Cluster, binary};
use trainyard_e2e::wait_until;

fn stream(file: &File) -> String {
    let file = file.metadata().unwrap();
    format!("{}:{}", file.dev(), file.ino())
}

#[test]
fn every_line_of_a_fatal_error_is_an_error_in_the_journal() {
    let directory = tempfile::tempdir().unwrap();
    let (config, log) = (
        directory.path().join("bad.toml"),
        directory.path().join("log"),
    );
    fs::write(&config, "this is = = no TOML\n").unwrap();
    for program in [Binary::Scheduler, Binary::Agent] {
        let program = binary(program).unwrap();
        for is_journal in [true, false] {
            let stderr = File::create(&log).unwrap();
            let stream = if is_journal {
                stream(&stderr)
            } else {
                "1:1".to_owned()
            };
            let mut command = Command::new(&program);
            command.args(["run", "--config"]).arg(&config);
            let status = command
                .env("JOURNAL_STREAM", stream)
                .stderr(stderr)
                .status();
            assert_eq!(status.unwrap().code(), Some(2));
            let said = fs::read_to_string(&log).unwrap();
            let start = if is_journal {
                "<3>trainyard-"
            } else {
                "trainyard-"
            };
            assert!(
                !said.is_empty() && said.lines().all(|line| line.starts_with(start)),
                "{said}"
            );
        }
    }
}

#[test]
fn log_lines_carry_their_level() {
    let mut cluster = Cluster::builder().schedulers(1).prepare().unwrap();
    // Without a scheduler the agent warns.
    let daemon = &mut cluster.node("node-1").daemon;
    let log = File::create(daemon.log_path()).unwrap();
    daemon.set_env("JOURNAL_STREAM", stream(&log));
    daemon.start().unwrap();
    let said = wait_until("a warning", Duration::from_secs(60), || {
        let said = daemon.log_since_start()?;
        Ok(said.contains(" WARN ").then_some(said))
    })
    .unwrap();
    for (level, priority) in [(" WARN ", "<4>"), (" INFO ", "<6>")] {
        let line = said.lines().find(|line| line.contains(level));
        assert!(
            line.is_some_and(|line| line.starts_with(priority)),
            "{said}"
        );
    }
}
