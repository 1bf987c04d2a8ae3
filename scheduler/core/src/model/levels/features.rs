//! The features that older releases lack, in the order of their levels. A level must never change.
//!
//! Only the state machine asks for a feature up to [`Level::FLOOR`](super::Level::FLOOR), because
//! every store ends with a log that must replay.

/// A command, a field or a behaviour that all schedulers must support before one of them uses it.
#[derive(Debug, Clone, Copy)]
pub struct Feature(pub(in crate::model) u32);

impl Feature {
    /// Secrets, interconnects, elastic torchrun jobs and more of TensorFlow's roles.
    pub const JOB_FIELDS: Self = Self(3);

    /// A job can set its grace time, and its errors name the tasks that were killed after it.
    pub const STOP_GRACE: Self = Self(4);

    /// Nodes have conditions, and a job leaves a node that cannot run it for another.
    pub const NODE_CONDITIONS: Self = Self(5);

    /// Checks that may be wrong take at most half of a cluster's nodes out of service.
    pub const DOUBTFUL_CHECKS: Self = Self(6);
    /// A reserved node can also be drained.
    pub const DRAINS_APART: Self = Self(6);
    /// Nodes whose agents are connected can be deleted.
    pub const NODE_DELETION: Self = Self(6);
    /// A snapshot stores the fields that the jobs of an array share only once.
    pub const JOB_GROUPS: Self = Self(6);

    /// A snapshot stores the queued jobs of an array as differences from another job.
    pub const ALIKE_JOBS: Self = Self(7);

    /// While roles are not enforced, a user's first role does not reduce their rights.
    pub const ROLES_ADD: Self = Self(8);
    /// The mark that a user once had roles is removed when they get a role again.
    pub const ROLES_REGAINED: Self = Self(8);

    /// The jobs of a large snapshot are compressed.
    pub const JOB_BLOCKS: Self = Self(9);
    /// A node that no longer reports a stopping attempt has cleaned up, and was not lost.
    pub const CLEANED_UNSEEN: Self = Self(9);

    /// Deleting a user, revoking a role and revoking a certificate also stop the jobs, tokens and
    /// exports that depend on them.
    pub const REVOCATION: Self = Self(10);
    /// Jobs that fail on a node are not counted against it while its agent reports an error itself.
    pub const KNOWN_FAULTS: Self = Self(10);

    /// A reservation that was made without a start time holds whatever the clock says.
    pub const IMMEDIATE_RESERVATIONS: Self = Self(11);
    /// One command changes many jobs, and running jobs can be requeued, signalled and given another
    /// time limit.
    pub const BULK_CHANGES: Self = Self(11);
    /// A job can depend on a failure, and on an array by its name.
    pub const DEPENDENCY_KINDS: Self = Self(11);
    /// The refusal to retry an unusable node names the error that its agent reports.
    pub const RETRY_NAMES_ERROR: Self = Self(11);
    /// A backup can be restored for the same nodes.
    pub const RECOVERY: Self = Self(11);
    /// A job that never started is not retried if a job whose success it needs no longer exists.
    pub const MISSING_DEPENDENCIES: Self = Self(11);
    /// Failures are blamed by evidence from other nodes, and a quarantine ends automatically.
    pub const QUARANTINE: Self = Self(11);
    /// A cluster can be shared with other workspaces.
    pub const SHARED_CLUSTERS: Self = Self(11);

    /// The state keeps the usage history, and the curves, goodput and GPU models of attempts.
    pub const GOODPUT: Self = Self(13);
    /// Groups have roles, trusted hosts identify their users, and jobs have credentials.
    pub const GROUPS: Self = Self(13);
    /// Jobs have numbers and display names, and can have the settings that Slurm's commands need.
    pub const SLURM: Self = Self(13);

    /// A full queue of notifications makes room with a summary.
    pub const NOTIFICATION_SUMMARIES: Self = Self(14);
    /// Owners can give roles to a limited number of groups.
    pub const GROUP_LIMITS: Self = Self(14);
    /// A failed reboot is notified, and the absence of a node during a planned reboot is not.
    pub const REBOOT_ALERTS: Self = Self(14);
    /// The state knows in which order clusters were shared with a workspace.
    pub const SHARE_ORDER: Self = Self(14);
    /// Jobs have a size, users have limits on queued jobs and stored bytes, and workspaces have one
    /// on experiments.
    pub const SUBMISSION_LIMITS: Self = Self(14);
    /// Stored messages have times and durations as people write them, and say "cancel".
    pub const READABLE_TIMES: Self = Self(14);
    /// The site can be paused. Pauses and outages suspend the idle-GPU policy, and get no node
    /// quarantined.
    pub const PAUSES: Self = Self(14);
    /// A Slurm job that has failed keeps its script for a retry, and one that has stalled is queued
    /// again.
    pub const SLURM_RETRIES: Self = Self(14);
    /// Credentials record their origin and can be limited, the audit trail names them, and users
    /// can be suspended.
    pub const CREDENTIALS: Self = Self(14);
    /// A job gets a warning if only some of its GPUs are idle.
    pub const PARTLY_IDLE_GPUS: Self = Self(14);
    /// An array cannot take the name of an array that still has jobs.
    pub const UNIQUE_ARRAYS: Self = Self(15);
    /// Preempted attempts, and those that lost a node, do not count for estimates of run times.
    pub const INTERRUPTED_RUNS: Self = Self(15);
    /// A failing disk, a fabric that is not ready and a shutdown exclude any number of nodes.
    pub const HOST_FAULTS: Self = Self(15);

    /// Elastic attempts record their sizes and former nodes, and continue if a node cannot join.
    pub const ELASTIC_HISTORY: Self = Self(16);
    /// A check that failed in a manual node test is remembered until it passes.
    pub const UNRESOLVED_CHECKS: Self = Self(16);
    /// Stored messages name `--time`, drains, and the user who marked a node as lost.
    pub const PRECISE_REASONS: Self = Self(16);

    /// Changes, releases and retries are admitted like new jobs, and an operator's decisions last.
    pub const JOB_ADMISSION: Self = Self(20);

    /// A workspace names its default storage.
    pub const DEFAULT_STORAGE: Self = Self(20);
    /// The refusal of a managed file server names both packages.
    pub const EXPORT_REMEDY: Self = Self(20);
    /// The leader decides what follows from a failed attempt: see `verdicts`.
    pub const VERDICTS: Self = Self(20);
    /// An attempt stops on all its nodes when one of them starts to shut down.
    pub const STOP_AT_SHUTDOWN: Self = Self(20);
    /// After a restore, a node says that it has unknown jobs, and an attempt that it has already
    /// cleaned up is requeued.
    pub const SPARED_JOBS: Self = Self(20);
    /// A reboot does not wait for attempts whose killed processes do not exit.
    pub const STUCK_PROCESSES: Self = Self(20);
    /// Any auto-scaling cluster gives up nodes for a job that has its turn.
    pub const TURNS: Self = Self(20);

    /// A user cannot lengthen or remove a stall timeout that an operator has set.
    pub const OPERATOR_STALL_TIMEOUT: Self = Self(21);
    /// An attempt that reaches its time limit awaits a verdict, and a node's record has failures
    /// that prove nothing.
    pub const INCONCLUSIVE_FAILURES: Self = Self(21);
    /// A job can use a name again, continue an earlier job and have a umask. It gets the outputs of
    /// its dependencies, and its secrets again for a retry.
    pub const CONTINUATION: Self = Self(21);
    /// A second drain or pause keeps what the first one has set.
    pub const LASTING_DRAINS: Self = Self(21);
    /// A workspace names its default cluster.
    pub const DEFAULT_CLUSTER: Self = Self(21);
    /// A job is charged for the GPUs that its CPUs or memory block.
    pub const BLOCKED_GPUS: Self = Self(21);
    /// A quota can limit the GPUs of one model.
    pub const MODEL_QUOTAS: Self = Self(21);
    /// A node whose certificate has expired can join again with the same key.
    pub const RETURNING_NODES: Self = Self(21);
    /// A job's errors name the files of which an object store has two versions.
    pub const FILE_CONFLICTS: Self = Self(21);

    /// A node's inventory has the feature level of its agent, which replaces a flag for each
    /// ability.
    pub const AGENT_LEVELS: Self = Self(22);
    /// Stored messages do not say that a replica which crashed too late to restart has succeeded.
    pub const LATE_REPLICAS: Self = Self(22);
    /// The credentials among a job's variables are stored encrypted, and kept for a retry.
    pub const ENCRYPTED_VARIABLES: Self = Self(22);
    /// A short name means the newest job or one of its members, and a continuation takes the place
    /// of the job that it continues.
    pub const SUCCESSORS: Self = Self(22);
    /// The success of a set's job counts only when the set has finished.
    pub const FINAL_RESULTS: Self = Self(22);
    /// A set can wait until its services accept connections.
    pub const READY_SERVICES: Self = Self(22);
    /// A mount declares how old its files may be, and a conflict or an error of an object store
    /// fails a job whose programs have succeeded.
    pub const STRICT_BUCKETS: Self = Self(22);
    /// Short jobs and trials start out of turn.
    pub const SHORT_JOBS: Self = Self(22);
    /// A new cluster has a stall timeout and a warning about idle GPUs, which zero turns off.
    pub const WATCHED_CLUSTERS: Self = Self(22);
    /// A cancellation, a hold and a requeue can have a reason.
    pub const CHANGE_REASONS: Self = Self(22);
    /// A job keeps its user's registry logins, and a script can be run by an image's entry point.
    pub const REGISTRY_LOGINS: Self = Self(22);
    /// A session of the dashboard can be ended before it expires.
    pub const ENDED_SESSIONS: Self = Self(22);
}
