//! The error types of this crate. Every message names the subject and the next step.

use std::path::PathBuf;

/// Why a member did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("replication setting {field}: {why}")]
    Invalid {
        /// The name of the invalid option.
        field: &'static str,
        /// What is wrong with it.
        why: String,
    },
    /// Another process uses the directory.
    #[error(
        "{path} is in use by {holder}: stop that process first, or give this scheduler its own data directory"
    )]
    InUse {
        /// The data directory.
        path: PathBuf,
        /// The process, as far as it is known.
        holder: String,
    },
    /// The directory belongs to another user.
    #[error(
        "{path}: this scheduler runs as user {user}, who may not write there. Run the scheduler as the directory's owner, or change \
         the owner with `chown -R {user}: {path}`"
    )]
    Forbidden {
        /// The data directory.
        path: PathBuf,
        /// The user that the scheduler runs as.
        user: nix::unistd::Uid,
    },
    /// The directory belongs to another cluster or another member.
    #[error(
        "{path} belongs to scheduler {found_member} of installation {found_cluster}, but this is scheduler {member} of installation \
         {cluster}: point data_dir at this scheduler's own directory"
    )]
    WrongOwner {
        /// The data directory.
        path: PathBuf,
        /// Cluster that the directory belongs to.
        found_cluster: String,
        /// Member that the directory belongs to.
        found_member: u64,
        /// Cluster of the configuration.
        cluster: String,
        /// Member of the configuration.
        member: u64,
    },
    /// The directory is empty, and this member is neither a founder nor joining.
    #[error(
        "{path} is empty, and this scheduler is not one of the initial schedulers: list it under `members`, or join a running installation"
    )]
    Empty {
        /// The data directory.
        path: PathBuf,
    },
    /// A new store was requested in a directory that already has one.
    #[error("{path} already contains data, which is never overwritten")]
    Used {
        /// The data directory.
        path: PathBuf,
    },
    /// The store is damaged or unreadable.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The state machine refused the stored snapshot.
    #[error(
        "the snapshot at log index {index} cannot be restored: {why}. If a newer release wrote the snapshot, start that release. \
         Otherwise keep this scheduler stopped and the others running (a majority continues to serve), and never start it with an \
         empty data directory"
    )]
    Restore {
        /// Log index of the snapshot.
        index: u64,
        /// The state machine's error message.
        why: String,
    },
    /// raft refused its configuration or state.
    #[error("the Raft library failed to start: {0}")]
    Consensus(String),
    /// The thread could not be started.
    #[error("cannot start the replication thread: {0}")]
    Thread(std::io::Error),
}

/// What is wrong with the log store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// A record is corrupt or missing.
    #[error(
        "the data in {place} is damaged: {record}: {why}. This scheduler does not start with damaged data, and must not start with an \
         empty directory. If it is the site's only scheduler, restore its latest backup (see /var/backups/trainyard) with \
         `trainyard-scheduler restore BACKUP --here --replace`. Otherwise, while a majority of the other schedulers is running, \
         `trainyard-scheduler rejoin --config FILE` moves this data aside and fetches a new copy from them"
    )]
    Damaged {
        /// Directory or file.
        place: String,
        /// Identifies the record within the store.
        record: String,
        /// What is wrong with it.
        why: String,
    },
    /// A record was written by a newer release.
    #[error(
        "{record} in {place} has format {found}, and this release reads up to {known}: start the release that wrote it"
    )]
    NewerFormat {
        /// Directory or file.
        place: String,
        /// Identifies the record within the store.
        record: String,
        /// Its format version.
        found: u8,
        /// The newest that this release reads.
        known: u8,
    },
    /// An I/O operation failed.
    #[error("{what} failed: {why}")]
    Io {
        /// The operation and its file.
        what: String,
        /// The operating system's error message.
        why: String,
    },
    /// The disk is full.
    #[error("no space left for {what}: free space on that disk, then start this scheduler again")]
    Full {
        /// Directory or file.
        what: String,
    },
    /// There is too little room to start. Nothing was written.
    #[error(
        "the disk of {path} has {free_mib} MiB free, but the log needs {needed_mib} MiB more: free space there, then start this scheduler again"
    )]
    NoRoom {
        /// The data directory.
        path: PathBuf,
        /// Free space on the file system.
        free_mib: u64,
        /// Space that the log needs beyond its current size.
        needed_mib: u64,
    },
}

impl StoreError {
    /// Wraps an I/O error. A full disk gives [`StoreError::Full`].
    pub(crate) fn io(what: impl Into<String>, error: &std::io::Error) -> Self {
        let what = what.into();
        if is_full(error) {
            StoreError::Full { what }
        } else {
            StoreError::Io {
                what,
                why: error.to_string(),
            }
        }
    }
}

/// Whether the disk is full or the user's quota is exceeded.
pub(crate) fn is_full(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Why a proposal has no outcome here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This member does not lead; the command was not and will not be applied.
    #[error("this scheduler is not the leader{}", leader_hint(*.leader))]
    NotLeader {
        /// Who leads, as far as this member knows.
        leader: Option<u64>,
    },
    /// Too many proposals are queued. The command was not accepted.
    #[error("the scheduler is overloaded: try again in a moment")]
    Overloaded,
    /// The command is over the limit, or empty.
    #[error("the command has {bytes} bytes; it must have between 1 and {limit}")]
    TooLarge {
        /// The size of the encoded command.
        bytes: usize,
        /// The largest accepted size, in bytes.
        limit: usize,
    },
    /// Leadership was lost while the command was on its way: it may or may not be applied. Ask
    /// again with the same request id.
    #[error(
        "the leader changed while the command was in progress, so the command may have been applied: retry with the same request ID"
    )]
    Uncertain,
    /// Replication has stopped on this member. A command on its way may or may not be applied.
    #[error("replication has stopped on this scheduler")]
    Stopped,
}

/// Why a read could not be made linearizable here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This member does not lead.
    #[error("this scheduler is not the leader{}", leader_hint(*.leader))]
    NotLeader {
        /// Who leads, as far as this member knows.
        leader: Option<u64>,
    },
    /// No majority confirmed the leader in time.
    #[error(
        "no majority confirmed this leader in time: the network between the schedulers may be partitioned"
    )]
    TimedOut,
    /// Too many reads are waiting.
    #[error("the scheduler is overloaded: try again in a moment")]
    Overloaded,
    /// Replication has stopped on this member.
    #[error("replication has stopped on this scheduler")]
    Stopped,
}

/// Why leadership was not handed over.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This member does not lead.
    #[error("this scheduler is not the leader{}", leader_hint(*.leader))]
    NotLeader {
        /// Who leads, as far as this member knows.
        leader: Option<u64>,
    },
    /// No other member could take over.
    #[error("no other scheduler is available to take over the leadership")]
    NoTarget,
    /// The target did not take over in time.
    #[error("scheduler {to} did not take over the leadership in time")]
    TimedOut {
        /// The member that should have become leader.
        to: u64,
    },
    /// Replication has stopped on this member.
    #[error("replication has stopped on this scheduler")]
    Stopped,
}

/// Why the membership was not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This member does not lead.
    #[error("this scheduler is not the leader{}", leader_hint(*.leader))]
    NotLeader {
        /// Who leads, as far as this member knows.
        leader: Option<u64>,
    },
    /// Another change is not finished, or the leader is new and has not applied everything yet.
    #[error("another membership change is in progress: try again in a moment")]
    UnderWay,
    /// A member that was added has not caught up yet.
    #[error(
        "scheduler {member} is still joining: start it and wait until `trainyard member list` shows it as a voter, or cancel the join \
         with `trainyard member remove {member}`"
    )]
    StillJoining {
        /// The member that joins.
        member: u64,
    },
    /// The member ID is out of range.
    #[error("{member} is not a valid scheduler ID: IDs are between 1 and 65535")]
    BadMember {
        /// The ID in the request.
        member: u64,
    },
    /// The id is taken.
    #[error(
        "scheduler {member} already exists: choose another ID, or use `trainyard member replace`"
    )]
    MemberExists {
        /// The ID in the request.
        member: u64,
    },
    /// The address is taken.
    #[error("{address} is the address of scheduler {member}: each scheduler needs its own address")]
    AddressTaken {
        /// The address in the request.
        address: String,
        /// The member that already has the address.
        member: u64,
    },
    /// The group already has the maximum number of voters.
    #[error(
        "there are already {most} voting schedulers, which is the maximum: replace one instead"
    )]
    TooMany {
        /// The maximum number of voters.
        most: usize,
    },
    /// No such member.
    #[error("there is no scheduler {member}; the schedulers are {}", list(.members))]
    NoSuchMember {
        /// The ID in the request.
        member: u64,
        /// All members.
        members: Vec<u64>,
    },
    /// No voter would remain.
    #[error(
        "scheduler {member} is the last voting scheduler, and an installation needs at least one. To move it to another host, use \
         `trainyard member replace`"
    )]
    LastMember {
        /// The only voter.
        member: u64,
    },
    /// Too few of the resulting voters are responding to form a quorum.
    #[error(
        "changing scheduler {member} now would stop the installation: {needed} of its {voters} voters would have to respond, but only \
         {} {} ({}); silent: {}. Bring a silent scheduler back or remove it first",
        .active.len(), if .active.len() == 1 { "does" } else { "do" }, list(.active), list(.silent)
    )]
    QuorumLost {
        /// The member to be changed.
        member: u64,
        /// Voting members after the change.
        voters: usize,
        /// How many of them must answer.
        needed: usize,
        /// The voters that respond.
        active: Vec<u64>,
        /// The voters that do not respond.
        silent: Vec<u64>,
    },
    /// This member was never added.
    #[error(
        "scheduler {member} does not belong to the installation: run `trainyard member add {member}=HOST:PORT` with the scheduler's address"
    )]
    NotInvited {
        /// The member that tried to join.
        member: u64,
    },
    /// The member has joined before, and should still have its data.
    #[error(
        "scheduler {member} belongs to the installation and already has data on a disk: start it with that disk. If the disk is lost, \
         run `trainyard-scheduler rejoin --config FILE`"
    )]
    HasData {
        /// The member that tried to join.
        member: u64,
    },
    /// Leadership was lost while the change was on its way.
    #[error(
        "the leader changed while the change was in progress; `trainyard member list` shows whether the change was made"
    )]
    Uncertain,
    /// Replication has stopped on this member.
    #[error("replication has stopped on this scheduler")]
    Stopped,
}

/// Why a peer's message or snapshot was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InboundError {
    /// Replication has stopped on this member.
    #[error("replication has stopped on this scheduler")]
    Stopped,
    /// The message is invalid.
    #[error("refused a message from scheduler {from}: {why}")]
    Malformed {
        /// The sender.
        from: u64,
        /// What is wrong with it.
        why: String,
    },
    /// The sender was removed from the cluster, and should be told so.
    #[error("refused a message from scheduler {member}, which was removed from the installation")]
    Removed {
        /// The sender's member id.
        member: u64,
    },
    /// The snapshot exceeds this member's size limit.
    #[error("refused a snapshot of {bytes} bytes; this scheduler's limit is {limit}")]
    TooLarge {
        /// The size of the snapshot.
        bytes: u64,
        /// The largest accepted size, in bytes.
        limit: u64,
    },
}

/// Why the replication thread failed. Nothing is retried: the member must be restarted or repaired.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FatalError {
    /// The store failed; after a failed write or sync nothing on the disk may be trusted until it
    /// is read again.
    #[error("the log store failed, and replication stopped to protect the data: {0}")]
    Store(#[from] StoreError),
    /// A peer knows of entries that this member acknowledged and no longer has.
    #[error(
        "this scheduler has lost log entries that it had acknowledged (up to index {acknowledged}, but its log ends at {last}): keep \
         the other schedulers running and recover this one with `trainyard-scheduler rejoin --config FILE`"
    )]
    LostEntries {
        /// The highest index that this member acknowledged, according to the leader.
        acknowledged: u64,
        /// The last index in this member's log.
        last: u64,
    },
    /// The state machine broke its contract.
    #[error("the state machine failed: {0}")]
    StateMachine(String),
    /// This member does not belong to the cluster any more. The end of a removal, not a fault.
    #[error("{REMOVED}")]
    Removed,
    /// A bug: the replication thread panicked.
    #[error("the replication thread failed (a bug): {0}")]
    Bug(String),
}

/// The message with which a removed member exits.
pub const REMOVED: &str = "this scheduler was removed from the installation and is stopping. Its data is no longer needed. To use this host again, run \
    `trainyard member token create`, then run the printed `join` command on this host. Unless the site was restored from a backup, you \
    can instead run `trainyard member add`, then `trainyard-scheduler rejoin` on this host";

fn list(members: &[u64]) -> String {
    let ids: Vec<String> = members.iter().map(u64::to_string).collect();
    if ids.is_empty() {
        "none".to_owned()
    } else {
        ids.join(", ")
    }
}

fn leader_hint(leader: Option<u64>) -> String {
    match leader {
        Some(id) => format!("; the leader is scheduler {id}"),
        None => "; no leader is known at the moment".to_owned(),
    }
}
