//! The server side of the peer protocol, which the daemon mounts.
//!
//! It checks that a request is meant for this installation and this member, assembles snapshots,
//! and passes everything to the replication thread, whose backpressure reaches the caller. A
//! removed member is informed of its removal. The daemon verifies by certificate that the caller is
//! a member before a request gets here. This server also verifies which member it is, if the daemon
//! supplies [`CallerMember`].

use tonic::{Request, Response, Status, Streaming};
use trainyard_grpc::peer_service_server::{PeerService, PeerServiceServer};
use trainyard_proto::v1::{
    ExchangeReply, InstallSnapshotReply, JoinReply, JoinRequest, RaftMessages, ResumeSnapshotReply,
    SnapshotChunk, SnapshotHeader,
};

use super::receive_snapshot::SnapshotReceiver;
use crate::driver::inbox::Inbound;
use crate::error::{ChangeError, InboundError};
use crate::membership::{Change, member_of};
use crate::options::{Options, Release};

/// Allowance for the framing around the largest message.
const ENVELOPE_BYTES: usize = 4 * 1024 * 1024;
/// Longest address of a peer.
const MAX_ADDRESS_BYTES: usize = 512;

/// Length limit for a peer's version string.
const MAX_VERSION_BYTES: usize = 64;

/// The caller's member ID, from its certificate. If the daemon adds it to a request's extensions,
/// messages that claim another sender are rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CallerMember(pub u64);

/// The gRPC service that receives peers' messages, snapshots and join requests.
pub struct PeerServer {
    cluster_id: String,
    inbound: Inbound,
    oldest_peer_level: u32,
    taking: SnapshotReceiver,
}

impl PeerServer {
    /// The service for this member, to be added to a tonic server.
    pub fn service(options: &Options, inbound: Inbound) -> PeerServiceServer<PeerServer> {
        let limits = &options.limits;
        let largest = limits
            .max_command_bytes
            .max(limits.max_message_bytes as usize);
        PeerServiceServer::new(PeerServer {
            cluster_id: options.cluster_id.clone(),
            inbound,
            oldest_peer_level: options.oldest_peer_level,
            taking: SnapshotReceiver::default(),
        })
        .max_decoding_message_size(2 * largest + ENVELOPE_BYTES)
    }

    fn check(
        &self,
        caller: Option<CallerMember>,
        cluster_id: &str,
        from: u64,
        to: u64,
    ) -> Result<(), Status> {
        let wrong = |what: String| Err(Status::failed_precondition(what));
        if cluster_id != self.cluster_id {
            return wrong(format!(
                "this scheduler belongs to installation {}, but the caller belongs to {cluster_id}: check the schedulers' addresses",
                self.cluster_id
            ));
        }
        check_caller(caller, member_of(from))?;
        // Check this first: a member that was away for long knows its peers by outdated raft IDs,
        // and would never learn of its removal.
        if self.inbound.status().borrow().has_removed(from) {
            return Err(to_status(InboundError::Removed {
                member: member_of(from),
            }));
        }
        let own = self.inbound.raft_id();
        if member_of(to) != member_of(own) {
            return wrong(format!(
                "this is scheduler {}, but the request is for scheduler {}: check the schedulers' addresses",
                member_of(own),
                member_of(to)
            ));
        }
        if to != own {
            return wrong(format!(
                "scheduler {} has a different disk than the caller expects; the caller will learn of the change",
                member_of(own)
            ));
        }
        Ok(())
    }

    /// Records the release of a peer, and refuses one that is too old. It then counts as
    /// unreachable.
    async fn greet(&self, from: u64, release: Release) -> Result<(), Status> {
        let (member, level) = (member_of(from), release.feature_level);
        let is_new = self.inbound.status().borrow().releases.get(&member) != Some(&release);
        let recorded = self.inbound.release(from, release).await;
        recorded.map_err(to_status)?;
        if level >= self.oldest_peer_level {
            return Ok(());
        }
        let text = format!(
            "scheduler {member} runs at feature level {level}, but this release needs at least {}; upgrade that scheduler, and remove its \
             TRAINYARD_SCHEDULER_MAX_FEATURE_LEVEL if that is set",
            self.oldest_peer_level
        );
        if is_new {
            tracing::warn!("{text}");
        }
        Err(Status::failed_precondition(text))
    }
}

#[tonic::async_trait]
impl PeerService for PeerServer {
    async fn exchange(
        &self,
        request: Request<Streaming<RaftMessages>>,
    ) -> Result<Response<ExchangeReply>, Status> {
        let caller = request.extensions().get::<CallerMember>().copied();
        let mut stream = request.into_inner();
        let hung_up = self.inbound.hung_up();
        tokio::pin!(hung_up);
        let mut known = false;
        loop {
            let batch = tokio::select! {
                batch = stream.message() => batch?,
                () = &mut hung_up => None,
            };
            let Some(batch) = batch else {
                return Ok(Response::new(ExchangeReply {}));
            };
            self.check(caller, &batch.cluster_id, batch.from, batch.to)?;
            if !batch.from_address.is_empty() && batch.from_address.len() <= MAX_ADDRESS_BYTES {
                self.inbound
                    .introduction(batch.from, batch.from_address)
                    .await
                    .map_err(to_status)?;
            }
            if !known {
                let release = release(batch.release, batch.feature_level);
                self.greet(batch.from, release).await?;
                known = true;
            }
            self.inbound
                .messages(batch.from, batch.messages)
                .await
                .map_err(to_status)?;
        }
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<InstallSnapshotReply>, Status> {
        let caller = request.extensions().get::<CallerMember>().copied();
        let mut stream = request.into_inner();
        let Some(mut first) = stream.message().await? else {
            return Err(Status::invalid_argument("a snapshot without a first chunk"));
        };
        let Some(header) = first.header.take() else {
            return Err(Status::invalid_argument("a snapshot without a header"));
        };
        self.check(caller, &header.cluster_id, header.from, header.to)?;
        self.inbound
            .check_snapshot_size(header.total_bytes)
            .map_err(to_status)?;
        let turn = self.taking.begin(&header, first.offset)?;
        let data = tokio::select! {
            data = turn.receive(first, stream) => data?,
            () = self.inbound.hung_up() => return Err(to_status(InboundError::Stopped)),
        };
        self.inbound
            .snapshot(header.from, header.message.into(), data)
            .await
            .map_err(to_status)?;
        Ok(Response::new(InstallSnapshotReply {}))
    }

    async fn resume_snapshot(
        &self,
        request: Request<SnapshotHeader>,
    ) -> Result<Response<ResumeSnapshotReply>, Status> {
        let caller = request.extensions().get::<CallerMember>().copied();
        let header = request.into_inner();
        self.check(caller, &header.cluster_id, header.from, header.to)?;
        let offset = self.taking.progress(&header)?;
        Ok(Response::new(ResumeSnapshotReply { offset }))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let caller = request.extensions().get::<CallerMember>().copied();
        let JoinRequest {
            cluster_id,
            member_id,
            data_lost,
        } = request.into_inner();
        if cluster_id != self.cluster_id {
            return Err(Status::failed_precondition(format!(
                "this scheduler belongs to installation {}, but the caller belongs to {cluster_id}",
                self.cluster_id
            )));
        }
        check_caller(caller, member_id)?;
        let change = Change::Join {
            member: member_id,
            data_lost,
        };
        match self.inbound.change(change).await {
            Ok(changed) => Ok(Response::new(JoinReply {
                raft_id: changed.raft_id.unwrap_or(0),
                roster: Some(changed.roster.to_proto()),
                leader: String::new(),
            })),
            Err(ChangeError::NotLeader {
                leader: Some(leader),
            }) => {
                let address = self
                    .inbound
                    .status()
                    .borrow()
                    .address_of(leader)
                    .map(str::to_owned);
                Ok(Response::new(JoinReply {
                    leader: address.unwrap_or_default(),
                    ..JoinReply::default()
                }))
            }
            Err(error @ (ChangeError::NotLeader { .. } | ChangeError::Stopped)) => {
                Err(Status::unavailable(error.to_string()))
            }
            Err(error) => Err(Status::failed_precondition(error.to_string())),
        }
    }
}

/// Checks that the certificate belongs to the claimed sender.
fn check_caller(caller: Option<CallerMember>, member: u64) -> Result<(), Status> {
    match caller {
        Some(CallerMember(id)) if id != member => Err(Status::permission_denied(format!(
            "the certificate is for scheduler {id}, but the message is from scheduler {member}"
        ))),
        _ => Ok(()),
    }
}

fn release(mut version: String, feature_level: u32) -> Release {
    if version.len() > MAX_VERSION_BYTES {
        version.clear();
    }
    Release {
        version,
        feature_level,
    }
}

fn to_status(error: InboundError) -> Status {
    let text = error.to_string();
    match error {
        InboundError::Stopped => Status::unavailable(text),
        InboundError::Malformed { .. } => Status::invalid_argument(text),
        InboundError::TooLarge { .. } => Status::failed_precondition(text),
        InboundError::Removed { .. } => Status::not_found(text),
    }
}
