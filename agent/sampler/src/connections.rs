//! Counts the bytes on the TCP connections of a process, by sock_diag(7). `/proc/PID/io` does not
//! count `send` and `recv`, so a long upload or download in one call shows nowhere else.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use rustix::net::{AddressFamily, SocketType, netlink, socket};

/// A connection is active if it has carried data within this time, which is longer than that
/// between two samples.
const ACTIVE_MS: u32 = 60_000;
/// Most connections of a process whose bytes are reported, and whose ends are.
const CONNECTIONS_MAX: usize = 64;
const ENDS_MAX: usize = 256;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
const INET_DIAG_INFO: u16 = 2;
/// All TCP states except `TIME_WAIT` and `LISTEN`.
const STATES: u32 = !(1 << 6 | 1 << 10);
const REQUEST_BYTES: u32 = 72;
/// Offsets in a response.
const FAMILY: usize = 16;
/// The port and the address of the local end, and of the remote end.
const ENDS: [(usize, usize); 2] = [(20, 24), (22, 40)];
const INODE: usize = 84;
const ATTRIBUTES: usize = 88;
/// Offsets in `tcp_info`, for sending and for receiving.
const LAST_DATA: [usize; 2] = [44, 52];
const BYTES: [usize; 2] = [120, 128];

/// The host's connections, by the inodes of their sockets.
#[derive(Debug, Default)]
pub(crate) struct Connections(BTreeMap<u32, Connection>);

#[derive(Debug)]
struct Connection {
    /// Hashes of the local and the remote end. The peer finds the same two, exchanged.
    ends: [u64; 2],
    /// What it has carried, if it is active.
    bytes: Option<u64>,
}

impl Connections {
    /// Empty if the kernel does not tell.
    pub(crate) fn read() -> Self {
        let mut found = Self::default();
        for family in [AddressFamily::INET, AddressFamily::INET6] {
            found.add(family);
        }
        found
    }

    /// The bytes of the largest active connections of a process, and its ends of all connections.
    pub(crate) fn of(&self, pid: i32) -> (BTreeMap<u32, u64>, Vec<u64>) {
        let files = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter();
        let own = files.flatten().filter_map(|file| {
            self.0
                .get_key_value(&socket_inode(&file.ok()?.path().read_link().ok()?)?)
        });
        let mut own: Vec<(&u32, &Connection)> = own.collect();
        own.sort_by_key(|(_, connection)| Reverse(connection.bytes));
        let active = own
            .iter()
            .filter_map(|(inode, connection)| Some((**inode, connection.bytes?)));
        let ends = own.iter().map(|(_, connection)| connection.ends[0]);
        (
            active.take(CONNECTIONS_MAX).collect(),
            ends.take(ENDS_MAX).collect(),
        )
    }

    pub(crate) fn remote_end(&self, inode: u32) -> Option<u64> {
        Some(self.0.get(&inode)?.ends[1])
    }

    fn add(&mut self, family: AddressFamily) -> Option<()> {
        let kernel = socket(
            AddressFamily::NETLINK,
            SocketType::RAW,
            Some(netlink::SOCK_DIAG),
        )
        .ok()?;
        let (family, tcp) = (
            family.as_raw().try_into().ok()?,
            libc::IPPROTO_TCP.try_into().ok()?,
        );
        let parts: [&[u8]; 6] = [
            &REQUEST_BYTES.to_ne_bytes(),
            &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
            &DUMP.to_ne_bytes(),
            &[0; 8],
            &[family, tcp, 1 << (INET_DIAG_INFO - 1), 0],
            &STATES.to_ne_bytes(),
        ];
        let mut request = parts.concat();
        request.resize(REQUEST_BYTES as usize, 0);
        rustix::io::write(&kernel, &request).ok()?;
        let mut buffer = vec![0; 32 << 10];
        loop {
            let count = rustix::io::read(&kernel, &mut buffer[..]).ok()?;
            let mut rest = &buffer[..count];
            while let Some(length) = field(rest, 0).map(u32::from_ne_bytes) {
                let message = rest.get(..length as usize)?;
                if field(message, 4).map(u16::from_ne_bytes)? != SOCK_DIAG_BY_FAMILY {
                    return Some(());
                }
                self.0.extend(connection(message));
                rest = rest.get(message.len().next_multiple_of(4)..)?;
            }
        }
    }
}

/// `link`: the target of a descriptor in `/proc`.
pub(crate) fn socket_inode(link: &Path) -> Option<u32> {
    link.to_str()?
        .strip_prefix("socket:[")?
        .strip_suffix(']')?
        .parse()
        .ok()
}

/// The connection in a response, with its inode.
fn connection(message: &[u8]) -> Option<(u32, Connection)> {
    let is_v4 = u16::from(*message.get(FAMILY)?) == AddressFamily::INET.as_raw();
    let [local, remote] = ENDS.map(|(port, at)| {
        let address = if is_v4 {
            IpAddr::from(field::<4>(message, at)?)
        } else {
            Ipv6Addr::from(field::<16>(message, at)?).to_canonical()
        };
        Some((address, field::<2>(message, port)?))
    });
    let ends = [(local?, remote?), (remote?, local?)].map(|pair| {
        let mut hasher = DefaultHasher::new();
        pair.hash(&mut hasher);
        hasher.finish()
    });
    let bytes = active_bytes(message);
    Some((
        field(message, INODE).map(u32::from_ne_bytes)?,
        Connection { ends, bytes },
    ))
}

fn active_bytes(message: &[u8]) -> Option<u64> {
    let mut attribute = message.get(ATTRIBUTES..)?;
    while field(attribute, 2).map(u16::from_ne_bytes)? != INET_DIAG_INFO {
        let length = usize::from(field(attribute, 0).map(u16::from_ne_bytes)?);
        attribute = attribute.get(length.max(4).next_multiple_of(4)..)?;
    }
    let info = attribute.get(4..)?;
    let [sent_ms, received_ms] = LAST_DATA.map(|at| field(info, at).map(u32::from_ne_bytes));
    let [sent, received] = BYTES.map(|at| field(info, at).map(u64::from_ne_bytes));
    (sent_ms?.min(received_ms?) < ACTIVE_MS).then_some(sent?.saturating_add(received?))
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
