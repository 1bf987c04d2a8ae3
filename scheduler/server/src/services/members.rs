//! `MemberService`: the schedulers as this scheduler sees them, and membership changes.
//!
//! The leader of the replicated log decides which changes are allowed. This module only maps the
//! results to messages and status codes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tonic::{Request, Response, Status};
use trainyard_core::clocks::{Doubt, compare, remarks};
use trainyard_grpc::member_service_server::MemberService;
use trainyard_proto::v1::{
    AddMemberRequest, ListMembersRequest, ListMembersResponse, Member, MemberRole,
    RemoveMemberRequest, ReplaceMemberRequest, TransferLeadershipRequest,
    TransferLeadershipResponse,
};
use trainyard_replication::{Change, ChangeError, MemberProgress, TransferError, VotingStatus};
use trainyard_runtime::client::PROBE;
use trainyard_shared::names::MemberName;
use trainyard_shared::rpc::reason;

use super::fields::name;
use crate::auth;
use crate::config::check_address;
use crate::context::{Context, wants_stale};
use crate::monitoring::warnings;
use crate::peers;
use crate::peers::site_settings;
use crate::rpc::status;

/// How long the next leader may take to be known here.
const SUCCESSOR_WAIT: Duration = Duration::from_secs(2);

/// Implements `MemberService`.
#[derive(Debug, Clone)]
pub struct Members(pub Arc<Context>);

#[tonic::async_trait]
impl MemberService for Members {
    async fn list_members(
        &self,
        request: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        let log = self.0.log.status().borrow().clone();
        let mut members = self.members()?;
        if !wants_stale(request.metadata()) {
            self.ask_others(&mut members).await;
        } else if request.metadata().contains_key(PROBE) {
            self.probe_others(&mut members).await;
        }
        let set = self
            .0
            .state()
            .witness_sets()
            .last()
            .cloned()
            .unwrap_or_default();
        Ok(Response::new(ListMembersResponse {
            witnesses: set.witnesses.into_iter().map(|it| it.node).collect(),
            members,
            cluster_id: self.0.cluster_id.clone(),
            term: log.term,
            feature_level: self.0.changes.level.borrow().number(),
        }))
    }

    async fn add_member(
        &self,
        request: Request<AddMemberRequest>,
    ) -> Result<Response<Member>, Status> {
        let AddMemberRequest { member_id, address } = request.into_inner();
        check_address(&address).map_err(|why| status::invalid_field("address", why))?;
        let added = self.change(Change::Add {
            member: member_id,
            address: address.clone(),
        });
        let added = added.await;
        let member = self.member(member_id);
        match (added, member) {
            // A repeat, because the first answer was lost.
            (Err(_), Ok(known))
                if known.role() == MemberRole::Learner && known.address == address =>
            {
                Ok(Response::new(known))
            }
            (added, member) => added.and(member).map(Response::new),
        }
    }

    async fn replace_member(
        &self,
        request: Request<ReplaceMemberRequest>,
    ) -> Result<Response<Member>, Status> {
        let request = request.into_inner();
        let old: MemberName = name("name", &request.name)?;
        check_address(&request.address).map_err(|why| status::invalid_field("address", why))?;
        let member = request.member_id;
        self.change(Change::Replace {
            old: old.id(),
            member,
            address: request.address,
        })
        .await?;
        self.member(member).map(Response::new)
    }

    async fn remove_member(
        &self,
        request: Request<RemoveMemberRequest>,
    ) -> Result<Response<()>, Status> {
        let request = request.into_inner();
        let member = name::<MemberName>("name", &request.name)?.id();
        let is_meant = |found: Member| [0, found.incarnation].contains(&request.incarnation);
        if !self.member(member).map_or(true, is_meant) {
            return Err(Status::not_found(format!(
                "{} was added again or has rejoined since it was listed, so it was not removed; check `trainyard member list`",
                request.name
            )));
        }
        self.change(Change::Remove { member }).await?;
        Ok(Response::new(()))
    }

    async fn transfer_leadership(
        &self,
        request: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        let to = match request.into_inner().name.as_str() {
            "" => None,
            text => Some(name::<MemberName>("name", text)?.id()),
        };
        let mut log = self.0.log.status();
        let own = log.borrow().member_id;
        if to != Some(own) {
            crate::leader::loops::history::write_last(&self.0).await;
            let transferred = self.0.log.transfer_leadership(to).await;
            transferred.map_err(|error| self.transfer_error(&error))?;
        }
        // The status may still name this member for a moment.
        let is_successor = |id| to.map_or(id != own, |to| to == id);
        let known = log.wait_for(|log| log.leader.is_some_and(is_successor));
        let leader = match tokio::time::timeout(SUCCESSOR_WAIT, known).await {
            Ok(Ok(log)) => log.leader.or(to),
            Ok(Err(_)) | Err(_) => to,
        };
        let leader = leader.and_then(|id| MemberName::new(id).ok());
        Ok(Response::new(TransferLeadershipResponse {
            leader: leader.map_or_else(String::new, |name| name.to_string()),
        }))
    }
}

impl Members {
    /// All members in order of id, without the sizes of the others' data.
    fn members(&self) -> Result<Vec<Member>, Status> {
        let log = self.0.log.status().borrow().clone();
        let leads = log.leader == Some(log.member_id);
        // A member whose disk is being replaced appears twice. The newer entry has its progress.
        let newest: BTreeMap<u64, &MemberProgress> = log
            .members
            .iter()
            .map(|member| (member.id, member))
            .collect();
        let describe = |member: &MemberProgress| {
            let own = member.raft_id == log.raft_id;
            let role = match member.part {
                VotingStatus::Learner => MemberRole::Learner,
                VotingStatus::Voter | VotingStatus::Leaving => match log.leader {
                    Some(leader) if leader == member.id => MemberRole::Leader,
                    Some(_) => MemberRole::Follower,
                    None => MemberRole::Unspecified,
                },
            };
            let release = log.releases.get(&member.id);
            let own_part = own.then(|| self.own_part());
            Ok(Member {
                name: MemberName::new(member.id)
                    .map_err(|e| status::internal(e.to_string()))?
                    .to_string(),
                id: member.id,
                incarnation: member.raft_id,
                address: member.address.clone(),
                role: role.into(),
                healthy: own || (leads && member.recent_active),
                lag_entries: if leads && !own {
                    log.last_index.saturating_sub(member.matched)
                } else {
                    0
                },
                version: release.map_or_else(String::new, |release| release.version.clone()),
                feature_level: release.map_or(0, |release| release.feature_level),
                disk_bytes: if own { log.disk_bytes } else { 0 },
                ..own_part.unwrap_or_default()
            })
        };
        newest.into_values().map(describe).collect()
    }

    /// What only this scheduler knows of itself.
    fn own_part(&self) -> Member {
        let context = &self.0;
        let (digest_index, state_digest) = *context.changes.digests.latest.borrow();
        let backup = context.meters.last_backup();
        Member {
            digest_index,
            state_digest,
            time: Some(std::time::SystemTime::now().into()),
            warnings: warnings::current(context),
            notices: [warnings::notices(context), warnings::user_notices(context)].concat(),
            free_disk_bytes: warnings::free_disk(&context.config.data_dir).unwrap_or_default(),
            certificate_expire_time: Some(warnings::certificate_expiry(context)),
            last_backup_time: backup.map(|seconds| Timestamp { seconds, nanos: 0 }),
            dashboard_url: context.dashboard_url.get().cloned().unwrap_or_default(),
            // Hashes of commands with passwords in them are not for users.
            settings: auth::caller()
                .is_none()
                .then(|| site_settings::describe(context)),
            ..Member::default()
        }
    }

    fn member(&self, id: u64) -> Result<Member, Status> {
        let mut members = self.members()?.into_iter();
        members
            .find(|member| member.id == id)
            .ok_or_else(|| status::not_found(&format!("members/{id}")))
    }

    /// This scheduler's warnings, including those that only the leader can find.
    pub async fn own_warnings(&self) -> Vec<String> {
        let leads = self.0.leadership.borrow().is_some();
        let members = if leads {
            let mut members = self.members().unwrap_or_default();
            self.ask_others(&mut members).await;
            members
        } else {
            peers::members_from_leader(&self.0)
                .await
                .unwrap_or_default()
        };
        let own = members
            .into_iter()
            .find(|m| m.id == self.0.config.member_id);
        own.map_or_else(|| warnings::current(&self.0), |own| own.warnings)
    }

    /// Replaces each member that answers by its own description. Works without a leader.
    async fn probe_others(&self, members: &mut [Member]) {
        let others = members.iter().filter(|m| m.id != self.0.config.member_id);
        let others: Vec<_> = others.map(|m| (m.id, m.address.clone())).collect();
        let mut answers = peers::ask(&self.0, others).await;
        for member in members {
            if let Some(answer) = answers.remove(&member.id) {
                *member = Member {
                    settings: None,
                    ..answer.member
                };
            }
        }
    }

    /// Updates the leader's verdict on its clock, which retention does only every few minutes.
    fn judge_clock(&self, ahead: &BTreeMap<u64, i64>) {
        let voters = peers::voters(&self.0).into_iter();
        let voters = voters.map(|(id, _)| (format!("members/{id}"), ahead.get(&id).copied()));
        let voters: Vec<_> = voters.collect();
        let found = compare(&voters);
        // One slow answer is no reason for a warning.
        if !voters.is_empty() && !matches!(found, Err(Doubt::Unheard { .. })) {
            self.0.clocks.settle(found);
        }
    }

    /// Adds what only the others know of themselves.
    async fn ask_others(&self, members: &mut [Member]) {
        let own = self.0.config.member_id;
        let others = members.iter().filter(|m| m.healthy && m.id != own);
        let others = others.map(|m| (m.id, m.address.clone()));
        let mut answers = peers::ask(&self.0, others.collect::<Vec<_>>()).await;
        let this = members.iter().find(|member| member.id == own).cloned();
        let ahead = answers
            .iter()
            .filter_map(|(id, it)| Some((*id, it.ahead_s?)));
        let ahead: BTreeMap<u64, i64> = ahead.chain([(own, 0)]).collect();
        let doubt = self.0.clocks.doubt();
        self.judge_clock(&ahead);
        let mut clocks = remarks(&ahead);
        for member in members {
            if member.id == own {
                if self.0.clocks.doubt() != doubt {
                    member.warnings = warnings::current(&self.0);
                }
                member.warnings.extend(clocks.remove(&own));
            }
            let Some(answer) = answers.remove(&member.id) else {
                continue;
            };
            let difference = (this.as_ref())
                .and_then(|this| site_settings::difference(&self.0, this, &answer.member));
            member.disk_bytes = answer.member.disk_bytes;
            member.time = answer.member.time;
            member.digest_index = answer.member.digest_index;
            member.state_digest = answer.member.state_digest;
            member.free_disk_bytes = answer.member.free_disk_bytes;
            member.certificate_expire_time = answer.member.certificate_expire_time;
            member.last_backup_time = answer.member.last_backup_time;
            member.dashboard_url = answer.member.dashboard_url;
            member.warnings = answer.member.warnings;
            member.warnings.extend(clocks.remove(&member.id));
            member.warnings.extend(difference);
        }
    }

    /// Refuses a scheduler that would join at this address while another one does, before anything
    /// is done for it.
    pub(super) fn check_turn(&self, address: &str) -> Result<(), Status> {
        let log = self.0.log.status().borrow().clone();
        let mut joining = log
            .members
            .iter()
            .filter(|m| m.part == VotingStatus::Learner);
        match joining.find(|member| member.address != address) {
            Some(other) => Err(self.change_error(&ChangeError::StillJoining { member: other.id })),
            None => Ok(()),
        }
    }

    async fn change(&self, change: Change) -> Result<(), Status> {
        match self.0.log.change(change).await {
            Ok(_) => Ok(()),
            Err(error) => Err(self.change_error(&error)),
        }
    }

    fn change_error(&self, error: &ChangeError) -> Status {
        let text = error.to_string();
        let refused = |why: &str| status::precondition(why, "", text.clone());
        match error {
            ChangeError::NotLeader { leader } => self.not_leader(*leader),
            ChangeError::UnderWay => status::unavailable("MEMBERSHIP_CHANGING", text),
            ChangeError::BadMember { .. } => status::invalid_field("member_id", text),
            ChangeError::NoSuchMember { .. } => Status::not_found(text),
            ChangeError::MemberExists { .. } | ChangeError::AddressTaken { .. } => {
                Status::already_exists(text)
            }
            ChangeError::QuorumLost { .. } | ChangeError::LastMember { .. } => {
                refused("QUORUM_LOST")
            }
            ChangeError::StillJoining { .. } => refused(reason::MEMBER_JOINING),
            ChangeError::TooMany { .. }
            | ChangeError::NotInvited { .. }
            | ChangeError::HasData { .. } => refused("MEMBERSHIP"),
            ChangeError::Uncertain => refused("MEMBERSHIP_UNCERTAIN"),
            ChangeError::Stopped => status::stopping(),
        }
    }

    fn transfer_error(&self, error: &TransferError) -> Status {
        match error {
            TransferError::NotLeader { leader } => self.not_leader(*leader),
            TransferError::NoTarget | TransferError::TimedOut { .. } => {
                status::precondition("NO_SUCCESSOR", "", error.to_string())
            }
            TransferError::Stopped => status::stopping(),
        }
    }

    fn not_leader(&self, leader: Option<u64>) -> Status {
        let address = leader.and_then(|id| self.0.address_of(id));
        status::not_leader(address.as_deref())
    }
}
