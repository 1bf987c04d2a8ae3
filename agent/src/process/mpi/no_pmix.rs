//! Ends a step whose program asks for PMIx where none is served.
//!
//! Open MPI 5 runs as rank 0 of 1 if it finds no PMIx server. Its tasks therefore get the address
//! of a port that never responds, and the first request there aborts the step. Programs that use
//! PMI-1, PMI-2 or no MPI never connect.

use std::io::{self, Read};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

/// Each version of `libpmix` reads its own variable.
const URI_SUFFIXES: [&str; 5] = ["2", "21", "3", "4", "41"];
/// A client's first message, which names its namespace, is shorter.
const GREETING_MAX: usize = 4_096;
const GREETING_TIME: Duration = Duration::from_secs(2);

/// A port at which PMIx clients are noticed.
pub(super) struct Port {
    namespace: String,
    number: u16,
}

impl Port {
    /// Calls `on_client` when a task of the world with this name connects.
    pub(super) fn open(name: &str, on_client: impl Fn() + Send + 'static) -> io::Result<Port> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let port = Port {
            namespace: name.to_owned(),
            number: listener.local_addr()?.port(),
        };
        let name = name.to_owned();
        std::thread::Builder::new().spawn(move || {
            let mut clients = listener.incoming().map_while(Result::ok);
            if let Some(_waiting) = clients.find(|client| is_task(client, &name)) {
                on_client();
                // A client whose connection closes would continue alone.
                loop {
                    std::thread::park();
                }
            }
        })?;
        Ok(port)
    }

    /// What leads the PMIx client of this rank to the port, as `NAME=VALUE`.
    pub(super) fn variables(&self, rank: u32) -> Vec<String> {
        let Port { namespace, number } = self;
        let uri = |suffix| format!("PMIX_SERVER_URI{suffix}=none.0;tcp4://127.0.0.1:{number}");
        let identity = [
            format!("PMIX_NAMESPACE={namespace}"),
            format!("PMIX_RANK={rank}"),
        ];
        URI_SUFFIXES.map(uri).into_iter().chain(identity).collect()
    }
}

/// Any user can connect, but only the step's tasks know its name.
fn is_task(mut client: &TcpStream, name: &str) -> bool {
    let _ = client.set_read_timeout(Some(GREETING_TIME));
    let mut greeting = [0; GREETING_MAX];
    let length = client.read(&mut greeting).unwrap_or(0);
    String::from_utf8_lossy(&greeting[..length]).contains(name)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_a_client_that_knows_the_namespace_is_noticed() {
        let (sender, noticed) = std::sync::mpsc::channel();
        let port = Port::open("1.0.id", move || sender.send(()).unwrap()).unwrap();
        let greet = |text: &[u8]| {
            let mut client = TcpStream::connect((Ipv4Addr::LOCALHOST, port.number)).unwrap();
            client.write_all(text).unwrap();
            client
        };
        assert_eq!(greet(b"other").read(&mut [0]).unwrap(), 0);
        assert!(noticed.try_recv().is_err());
        let _client = greet(b"\xff\0native\x001.0.id\0");
        noticed.recv().unwrap();
    }
}
