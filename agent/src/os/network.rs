//! Network of the host: interfaces, addresses and free ports.

use std::borrow::Cow;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};

use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use nix::net::if_::InterfaceFlags;

/// Most places where a run of free ports is looked for.
const PORT_TRIES: usize = 100;
/// How the names of bridges for containers and virtual machines start, which other hosts do not
/// reach.
const GUEST_BRIDGES: [&str; 6] = ["docker", "br-", "podman", "cni", "virbr", "lxdbr"];

/// The network interface that holds an address, given as an IP address or a host name.
#[must_use]
pub fn interface_of(address: &str) -> Option<String> {
    let wanted: Vec<IpAddr> = match address.parse() {
        Ok(ip) => vec![ip],
        Err(_) => (address, 0)
            .to_socket_addrs()
            .ok()?
            .map(|socket| socket.ip())
            .collect(),
    };
    getifaddrs().ok()?.find_map(|interface| {
        let ip = ip_of(&interface)?;
        // All of 127.0.0.0/8 is the loopback interface's, which names one of it only.
        let loopback = ip.is_loopback() && wanted.iter().any(IpAddr::is_loopback);
        (loopback || wanted.contains(&ip)).then_some(interface.interface_name)
    })
}

fn ip_of(interface: &InterfaceAddress) -> Option<IpAddr> {
    let storage = interface.address?;
    let v4 = storage.as_sockaddr_in().map(|v4| v4.ip().into());
    v4.or_else(|| storage.as_sockaddr_in6().map(|v6| v6.ip().into()))
}

/// The address that an agent which listens on `listen` reports: that of [`address_towards`], unless
/// the schedulers are on this host and that is a loopback address. It stays one only if the agent
/// listens there alone, or the host has no other.
#[must_use]
pub fn own_address(schedulers: &[String], listen: IpAddr) -> Option<IpAddr> {
    let towards = address_towards(schedulers)?;
    if !towards.is_loopback() || listen.is_loopback() {
        return Some(towards);
    }
    if !listen.is_unspecified() {
        return Some(listen);
    }
    let interfaces = getifaddrs().into_iter().flatten();
    let up = interfaces.filter(|it| it.flags.contains(InterfaceFlags::IFF_UP));
    let addresses = up.filter_map(|it| Some((ip_of(&it)?, it.interface_name)));
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    Some(best_address(addresses, &routes, listen).unwrap_or(towards))
}

/// Of addresses with their interfaces, the one that other hosts most probably reach. `routes`: the
/// text of `/proc/net/route`.
fn best_address(
    addresses: impl Iterator<Item = (IpAddr, String)>,
    routes: &str,
    listen: IpAddr,
) -> Option<IpAddr> {
    // The kernel lists the default route with the lowest metric first.
    let default = routes.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        matches!(fields[..], [_, "00000000", _, _, _, _, _, "00000000", ..]).then(|| fields[0])
    });
    let usable = addresses.filter(|(ip, interface)| {
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };
        let is_of_guests = GUEST_BRIDGES.iter().any(|name| interface.starts_with(name));
        let is_heard = ip.is_ipv4() || listen.is_ipv6();
        is_heard
            && !ip.is_loopback()
            && !is_link_local
            && (!is_of_guests || Some(interface.as_str()) == default)
    });
    let best =
        usable.min_by_key(|(ip, interface)| (Some(interface.as_str()) != default, ip.is_ipv6()));
    best.map(|(ip, _)| ip)
}

/// Whether the host has devices for RDMA, such as InfiniBand.
#[must_use]
pub fn has_fabric() -> bool {
    std::fs::read_dir("/sys/class/infiniband").is_ok_and(|mut devices| devices.next().is_some())
}

/// Hardware address of an interface, as Wake-on-LAN needs it; none for one that has none, such as
/// the loopback.
#[must_use]
pub fn hardware_address(interface: &str) -> Option<String> {
    let of_interface = getifaddrs()
        .ok()?
        .filter(|entry| entry.interface_name == interface);
    of_interface
        .filter_map(|entry| entry.address?.as_link_addr()?.addr())
        .find(|bytes| bytes.iter().any(|byte| *byte != 0))
        .map(|bytes| bytes.map(|byte| hex::encode([byte])).join(":"))
}

/// The address from which this host reaches its schedulers (`HOST:PORT`), which other hosts then
/// use to reach it. A loopback address is the last choice. `None`: there is no route, or no name
/// resolves. May wait for the resolver.
#[must_use]
pub fn address_towards(schedulers: &[String]) -> Option<IpAddr> {
    let places = schedulers
        .iter()
        .filter_map(|scheduler| scheduler.to_socket_addrs().ok())
        .flatten();
    let mut sources: Vec<IpAddr> = places.filter_map(source_towards).collect();
    sources.sort_by_key(IpAddr::is_loopback);
    sources.first().copied()
}

/// Connecting a datagram socket sends nothing: it only asks the routing table.
fn source_towards(place: SocketAddr) -> Option<IpAddr> {
    let any: IpAddr = match place {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(place).ok()?;
    let source = socket.local_addr().ok()?.ip();
    (!source.is_unspecified()).then_some(source)
}

/// Names of all network interfaces.
#[must_use]
pub fn interfaces() -> Vec<String> {
    let mut names: Vec<String> = getifaddrs()
        .into_iter()
        .flatten()
        .map(|interface| interface.interface_name)
        .collect();
    names.sort();
    names.dedup();
    names
}

/// The first of `count` consecutive ports of this host that are free now. Hold the listeners until
/// just before the tasks start.
///
/// # Errors
/// A socket fails, or there are not enough consecutive free ports.
pub fn free_ports(address: &str, count: u16) -> io::Result<(u16, Vec<TcpListener>)> {
    let ip = match address.parse::<IpAddr>() {
        Ok(ip) => ip,
        Err(_) => {
            let mut resolved = (address, 0).to_socket_addrs()?;
            resolved
                .next()
                .ok_or_else(|| io::Error::other(format!("{address} has no address")))?
                .ip()
        }
    };
    for _ in 0..PORT_TRIES {
        let first = TcpListener::bind(SocketAddr::new(ip, 0))?;
        let port = first.local_addr()?.port();
        let others = (1..count).map_while(|next| {
            let port = port.checked_add(next)?;
            TcpListener::bind(SocketAddr::new(ip, port)).ok()
        });
        let held: Vec<TcpListener> = std::iter::once(first).chain(others).collect();
        if held.len() >= usize::from(count) {
            return Ok((port, held));
        }
    }
    Err(io::Error::other(format!(
        "cannot find {count} consecutive free ports"
    )))
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub(crate) fn host_port(host: &str, port: u16) -> String {
    format!("{}:{port}", in_brackets(host))
}

/// A host as it stands before a colon: an IPv6 address gets brackets.
pub(crate) fn in_brackets(host: &str) -> Cow<'_, str> {
    if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]").into()
    } else {
        host.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_both_families() {
        assert_eq!(host_port("10.0.0.1", 7), "10.0.0.1:7");
        assert_eq!(host_port("fe80::1", 7), "[fe80::1]:7");
    }

    #[test]
    fn the_host_of_a_scheduler_reports_an_address_that_others_reach() {
        let all = [
            ("127.0.0.1", "lo"),
            ("172.17.0.1", "docker0"),
            ("169.254.0.5", "usb0"),
            ("fd00::5", "ib0"),
            ("10.1.0.5", "ib0"),
            ("10.2.0.5", "eth0"),
        ];
        let best = |count, routes| {
            let addresses = all
                .iter()
                .take(count)
                .map(|(ip, name)| (ip.parse().unwrap(), (*name).to_owned()));
            best_address(addresses, routes, Ipv4Addr::UNSPECIFIED.into()).map(|ip| ip.to_string())
        };
        let routes = "eth0\t00000000\t0100020A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n";
        assert_eq!(best(6, routes).as_deref(), Some("10.2.0.5"));
        assert_eq!(best(6, "").as_deref(), Some("10.1.0.5"));
        assert_eq!(best(4, ""), None);
        let own = |listen: &str| {
            own_address(&["127.0.0.1:7401".to_owned()], listen.parse().unwrap()).unwrap()
        };
        assert!(own("127.0.0.1").is_loopback());
        assert_eq!(own("10.2.0.5").to_string(), "10.2.0.5");
    }

    #[test]
    fn free_ports_are_held() {
        let (port, listeners) = free_ports("127.0.0.1", 3).unwrap();
        for port in port..port + 3 {
            assert!(TcpListener::bind(("127.0.0.1", port)).is_err());
        }
        drop(listeners);
        assert!(TcpListener::bind(("127.0.0.1", port)).is_ok());
    }

    #[test]
    fn the_loopback_interface_holds_the_loopback_address() {
        assert_eq!(interface_of("127.0.0.1").as_deref(), Some("lo"));
        assert_eq!(interface_of("127.0.0.2").as_deref(), Some("lo"));
        assert_eq!(interface_of("192.0.2.1"), None);
    }

    #[test]
    fn schedulers_of_this_host_alone_are_reached_by_the_loopback() {
        let towards = |places: &[&str]| {
            let places: Vec<String> = places.iter().map(|place| (*place).to_owned()).collect();
            address_towards(&places).map(|address| address.to_string())
        };
        assert_eq!(towards(&["127.0.0.1:7401"]).as_deref(), Some("127.0.0.1"));
        assert!(towards(&["no port", "127.0.0.1:7401"]).is_some());
        assert_eq!(towards(&["no port"]), None);
        assert_eq!(towards(&[]), None);
    }

    #[test]
    fn the_loopback_interface_has_no_hardware_address_and_others_have_six_bytes() {
        assert_eq!(hardware_address("lo"), None);
        let others = getifaddrs().unwrap().map(|entry| entry.interface_name);
        for mac in others.filter_map(|name| hardware_address(&name)) {
            assert_eq!(mac.split(':').count(), 6, "{mac}");
        }
    }
}
