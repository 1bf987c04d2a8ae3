//! The section `[power]`: how hosts are switched on and off, and how silent ones are fenced.
//!
//! A section that could switch idle hosts off but never on again must be refused here.

use std::time::Duration;

use serde::Deserialize;
use toml::Spanned;

use super::address::check_address;
use super::error::ConfigError;

/// How hosts are switched on and off.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PowerConfig {
    /// How to switch one on.
    pub wake: Wake,
    /// Program and arguments that switch one off; the node's name is appended.
    pub stop_command: Option<Vec<String>>,
    /// How long a host may take to connect after it was switched on, or to go after it was switched
    /// off.
    pub wake_deadline: Duration,
    /// How long a node is idle in the pool before it is switched off; `None`: never.
    pub stop_after_idle: Option<Duration>,
    /// How long a command may run.
    pub command_deadline: Duration,
}

/// How a silent host is switched off, so that its node can be declared lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FenceConfig {
    /// Program and arguments; the node's name is appended. It must succeed only when the host is
    /// off.
    pub command: Vec<String>,
    /// How long the node must be silent.
    pub after: Duration,
    /// Most nodes that may be silent or recently lost.
    pub max_nodes: usize,
    /// How long the command may run.
    pub command_deadline: Duration,
}

/// How to switch a host on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wake {
    /// Program and arguments; the node's name is appended.
    Command(Vec<String>),
    /// A magic packet to the node's hardware address, sent to this `HOST:PORT` by UDP.
    OnLan(String),
}

/// Switches hosts on and off. Use the same table on every scheduler, because any can become the
/// leader.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(super) struct FilePower {
    /// Program (absolute path) and arguments that switch a host on. The node's name is appended.
    /// Either this setting or `wake_on_lan` is required, unless the table is used only for fencing.
    /// Default: none.
    wake_command: Option<Spanned<Vec<String>>>,
    /// Whether to send a Wake-on-LAN packet for the node's MAC address. Default: false.
    wake_on_lan: Option<Spanned<bool>>,
    /// The UDP `HOST:PORT` for that packet. Default: the broadcast address.
    wake_on_lan_address: Option<Spanned<String>>,
    /// How long a host can take to connect after it is switched on, or to shut down. Default: 600.
    wake_deadline_s: Option<Spanned<u64>>,
    /// Program that switches a host off. It requires `stop_after_idle_s`. Default: hosts are never
    /// switched off.
    stop_command: Option<Spanned<Vec<String>>>,
    /// How long a node must be idle in the pool before it is switched off. It requires
    /// `stop_command`.
    stop_after_idle_s: Option<Spanned<u64>>,
    /// Timeout for each of these commands. Default: 60.
    command_deadline_s: Option<Spanned<u64>>,
    /// Program that switches off an unresponsive host so that its jobs can move; see
    /// [Fencing](docs/admin/outages.md#fence-dead-hosts). It requires none of the settings above.
    /// Default: none.
    fence_command: Option<Spanned<Vec<String>>>,
    /// How long a node must be unresponsive before it is fenced. The effective value is at least
    /// 7.5 heartbeat intervals. Default: 15.
    fence_after_s: Option<Spanned<u64>>,
    /// No node is fenced while more than this number of nodes are unresponsive or recently lost.
    /// Drained nodes without jobs do not count. Default: 2.
    fence_max_nodes: Option<Spanned<usize>>,
}

type ErrorAt<'a> = &'a dyn Fn(usize, String) -> ConfigError;

pub(super) fn check(
    section: Option<&Spanned<FilePower>>,
    at: ErrorAt<'_>,
) -> Result<(Option<PowerConfig>, Option<FenceConfig>), ConfigError> {
    let Some(section) = section else {
        return Ok((None, None));
    };
    let file = section.get_ref();
    let given = file.command_deadline_s.as_ref();
    let deadline = seconds("command_deadline_s", given, 1, 3_600, at)?;
    let deadline = deadline.unwrap_or(Duration::from_secs(60));
    let fence = fence(file, deadline, at)?;
    let saves_power = file.wake_command.is_some()
        || file.wake_on_lan.as_ref().is_some_and(|on| *on.get_ref())
        || file.wake_on_lan_address.is_some()
        || file.wake_deadline_s.is_some()
        || file.stop_command.is_some()
        || file.stop_after_idle_s.is_some();
    if fence.is_some() && !saves_power {
        return Ok((None, fence));
    }
    let power = power(file, section.span().start, deadline, at)?;
    Ok((Some(power), fence))
}

fn fence(
    file: &FilePower,
    command_deadline: Duration,
    at: ErrorAt<'_>,
) -> Result<Option<FenceConfig>, ConfigError> {
    let after = file.fence_after_s.as_ref();
    let max_nodes = file.fence_max_nodes.as_ref();
    let Some(command) = command("fence_command", file.fence_command.as_ref(), at)? else {
        let after = after.map(|given| ("fence_after_s", given.span()));
        return match after.or(max_nodes.map(|given| ("fence_max_nodes", given.span()))) {
            None => Ok(None),
            Some((key, span)) => Err(at(
                span.start,
                format!("power.{key}: has no effect without power.fence_command"),
            )),
        };
    };
    if let Some(none) = max_nodes.filter(|given| *given.get_ref() == 0) {
        let problem = "power.fence_max_nodes: must be at least 1; to turn fencing off, remove power.fence_command";
        return Err(at(none.span().start, problem.into()));
    }
    Ok(Some(FenceConfig {
        command,
        after: seconds("fence_after_s", after, 2, 86_400, at)?.unwrap_or(Duration::from_secs(15)),
        max_nodes: max_nodes.map_or(2, |given| *given.get_ref()),
        command_deadline,
    }))
}

fn power(
    file: &FilePower,
    start: usize,
    command_deadline: Duration,
    at: ErrorAt<'_>,
) -> Result<PowerConfig, ConfigError> {
    let stop_command = command("stop_command", file.stop_command.as_ref(), at)?;
    let wake = wake(file, start, at)?;
    let idle = file.stop_after_idle_s.as_ref();
    if let Some(given) = idle.filter(|_| stop_command.is_none()) {
        let problem =
            "power.stop_after_idle_s: needs power.stop_command, which switches a host off";
        return Err(at(given.span().start, problem.into()));
    }
    let stop_after_idle = seconds("stop_after_idle_s", idle, 60, 365 * 86_400, at)?;
    if stop_command.is_some() && stop_after_idle.is_none() {
        return Err(at(
            start,
            "power.stop_command: is never run without power.stop_after_idle_s; set both or neither"
                .into(),
        ));
    }
    let wake_deadline = seconds(
        "wake_deadline_s",
        file.wake_deadline_s.as_ref(),
        1,
        86_400,
        at,
    )?;
    Ok(PowerConfig {
        wake,
        stop_command,
        wake_deadline: wake_deadline.unwrap_or(Duration::from_secs(600)),
        stop_after_idle,
        command_deadline,
    })
}

fn wake(file: &FilePower, start: usize, at: ErrorAt<'_>) -> Result<Wake, ConfigError> {
    let by_lan = file.wake_on_lan.as_ref().filter(|on| *on.get_ref());
    let by_command = command("wake_command", file.wake_command.as_ref(), at)?;
    let address = file.wake_on_lan_address.as_ref();
    match (by_command, by_lan) {
        (Some(_), Some(lan)) => Err(at(
            lan.span().start,
            "power.wake_on_lan: cannot be combined with wake_command; remove one of them".into(),
        )),
        (None, None) => Err(at(
            start,
            "power: does not specify how to switch a host on; set wake_command = [\"PROGRAM\", \"ARGUMENT\"] or wake_on_lan = true"
                .into(),
        )),
        (Some(command), None) => match address {
            Some(address) => Err(at(
                address.span().start,
                "power.wake_on_lan_address: has no effect without wake_on_lan = true".into(),
            )),
            None => Ok(Wake::Command(command)),
        },
        (None, Some(_)) => match address {
            None => Ok(Wake::OnLan("255.255.255.255:9".to_owned())),
            Some(address) => {
                check_address(address.get_ref()).map_err(|problem| {
                    at(
                        address.span().start,
                        format!("power.wake_on_lan_address: {problem}"),
                    )
                })?;
                Ok(Wake::OnLan(address.get_ref().clone()))
            }
        },
    }
}

fn command(
    key: &str,
    given: Option<&Spanned<Vec<String>>>,
    at: ErrorAt<'_>,
) -> Result<Option<Vec<String>>, ConfigError> {
    let Some(given) = given else {
        return Ok(None);
    };
    let command = given.get_ref();
    if command
        .first()
        .is_none_or(|program| !program.starts_with('/'))
    {
        return Err(at(
            given.span().start,
            format!(
                "power.{key}: must begin with the absolute path of a program, such as [\"/usr/local/sbin/power\", \"on\"]"
            ),
        ));
    }
    if command.iter().any(|word| word.contains('\0')) {
        return Err(at(
            given.span().start,
            format!(
                "power.{key}: an argument contains a zero byte, which cannot be passed to a program"
            ),
        ));
    }
    Ok(Some(command.clone()))
}

fn seconds(
    key: &str,
    given: Option<&Spanned<u64>>,
    least: u64,
    most: u64,
    at: ErrorAt<'_>,
) -> Result<Option<Duration>, ConfigError> {
    match given {
        None => Ok(None),
        Some(s) if (least..=most).contains(s.get_ref()) => {
            Ok(Some(Duration::from_secs(*s.get_ref())))
        }
        Some(s) => Err(at(
            s.span().start,
            format!("power.{key}: must be between {least} and {most} seconds"),
        )),
    }
}
