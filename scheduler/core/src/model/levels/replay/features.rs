//! The features that only frozen code asks for.

use crate::model::levels::features::Feature;

impl Feature {
    /// A job can request CPUs, memory and zero GPUs. Older releases read zero as all GPUs.
    pub const PARTS_OF_NODES: Self = Self(4);
    /// A job whose GPU failed is queued again.
    pub const GPU_FAULTS: Self = Self(6);
    /// A job whose user is missing on one node goes to another.
    pub const JOB_USERS: Self = Self(6);
    /// The state records the peak memory of jobs.
    pub const PEAK_MEMORY: Self = Self(6);
    /// A job may choose where its commands start, and which signals they get.
    pub const RUN_SETTINGS: Self = Self(7);
    /// The state knows the metrics that jobs print.
    pub const PRINTED_METRICS: Self = Self(7);
    /// Clusters and file servers can have annotations.
    pub const ANNOTATIONS: Self = Self(7);
    /// A cluster may say how far its large jobs are set back.
    pub const MAX_SET_BACK: Self = Self(9);
    /// A job that succeeds before its node has reported it running also blames the nodes that could
    /// not run it.
    pub const SHORT_JOBS_BLAME: Self = Self(10);
    /// Quotas have limits for users, and clusters have defaults and limits for jobs.
    pub const LIMITS: Self = Self(11);
    /// Messages are stored in today's wording: see `wording`.
    pub const PLAIN_MESSAGES: Self = Self(12);
    /// A command can run on every node, torchrun can run a module, and an input directory can have
    /// a mount path.
    pub const LAUNCH_OPTIONS: Self = Self(12);
    /// An exit after the warning signal counts as a timeout for a job that is retried after one.
    pub const WARNED_EXITS: Self = Self(12);
    /// The state knows which metrics are NaN, and how many processes were killed for lack of
    /// memory.
    pub const NAN_AND_OOM_KILLS: Self = Self(12);
    /// A cluster can warn about jobs whose GPUs are idle, and stop them.
    pub const IDLE_GPUS: Self = Self(13);
    /// Nodes report the account that runs an attempt.
    pub const JOB_ACCOUNTS: Self = Self(14);
    /// Nodes report the CPU time and memory of scripts and steps.
    pub const STEP_USAGE: Self = Self(14);
    /// The site has a default for `srun --mpi`.
    pub const MPI_DEFAULT: Self = Self(14);
    /// Failures in a row of unrelated jobs are evidence against a node or a single GPU.
    pub const FAILURE_SERIES: Self = Self(14);
    /// Workspaces can bind GlusterFS, Lustre and object stores, and attempts wait for their
    /// uploads.
    pub const REMOTE_STORAGE: Self = Self(14);
    /// Goodput has a part for work that a checkpoint may or may not have saved.
    pub const UNKNOWN_GOODPUT: Self = Self(14);
    /// Nodes report their architecture, and a gang never mixes architectures.
    pub const ARCHITECTURES: Self = Self(14);
    /// An array can have a limit on failures.
    pub const FAILURE_LIMITS: Self = Self(14);
    /// A job can wait for a begin time, and what a queued job waits for can be changed.
    pub const WAITING_JOBS: Self = Self(14);
    /// The site has aliases for reservations, licences and generic resources.
    pub const RESOURCE_ALIASES: Self = Self(14);
    /// A gang's time limit does not count the time that all its nodes wait for the schedulers.
    pub const PREPARATION_TIMES: Self = Self(15);
    /// Jobs that could not start on a node at the same time count as one fault.
    pub const SIMULTANEOUS_FAULTS: Self = Self(16);
    /// Programs that failed on a node at the same time count as one fault.
    pub const SIMULTANEOUS_EXITS: Self = Self(17);
    /// A step records that it reached its time limit.
    pub const STEP_TIMEOUTS: Self = Self(17);
    /// A GPU is not blamed for a series that the jobs' own rate of failure explains.
    pub const FAILURE_RATES: Self = Self(18);
    /// The error of a job that forbids a requeue does not announce one when it blames a node.
    pub const BLAME_WITHOUT_REQUEUE: Self = Self(18);
    /// The failures of multi-node jobs count against the node that they have in common, whichever
    /// node exits first.
    pub const COMMON_NODES: Self = Self(19);
}
