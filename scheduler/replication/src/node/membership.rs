//! Carries out membership changes on the leader. A change is requested once and then advances
//! automatically at every tick.
//!
//! The leader takes the next step for the current configuration: it leaves a joint configuration,
//! hands over the leadership if it is not in the new configuration, or promotes a learner that has
//! caught up. The remaining steps follow from the log, so the next leader can continue.

use raft::eraftpb::{ConfChangeTransition, ConfChangeV2, ConfState, Message, MessageType};
use std::collections::BTreeSet;

use super::Node;
use super::outcome::ChangeInProgress;
use crate::error::ChangeError;
use crate::membership::{Change, Group, Plan, Roster, Round, birth_of, member_of, nodes};
use crate::store::{BOOTSTRAP_TERM, Position};

impl<P, R> Node<P, R> {
    /// Proposes a membership change. [`Node::change_result`] reports its outcome.
    pub fn change(&mut self, change: &Change) -> Result<ChangeInProgress, ChangeError> {
        if !self.is_leader() {
            let leader = self.leader();
            return Err(ChangeError::NotLeader { leader });
        }
        let conf = self.conf();
        if !self.is_settled() || !conf.voters_outgoing.is_empty() {
            return Err(ChangeError::UnderWay);
        }
        let position = Position {
            index: self.last_index() + 1,
            term: self.term(),
        };
        let plan = self.group(&conf, |group| group.plan(change, position.index))?;
        let born = plan.born;
        if self.enter(plan) {
            Ok(ChangeInProgress { position, born })
        } else {
            Err(ChangeError::UnderWay)
        }
    }

    /// The outcome of a change, or `None` while it is in progress.
    pub fn change_result(&self, changing: &ChangeInProgress) -> Option<Result<(), ChangeError>> {
        let Position { index, term } = changing.position;
        let leads = self.is_leader() && self.term() == term;
        if self.applied_index() < index {
            return (!leads).then_some(Err(ChangeError::Uncertain));
        }
        if self.raw.raft.raft_log.term(index).ok() != Some(term) {
            return Some(Err(ChangeError::Uncertain));
        }
        let joint = !self.conf().voters_outgoing.is_empty();
        // The next leader finishes what this one started.
        (!leads || !joint).then_some(Ok(()))
    }

    /// The addresses of all members.
    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    /// Rises with every change of [`Node::roster`].
    pub fn roster_version(&self) -> u64 {
        self.roster_version
    }

    /// Whether this node does not belong to the group any more.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// Records a peer's report that this node was removed. See [`Node::has_removed`].
    ///
    /// Only this ends a node. Its own log does not prove that the others know of the removal: it
    /// may have committed the entry as their leader, and they then need its vote to find out.
    pub fn told_removed(&mut self) {
        self.removed = true;
    }

    /// Whether a node was certainly removed, as opposed to added by a log entry that this member
    /// has not seen yet.
    pub fn has_removed(&self, raft_id: u64) -> bool {
        let peers = self.raw.raft.prs();
        peers.iter().len() > 0
            && peers.get(raft_id).is_none()
            && birth_of(raft_id) <= self.applied_index()
    }

    /// A learner that hears nothing may have been removed. A voter finds that out in an election; a
    /// learner must send a message from time to time, and so must a node that has applied its own
    /// removal.
    pub(super) fn announce_to_members(&mut self) {
        let own = self.raw.raft.id;
        let is_alone = !self.raw.raft.promotable()
            && self.now.is_multiple_of(self.election_ticks as u64)
            && self.active().len() <= 1;
        if !is_alone && !self.has_removed(own) {
            return;
        }
        let peers = self.roster.peers().filter(|peer| peer.raft_id != own);
        let messages = peers.map(|peer| Message {
            msg_type: MessageType::MsgHeartbeatResponse,
            from: own,
            to: peer.raft_id,
            // The lowest term, so that members who still know this node ignore the message.
            term: BOOTSTRAP_TERM,
            ..Message::default()
        });
        self.raw.raft.msgs.extend(messages);
    }

    /// Adopts a new configuration and roster.
    pub(super) fn regroup(&mut self, conf: &ConfState, roster: Option<Roster>) {
        if let Some(mut roster) = roster {
            roster.complete(&self.roster);
            self.roster = roster;
        }
        self.roster.fit(conf);
        self.roster_version += 1;
        let now = self.now;
        let ids = nodes(conf);
        if !ids.contains(&self.raw.raft.id) {
            // raft-rs expects that a leader is among its own peers.
            self.raw.raft.become_follower(self.term(), raft::INVALID_ID);
        }
        self.heard = ids
            .into_iter()
            .map(|id| (id, self.heard.get(&id).copied().unwrap_or(now)))
            .collect();
    }

    /// On the leader, takes the next step of a membership change in progress.
    pub(super) fn move_on(&mut self, ticked: bool) {
        if !self.is_settled() {
            return;
        }
        let conf = self.conf();
        let own = self.raw.raft.id;
        if !conf.voters_outgoing.is_empty() {
            if conf.voters.contains(&own) {
                self.propose_change(ConfChangeV2::default());
            } else if let Some(next) = self.successor(None) {
                tracing::info!(
                    to = member_of(next),
                    "handing over the leadership, because this scheduler is being removed"
                );
                self.raw.transfer_leader(next);
            }
            return;
        }
        let Some(learner) = conf.learners.first().copied().filter(|_| ticked) else {
            return;
        };
        let progress = self.raw.raft.prs().get(learner);
        let matched = progress.map_or(0, |progress| progress.matched);
        let (now, last) = (self.now, self.last_index());
        let most = self.election_ticks as u64;
        let round = self.round.get_or_insert(Round::new(learner, last, now));
        if !round.look(learner, matched, last, now, most) {
            return;
        }
        match self.group(&conf, |group| group.promote(learner)) {
            Ok(plan) => {
                let member = member_of(learner);
                tracing::info!(member, "a scheduler has caught up and becomes a voter");
                self.enter(plan);
            }
            Err(error) => tracing::debug!(%error, "a learner is waiting to become a voter"),
        }
    }

    /// The most up-to-date voter that is active and stays in the group. `to` restricts the choice
    /// to one member.
    pub(super) fn successor(&self, to: Option<u64>) -> Option<u64> {
        let conf = self.conf();
        let own = self.raw.raft.id;
        let active = self.active();
        let fits = |id: &&u64| {
            **id != own && active.contains(id) && to.is_none_or(|to| to == member_of(**id))
        };
        let matched = |id: &u64| self.raw.raft.prs().get(*id).map_or(0, |p| p.matched);
        let voters = conf.voters.iter().filter(fits);
        voters.copied().max_by_key(|id| (matched(id), *id))
    }

    /// Nodes that were heard from within the last election timeout, this one included.
    pub(super) fn active(&self) -> BTreeSet<u64> {
        let recent =
            |heard: u64| heard > 0 && self.now.saturating_sub(heard) <= self.election_ticks as u64;
        let heard = self.heard.iter().filter(|(_, heard)| recent(**heard));
        let own = std::iter::once(self.raw.raft.id);
        heard.map(|(id, _)| *id).chain(own).collect()
    }

    /// The current Raft configuration.
    pub(super) fn conf(&self) -> ConfState {
        self.raw.raft.prs().conf().to_conf_state()
    }

    /// Whether this node leads, has applied everything up to its own term, and no change of the
    /// membership is on its way.
    fn is_settled(&self) -> bool {
        let raft = &self.raw.raft;
        self.is_ready() && !raft.has_pending_conf() && raft.lead_transferee.is_none()
    }

    fn group<T>(&self, conf: &ConfState, judge: impl FnOnce(&Group<'_>) -> T) -> T {
        let active = self.active();
        let has_data = |id: &&u64| self.raw.raft.prs().get(**id).is_some_and(|p| p.matched > 0);
        judge(&Group {
            voters: &conf.voters.iter().copied().collect(),
            learners: &conf.learners.iter().copied().collect(),
            roster: &self.roster,
            active: &active,
            following: &active.iter().filter(has_data).copied().collect(),
        })
    }

    /// Enters the joint configuration of a plan.
    fn enter(&mut self, plan: Plan) -> bool {
        self.propose_change(ConfChangeV2 {
            // raft-rs's automatic exit from the joint configuration can be lost in a leader change.
            transition: ConfChangeTransition::Explicit,
            changes: plan.steps.into(),
            context: plan.roster.encode().into(),
            ..ConfChangeV2::default()
        })
    }

    fn propose_change(&mut self, change: ConfChangeV2) -> bool {
        match self.raw.propose_conf_change(Vec::new(), change) {
            Ok(()) => true,
            Err(error) => {
                tracing::debug!(%error, "a membership change was rejected");
                false
            }
        }
    }
}
