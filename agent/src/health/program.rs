//! Runs the administrator's own checks of a host: programs that end with 0 where all is well.

use std::process::Stdio;
use std::time::Duration;

use serde::Deserialize;
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tracing::{info, warn};
use trainyard_proto::v1::NodeCondition;

use crate::condition::error;
use crate::environment::on_one_line;
use crate::observed::ObservedState;

/// Conditions that Trainyard finds itself and that no check may have the name of. Those that came later are not among them: a check that has
/// such a name goes on working.
const TAKEN: [&str; 4] = ["DiskFull", "GpuDriverFails", "GpuNotOffered", "JobsFail"];
/// Most checks of a host.
const CHECKS_MAX: usize = 32;
/// Bytes that are read of what a check says.
const SAID_MAX: u64 = 4_096;
/// Letters of it that are told.
const TOLD_MAX: usize = 200;

/// A table `[[checks]]`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Check {
    /// Name of the condition that it finds, such as `FabricDown`.
    pub name: String,
    /// Program and arguments. It runs as the agent does; the first line that it prints says what is wrong.
    pub command: Vec<String>,
    /// Seconds between two runs. Default: 60.
    #[serde(default = "default_interval_s")]
    pub interval_s: u64,
    /// Seconds after which a run is ended and counts as failed. Default: 10.
    #[serde(default = "default_deadline_s")]
    pub deadline_s: u64,
}

fn default_interval_s() -> u64 {
    60
}

fn default_deadline_s() -> u64 {
    10
}

/// What is wrong with the settings, if anything is.
#[must_use]
pub fn mistake(checks: &[Check]) -> Option<String> {
    if checks.len() > CHECKS_MAX {
        return Some(format!("more than {CHECKS_MAX}"));
    }
    for (index, check) in checks.iter().enumerate() {
        let name = &check.name;
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric()) {
            return Some(format!(
                "the name {name:?} is not made of letters and digits, such as FabricDown"
            ));
        }
        if TAKEN.contains(&name.as_str()) {
            return Some(format!(
                "{name} is a condition of Trainyard's own; give the check another name"
            ));
        }
        if checks.iter().take(index).any(|other| other.name == *name) {
            return Some(format!("two have the name {name}"));
        }
        let program = check.command.first();
        if !program.is_some_and(|program| program.starts_with('/')) {
            return Some(format!(
                "the command of {name} does not begin with the absolute path of a program"
            ));
        }
        if !(1..=86_400).contains(&check.interval_s) || !(1..=3_600).contains(&check.deadline_s) {
            return Some(format!(
                "{name}: interval_s must be 1 to 86400, and deadline_s 1 to 3600"
            ));
        }
    }
    None
}

/// Runs one check for ever, and shows what it finds.
pub(super) async fn watch(check: Check, observed: ObservedState) {
    // No other finder has a name like this.
    let finder = format!("check {}", check.name);
    let mut before = None;
    loop {
        let found = run(&check).await;
        match (&before, &found) {
            (_, Some(condition)) if before != found => {
                warn!(check = check.name, "{}", condition.message);
            }
            (Some(_), None) => info!(check = check.name, "all is well again"),
            _ => {}
        }
        observed.set_conditions(&finder, found.clone().into_iter().collect());
        before = found;
        tokio::time::sleep(Duration::from_secs(check.interval_s)).await;
    }
}

/// What a run of the check finds.
async fn run(check: &Check) -> Option<NodeCondition> {
    let wrong = |message: String| Some(error(&check.name, message));
    let (program, arguments) = check.command.split_first()?;
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn();
    let mut child = match child {
        Ok(child) => child,
        Err(error) => return wrong(format!("{program} does not run: {error}")),
    };
    let mut said = Vec::new();
    let ended = async {
        if let Some(stdout) = child.stdout.take() {
            let mut stdout = stdout.take(SAID_MAX);
            let _ = stdout.read_to_end(&mut said).await;
        }
        child.wait().await
    };
    match tokio::time::timeout(Duration::from_secs(check.deadline_s), ended).await {
        Ok(Ok(status)) if status.success() => None,
        Ok(Ok(status)) => {
            let said = String::from_utf8_lossy(&said);
            let first = said.lines().find(|line| !line.trim().is_empty());
            let told: String = first
                .map(|line| on_one_line(line.trim()).chars().take(TOLD_MAX).collect())
                .unwrap_or_else(|| format!("{program} ended with {status}"));
            wrong(told)
        }
        Ok(Err(error)) => wrong(format!("{program}: {error}")),
        Err(_) => wrong(format!(
            "{program} did not end within {} s",
            check.deadline_s
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(command: &str) -> Check {
        Check {
            name: "Fabric".into(),
            command: ["/bin/sh", "-c", command].map(str::to_owned).to_vec(),
            interval_s: 60,
            deadline_s: 1,
        }
    }

    #[tokio::test]
    async fn a_check_says_what_is_wrong_by_its_first_line() {
        assert_eq!(run(&check("echo fine")).await, None);
        let said = |command: &'static str| async move {
            run(&check(command)).await.map(|found| found.message)
        };
        assert_eq!(
            said("echo; echo port 2 is down; echo more; exit 1").await,
            Some("port 2 is down".to_owned())
        );
        assert_eq!(
            said("exit 3").await,
            Some("/bin/sh ended with exit status: 3".to_owned())
        );
        assert_eq!(
            said("sleep 100").await,
            Some("/bin/sh did not end within 1 s".to_owned())
        );
        let none = Check {
            command: vec!["/no/such".into()],
            ..check("")
        };
        assert!(run(&none).await.unwrap().message.contains("does not run"));
    }

    #[test]
    fn mistakes_are_named() {
        assert_eq!(mistake(&[check("true")]), None);
        let wrong = |change: fn(&mut Check)| {
            let mut wrong = check("true");
            change(&mut wrong);
            mistake(&[wrong]).unwrap()
        };
        assert!(wrong(|check| check.name = "a b".into()).contains("letters and digits"));
        assert!(wrong(|check| check.name = "DiskFull".into()).contains("another name"));
        assert!(wrong(|check| check.command.clear()).contains("absolute path"));
        assert!(wrong(|check| check.interval_s = 0).contains("1 to 86400"));
        let twice = mistake(&[check("true"), check("false")]).unwrap();
        assert_eq!(twice, "two have the name Fabric");
    }
}
