//! Asks systemd what happens to this host's tasks when it stops the agent or the host.
//!
//! Tasks run in the agent's unit. By default systemd kills everything in a unit when the unit is
//! stopped, or when one of its processes is killed for lack of memory. Trainyard's own unit
//! overrides these defaults, but a custom unit may not. Nothing here changes a unit.

use std::path::Path;
use std::time::Duration;

use tokio::process::Command;
use trainyard_runtime::daemon::program::{self, Keep};

/// The unit that comes with Trainyard.
const OUR_UNIT: &str = "trainyard-agent.service";
/// Longest that systemd may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// The same when the agent stops: a shutdown keeps systemd busy.
const SHUTDOWN_ANSWER_MAX: Duration = Duration::from_secs(60);
/// Most bytes of its response.
const OUTPUT_MAX: usize = 64 << 10;

/// A unit, and the manager that has it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Unit {
    name: String,
    of_user: bool,
}

/// What the unit of this agent lacks, a sentence for each line. Where no service manager started
/// this process, that of [`OUR_UNIT`], should the host have it.
pub async fn shortcomings() -> Vec<String> {
    if !runs_systemd() {
        return Vec::new();
    }
    let own = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let started = std::env::var_os("INVOCATION_ID").is_some();
    let unit = unit_of(&own).filter(|_| started).unwrap_or(Unit {
        name: OUR_UNIT.to_owned(),
        of_user: false,
    });
    let manager = if unit.of_user { "--user" } else { "--system" };
    let properties = "--property=LoadState,KillMode,OOMPolicy,Delegate";
    let shown = systemctl(&[manager, "show", properties, "--", &unit.name]).await;
    lacks(&unit.name, &shown)
}

/// Whether the host is being shut down or started again.
pub async fn host_goes_down() -> bool {
    runs_systemd()
        && systemctl_within(&["is-system-running"], SHUTDOWN_ANSWER_MAX)
            .await
            .trim_end()
            == "stopping"
}

/// Whether a unit of the system's manager is active.
pub(super) async fn is_active(unit: &str) -> bool {
    systemctl(&["is-active", "--", unit]).await.trim_end() == "active"
}

/// The system service that this process runs in, or else [`OUR_UNIT`].
pub(crate) fn own_unit() -> String {
    let own = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let unit = unit_of(&own).filter(|unit| !unit.of_user);
    unit.map_or_else(|| OUR_UNIT.to_owned(), |unit| unit.name)
}

pub(crate) fn runs_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// What systemd says; nothing, if it does not answer.
async fn systemctl(arguments: &[&str]) -> String {
    systemctl_within(arguments, ANSWER_MAX).await
}

async fn systemctl_within(arguments: &[&str], limit: Duration) -> String {
    let mut command = Command::new("systemctl");
    let finished = program::run(command.args(arguments), limit, Keep::First(OUTPUT_MAX)).await;
    let finished = finished.ok().filter(|finished| finished.status.is_some());
    finished.map_or_else(String::new, |finished| finished.stdout)
}

/// The service whose group a process is in, by `/proc/PID/cgroup`.
fn unit_of(cgroup: &str) -> Option<Unit> {
    // systemd's own hierarchy: that of version 2, or the one by its name.
    let path = cgroup.lines().find_map(|line| {
        let (_, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let group = path.rsplit('/').find(|part| part.ends_with(".service"))?;
        (controllers.is_empty() || controllers == "name=systemd").then_some((path, group))
    });
    let (path, name) = path?;
    let of_user = path
        .split('/')
        .any(|part| part.starts_with("user@") && part != name);
    Some(Unit {
        name: name.to_owned(),
        of_user,
    })
}

/// Compares what systemd shows of a unit with what tasks need.
fn lacks(unit: &str, shown: &str) -> Vec<String> {
    let value = |key: &str| {
        shown
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
            .unwrap_or_default()
    };
    if value("LoadState") != "loaded" {
        return Vec::new();
    }
    let needs: [(&str, &str, &[&str], &str); 3] = [
        (
            "KillMode",
            "process",
            &["process", "none"],
            "stopping or restarting the unit kills every task on this host",
        ),
        (
            "OOMPolicy",
            "continue",
            &["continue"],
            "one task that is killed for lack of memory stops the agent and may kill all other tasks",
        ),
        (
            "Delegate",
            "yes",
            &["yes"],
            "systemd may change the cgroups of tasks",
        ),
    ];
    let wanting = needs.iter().filter(|(key, _, good, _)| {
        // What an old systemd does not know it does not do.
        let value = value(key);
        !value.is_empty() && !good.contains(&value)
    });
    wanting
        .map(|(key, right, _, harm)| {
            format!(
                "{unit} is missing the line {key}={right} in its [Service] section, so {harm}; add the line with `systemctl edit {unit}`"
            )
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_is_found_in_either_version_of_cgroups() {
        let unit = |cgroup| unit_of(cgroup).map(|unit| (unit.name, unit.of_user));
        let system = |name: &str| Some((name.to_owned(), false));
        assert_eq!(
            unit("0::/system.slice/trainyard-agent.service\n"),
            system("trainyard-agent.service")
        );
        assert_eq!(
            unit(
                "4:memory:/system.slice/a.service\n1:name=systemd:/system.slice/b.service\n0::/\n"
            ),
            system("b.service")
        );
        assert_eq!(
            unit("0::/user.slice/user-7.slice/user@7.service/app.slice/mine.service\n"),
            Some(("mine.service".to_owned(), true))
        );
        assert_eq!(unit("0::/user.slice/user-0.slice/session-2.scope\n"), None);
        assert_eq!(unit("0::/\n"), None);
    }

    #[test]
    fn each_line_that_a_unit_lacks_is_named() {
        let defaults = "LoadState=loaded\nKillMode=control-group\nOOMPolicy=stop\nDelegate=no\n";
        let lacks = |shown| lacks("mine.service", shown);
        let said = lacks(defaults);
        assert_eq!(said.len(), 3, "{said:?}");
        assert!(said[0].contains("KillMode=process") && said[0].contains("systemctl edit mine"));
        let ours = "KillMode=process\nDelegate=yes\nOOMPolicy=continue\nLoadState=loaded\n";
        assert_eq!(lacks(ours), Vec::<String>::new());
        assert_eq!(
            lacks("LoadState=not-found\nKillMode=control-group\n"),
            Vec::<String>::new()
        );
        assert_eq!(lacks(""), Vec::<String>::new());
    }
}
