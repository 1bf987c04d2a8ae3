//! Watches the node's InfiniBand and RoCE ports. A port that has been active, also in an earlier boot, is a condition while it is not,
//! until an operator accepts that.
//!
//! A helper process reads the ports, because the kernel asks the adapter's firmware, which can hang.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::NodeCondition;

use crate::node::condition::warning;
use crate::node::host::Host;
use crate::node::inventory::poller::{load, store};
use crate::os::network::has_fabric;
use crate::process::helper::{Failure, HelperError, Request};

const DEVICES: &str = "/sys/class/infiniband";
const CONDITION: &str = "InfinibandPortDown";
/// The state of a port that carries traffic.
pub(crate) const ACTIVE: &str = "ACTIVE";
const INTERVAL: Duration = Duration::from_secs(60);
/// While a port is down. After a boot, ports need some seconds to become active.
const FAULT_INTERVAL: Duration = Duration::from_secs(15);
/// After a helper that hung: they must not pile up.
const HANG_INTERVAL: Duration = Duration::from_secs(1800);
/// Longest that reading the ports may take.
pub(crate) const READ_MAX: Duration = Duration::from_secs(30);
/// Most ports that are remembered.
const PORTS_MAX: usize = 256;

/// The state of each port, by a name such as `mlx5_0 port 1`.
type Ports = BTreeMap<String, String>;

/// Reads the state of all ports.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PortsRequest;

impl Request for PortsRequest {
    type Answer = Ports;
    const KIND: &'static str = "infiniband";

    fn what(&self) -> String {
        "reading the state of the InfiniBand ports".to_owned()
    }

    fn perform(self) -> Result<Ports, Failure> {
        Ok(read(Path::new(DEVICES)))
    }
}

fn read(devices: &Path) -> Ports {
    let entries = |directory: PathBuf| std::fs::read_dir(directory).into_iter().flatten().flatten();
    let mut ports = Ports::new();
    for device in entries(devices.to_owned()) {
        for port in entries(device.path().join("ports")) {
            // `4: ACTIVE`
            let state = std::fs::read_to_string(port.path().join("state")).unwrap_or_default();
            let state = state.split_whitespace().last().unwrap_or("unknown");
            let (device, port) = (device.file_name(), port.file_name());
            ports.insert(
                format!("{} port {}", device.display(), port.display()),
                state.to_owned(),
            );
        }
    }
    ports
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Memory {
    /// Ports that have been active since the hardware was last accepted.
    ports: BTreeSet<String>,
    /// The last such order.
    accept_epoch: u64,
}

impl Memory {
    /// Learns the active ports, and reports the others that it knows.
    fn compare(&mut self, ports: &Ports, accept_epoch: u64) -> Vec<NodeCondition> {
        if ![0, self.accept_epoch].contains(&accept_epoch) {
            (self.ports, self.accept_epoch) = (BTreeSet::new(), accept_epoch);
        }
        let active = ports.iter().filter(|(_, state)| *state == ACTIVE);
        let room = PORTS_MAX.saturating_sub(self.ports.len());
        self.ports
            .extend(active.map(|(name, _)| name.clone()).take(room));
        let report = |name: &String| {
            let problem = match ports.get(name).map(String::as_str) {
                Some(ACTIVE) => return None,
                Some(state) => format!(
                    "is down (state {state}); check its cable, its switch and the subnet manager with `ibstat`"
                ),
                None => "is missing; check the adapter and its driver with `ibstat`".to_owned(),
            };
            let message = format!(
                "InfiniBand {name} was active and {problem}; to continue without it, run `trainyard node accept`"
            );
            Some(warning(CONDITION, message))
        };
        self.ports.iter().filter_map(report).collect()
    }
}

pub(super) async fn watch(host: Arc<Host>) {
    let file = host.dirs.infiniband_file();
    let mut memory: Memory = load(&file);
    let mut orders = host.driver.orders();
    loop {
        let accept_epoch = orders.borrow_and_update().accept_epoch;
        let ports = match has_fabric() {
            true => host.helper.ask_within(PortsRequest, READ_MAX).await,
            false => Ok(Ports::new()),
        };
        let (conditions, pause) = match ports {
            Ok(ports) => {
                let before = memory.clone();
                let conditions = memory.compare(&ports, accept_epoch);
                if memory != before {
                    store(&file, &memory);
                }
                let pause = if conditions.is_empty() {
                    INTERVAL
                } else {
                    FAULT_INTERVAL
                };
                (conditions, pause)
            }
            Err(error) => {
                let has_hung = matches!(error, HelperError::Deadline { .. });
                let message = format!("the state of the InfiniBand ports is unknown: {error}");
                (
                    vec![warning(CONDITION, message)],
                    if has_hung { HANG_INTERVAL } else { INTERVAL },
                )
            }
        };
        host.observed.set_conditions("infiniband", conditions);
        tokio::select! {
            Ok(()) = orders.changed() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_that_has_been_active_is_missed() {
        let directory = tempfile::tempdir().unwrap();
        let set = |device: &str, state: &str| {
            let port = directory.path().join(device).join("ports/1");
            std::fs::create_dir_all(&port).unwrap();
            std::fs::write(port.join("state"), state).unwrap();
        };
        let mut memory = Memory::default();
        let mut messages = |epoch| -> Vec<String> {
            let found = memory.compare(&read(directory.path()), epoch);
            found.into_iter().map(|it| it.message).collect()
        };
        set("mlx5_0", "4: ACTIVE\n");
        set("mlx5_1", "1: DOWN\n");
        assert!(messages(0).is_empty());
        set("mlx5_0", "2: INIT\n");
        assert!(
            messages(0)[0]
                .starts_with("InfiniBand mlx5_0 port 1 was active and is down (state INIT)")
        );
        std::fs::remove_dir_all(directory.path().join("mlx5_0")).unwrap();
        assert!(messages(0)[0].contains("is missing"));
        set("mlx5_1", "4: ACTIVE\n");
        assert!(messages(3).is_empty());
        set("mlx5_1", "1: DOWN\n");
        assert_eq!(messages(3).len(), 1, "an order counts once");
    }
}
