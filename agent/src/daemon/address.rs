//! Finds the address at which other hosts reach this node, and follows it when it changes, as with
//! DHCP.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tracing::warn;
use trainyard_runtime::rpc::addresses;

use super::error::DaemonError;
use crate::config::Config;
use crate::node::host::{Host, NewAddress};
use crate::os::network;

/// Pause between searches for a route to the schedulers at the start.
const PAUSE: Duration = Duration::from_secs(1);
/// Time between checks that the host still has its address.
const INTERVAL: Duration = Duration::from_secs(3);

/// The configured address, or else the one from which this host reaches the schedulers. Waits while
/// there is no route, as during the boot.
pub(super) async fn first(config: &Config) -> String {
    if let Some(address) = &config.address {
        return address.clone();
    }
    let mut said = false;
    loop {
        if let Some(address) = current(config).await {
            return address.to_string();
        }
        if !std::mem::replace(&mut said, true) {
            let error = DaemonError::NoAddress(config.schedulers.join(", "));
            warn!("{error}; retrying every second");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Publishes a new address when the host has lost the reported one, or has only reported a loopback
/// address. A further interface, such as a VPN's, changes nothing.
pub(super) async fn follow(config: Config, host: Arc<Host>, first: String) {
    let is_fixed = config.address.is_some() || config.listen.ip().is_loopback();
    let Some(mut known) = first.parse::<IpAddr>().ok().filter(|_| !is_fixed) else {
        return;
    };
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !known.is_loopback() && network::interface_of(&known.to_string()).is_some() {
            continue;
        }
        if let Some(ip) = current(&config).await.filter(|ip| *ip != known) {
            warn!(from = %known, to = %ip, "the address of this host has changed");
            let interface = network::interface_of(&ip.to_string());
            host.new_address
                .send_replace(Some(NewAddress { ip, interface }));
            known = ip;
        }
    }
}

async fn current(config: &Config) -> Option<IpAddr> {
    let schedulers = addresses::system().resolve_all(&config.schedulers).await;
    let schedulers: Vec<String> = schedulers.iter().map(ToString::to_string).collect();
    network::own_address(&schedulers, config.listen.ip())
}
