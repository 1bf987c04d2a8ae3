//! Obtains an identity for a scheduler with an empty disk: it contacts the running schedulers, and
//! their leader admits it.
//!
//! `run` does this when the configuration has `join`, and waits until an administrator has added
//! the scheduler. `rejoin` does it when the data is damaged or lost. Neither deletes data, and
//! neither reuses an earlier identity.

use std::path::PathBuf;
use std::time::Duration;

use tonic::Code;
use trainyard_grpc::peer_service_client::PeerServiceClient;
use trainyard_proto::v1::{JoinReply, JoinRequest};
use trainyard_replication::store::data_dir;
use trainyard_replication::{Roster, StartError};
use trainyard_runtime::tls::{Identity, Live};

use crate::config::Config;
use crate::rpc::channels;

/// Pause between two rounds of questions.
const PAUSE: Duration = Duration::from_secs(1);
/// How long one member may take to answer. Admission is a change in the log.
const ANSWER_WAIT: Duration = Duration::from_secs(10);
/// Rounds of `rejoin`, so that an election under way does no harm.
const ROUNDS: usize = 5;

/// Why a member did not join.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No one answered.
    #[error(
        "no scheduler that could admit this one responds ({0}): a majority of the other schedulers must be running. Without a \
         majority, the data can only be restored from a backup"
    )]
    Nobody(String),
    /// The leader said no.
    #[error("{0}")]
    Refused(String),
    /// There is no one to ask.
    #[error(
        "there is no scheduler to contact: list other schedulers in `join`, such as join = [\"s1:7400\"]; if this is the \
         site's only scheduler, restore its latest backup with `trainyard-scheduler restore BACKUP --here --replace`"
    )]
    NoAddress,
    /// The data directory cannot be filled, or is in use.
    #[error(transparent)]
    Data(#[from] StartError),
}

/// Makes the data directory of a member that joins, once it has been added. Waits for that, and
/// says what it waits for.
pub async fn wait_for_admission(config: &Config, identity: &Identity) -> Result<(), JoinError> {
    let mut said = String::new();
    loop {
        let error = match ask(config, identity, false).await {
            Ok(admission) => return create_data(config, identity, admission),
            Err(error @ (JoinError::Nobody(_) | JoinError::Refused(_))) => error.to_string(),
            Err(error) => return Err(error),
        };
        if said != error {
            tracing::warn!("waiting to join: {error}");
            said = error;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Gives a member whose data is damaged or lost a new identity, and sets the old data aside. Tells
/// where.
pub async fn rejoin(config: &Config, identity: &Identity) -> Result<PathBuf, JoinError> {
    data_dir::check_idle(&config.data_dir)?;
    let mut round = 1;
    let admission = loop {
        match ask(config, identity, true).await {
            Err(JoinError::Nobody(_)) if round < ROUNDS => round += 1,
            other => break other?,
        }
        tokio::time::sleep(PAUSE).await;
    };
    let aside = data_dir::set_aside(&config.data_dir)?;
    create_data(config, identity, admission)?;
    Ok(aside)
}

/// Creates the data directory of a scheduler that the leader has admitted.
fn create_data(config: &Config, identity: &Identity, reply: JoinReply) -> Result<(), JoinError> {
    let cluster_id = identity.cluster_id();
    let roster = Roster::from_proto(&reply.roster.unwrap_or_default());
    data_dir::join(&config.data_dir, cluster_id, reply.raft_id, roster)?;
    tracing::info!("admitted: fetching the data from the other schedulers");
    Ok(())
}

/// Asks one member after the other, and whomever they name.
async fn ask(
    config: &Config,
    identity: &Identity,
    data_lost: bool,
) -> Result<JoinReply, JoinError> {
    let others = config.members.iter().filter(|m| m.id != config.member_id);
    let others = others.map(|member| member.address.clone());
    let mut addresses: Vec<String> = config.join.iter().cloned().chain(others).collect();
    if addresses.is_empty() {
        return Err(JoinError::NoAddress);
    }
    let mut silent = String::new();
    let mut next = 0;
    // The leader is named by an address that may not be in the list yet.
    while let Some(address) = addresses.get(next).cloned() {
        next += 1;
        match ask_one(config, identity, &address, data_lost).await {
            Ok(reply) if reply.raft_id != 0 => return Ok(reply),
            Ok(reply) if !reply.leader.is_empty() => {
                if !addresses.contains(&reply.leader) {
                    addresses.insert(next, reply.leader);
                }
            }
            Ok(_) => silent = format!("{address}: no leader is known"),
            Err(status)
                if matches!(
                    status.code(),
                    Code::FailedPrecondition | Code::PermissionDenied
                ) =>
            {
                return Err(JoinError::Refused(status.message().to_owned()));
            }
            Err(status) => silent = format!("{address}: {}", status.message()),
        }
    }
    Err(JoinError::Nobody(silent))
}

async fn ask_one(
    config: &Config,
    identity: &Identity,
    address: &str,
    data_lost: bool,
) -> Result<JoinReply, tonic::Status> {
    let live = Live::new(identity.clone());
    let live = live.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let channel = channels::peer(&live, address).map_err(tonic::Status::unavailable)?;
    let request = JoinRequest {
        cluster_id: identity.cluster_id().to_owned(),
        member_id: config.member_id,
        data_lost,
    };
    let mut client = PeerServiceClient::new(channel);
    match tokio::time::timeout(ANSWER_WAIT, client.join(request)).await {
        Ok(reply) => reply.map(tonic::Response::into_inner),
        Err(_) => Err(tonic::Status::deadline_exceeded("no response")),
    }
}
