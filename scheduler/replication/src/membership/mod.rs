//! The set of members and the rules for changing it, as pure functions of what the leader knows.
//!
//! A change never replaces the voters in one step. It enters a joint configuration, in which both
//! the old and the new majority must agree, and the leader leaves that configuration as soon as the
//! entry is applied. A new member starts as a learner; its promotion to voter also removes the
//! member that it replaces. Only one change runs at a time.
//!
//! A member with a new disk is a new Raft node: see [`raft_id`]. An old ID must never be reused,
//! because a lost disk may have voted or acknowledged entries.

mod round;

use std::collections::{BTreeMap, BTreeSet};

use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeType, ConfState};
use trainyard_proto::v1 as proto;

use crate::error::ChangeError;
use crate::options::{MAX_MEMBER_ID, Member};
pub(crate) use round::Round;

/// Most voting members: every write waits for a majority of them.
pub const MAX_VOTERS: usize = 9;

/// The raft id of a member with the disk that it got by the log entry `birth`; 0 for those that a
/// group started with.
pub fn raft_id(birth: u64, member: u64) -> u64 {
    birth << 16 | member & MAX_MEMBER_ID
}

/// The member that a raft id belongs to.
pub fn member_of(raft_id: u64) -> u64 {
    raft_id & MAX_MEMBER_ID
}

/// The log entry that made a raft id; 0 for those that a group started with.
pub(crate) fn birth_of(raft_id: u64) -> u64 {
    raft_id >> 16
}

/// A member with the disk that it has now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its raft id.
    pub raft_id: u64,
    /// `HOST:PORT` where it is reached; empty if only the configuration knows.
    pub address: String,
    /// Raft id that leaves in the same step in which this one starts to vote.
    pub replaces: Option<u64>,
}

/// All members, by raft ID. Raft's `ConfState` says which of them vote.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Roster(BTreeMap<u64, Peer>);

impl Roster {
    /// The roster that a group starts with.
    pub fn founders(members: impl IntoIterator<Item = (u64, String)>) -> Self {
        members
            .into_iter()
            .map(|(member, address)| Peer {
                raft_id: raft_id(0, member),
                address,
                replaces: None,
            })
            .collect()
    }

    /// The members, ordered by Raft ID.
    pub fn peers(&self) -> impl Iterator<Item = &Peer> {
        self.0.values()
    }

    /// Looks a member up by Raft ID, not by member ID.
    pub fn get(&self, raft_id: u64) -> Option<&Peer> {
        self.0.get(&raft_id)
    }

    /// The encoding for the log, the store and snapshots.
    pub fn encode(&self) -> Vec<u8> {
        self.to_proto().encode_to_vec()
    }

    /// Reads what [`Roster::encode`] wrote.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        proto::Roster::decode(bytes)
            .ok()
            .map(|roster| Self::from_proto(&roster))
    }

    /// The message for other members.
    pub fn to_proto(&self) -> proto::Roster {
        let peers = self.peers().map(|peer| proto::Peer {
            raft_id: peer.raft_id,
            address: peer.address.clone(),
            replaces: peer.replaces.unwrap_or(0),
        });
        proto::Roster {
            peers: peers.collect(),
        }
    }

    /// Reads the message of another member.
    pub fn from_proto(roster: &proto::Roster) -> Self {
        let peers = roster.peers.iter().map(|peer| Peer {
            raft_id: peer.raft_id,
            address: peer.address.clone(),
            replaces: Some(peer.replaces).filter(|id| *id != 0),
        });
        peers.collect()
    }

    /// Whether all members are founders. Their addresses come from the configuration, so the roster
    /// need not be stored.
    pub(crate) fn is_original(&self) -> bool {
        self.peers().all(|peer| birth_of(peer.raft_id) == 0)
    }

    /// Makes the roster match `conf`. New nodes are added without an address.
    pub(crate) fn fit(&mut self, conf: &ConfState) {
        let ids = nodes(conf);
        self.0.retain(|id, _| ids.contains(id));
        for id in ids {
            self.0.entry(id).or_insert_with(|| Peer {
                raft_id: id,
                address: String::new(),
                replaces: None,
            });
        }
    }

    /// Takes the founders' addresses from the configuration. Those of later members are in the log.
    pub(crate) fn configure(&mut self, members: &[Member]) {
        for member in members {
            if let Some(peer) = self.0.get_mut(&raft_id(0, member.id)) {
                peer.address.clone_from(&member.address);
            }
        }
    }

    /// Fills in addresses that are missing, as the founders' are in a snapshot without a roster.
    pub(crate) fn complete(&mut self, known: &Roster) {
        for peer in self.0.values_mut().filter(|peer| peer.address.is_empty()) {
            if let Some(known) = known.get(peer.raft_id) {
                peer.address.clone_from(&known.address);
            }
        }
    }
}

impl Extend<Peer> for Roster {
    fn extend<I: IntoIterator<Item = Peer>>(&mut self, peers: I) {
        self.0
            .extend(peers.into_iter().map(|peer| (peer.raft_id, peer)));
    }
}

impl FromIterator<Peer> for Roster {
    fn from_iter<I: IntoIterator<Item = Peer>>(peers: I) -> Self {
        let peers = peers.into_iter().map(|peer| (peer.raft_id, peer));
        Roster(peers.collect())
    }
}

/// Every node of a configuration, voting or not.
pub(crate) fn nodes(conf: &ConfState) -> BTreeSet<u64> {
    let lists = [
        &conf.voters,
        &conf.learners,
        &conf.voters_outgoing,
        &conf.learners_next,
    ];
    lists.into_iter().flatten().copied().collect()
}

/// A requested change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A new member. It is a learner until it has caught up, and then becomes a voter
    /// automatically.
    Add {
        /// Its member id.
        member: u64,
        /// `HOST:PORT` where it will be reached.
        address: String,
    },
    /// As `Add`; the step that makes it a voter removes `old`.
    Replace {
        /// The member to remove.
        old: u64,
        /// The new one's member id, which may be the same.
        member: u64,
        /// `HOST:PORT` where it will be reached.
        address: String,
    },
    /// Removes a voter or learner.
    Remove {
        /// Its member id.
        member: u64,
    },
    /// A member with an empty disk asks for an identity. It gets a new one each time.
    Join {
        /// Its member id.
        member: u64,
        /// Whether the member had data before and has lost it.
        data_lost: bool,
    },
}

/// The Raft configuration changes that implement a [`Change`].
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Plan {
    pub(crate) steps: Vec<ConfChangeSingle>,
    /// All members, including those that are leaving, which are needed until the joint
    /// configuration ends.
    pub(crate) roster: Roster,
    /// The Raft ID that the change creates.
    pub(crate) born: Option<u64>,
}

/// The leader's view of the group, for planning a change. Never a joint configuration.
#[derive(Debug)]
pub(crate) struct Group<'a> {
    pub(crate) voters: &'a BTreeSet<u64>,
    pub(crate) learners: &'a BTreeSet<u64>,
    pub(crate) roster: &'a Roster,
    /// Heard from lately, the leader included.
    pub(crate) active: &'a BTreeSet<u64>,
    /// Those of them that are known to have data from this leader.
    pub(crate) following: &'a BTreeSet<u64>,
}

impl Group<'_> {
    /// Plans `change` as the log entry at `index`, or rejects it.
    pub(crate) fn plan(&self, change: &Change, index: u64) -> Result<Plan, ChangeError> {
        match change {
            Change::Add { member, address } => self.admit(*member, address, None, index),
            Change::Replace {
                old,
                member,
                address,
            } => {
                let voter = self.voter(*old).ok_or(ChangeError::NoSuchMember {
                    member: *old,
                    members: self.members(),
                })?;
                self.admit(*member, address, Some(voter), index)
            }
            Change::Remove { member } => self.remove(*member),
            Change::Join { member, data_lost } => self.join(*member, *data_lost, index),
        }
    }

    /// The step that makes a learner that has caught up a voter.
    pub(crate) fn promote(&self, learner: u64) -> Result<Plan, ChangeError> {
        let replaced = self.roster.get(learner).and_then(|peer| peer.replaces);
        let replaced = replaced.filter(|id| self.voters.contains(id));
        let mut voters = self.voters.clone();
        voters.insert(learner);
        let mut steps = vec![step(ConfChangeType::AddNode, learner)];
        if let Some(old) = replaced {
            voters.remove(&old);
            steps.push(step(ConfChangeType::RemoveNode, old));
        }
        self.check_quorum(&voters, member_of(learner))?;
        let roster = self.roster.peers().cloned().map(|mut peer| {
            if peer.raft_id == learner {
                peer.replaces = None;
            }
            peer
        });
        Ok(Plan {
            steps,
            roster: roster.collect(),
            born: None,
        })
    }

    fn admit(
        &self,
        member: u64,
        address: &str,
        replaces: Option<u64>,
        index: u64,
    ) -> Result<Plan, ChangeError> {
        if member == 0 || member > MAX_MEMBER_ID {
            return Err(ChangeError::BadMember { member });
        }
        if let Some(learner) = self.learners.first() {
            let member = member_of(*learner);
            return Err(ChangeError::StillJoining { member });
        }
        let same = |id: u64| replaces == Some(id);
        for peer in self.roster.peers().filter(|peer| !same(peer.raft_id)) {
            if member_of(peer.raft_id) == member {
                return Err(ChangeError::MemberExists { member });
            }
            if peer.address == address {
                return Err(ChangeError::AddressTaken {
                    address: address.to_owned(),
                    member: member_of(peer.raft_id),
                });
            }
        }
        if replaces.is_none() && self.voters.len() >= MAX_VOTERS {
            return Err(ChangeError::TooMany { most: MAX_VOTERS });
        }
        Ok(self.with_learner(
            Peer {
                raft_id: raft_id(index, member),
                address: address.to_owned(),
                replaces,
            },
            None,
        ))
    }

    /// Adds `new` as a learner, replacing the learner `old`.
    fn with_learner(&self, new: Peer, old: Option<u64>) -> Plan {
        let mut steps = vec![step(ConfChangeType::AddLearnerNode, new.raft_id)];
        steps.extend(old.map(|old| step(ConfChangeType::RemoveNode, old)));
        Plan {
            steps,
            born: Some(new.raft_id),
            roster: self.roster.peers().cloned().chain([new]).collect(),
        }
    }

    fn remove(&self, member: u64) -> Result<Plan, ChangeError> {
        let gone = |id: &u64| member_of(*id) == member;
        if let Some(other) = self.learners.iter().find(|id| !gone(id)) {
            let member = member_of(*other);
            return Err(ChangeError::StillJoining { member });
        }
        let ids: Vec<u64> = self.roster.0.keys().copied().filter(gone).collect();
        if ids.is_empty() {
            let members = self.members();
            return Err(ChangeError::NoSuchMember { member, members });
        }
        if self.voters.iter().any(gone) {
            let left: BTreeSet<u64> = self.voters.iter().copied().filter(|id| !gone(id)).collect();
            if left.is_empty() {
                return Err(ChangeError::LastMember { member });
            }
            self.check_quorum(&left, member)?;
        }
        let steps = ids.iter().map(|id| step(ConfChangeType::RemoveNode, *id));
        Ok(Plan {
            steps: steps.collect(),
            roster: self.roster.clone(),
            born: None,
        })
    }

    fn join(&self, member: u64, data_lost: bool, index: u64) -> Result<Plan, ChangeError> {
        let own = |id: &&u64| member_of(**id) == member;
        let id = raft_id(index, member);
        if let Some(learner) = self.learners.iter().find(own) {
            if !data_lost && self.following.contains(learner) {
                // A delayed request must not revoke the identity that a later one received.
                return Err(ChangeError::HasData { member });
            }
            // The member was invited, or is retrying. Its earlier raft ID never voted and will not
            // be used again.
            let known = self.roster.get(*learner);
            let peer = Peer {
                raft_id: id,
                address: known.map(|peer| peer.address.clone()).unwrap_or_default(),
                replaces: known.and_then(|peer| peer.replaces),
            };
            return Ok(self.with_learner(peer, Some(*learner)));
        }
        let Some(voter) = self.voters.iter().find(own) else {
            return Err(ChangeError::NotInvited { member });
        };
        if !data_lost {
            return Err(ChangeError::HasData { member });
        }
        if let Some(learner) = self.learners.first() {
            let member = member_of(*learner);
            return Err(ChangeError::StillJoining { member });
        }
        let known = self.roster.get(*voter);
        let peer = Peer {
            raft_id: id,
            address: known.map(|peer| peer.address.clone()).unwrap_or_default(),
            replaces: Some(*voter),
        };
        Ok(self.with_learner(peer, None))
    }

    /// Refuses a set of voters of which too few answer at the moment.
    fn check_quorum(&self, voters: &BTreeSet<u64>, member: u64) -> Result<(), ChangeError> {
        let needed = voters.len() / 2 + 1;
        let members = |ids: Vec<&u64>| ids.into_iter().map(|id| member_of(*id)).collect();
        let (active, silent): (Vec<&u64>, Vec<&u64>) =
            voters.iter().partition(|id| self.active.contains(id));
        if active.len() >= needed {
            return Ok(());
        }
        Err(ChangeError::QuorumLost {
            member,
            voters: voters.len(),
            needed,
            active: members(active),
            silent: members(silent),
        })
    }

    fn voter(&self, member: u64) -> Option<u64> {
        let mut voters = self.voters.iter().copied();
        voters.find(|id| member_of(*id) == member)
    }

    fn members(&self) -> Vec<u64> {
        let ids = self.roster.0.keys().map(|id| member_of(*id));
        ids.collect::<BTreeSet<u64>>().into_iter().collect()
    }
}

fn step(kind: ConfChangeType, node: u64) -> ConfChangeSingle {
    ConfChangeSingle {
        node_id: node,
        change_type: kind,
        ..ConfChangeSingle::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Voters and learners by raft id; each listens on its own port.
    struct World {
        voters: BTreeSet<u64>,
        learners: BTreeSet<u64>,
        active: BTreeSet<u64>,
        roster: Roster,
    }

    fn world(voters: &[u64], learners: &[u64], silent: &[u64]) -> World {
        let all = voters.iter().chain(learners).copied();
        let peers = all.clone().map(|id| Peer {
            raft_id: id,
            address: format!("s{}:1", member_of(id)),
            replaces: None,
        });
        World {
            voters: voters.iter().copied().collect(),
            learners: learners.iter().copied().collect(),
            active: all.filter(|id| !silent.contains(id)).collect(),
            roster: peers.collect(),
        }
    }

    impl World {
        fn plan(&self, change: &Change) -> Result<Plan, ChangeError> {
            self.group().plan(change, 100)
        }

        fn group(&self) -> Group<'_> {
            Group {
                voters: &self.voters,
                learners: &self.learners,
                roster: &self.roster,
                active: &self.active,
                following: &self.active,
            }
        }
    }

    fn add(member: u64, address: &str) -> Change {
        Change::Add {
            member,
            address: address.into(),
        }
    }

    #[test]
    fn a_raft_id_tells_member_and_birth() {
        let id = raft_id(70_000, 4);
        assert_eq!((member_of(id), birth_of(id)), (4, 70_000));
        assert_eq!(raft_id(0, 4), 4, "old stores stay valid");
    }

    #[test]
    fn a_new_member_gets_an_id_of_its_own_and_starts_as_a_learner() {
        let plan = world(&[1, 2, 3], &[], &[]).plan(&add(4, "s4:1")).unwrap();
        let id = raft_id(100, 4);
        assert_eq!(plan.steps, [step(ConfChangeType::AddLearnerNode, id)]);
        assert_eq!(plan.born, Some(id));
        assert_eq!(plan.roster.get(id).unwrap().address, "s4:1");
    }

    #[test]
    fn refusals_carry_the_numbers() {
        let three = || world(&[1, 2, 3], &[], &[]);
        let remove = |member| Change::Remove { member };
        let cases = [
            (three(), add(3, "x:1"), "scheduler 3 already exists"),
            (
                three(),
                add(4, "s2:1"),
                "s2:1 is the address of scheduler 2",
            ),
            (three(), add(0, "x:1"), "between 1 and 65535"),
            (three(), remove(7), "the schedulers are 1, 2, 3"),
            (world(&[1], &[], &[]), remove(1), "the last"),
            (
                world(&[1, 2, 3], &[], &[3]),
                remove(2),
                "2 of its 2 voters would have to respond, but only 1 does (1); silent: 3",
            ),
            (
                world(&[1, 2, 3], &[raft_id(9, 4)], &[]),
                add(5, "x:1"),
                "scheduler 4 is still joining",
            ),
            (
                world(&[1, 2, 3], &[raft_id(9, 4)], &[]),
                remove(2),
                "scheduler 4 is still joining",
            ),
        ];
        for (world, change, words) in cases {
            let error = world.plan(&change).unwrap_err().to_string();
            assert!(error.contains(words), "{change:?}: {error}");
        }
        // The silent member may be removed, and so may a learner that never started.
        world(&[1, 2, 3], &[], &[3]).plan(&remove(3)).unwrap();
        world(&[1], &[raft_id(9, 4)], &[raft_id(9, 4)])
            .plan(&remove(4))
            .unwrap();
    }

    #[test]
    fn an_empty_disk_never_gets_an_old_id() {
        let join = |data_lost| Change::Join {
            member: 3,
            data_lost,
        };
        let new = raft_id(100, 3);
        let three = world(&[1, 2, 3], &[], &[3]);
        let refused = three.plan(&join(false)).unwrap_err();
        assert!(refused.to_string().contains("rejoin"), "{refused}");
        let plan = three.plan(&join(true)).unwrap();
        assert_eq!(plan.steps, [step(ConfChangeType::AddLearnerNode, new)]);
        assert_eq!(plan.roster.get(new).unwrap().replaces, Some(3));

        // It asks again: the first answer was lost.
        let first = raft_id(50, 3);
        let plan = world(&[1, 2], &[first], &[first]).plan(&join(false));
        let plan = plan.unwrap();
        assert_eq!(
            plan.steps,
            [
                step(ConfChangeType::AddLearnerNode, new),
                step(ConfChangeType::RemoveNode, first)
            ]
        );
        // The member is already using its ID, so this request is stale.
        let refused = world(&[1, 2], &[first], &[]).plan(&join(false));
        assert_eq!(refused, Err(ChangeError::HasData { member: 3 }));
        let stranger = world(&[1, 2], &[], &[]).plan(&join(true)).unwrap_err();
        assert!(stranger.to_string().contains("member add 3="), "{stranger}");
    }

    #[test]
    fn promotion_removes_the_replaced_member() {
        let new = raft_id(50, 4);
        let mut three = world(&[1, 2, 3], &[new], &[3]);
        three.roster.0.get_mut(&new).unwrap().replaces = Some(3);
        let plan = three.group().promote(new).unwrap();
        assert_eq!(
            plan.steps,
            [
                step(ConfChangeType::AddNode, new),
                step(ConfChangeType::RemoveNode, 3)
            ]
        );
        assert_eq!(plan.roster.get(new).unwrap().replaces, None);
    }

    #[test]
    fn a_roster_round_trips() {
        let mut roster = world(&[1, 2], &[raft_id(7, 3)], &[]).roster;
        roster.0.get_mut(&raft_id(7, 3)).unwrap().replaces = Some(2);
        assert_eq!(Roster::decode(&roster.encode()), Some(roster));
        assert_eq!(Roster::decode(b"\xff"), None);
    }
}
