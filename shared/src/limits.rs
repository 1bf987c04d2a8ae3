//! Size limits of jobs and other resources. `validate` re-exports them.

/// Most nodes of a job or cluster.
pub const MAX_NODES: u32 = 10_000;
/// Most clusters that one job can wait in.
pub const MAX_CLUSTERS: usize = 16;
/// Most processes of a job on one node.
pub const MAX_PROCESSES_PER_NODE: u32 = 1_024;
/// Largest job, workspace, cluster or file server, in bytes of its encoding: it must fit the replicated log many times.
pub const MAX_RESOURCE_BYTES: usize = 256 << 10;
/// Largest command line or variable, in bytes: the kernel takes no longer argument. Arrays in the log are judged by it on every release, so
/// it stays; [`job`] judges new variables more closely.
pub const MAX_COMMAND_BYTES: usize = 128 << 10;
/// Longest path, in bytes.
pub const MAX_PATH_BYTES: usize = 4_096;
