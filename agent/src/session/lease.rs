//! The node's lease, which is its right to run tasks: when it was renewed and when it expires.
//!
//! The scheduler grants the lease by acknowledging Hello and heartbeats. The agent counts the lease
//! from the time at which it *sent* the acknowledged message, so the agent's deadline is always the
//! earlier of the two. A file carries the deadline to the shims, which enforce it even if the agent
//! is dead. [`Lease`] is pure: the time is a parameter. A deadline never moves backwards, whatever
//! the order of acknowledgements.
//!
//! Without a leader, a majority of the node's witnesses can extend the lease, counted from the time
//! at which the node *asked*. They never revive a lease that has expired, because the leader may
//! have declared the node lost by then.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use prost::Message as _;
use trainyard_proto::v1::WitnessSet;

use crate::os::file::open_private;

/// Heartbeats remembered while they wait for their acknowledgement; older ones no longer renew
/// anything.
const IN_FLIGHT_MAX: usize = 64;
/// Most bytes that are read from the lease file.
const FILE_MAX: usize = 4_096;

/// One question to all witnesses.
#[derive(Debug, Clone, PartialEq)]
pub struct Round {
    /// Whom to ask.
    pub set: WitnessSet,
    asked_ns: u64,
}

/// How many witnesses must confirm an outage. On a site without witnesses, none.
#[must_use]
pub fn majority(set: &WitnessSet) -> usize {
    set.witnesses.len().min(set.witnesses.len() / 2 + 1)
}

/// Milliseconds between two calls of [`Lease::round`]. `None`: this set extends no lease.
#[must_use]
pub fn retry_ms(set: &WitnessSet) -> Option<u64> {
    (set.lease_ms > 0).then(|| (set.lease_ms / 20).clamp(10, 15_000))
}

/// The calculation. Times are nanoseconds of `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, PartialEq)]
pub struct Lease {
    lease_ns: u64,
    deadline_ns: u64,
    in_flight: VecDeque<(u64, u64)>,
    witnesses: Option<WitnessSet>,
}

impl Lease {
    /// The lease that the previous agent left; 0: none.
    #[must_use]
    pub fn restored(deadline_ns: u64) -> Lease {
        Lease {
            lease_ns: 0,
            deadline_ns,
            in_flight: VecDeque::new(),
            witnesses: None,
        }
    }

    /// A session was accepted: its Hello counts as a heartbeat sent at `hello_sent_ns`. Heartbeats
    /// of earlier sessions no longer count. Returns the deadline.
    pub fn welcomed(&mut self, hello_sent_ns: u64, lease_ms: u64) -> u64 {
        self.in_flight.clear();
        self.lease_ns = lease_ms.saturating_mul(1_000_000);
        self.renew(hello_sent_ns)
    }

    /// A heartbeat is about to be sent.
    pub fn sent(&mut self, sequence: u64, now_ns: u64) {
        if self.in_flight.len() == IN_FLIGHT_MAX {
            self.in_flight.pop_front();
        }
        self.in_flight.push_back((sequence, now_ns));
    }

    /// A heartbeat was acknowledged. Returns the deadline, or `None` for a sequence that was never
    /// sent (or long ago), which renews nothing.
    pub fn acked(&mut self, sequence: u64) -> Option<u64> {
        let position = self
            .in_flight
            .iter()
            .position(|(sent, _)| *sent == sequence)?;
        let (_, sent_ns) = self.in_flight.drain(..=position).next_back()?;
        Some(self.renew(sent_ns))
    }

    /// Uses these witnesses from now on. Returns whether they have changed.
    pub fn adopt(&mut self, witnesses: Option<WitnessSet>) -> bool {
        let has_changed = self.witnesses != witnesses;
        self.witnesses = witnesses;
        has_changed
    }

    /// The witnesses in use.
    #[must_use]
    pub fn witnesses(&self) -> Option<&WitnessSet> {
        self.witnesses.as_ref()
    }

    /// Their generation; 0 without any.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.witnesses().map_or(0, |set| set.generation)
    }

    /// Starts a round, if a quarter of the lease has passed without a renewal.
    #[must_use]
    pub fn round(&self, now_ns: u64) -> Option<Round> {
        let set = self.witnesses()?;
        let left_ms = self.deadline_ns.checked_sub(now_ns)? / 1_000_000;
        (left_ms < set.lease_ms - set.lease_ms / 4).then(|| Round {
            set: set.clone(),
            asked_ns: now_ns,
        })
    }

    /// Ends a round in which so many witnesses confirmed the outage. Returns whether that has
    /// extended the lease.
    pub fn extend(&mut self, round: &Round, confirmations: usize, now_ns: u64) -> bool {
        let is_extended = confirmations >= majority(&round.set)
            && now_ns < self.deadline_ns
            && round.set.generation == self.generation();
        if is_extended {
            let lease_ns = round.set.lease_ms.saturating_mul(1_000_000);
            self.deadline_ns = self
                .deadline_ns
                .max(round.asked_ns.saturating_add(lease_ns));
        }
        is_extended
    }

    /// When the lease ends.
    #[must_use]
    pub fn deadline_ns(&self) -> u64 {
        self.deadline_ns
    }

    fn renew(&mut self, sent_ns: u64) -> u64 {
        self.deadline_ns = self.deadline_ns.max(sent_ns.saturating_add(self.lease_ns));
        self.deadline_ns
    }
}

/// `DATA/lease`: the deadline as 8 bytes, little-endian, written in place so that shims may keep it
/// open.
///
/// The deadline follows a second time, and then the length-prefixed witnesses. The witnesses are
/// valid only while both deadlines agree: [`LeaseFile::write`] replaces only the first.
#[derive(Debug)]
pub struct LeaseFile {
    file: File,
}

impl LeaseFile {
    /// Opens or creates the file.
    ///
    /// # Errors
    /// When the file cannot be opened for reading and writing.
    pub fn open(path: &Path) -> io::Result<LeaseFile> {
        // Tasks run as another user and have no business here; shims read it before they drop
        // privileges.
        let file = open_private(path)?;
        Ok(LeaseFile { file })
    }

    /// The deadline; 0 where none was written.
    #[must_use]
    pub fn read(&self) -> u64 {
        let mut bytes = [0; 8];
        match self.file.read_exact_at(&mut bytes, 0) {
            Ok(()) => u64::from_le_bytes(bytes),
            Err(_) => 0,
        }
    }

    /// The lease that the previous agent process left, with its witnesses.
    #[must_use]
    pub fn load(&self) -> Lease {
        let mut lease = Lease::restored(self.read());
        let mut bytes = [0; FILE_MAX];
        let length = self.file.read_at(&mut bytes, 0).unwrap_or(0);
        if length > 16 && lease.deadline_ns > 0 && bytes[..8] == bytes[8..16] {
            let set = WitnessSet::decode_length_delimited(&bytes[16..length]).ok();
            lease.witnesses = set.filter(|set| set.generation > 0);
        }
        lease
    }

    /// Replaces the deadline and the witnesses.
    ///
    /// # Errors
    /// As for [`LeaseFile::write`].
    pub fn store(&self, lease: &Lease) -> io::Result<()> {
        let mut bytes = lease.deadline_ns.to_le_bytes().repeat(2);
        let none = WitnessSet::default();
        bytes.extend(
            lease
                .witnesses()
                .unwrap_or(&none)
                .encode_length_delimited_to_vec(),
        );
        self.file.write_all_at(&bytes, 0)
    }

    /// Replaces the deadline.
    ///
    /// # Errors
    /// When the write fails; the lease then ends earlier than it could, never later.
    pub fn write(&self, deadline_ns: u64) -> io::Result<()> {
        self.file.write_all_at(&deadline_ns.to_le_bytes(), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn counts_from_the_sending_not_from_the_answer() {
        let mut lease = Lease::restored(0);
        assert_eq!(lease.welcomed(100 * MS, 1_000), 1_100 * MS);
        lease.sent(1, 500 * MS);
        // However late the answer comes, the deadline is the same.
        assert_eq!(lease.acked(1), Some(1_500 * MS));
    }

    #[test]
    fn unanswered_heartbeats_renew_nothing() {
        let mut lease = Lease::restored(0);
        lease.welcomed(0, 1_000);
        lease.sent(1, 400 * MS);
        lease.sent(2, 800 * MS);
        assert_eq!(lease.deadline_ns(), 1_000 * MS);
        assert_eq!(lease.acked(2), Some(1_800 * MS));
        assert_eq!(lease.acked(1), None, "an overtaken answer");
        assert_eq!(lease.acked(7), None, "an answer to nothing");
        assert_eq!(lease.deadline_ns(), 1_800 * MS);
    }

    #[test]
    fn a_new_session_forgets_the_old_heartbeats_and_never_shortens() {
        let mut lease = Lease::restored(5_000 * MS);
        lease.sent(1, 4_900 * MS);
        assert_eq!(lease.welcomed(3_000 * MS, 1_000), 5_000 * MS);
        assert_eq!(lease.acked(1), None);
    }

    #[test]
    fn unanswered_heartbeats_are_bounded() {
        let mut lease = Lease::restored(0);
        lease.welcomed(0, 1_000);
        for sequence in 1..=1_000 {
            lease.sent(sequence, sequence);
        }
        assert_eq!(lease.in_flight.len(), IN_FLIGHT_MAX);
        assert_eq!(lease.acked(1_000), Some(1_000 + 1_000 * MS));
    }

    fn witnessed(count: usize) -> Lease {
        let mut lease = Lease::restored(0);
        lease.welcomed(0, 1_000);
        lease.adopt(Some(WitnessSet {
            generation: 7,
            witnesses: vec![Default::default(); count],
            lease_ms: 1_000,
            fence_ms: 200,
        }));
        lease
    }

    #[test]
    fn a_majority_extends_the_lease_from_the_time_of_the_question() {
        for (witnesses, needed) in [(5, 3), (3, 2)] {
            let mut lease = witnessed(witnesses);
            assert_eq!(lease.round(200 * MS), None);
            let round = lease.round(300 * MS).unwrap();
            assert!(!lease.extend(&round, needed - 1, 900 * MS));
            assert!(lease.extend(&round, needed, 900 * MS));
            assert_eq!(lease.deadline_ns(), 1_300 * MS);
        }
        let mut alone = witnessed(0);
        assert!(alone.extend(&alone.round(300 * MS).unwrap(), 0, 300 * MS));
    }

    #[test]
    fn witnesses_never_revive_a_lease_and_replaced_ones_extend_nothing() {
        let mut lease = witnessed(3);
        let round = lease.round(900 * MS).unwrap();
        assert!(!lease.extend(&round, 3, 1_000 * MS));
        assert_eq!(lease.round(1_001 * MS), None);
        lease.adopt(Some(WitnessSet {
            generation: 8,
            ..WitnessSet::default()
        }));
        assert!(!lease.extend(&round, 3, 950 * MS));
        assert_eq!(lease.round(950 * MS), None, "this set extends no lease");
    }

    #[test]
    fn a_restarted_agent_has_the_witnesses_unless_the_deadline_was_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = LeaseFile::open(&dir.path().join("lease")).unwrap();
        for count in [5, 0] {
            let lease = witnessed(count);
            file.store(&lease).unwrap();
            assert_eq!(file.read(), lease.deadline_ns());
            assert_eq!(file.load().witnesses(), lease.witnesses());
        }
        file.write(2_000 * MS).unwrap();
        assert_eq!(file.load(), Lease::restored(2_000 * MS));
    }

    #[test]
    fn the_file_keeps_the_deadline() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lease");
        let file = LeaseFile::open(&path).unwrap();
        assert_eq!(file.read(), 0);
        file.write(u64::MAX - 1).unwrap();
        assert_eq!(LeaseFile::open(&path).unwrap().read(), u64::MAX - 1);
        assert_eq!(std::fs::read(&path).unwrap().len(), 8);
    }
}
