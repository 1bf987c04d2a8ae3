//! Runs the administrator's own health checks: programs that exit with status 0 when the host is healthy.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tracing::{info, warn};
use trainyard_proto::v1::NodeCondition;

use crate::config::Check;
use crate::layout::environment::on_one_line;
use crate::node::condition::error;
use crate::session::observed::ObservedState;

/// Bytes that are read of what a check says.
const OUTPUT_MAX: u64 = 4_096;
/// Letters of it that are told.
const MESSAGE_MAX: usize = 200;

/// The name under which a check reports its condition. No other finder has a name like this.
pub(crate) fn finder(check: &Check) -> String {
    format!("check {}", check.name)
}

/// Runs one check for ever, and shows what it finds.
pub(super) async fn watch(check: Check, observed: ObservedState) {
    let finder = finder(&check);
    let mut before = None;
    loop {
        let found = run(&check).await;
        match (&before, &found) {
            (_, Some(condition)) if before != found => {
                warn!(check = check.name, "{}", condition.message);
            }
            (Some(_), None) => info!(check = check.name, "the check passes again"),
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
        Err(error) => return wrong(format!("cannot run {program}: {error}")),
    };
    let mut said = Vec::new();
    let ended = async {
        if let Some(stdout) = child.stdout.take() {
            let mut stdout = stdout.take(OUTPUT_MAX);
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
                .map(|line| on_one_line(line.trim()).chars().take(MESSAGE_MAX).collect())
                .unwrap_or_else(|| format!("{program} failed with {status}"));
            wrong(told)
        }
        Ok(Err(error)) => wrong(format!("{program}: {error}")),
        Err(_) => wrong(format!(
            "{program} did not finish within {} s",
            check.deadline_s
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::checks::mistake;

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
            Some("/bin/sh failed with exit status: 3".to_owned())
        );
        assert_eq!(
            said("sleep 100").await,
            Some("/bin/sh did not finish within 1 s".to_owned())
        );
        let none = Check {
            command: vec!["/no/such".into()],
            ..check("")
        };
        assert!(
            run(&none)
                .await
                .unwrap()
                .message
                .contains("cannot run /no/such")
        );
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
        assert_eq!(twice, "two checks have the name Fabric");
    }
}
