//! Queries the other schedulers for what only they know, such as their data size and their clock,
//! and the leader for the position of the log.

pub(crate) mod clocks;
pub mod site_settings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::task::JoinSet;
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use trainyard_core::clocks::correction_s;
use trainyard_grpc::member_service_client::MemberServiceClient;
use trainyard_grpc::workspace_service_client::WorkspaceServiceClient;
use trainyard_proto::v1::{ListMembersRequest, ListMembersResponse, ListWorkspacesRequest, Member};
use trainyard_replication::VotingStatus;

use crate::context::{Context, wants_stale};
use crate::rpc::channels::Channels;
use crate::rpc::status;

/// How long another member may take to answer.
const ASK_WAIT: Duration = Duration::from_millis(500);
/// How long a member may take to respond before it counts as down.
const PROBE_WAIT: Duration = Duration::from_secs(3);
/// How long the leader may take to answer after asking the others.
const LEADER_WAIT: Duration = Duration::from_secs(1);
/// How long a follower may take to catch up before the client is sent to another scheduler.
const CATCH_UP_WAIT: Duration = Duration::from_secs(3);
/// Pause between two comparisons of a clock that was set back.
const COMPARISON_PAUSE: Duration = Duration::from_secs(1);

/// Waits until the state here holds everything that was acknowledged before the call. A follower
/// asks the leader how far that is.
pub async fn catch_up(context: &Context) -> Result<(), Status> {
    let Some((id, address)) = context.leader() else {
        return context.catch_up(&MetadataMap::new()).await;
    };
    let leader = context.channels.member(id, &address)?;
    let request = ListWorkspacesRequest {
        page_size: 1,
        ..ListWorkspacesRequest::default()
    };
    let revision = WorkspaceServiceClient::new(leader)
        .list_workspaces(request)
        .await?
        .into_inner()
        .revision;
    let mut log = context.log.status();
    // The status is published at every tick.
    log.wait_for(|_| context.state().index() >= revision)
        .await
        .map(drop)
        .map_err(|_| status::stopping())
}

/// [`Context::catch_up`] for a request that a follower handles itself instead of forwarding it. A
/// follower that cannot catch up responds with UNAVAILABLE, so that the client retries.
pub async fn catch_up_unless_stale(
    context: &Context,
    metadata: &MetadataMap,
) -> Result<(), Status> {
    if wants_stale(metadata) || context.leader().is_none() {
        return context.catch_up(metadata).await;
    }
    let why = match tokio::time::timeout(CATCH_UP_WAIT, catch_up(context)).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.message().to_owned(),
        Err(_) => format!("timed out after {} s", CATCH_UP_WAIT.as_secs()),
    };
    let text = format!("this scheduler cannot catch up with the leader: {why}");
    Err(status::unavailable("LEADER_UNREACHABLE", text))
}

/// Ids and addresses of the other members that vote.
pub fn voters(context: &Context) -> Vec<(u64, String)> {
    let log = context.log.status();
    let log = log.borrow();
    let others = log
        .members
        .iter()
        .filter(|member| member.part == VotingStatus::Voter && member.id != log.member_id);
    others
        .map(|member| (member.id, member.address.clone()))
        .collect()
}

/// The present time by the clocks of most members, so that one wrong clock moves no deadline.
pub async fn majority_time(context: &Context) -> Timestamp {
    let answers = ask(context, voters(context)).await;
    let mut now = context.clock.now();
    let ahead_s = answers.values().filter_map(|answer| answer.ahead_s);
    now.seconds = now.seconds.saturating_add(correction_s(ahead_s));
    now
}

/// Asks the other voters whenever the host's clock was set back, until its time is accepted or
/// corrected. Runs until the daemon stops.
pub async fn settle_clock(context: Arc<Context>) {
    let settle = async {
        loop {
            context.clock.set_back().await;
            loop {
                let voters = voters(&context);
                let answers = ask(&context, voters.clone()).await;
                let ahead = voters.iter().map(|(id, _)| answers.get(id)?.ahead_s);
                if !context.clock.settle(&ahead.collect::<Vec<_>>()) {
                    break;
                }
                tokio::time::sleep(COMPARISON_PAUSE).await;
            }
            // Placement sleeps until a time that it has computed from the earlier clock.
            context.changes.placement.notify_one();
        }
    };
    context.stopping.run_until_cancelled(settle).await;
}

/// Keeps the digest of the state up to date. Runs until the daemon stops.
pub async fn hash_states(context: Arc<Context>) {
    loop {
        tokio::select! {
            () = context.changes.digests.update(|| !voters(&context).is_empty()) => {}
            () = context.stopping.cancelled() => return,
        }
    }
}

/// What another scheduler reports about itself.
#[derive(Debug)]
pub struct PeerReport {
    /// Its own entry in its list of members.
    pub member: Member,
    /// Seconds that its clock is ahead of the one here; `None`: its release does not say.
    pub ahead_s: Option<i64>,
}

/// Asks these members, given by ID and address, concurrently. Those that do not respond are
/// omitted.
pub async fn ask(
    context: &Context,
    members: impl IntoIterator<Item = (u64, String)>,
) -> BTreeMap<u64, PeerReport> {
    let mut asked = JoinSet::new();
    for (id, address) in members {
        let Ok(channel) = context.channels.member(id, &address) else {
            continue;
        };
        asked.spawn(async move {
            let members = own_view(channel, ASK_WAIT).await?.members;
            members.into_iter().find(|member| member.id == id)
        });
    }
    let mut answers = BTreeMap::new();
    while let Some(answer) = asked.join_next().await {
        if let Ok(Some(member)) = answer {
            // Ignore the network delay: clocks may differ by an hour.
            let now_s = context.clock.now().seconds;
            let ahead_s = member.time.map(|time| time.seconds.saturating_sub(now_s));
            answers.insert(member.id, PeerReport { member, ahead_s });
        }
    }
    answers
}

/// The first of these addresses at which a scheduler of this group answers, whether or not it has a
/// leader.
pub async fn first_reachable(channels: &Channels, addresses: &[String]) -> Option<String> {
    let mut asked = JoinSet::new();
    for (id, address) in (0..).zip(addresses.iter().cloned()) {
        if let Ok(channel) = channels.member(id, &address) {
            asked.spawn(async { own_view(channel, PROBE_WAIT).await.map(|_| address) });
        }
    }
    asked.join_all().await.into_iter().flatten().next()
}

/// The members as the leader describes them to clients; `None` unless another member leads and
/// answers in time.
pub async fn members_from_leader(context: &Context) -> Option<Vec<Member>> {
    let (id, address) = context.leader()?;
    let mut client = MemberServiceClient::new(context.channels.member(id, &address).ok()?);
    let answer = client.list_members(ListMembersRequest {});
    let answer = tokio::time::timeout(LEADER_WAIT, answer).await;
    Some(answer.ok()?.ok()?.into_inner().members)
}

/// The members as the one behind the channel sees them, if it responds in time.
pub(crate) async fn own_view(channel: Channel, wait: Duration) -> Option<ListMembersResponse> {
    tokio::time::timeout(wait, list_stale(channel))
        .await
        .ok()?
        .ok()
}

/// As [`own_view`], with the reason of a failure.
pub(crate) async fn list_stale(channel: Channel) -> Result<ListMembersResponse, Status> {
    let request = trainyard_http::stale(ListMembersRequest {});
    let mut client = MemberServiceClient::new(channel);
    Ok(client.list_members(request).await?.into_inner())
}
