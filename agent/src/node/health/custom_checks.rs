//! Runs the administrator's own health checks: programs that exit with status 0 when the host is
//! healthy.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::process::Command;
use tracing::{info, warn};
use trainyard_proto::v1::NodeCondition;
use trainyard_runtime::daemon::program::{self, Keep};
use trainyard_runtime::daemon::spawn;

use super::processes;
use crate::config::Check;
use crate::layout::environment::on_one_line;
use crate::observed::ObservedState;
use crate::observed::condition::error;
use crate::os::file::{load_json, replace};

/// Bytes that are kept of a check's output.
const OUTPUT_MAX: usize = 4_096;
/// Most characters of a check's output that are reported.
const MESSAGE_MAX: usize = 200;
/// The pause after the host could not start a process.
const RETRY: Duration = Duration::from_secs(5);

/// The name under which a check reports its condition. No other finder has a name like this.
pub(crate) fn finder(check: &Check) -> String {
    format!("check {}", check.name)
}

/// The messages of the failing checks by name, and the file that keeps them for the agent's next
/// start.
struct Failures {
    file: PathBuf,
    messages: Mutex<BTreeMap<String, String>>,
}

impl Failures {
    fn record(&self, name: &str, found: Option<&NodeCondition>) {
        let mut messages = self.messages.lock();
        match found {
            Some(found) => messages.insert(name.to_owned(), found.message.clone()),
            None => messages.remove(name),
        };
        let text = serde_json::to_vec(&*messages).unwrap_or_default();
        if let Err(error) = replace(&self.file, &text) {
            warn!(%error, "cannot record the result of a health check");
        }
    }
}

/// Starts the checks. One that failed before the agent restarted counts as failing until it has
/// passed.
pub(super) fn start(checks: &[Check], file: PathBuf, observed: &ObservedState) {
    let mut known: BTreeMap<String, String> = load_json(&file).unwrap_or_default();
    known.retain(|name, _| checks.iter().any(|check| check.name == *name));
    let messages = Mutex::new(known.clone());
    let failures = Arc::new(Failures { file, messages });
    for check in checks {
        let before = known
            .remove(&check.name)
            .map(|message| error(&check.name, message));
        if let Some(before) = &before {
            observed.set_conditions(&finder(check), vec![before.clone()]);
        }
        spawn::spawn(watch(
            check.clone(),
            before,
            Arc::clone(&failures),
            observed.clone(),
        ));
    }
}

/// Runs one check periodically, and reports its condition.
async fn watch(
    check: Check,
    mut before: Option<NodeCondition>,
    failures: Arc<Failures>,
    observed: ObservedState,
) {
    let finder = finder(&check);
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
        if before != found {
            let (failures, name, found) =
                (Arc::clone(&failures), check.name.clone(), found.clone());
            let record = move || failures.record(&name, found.as_ref());
            let _ = tokio::task::spawn_blocking(record).await;
        }
        before = found;
        tokio::time::sleep(Duration::from_secs(check.interval_s)).await;
    }
}

/// What a run of the check finds.
async fn run(check: &Check) -> Option<NodeCondition> {
    let wrong = |message: String| Some(error(&check.name, message));
    let (program, arguments) = check.command.split_first()?;
    let name = &check.name;
    let mut command = Command::new(program);
    command.args(arguments);
    let deadline = Duration::from_secs(check.deadline_s);
    let finished = loop {
        match program::run(&mut command, deadline, Keep::First(OUTPUT_MAX)).await {
            Ok(finished) => break finished,
            // The host's own condition reports this, and the check keeps its last result.
            Err(error) if processes::is_shortage(&error) => tokio::time::sleep(RETRY).await,
            Err(error) => {
                return wrong(format!(
                    "cannot run {program} for the check {name}: {error}"
                ));
            }
        }
    };
    match finished.status {
        Some(status) if status.success() => None,
        Some(status) => {
            let mut lines = finished.stdout.lines().chain(finished.stderr.lines());
            let first = lines.find(|line| !line.trim().is_empty());
            let told: String = first
                .map(|line| on_one_line(line.trim()).chars().take(MESSAGE_MAX).collect())
                .unwrap_or_else(|| format!("the check {name} failed with {status}"));
            wrong(told)
        }
        None => wrong(format!(
            "the check {name} did not finish within {} s",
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
    async fn a_failed_check_reports_its_first_line() {
        assert_eq!(run(&check("echo fine")).await, None);
        let said = |command: &'static str| async move {
            run(&check(command)).await.map(|found| found.message)
        };
        assert_eq!(
            said("echo; echo port 2 is down; echo more; exit 1").await,
            Some("port 2 is down".to_owned())
        );
        assert_eq!(
            said("echo no link >&2; exit 1").await,
            Some("no link".to_owned())
        );
        assert_eq!(
            said("exit 3").await,
            Some("the check Fabric failed with exit status: 3".to_owned())
        );
        assert_eq!(
            said("sleep 100").await,
            Some("the check Fabric did not finish within 1 s".to_owned())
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

    #[tokio::test]
    async fn a_check_that_exits_with_0_has_passed() {
        for command in [
            "set -e; seq 50000; sleep 0.1; echo more",
            "sleep 100 & exit 0",
        ] {
            let patient = Check {
                deadline_s: 30,
                ..check(command)
            };
            assert_eq!(run(&patient).await, None, "{command}");
        }
    }

    #[tokio::test]
    async fn a_failure_outlasts_a_restart_until_the_check_passes() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("checks.json");
        let until_file_is = async |text: &str| {
            while !std::fs::read_to_string(&file).is_ok_and(|found| found == text) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let patient = |command| {
            [Check {
                deadline_s: 60,
                ..check(command)
            }]
        };
        start(
            &patient("echo down; exit 1"),
            file.clone(),
            &ObservedState::default(),
        );
        until_file_is(r#"{"Fabric":"down"}"#).await;

        let restarted = ObservedState::default();
        start(&patient("true"), file.clone(), &restarted);
        assert_eq!(restarted.conditions()[0].message, "down");
        until_file_is("{}").await;
        assert_eq!(restarted.conditions(), []);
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
