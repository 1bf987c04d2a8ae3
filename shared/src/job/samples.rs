//! What `trainyard-sampler` tells the agent about a process of a job: one line of JSON for each
//! process.
//!
//! Variables may be secret, so they leave the sampler only as hashes.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// The name of the program.
pub const SAMPLER: &str = "trainyard-sampler";

/// The first argument of the sampler, as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// The user ID, group ID and groups with which to read the processes. `None`: those of the
    /// caller.
    pub user: Option<(u32, u32, Vec<u32>)>,
    /// The processes, the most important first.
    pub targets: Vec<Target>,
    /// Processes that may be bash. For each that is, the output has a line `[PID,SIGNALS]` with
    /// the signals that have a trap: bit 0 is signal 1.
    #[serde(default)]
    pub shells: Vec<i32>,
}

/// A process to sample.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// Process ID on the host.
    pub pid: i32,
    /// Whether to read its Python frames.
    pub is_python: bool,
    /// The threads of which to find out whether they spin.
    pub busy_threads: Vec<i32>,
}

/// One process at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Sample {
    /// Process ID on the host.
    pub pid: i32,
    /// `None`: it is not a Python process, or `error` says why it cannot be read.
    pub python: Option<Python>,
    /// Why a Python process cannot be read.
    pub error: String,
    /// The busy threads that were never seen computing, each with the library in which it polls for
    /// other ranks or for a GPU. That is empty if it was seen only in the C library.
    pub spinning: BTreeMap<i32, String>,
    /// The threads that are blocked.
    pub waits: BTreeMap<i32, Wait>,
    /// Hashes of its ends of TCP connections.
    pub sockets: Vec<u64>,
    /// The timed sleep of the main thread.
    pub sleep: Option<Sleep>,
    /// The same for the other threads of a Python process, by their IDs.
    pub other_sleeps: BTreeMap<i32, Sleep>,
    /// The bytes that its active TCP connections have carried, by the inodes of their sockets.
    pub connections: BTreeMap<u32, u64>,
}

/// The state of a Python interpreter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Python {
    /// The stack of the main thread, innermost frame first: see [`frame`].
    pub frames: Vec<String>,
    /// Hash of the main thread's frames and variables. `None`: the variables of the script cannot
    /// be read.
    pub main_state: Option<u64>,
    /// If the main thread computes: the different values of that hash in the next moments.
    #[serde(default)]
    pub next_states: Vec<u64>,
    /// Hash of the frames and variables of the other threads, except those in `Event.wait`.
    pub other_state: u64,
    /// The IDs of the threads that certainly run no Python code.
    pub native_threads: BTreeSet<i32>,
    /// The rank that the script has in a variable.
    pub rank: Option<u32>,
}

/// What a blocked thread waits for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wait {
    /// A lock, a child, a pipe, a device, a disk or the end of a sleep.
    Inside,
    /// A lock with a timeout, as between two rounds of a monitor.
    TimedLock,
    /// TCP connections, by the hashes of their remote ends.
    Sockets(Vec<u64>),
    /// Anything else, such as a new client, a locked file or a named pipe.
    Outside,
}

/// The time of a sleep, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sleep {
    /// From its start to its end.
    Length(u64),
    /// From now to its end.
    Remaining(u64),
}

/// A frame as reports show it. Directories differ between nodes, so only a file of a library has
/// one, which starts at its package.
#[must_use]
pub fn frame(function: &str, path: &str, line: i64) -> String {
    let standard = || {
        let (_, versioned) = path
            .rsplit_once("/lib/python")
            .or_else(|| path.rsplit_once("/lib64/python"))?;
        Some(format!("python/{}", versioned.split_once('/')?.1))
    };
    let file = match path.rsplit_once("-packages/") {
        Some((_, inside)) if inside.contains('/') => inside.to_owned(),
        Some((_, module)) => format!("packages/{module}"),
        None => {
            standard().unwrap_or_else(|| path.rsplit('/').next().unwrap_or_default().to_owned())
        }
    };
    format!("{function} ({file}:{line})")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job::stall::is_user_frame;

    #[test]
    fn frames_of_libraries_differ_from_those_of_the_user() {
        for (path, file, is_user) in [
            ("/node-1/train.py", "train.py", true),
            ("<string>", "<string>", true),
            (
                "/v/lib/python3.12/site-packages/torch/c.py",
                "torch/c.py",
                false,
            ),
            (
                "/usr/lib/python3/dist-packages/six.py",
                "packages/six.py",
                false,
            ),
            ("/usr/lib64/python3.9/queue.py", "python/queue.py", false),
            ("<frozen runpy>", "<frozen runpy>", false),
        ] {
            let shown = frame("f", path, 7);
            assert_eq!(shown, format!("f ({file}:7)"));
            assert_eq!(is_user_frame(&shown), is_user, "{shown}");
        }
    }
}
