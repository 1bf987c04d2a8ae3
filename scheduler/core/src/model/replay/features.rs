//! The features that only frozen code asks for.

use crate::model::levels::Feature;

impl Feature {
    /// A job whose GPU failed is queued again.
    pub const GPU_FAULTS: Self = Self(6);
    /// A job whose user is missing on one node goes to another.
    pub const JOB_USERS: Self = Self(6);
    /// A job that succeeds before its node has reported it running also blames the nodes that could
    /// not run it.
    pub const SHORT_JOBS_BLAME: Self = Self(10);
    /// Messages are stored in today's wording: see `wording`.
    pub const PLAIN_MESSAGES: Self = Self(12);
    /// An exit after the warning signal counts as a timeout for a job that is retried after one.
    pub const WARNED_EXITS: Self = Self(12);
    /// Failures in a row of unrelated jobs are evidence against a node or a single GPU.
    pub const FAILURE_SERIES: Self = Self(14);
    /// Jobs that could not start on a node at the same time count as one fault.
    pub const SIMULTANEOUS_FAULTS: Self = Self(16);
    /// Programs that failed on a node at the same time count as one fault.
    pub const SIMULTANEOUS_EXITS: Self = Self(17);
    /// A GPU is not blamed for a series that the jobs' own rate of failure explains.
    pub const FAILURE_RATES: Self = Self(18);
    /// The error of a job that forbids a requeue does not announce one when it blames a node.
    pub const BLAME_WITHOUT_REQUEUE: Self = Self(18);
    /// The failures of multi-node jobs count against the node that they have in common, whichever
    /// node exits first.
    pub const COMMON_NODES: Self = Self(19);
}
