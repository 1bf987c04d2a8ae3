//! Watches the node's InfiniBand and RoCE ports. A port that has been active, also in an earlier
//! boot, is a condition while it is down or slower than it should be, until an operator accepts
//! that.
//!
//! Condition `InfinibandPortDegraded` (warning): A
//! [port](docs/admin/gpus.md#ports-that-are-down-or-slow) runs below its rate. Fix: Check its cable
//! and switch port, or run `trainyard node accept`.
//!
//! Condition `InfinibandPortDown` (warning): A [port](docs/admin/gpus.md#infiniband) that has been
//! active is down or missing. Fix: Check it with `ibstat`, or run `trainyard node accept`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use trainyard_proto::v1::NodeCondition;

use crate::node::host::Host;
use crate::node::inventory::poller::{load, store};
use crate::node::link_capacity::LinkCapacity;
use crate::node::rdma_ports::{Port, Ports, PortsRequest, READ_MAX};
use crate::observed::condition::warning;
use crate::os::network::has_fabric;
use crate::process::helper::HelperError;

const CONDITION: &str = "InfinibandPortDown";
const INTERVAL: Duration = Duration::from_secs(60);
/// While a port is down. After a boot, ports need some seconds to become active.
const FAULT_INTERVAL: Duration = Duration::from_secs(15);
/// After a helper that hung: they must not pile up.
const HANG_INTERVAL: Duration = Duration::from_secs(1800);
/// Most ports that are remembered.
const PORTS_MAX: usize = 256;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Memory {
    /// Ports that have been active since the hardware was last accepted.
    ports: BTreeSet<String>,
    /// Their rates in Gbit/s.
    rates: BTreeMap<String, LinkCapacity>,
    /// Whether the link layer of one of them was InfiniBand.
    had_infiniband: bool,
    /// The last such order.
    accept_epoch: u64,
}

impl Memory {
    /// Learns the active ports, and reports the known ports that are down or slow.
    fn compare(&mut self, ports: &Ports, accept_epoch: u64) -> Vec<NodeCondition> {
        let is_accepted = ![0, self.accept_epoch].contains(&accept_epoch);
        if is_accepted {
            *self = Self {
                accept_epoch,
                ..Self::default()
            };
        }
        for (name, port) in ports.network.iter().filter(|(_, port)| port.is_active()) {
            self.had_infiniband |= port.is_infiniband;
            if self.ports.len() < PORTS_MAX {
                self.ports.insert(name.clone());
            }
            if let Some(gbps) = port.gbps().filter(|_| self.ports.contains(name)) {
                let rate = self.rates.entry(name.clone()).or_default();
                rate.record(gbps, nominal_gbps(port, gbps, ports));
                if is_accepted {
                    rate.accept();
                }
            }
        }
        let names = self.ports.iter();
        names
            .filter_map(|name| self.condition(name, ports.network.get(name)))
            .collect()
    }

    fn condition(&self, name: &str, port: Option<&Port>) -> Option<NodeCondition> {
        let problem = match port {
            Some(port) if port.is_active() => {
                let (_, expected) = self.rates.get(name)?.shortfall()?;
                let message = format!(
                    "InfiniBand {name} runs at {} instead of at least {expected} Gb/sec; check its cable and its switch port with `ibstat`; if this is intended, run `trainyard node accept`",
                    port.rate
                );
                return Some(warning("InfinibandPortDegraded", message));
            }
            Some(Port { state, .. }) => format!(
                "is down (state {state}); check its cable, its switch and the subnet manager with `ibstat`"
            ),
            None => "is missing; check the adapter and its driver with `ibstat`".to_owned(),
        };
        let message = format!(
            "InfiniBand {name} was active and {problem}; to continue without it, run `trainyard node accept`"
        );
        Some(warning(CONDITION, message))
    }

    /// Ethernet ports count only on a RoCE host. An InfiniBand host often has some for storage, and
    /// a RoCE host may have a few unused InfiniBand ports.
    fn is_cut_off(&self, ports: &Ports) -> bool {
        let (infiniband, ethernet): (Vec<&Port>, Vec<&Port>) =
            ports.network.values().partition(|port| port.is_infiniband);
        if infiniband.iter().any(|port| port.is_active()) {
            return false;
        }
        let active = ethernet.iter().filter(|port| port.is_active()).count();
        let uses_infiniband =
            self.had_infiniband || self.accept_epoch == 0 && infiniband.len() > active;
        uses_infiniband || active == 0 && !(ports.network.is_empty() && self.ports.is_empty())
    }
}

/// The rate that an active port should have, apart from its own history; 0: unknown. Hosts often
/// have several slower ports for storage, so the other ports are evidence only against a single
/// outlier.
fn nominal_gbps(port: &Port, gbps: u32, ports: &Ports) -> u32 {
    let alike = ports
        .network
        .values()
        .filter(|other| other.is_infiniband == port.is_infiniband && other.board == port.board);
    let (faster, rest): (Vec<u32>, Vec<u32>) = alike
        .filter_map(Port::gbps)
        .partition(|other| *other > gbps);
    if rest.len() == 1 && faster.len() >= 3 {
        faster.into_iter().min().unwrap_or(0)
    } else if port.is_infiniband && port.rate.contains("(1X") {
        // A link falls back to one lane if another lane fails. A split cable has two.
        gbps.saturating_mul(2)
    } else {
        0
    }
}

async fn read_ports(host: &Host) -> Result<Ports, HelperError> {
    if has_fabric() {
        host.helper.ask_within(PortsRequest, READ_MAX).await
    } else {
        Ok(Ports::default())
    }
}

/// Whether all ports of the node's RDMA network are known to be down or missing now.
pub(crate) async fn is_cut_off(host: &Host) -> bool {
    let memory: Memory = load(&host.dirs.infiniband_file());
    read_ports(host)
        .await
        .is_ok_and(|ports| memory.is_cut_off(&ports))
}

pub(super) async fn watch(host: Arc<Host>) {
    let file = host.dirs.infiniband_file();
    let mut memory: Memory = load(&file);
    let mut orders = host.driver.orders();
    loop {
        let accept_epoch = orders.borrow_and_update().accept_epoch;
        let ports = read_ports(&host).await;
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
    use crate::node::rdma_ports::read;

    /// One port for each word: `i` InfiniBand, `e` Ethernet or `m` management, then its rate, which
    /// is 0 if it is down.
    fn ports(words: &str) -> Ports {
        let directory = tempfile::tempdir().unwrap();
        for (index, word) in words.split_whitespace().enumerate() {
            let (kind, rate) = word.split_at(1);
            for (file, text) in [
                (
                    "ports/1/state",
                    if rate == "0" { "1: DOWN" } else { "4: ACTIVE" },
                ),
                (
                    "ports/1/link_layer",
                    if kind == "e" {
                        "Ethernet"
                    } else {
                        "InfiniBand"
                    },
                ),
                ("ports/1/rate", format!("{rate} Gb/sec").as_str()),
                (
                    "device/vpd",
                    if kind == "m" {
                        "MLX:SMDL=SW_MNG"
                    } else {
                        "MLX"
                    },
                ),
            ] {
                let path = directory.path().join(format!("mlx5_{index}/{file}"));
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, text).unwrap();
            }
        }
        read(directory.path())
    }

    #[test]
    fn only_ports_of_the_cluster_network_keep_a_node_connected() {
        for (before, now, is_cut_off) in [
            ("i400 e100", "i0 e100", true),
            ("i400 i400", "i0 i400", false),
            ("i400", "", true),
            ("", "i0 i0 e100", true),
            ("", "i0 m100", true),
            ("e400 i0 m100", "e400 i0 m100", false),
            ("e400", "e0", true),
            ("", "", false),
        ] {
            let mut memory = Memory::default();
            memory.compare(&ports(before), 0);
            assert_eq!(
                memory.is_cut_off(&ports(now)),
                is_cut_off,
                "{before}, then {now}"
            );
        }
    }

    #[test]
    fn a_port_is_degraded_if_it_was_faster_or_is_the_only_slow_one() {
        let mut memory = Memory::default();
        assert!(
            memory
                .compare(&ports("i400 i400 i400 i200 i200 e100"), 0)
                .is_empty()
        );
        let slow = ports("i100 i400 i400 i200 i200 e100");
        assert!(
            memory.compare(&slow, 0)[0]
                .message
                .contains("100 Gb/sec instead of at least 400")
        );
        assert!(memory.compare(&slow, 7).is_empty());
        assert!(memory.compare(&slow, 7).is_empty());
        assert_eq!(
            Memory::default()
                .compare(&ports("i400 i400 i400 i200"), 0)
                .len(),
            1
        );
    }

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
