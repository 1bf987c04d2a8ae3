//! Incoming connections: their limits and their owners.
//!
//! A connection is anonymous until a request presents a credential. If there are too many, the
//! oldest is closed, so a flood of idle connections neither fills the memory nor keeps out clients,
//! which authenticate at once. An anonymous connection is not read while it leaves its responses
//! unread, or its refusals would accumulate.
//!
//! TLS handshakes are expensive, so only a few run at a time. After a leader change thousands of
//! agents connect, and if all handshakes shared the CPU, all would miss their deadlines. More
//! connections wait in the kernel's backlog, which is short for the same reason: a client that has
//! waited for seconds is about to give up, and an overloaded host would soon spend all its time on
//! abandoned handshakes.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Context, Poll};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{Backlog, listen};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinHandle;
use tokio::time::Sleep;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::Status;
use tonic::transport::server::TcpIncoming;
use trainyard_runtime::daemon::spawn;
use trainyard_runtime::rpc::coalesce::Coalesced;
use trainyard_runtime::rpc::http2;
use trainyard_runtime::tls::{
    Certified, Describe, Guard, Latch, Latched, MAX_ANONYMOUS_CONNECTIONS, Role,
};
use trainyard_shared::rpc::fair_limit::FairLimit;

use crate::rpc::status;

/// Handshakes at a time: enough to wait for the network without idling, few enough that each is
/// done long before its caller gives up, also on a host that is busy with other things.
const MAX_HANDSHAKES: usize = 64;
/// Connections that may wait to be accepted. The kernel leaves further ones without an answer, and
/// their callers try again.
const MAX_WAITING: i32 = 128;
/// After this time a handshake releases its permit, so that silent peers do not block others.
const HANDSHAKE_TURN: Duration = Duration::from_secs(1);
/// Longest that a connection may be open before its first request.
const SILENCE: Duration = Duration::from_secs(30);
/// Pause after the system refused to give a connection: it is out of files or memory.
const PAUSE: Duration = Duration::from_millis(100);
/// The name under which anonymous connections are counted. No caller has it.
const NOBODY: &str = "";
/// When a client with too many connections may try again.
const COME_BACK: Duration = Duration::from_secs(1);

type ConnectionSlots = Arc<Mutex<FairLimit>>;

/// The connections that others have opened, so that those of a revoked certificate can be closed.
#[derive(Debug, Clone, Default)]
pub struct OpenConnections(Arc<Mutex<Vec<Weak<Owner>>>>);

impl OpenConnections {
    fn add(&self, owner: &Arc<Owner>) {
        let mut open = self.0.lock();
        // Prune only before the vector grows.
        if open.len() == open.capacity() {
            open.retain(|owner| owner.strong_count() > 0);
        }
        open.push(Arc::downgrade(owner));
    }

    fn owners(&self) -> Vec<Arc<Owner>> {
        let open = self.0.lock();
        open.iter().filter_map(Weak::upgrade).collect()
    }

    /// The certificates that they have shown.
    pub fn certificates(&self) -> Vec<Certified> {
        let owners = self.owners();
        let shown = owners.iter().filter_map(|owner| owner.certified.get());
        shown.cloned().collect()
    }

    /// Closes the connections whose certificates match, and returns their number.
    pub fn close(&self, is_meant: impl Fn(&Certified) -> bool) -> usize {
        let owners = self.owners();
        let meant = owners
            .iter()
            .filter(|owner| owner.certified.get().is_some_and(&is_meant));
        meant.map(|owner| owner.latch.close()).count()
    }
}

/// Accepts connections, `limit` at a time, until the stream is dropped. The address is free again
/// when the task has ended.
pub fn accept(
    listener: TcpListener,
    limit: usize,
    open: OpenConnections,
) -> (
    impl Stream<Item = io::Result<Connection>> + Send + 'static,
    JoinHandle<()>,
) {
    // A second call for a socket that listens already changes the length of its queue.
    if let Err(error) = Backlog::new(MAX_WAITING).and_then(|queue| listen(&listener, queue)) {
        tracing::warn!(%error, "cannot shorten the listen backlog");
    }
    let (sender, accepted) = mpsc::channel(1);
    let incoming = http2::incoming(listener);
    let listening = spawn::spawn(async move {
        tokio::select! {
            () = accept_all(incoming, limit, &open, &sender) => {}
            () = sender.closed() => {}
        }
    });
    (ReceiverStream::new(accepted), listening)
}

async fn accept_all(
    mut incoming: TcpIncoming,
    limit: usize,
    open: &OpenConnections,
    accepted: &mpsc::Sender<io::Result<Connection>>,
) {
    let places: ConnectionSlots = Arc::new(Mutex::new(FairLimit::new(limit)));
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    let mut anonymous: VecDeque<Weak<Owner>> = VecDeque::new();
    let max_anonymous = MAX_ANONYMOUS_CONNECTIONS.min(limit / 3);
    while let Ok(handshake) = Arc::clone(&handshakes).acquire_owned().await {
        let stream = match incoming.next().await {
            Some(Ok(stream)) => stream,
            Some(Err(error)) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            None => return,
        };
        if has_left(&stream) {
            continue;
        }
        if !places.lock().enter(NOBODY) {
            // The other side sees a closed connection and continues with another member.
            tracing::warn!(limit, "too many connections: closed a new connection");
            continue;
        }
        let address = stream.peer_addr().map(|peer| peer.ip().to_canonical());
        let owner = Arc::new(Owner {
            places: Arc::clone(&places),
            caller: OnceLock::new(),
            address: address.ok(),
            certified: OnceLock::new(),
            latch: Latch::default(),
        });
        open.add(&owner);
        anonymous.retain(|owner| {
            owner
                .upgrade()
                .is_some_and(|owner| owner.caller.get().is_none())
        });
        if anonymous.len() >= max_anonymous
            && let Some(oldest) = anonymous.pop_front().and_then(|owner| owner.upgrade())
        {
            oldest.latch.close();
        }
        anonymous.push_back(Arc::downgrade(&owner));
        let stream = Coalesced::new(stream);
        let guard = Admission {
            owner,
            handshake: Mutex::new(Some(handshake)),
            patience: Some(AnonymousTimeout::new()),
            is_write_blocked: false,
        };
        if accepted
            .send(Ok(Connection { stream, guard }))
            .await
            .is_err()
        {
            return;
        }
    }
}

/// Whether the other side has closed the connection already.
fn has_left(stream: &TcpStream) -> bool {
    // nix has no name for this flag.
    let hung_up = PollFlags::from_bits_retain(nix::libc::POLLRDHUP);
    let mut looked_at = [PollFd::new(stream.as_fd(), hung_up)];
    poll(&mut looked_at, PollTimeout::ZERO).is_ok_and(|found| found > 0)
}

/// The caller's role. The router adds it to every request as an extension.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller(pub Arc<Role>);

/// The identity behind a connection. Each of its requests has this as an extension.
#[derive(Debug)]
pub struct Owner {
    places: ConnectionSlots,
    caller: OnceLock<(Caller, String)>,
    address: Option<IpAddr>,
    /// What its certificate says, if it has shown one.
    certified: OnceLock<Certified>,
    latch: Latch,
}

impl Owner {
    /// The serial number of the connection's certificate, once a request has shown it.
    pub fn serial(&self) -> Option<&str> {
        self.certified.get().map(|shown| shown.serial.as_str())
    }

    /// The peer's address.
    pub fn address(&self) -> Option<IpAddr> {
        self.address
    }

    /// Notes the certificate. From then on the connection ends when that is revoked.
    pub fn certify(&self, certified: Certified) {
        // All requests of a connection show the same one.
        let _ = self.certified.set(certified);
    }

    /// The caller at the other end. `find` reads it from the certificate; that is done once for a
    /// connection.
    pub fn caller(&self, find: impl FnOnce() -> Result<Caller, Status>) -> Result<Caller, Status> {
        if let Some((caller, _)) = self.caller.get() {
            return Ok(caller.clone());
        }
        let caller = find()?;
        let name = caller.0.to_string();
        let mut places = self.places.lock();
        // A concurrent request has set the caller already.
        if self.caller.get().is_some() {
            return Ok(caller);
        }
        if !places.hand_over(NOBODY, &name) {
            drop(places);
            let text = format!("{name} has too many connections to this scheduler; close some");
            return Err(status::overloaded(text, COME_BACK));
        }
        let _ = self.caller.set((caller.clone(), name));
        Ok(caller)
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        let name = self.caller.get().map_or(NOBODY, |(_, name)| name);
        self.places.lock().leave(name);
    }
}

/// An accepted connection.
pub type Connection = Latched<Coalesced<TcpStream>, Admission>;

/// The owner of a connection, and the limits that apply until its first request.
#[derive(Debug)]
pub struct Admission {
    owner: Arc<Owner>,
    handshake: Mutex<Option<OwnedSemaphorePermit>>,
    /// Until its first request.
    patience: Option<AnonymousTimeout>,
    is_write_blocked: bool,
}

/// The timeout of a connection that has no caller yet.
#[derive(Debug)]
struct AnonymousTimeout {
    timer: Pin<Box<Sleep>>,
    /// Whether the time for a handshake is over, and that for the first request runs.
    slow: bool,
}

impl AnonymousTimeout {
    fn new() -> Self {
        Self {
            timer: Box::pin(tokio::time::sleep(HANDSHAKE_TURN)),
            slow: false,
        }
    }
}

impl Admission {
    /// The peer's address.
    pub fn address(&self) -> Option<IpAddr> {
        self.owner.address
    }

    fn end_handshake(&self) {
        self.handshake.lock().take();
    }

    /// Whether the other side has been silent for too long.
    fn is_given_up(&mut self, cx: &mut Context<'_>) -> bool {
        if self.owner.caller.get().is_some() {
            self.patience = None;
        }
        while let Some(patience) = &mut self.patience {
            if patience.timer.as_mut().poll(cx).is_pending() {
                return false;
            }
            if patience.slow {
                return true;
            }
            patience.slow = true;
            patience
                .timer
                .as_mut()
                .reset(tokio::time::Instant::now() + SILENCE);
            self.end_handshake();
        }
        false
    }
}

impl<T> Describe<T> for Admission {
    type Info = Arc<Owner>;

    fn describe(&self, _: &T) -> Arc<Owner> {
        self.end_handshake();
        Arc::clone(&self.owner)
    }
}

impl Guard for Admission {
    fn latch(&self) -> &Latch {
        &self.owner.latch
    }

    fn before_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.patience.is_some() && self.is_given_up(cx) {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        if self.patience.is_some() && self.is_write_blocked {
            return Poll::Pending;
        }
        Poll::Ready(Ok(()))
    }

    fn after_write(&mut self, cx: &Context<'_>, is_blocked: bool) {
        let was_blocked = std::mem::replace(&mut self.is_write_blocked, is_blocked);
        if self.patience.is_some() && was_blocked && !is_blocked {
            cx.waker().wake_by_ref();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn a_client_that_gave_up_costs_no_handshake() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut impatient = TcpStream::connect(address).await.unwrap();
        impatient.write_all(b"impatient").await.unwrap();
        drop(impatient);
        let mut patient = TcpStream::connect(address).await.unwrap();
        patient.write_all(b"patient").await.unwrap();
        let (accepted, _) = accept(listener, 10, OpenConnections::default());
        let mut accepted = Box::pin(accepted);
        let mut connection = accepted.next().await.unwrap().unwrap();
        let mut greeting = [0; 7];
        connection.read_exact(&mut greeting).await.unwrap();
        assert_eq!(&greeting, b"patient");
    }

    #[tokio::test]
    async fn a_new_connection_replaces_the_oldest_anonymous_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut accepted = Box::pin(accept(listener, 8, OpenConnections::default()).0);
        let mut pairs = Vec::new();
        for _ in 0..4 {
            let mut client = TcpStream::connect(address).await.unwrap();
            client.write_u8(1).await.unwrap();
            pairs.push((client, accepted.next().await.unwrap().unwrap()));
            let member = Caller(Arc::new(Role::Member(1)));
            pairs[0].1.guard.owner.caller(|| Ok(member)).unwrap();
        }
        for ((_, connection), is_open) in pairs.iter_mut().zip([true, false, true, true]) {
            assert_eq!(connection.read_u8().await.is_ok(), is_open);
        }
    }

    #[tokio::test]
    async fn an_anonymous_client_that_reads_nothing_is_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let mut accepted = Box::pin(accept(listener, 8, OpenConnections::default()).0);
        let mut connection = accepted.next().await.unwrap().unwrap();
        let (wait, block) = (Duration::from_millis(100), vec![0; 1 << 20]);
        while tokio::time::timeout(wait, connection.write_all(&block))
            .await
            .is_ok()
        {}
        client.write_u8(1).await.unwrap();
        assert!(
            tokio::time::timeout(wait, connection.read_u8())
                .await
                .is_err()
        );
        tokio::spawn(async move { tokio::io::copy(&mut client, &mut tokio::io::sink()).await });
        connection.write_all(&block).await.unwrap();
        assert_eq!(connection.read_u8().await.unwrap(), 1);
    }
}
