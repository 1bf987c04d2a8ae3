//! Finds the Unix account behind a loopback connection. Jobs share the host's network, so the
//! address alone does not tell a job from an administrator.

use std::net::SocketAddr;

use trainyard_runtime::proc::{self, TcpNetEntry};

/// Whether the client socket with this address belongs to root or to the scheduler's own account.
/// Blocks while it reads `/proc`.
pub(super) fn is_privileged(client: SocketAddr) -> bool {
    let owners = owners(&proc::tcp_sockets("self"), client);
    let own = nix::unistd::geteuid().as_raw();
    // Connections to different servers can share a local port.
    !owners.is_empty() && owners.iter().all(|uid| [0, own].contains(uid))
}

/// Owners of the open sockets with this local address.
fn owners(sockets: &[TcpNetEntry], client: SocketAddr) -> Vec<u32> {
    let canonical = |address: SocketAddr| (address.ip().to_canonical(), address.port());
    // A closed socket has inode 0 and is listed as root's.
    let open = sockets.iter().filter(|socket| socket.inode != 0);
    open.filter(|socket| canonical(socket.local_address) == canonical(client))
        .map(|socket| socket.uid)
        .collect()
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn an_open_connection_of_this_process_is_privileged_and_a_closed_one_is_not() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (_server, address) = listener.accept().unwrap();
        assert!(is_privileged(address));
        drop(client);
        assert!(!is_privileged(address));
    }

    #[test]
    fn the_owner_is_found_for_ipv4_and_mapped_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sockets = proc::tcp_sockets("self");
        let own = listener.local_addr().unwrap();
        let open = sockets.iter().find(|it| it.local_address == own).unwrap();
        let sockets = [
            ("127.0.0.1:7480", 0),
            ("127.0.0.1:40000", 1001),
            ("127.0.0.2:40000", 0),
            ("[::ffff:127.0.0.1]:40000", 1002),
        ];
        let sockets = sockets.map(|(address, uid)| {
            let mut socket = open.clone();
            socket.local_address = address.parse().unwrap();
            socket.uid = uid;
            socket
        });
        assert_eq!(
            owners(&sockets, "127.0.0.1:40000".parse().unwrap()),
            [1001, 1002]
        );
    }
}
