//! Finds the job's process that listens on a port, on the host's network or in a network namespace
//! of the job.
//!
//! A service of the host or of another job never matches, because users would send it input that is
//! meant for their own job.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use trainyard_runtime::proc::{self, TcpState};

use crate::os::processes;
use crate::process::shim;

/// Network namespaces of a job that are looked into.
const NAMESPACES_MAX: usize = 8;

/// Where to connect to.
#[derive(Debug)]
pub(super) struct Listener {
    /// Tried in this order.
    pub(super) addresses: Vec<SocketAddr>,
    /// `None`: the host's network.
    pub(super) namespace: Option<File>,
}

/// What listens at a port.
#[derive(Debug)]
pub(super) enum Found {
    /// The job; those in namespaces of its own first.
    Job(Vec<Listener>),
    /// A process outside the job.
    Other,
    Nobody,
}

/// Looks for it. `tasks`: the records of the job's tasks.
pub(super) fn find(tasks: &Path, port: u16) -> Found {
    let all = processes::all();
    let shims = shim::supervised(tasks).into_iter();
    let pids: Vec<i32> = shims
        .flat_map(|task| processes::descendants(&all, task.shim, None))
        .map(|process| process.pid)
        .collect();
    let mut found: Vec<Listener> = own_namespaces(&pids)
        .into_iter()
        .filter_map(|pid| {
            let addresses = listening(pid, port);
            let addresses = addresses.iter().flat_map(|socket| reached(socket.address));
            let addresses: Vec<_> = addresses.collect();
            let namespace = File::open(format!("/proc/{pid}/ns/net")).ok()?;
            (!addresses.is_empty()).then_some(Listener {
                addresses,
                namespace: Some(namespace),
            })
        })
        .collect();
    let here = listening("self", port);
    let is_served = !here.is_empty();
    if is_served {
        let held = held(&pids);
        let of_job = here.iter().filter(|socket| match &held {
            Some(held) => held.contains(&socket.inode),
            // An agent that may not look cannot tell.
            None => true,
        });
        let addresses: Vec<_> = of_job.flat_map(|socket| reached(socket.address)).collect();
        if !addresses.is_empty() {
            found.push(Listener {
                addresses,
                namespace: None,
            });
        }
    }
    match (found.is_empty(), is_served) {
        (false, _) => Found::Job(found),
        (true, true) => Found::Other,
        (true, false) => Found::Nobody,
    }
}

/// One process for each network namespace of `pids`, except the agent's namespace.
fn own_namespaces(pids: &[i32]) -> Vec<i32> {
    let name = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/net")).ok();
    let own = name("self");
    let mut seen = BTreeSet::new();
    let first = pids.iter().copied().filter(|pid| {
        let found = name(&pid.to_string()).filter(|found| Some(found) != own.as_ref());
        found.is_some_and(|found| seen.insert(found))
    });
    first.take(NAMESPACES_MAX).collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Socket {
    address: SocketAddr,
    inode: u64,
}

/// The sockets that listen on a port in the network namespace of this process.
fn listening(process: impl Display, port: u16) -> Vec<Socket> {
    proc::tcp_sockets(process)
        .into_iter()
        .filter(|socket| socket.state == TcpState::Listen && socket.local_address.port() == port)
        .map(|socket| Socket {
            address: (socket.local_address.ip().to_canonical(), port).into(),
            inode: socket.inode,
        })
        .collect()
}

/// The addresses at which a socket that is bound to `address` can be reached.
fn reached(address: SocketAddr) -> Vec<SocketAddr> {
    let (v4, v6) = (Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into());
    let all: &[IpAddr] = match address.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => &[v4],
        // Mostly reached by both, but a host may have no addresses of IPv6.
        IpAddr::V6(ip) if ip.is_unspecified() => &[v6, v4],
        ip => &[ip],
    };
    let port = address.port();
    all.iter().map(|ip| (*ip, port).into()).collect()
}

/// The open sockets of these processes. `None`: the agent may not inspect one of the processes.
fn held(pids: &[i32]) -> Option<BTreeSet<u64>> {
    let mut held = BTreeSet::new();
    for pid in pids {
        let files = match std::fs::read_dir(format!("/proc/{pid}/fd")) {
            Ok(files) => files,
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => return None,
            // The process has exited.
            Err(_) => continue,
        };
        for file in files.flatten() {
            let target = std::fs::read_link(file.path()).unwrap_or_default();
            let target = target.to_string_lossy();
            let inode = target
                .strip_prefix("socket:[")
                .and_then(|rest| rest.strip_suffix(']'));
            held.extend(inode.and_then(|inode| inode.parse::<u64>().ok()));
        }
    }
    Some(held)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_socket_that_listens_is_found_with_its_process() {
        for address in ["127.0.0.1:0", "0.0.0.0:0"] {
            let listener = TcpListener::bind(address).unwrap();
            let address = listener.local_addr().unwrap();
            let found = listening("self", address.port());
            let [socket] = &found[..] else {
                panic!("{found:?}")
            };
            assert_eq!(socket.address, address);
            let own = i32::try_from(std::process::id()).unwrap();
            assert!(held(&[own]).unwrap().contains(&socket.inode));
            assert_eq!(held(&[]), Some(BTreeSet::new()));
            assert_eq!(
                reached(address),
                [(Ipv4Addr::LOCALHOST, address.port()).into()]
            );
            // Of no job: the directory has no tasks.
            let tasks = tempfile::tempdir().unwrap();
            assert!(matches!(find(tasks.path(), address.port()), Found::Other));
            drop(listener);
            assert!(matches!(find(tasks.path(), address.port()), Found::Nobody));
        }
    }
}
