//! The shim: a small supervisor process for each task, which outlives the agent.
//!
//! ```text
//! agent --spawn--> shim (own session, subreaper) --fork--> task (own process group, job's user)
//!                   |  \--clone--> copier (job's user): spool -> stdouterr directory
//!                   |  \--clone--> relay (job's user), for Slurm tasks and commands: pipes -> spool and the user's files
//!                   |  \--exec--> guard: kills the task if the shim dies; at first the node's guard does
//!                   `-- DIR/pid, DIR/exit
//! ```
//!
//! The shim reads its [`TaskSpec`] from stdin, so that a job's environment variables are never in
//! an argument or a file. It writes one line to stdout once the task is running, and is independent
//! of the agent from then on. On SIGTERM it sends SIGTERM in the order that [`stop`] chooses, and
//! SIGKILL after the grace period. On SIGINT or SIGQUIT it sends SIGKILL immediately. It also kills
//! the task when the node's lease expires. When the task's first process has exited, the shim kills
//! the remaining processes ([`filters`] last), lets the copier write the last bytes to the share,
//! and only then writes the exit record. A record therefore means that nothing of the task remains.
//! A task that may leave [`background`] processes has an earlier record for its result.
//!
//! The shim must never wait for the job's volumes (the copier and the relay do, and are abandoned
//! if they hang), never use threads or tokio (it forks, and there is one shim per task), and never
//! keep a task alive without a lease.

mod background;
mod copier;
mod detached;
mod dropped_output;
mod exit;
mod filters;
mod graceful;
mod guard;
mod guard_shell;
mod handle;
mod handlers;
mod job_groups;
pub(crate) mod lease;
mod limits;
mod log_limit;
mod log_mask;
mod log_pipes;
mod nccl;
mod node_guard;
mod node_guard_service;
mod oom_kills;
mod pid_file;
mod protocol;
mod ranks;
mod relay;
mod run_error;
mod session;
mod shells;
mod signals;
mod slurm_exec;
mod slurm_signals;
mod snapshot;
mod spool_watch;
mod stop;
mod supervise;
mod task;
mod torchrun;
mod traps;
mod usage;

use std::io::{self, Read, Write};
use std::path::Path;
use std::process::ExitCode;

use crate::os::clock;
use crate::os::file::append_private;

pub(crate) use background::read_result;
pub(crate) use detached::read_detached;
pub use exit::{ExitReason, ExitRecord, Leftover, read_exit};
pub use handle::{AdoptError, Adopted, Control, Handle, SpawnError, TaskLost, adopt, spawn};
pub(crate) use handle::{Supervised, remove_groups, supervised};
pub use node_guard::{GuardAddress, NodeGuard};
pub use node_guard_service::NodeGuardService;
use protocol::{Answer, answer};
pub(crate) use protocol::{CALL_NAME, INPUT, READY};
pub use protocol::{
    COPY_DEADLINE_MS, KILL_DEADLINE_MS, SlurmTask, Stream, StreamFiles, TaskSpec, Warning,
};
pub(crate) use relay::FULL_DISK_WAIT;
pub(crate) use relay::{is_about_own_file, is_incomplete_file};
pub(crate) use signals::{SLURM_SIGNAL_SPREAD, SignalFile};
pub use slurm_signals::send_signal;
pub(crate) use task::lacks_directory;

/// Entry point of the hidden subcommand.
pub fn main() -> ExitCode {
    let mut text = String::new();
    if let Err(error) = io::stdin().lock().read_to_string(&mut text) {
        return refuse(&format!("cannot read the task from stdin: {error}"));
    }
    // An agent that died half-way leaves a torn text: nothing is started.
    let spec: TaskSpec = match serde_json::from_str(&text) {
        Ok(spec) => spec,
        Err(error) => return refuse(&format!("cannot parse the task on stdin: {error}")),
    };
    drop(text);
    let log = spec.dir.join("shim.log");
    std::panic::set_hook(Box::new(move |panic| note(&log, &panic.to_string())));
    match supervise::run(&spec) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let message = error.to_string();
            note(&spec.dir.join("shim.log"), &message);
            if error.is_of_node() {
                answer(&Answer::NodeFailed { message });
                return ExitCode::FAILURE;
            }
            refuse(&message)
        }
    }
}

/// Records the error where users look for it. The shim's stderr is discarded, because the shim
/// outlives any reader.
fn note(log: &Path, message: &str) {
    let log = append_private(log);
    let _ = log.and_then(|mut log| writeln!(log, "{message}"));
}

fn refuse(message: &str) -> ExitCode {
    answer(&Answer::Failed {
        message: message.to_owned(),
    });
    ExitCode::FAILURE
}

/// Writes the exit record of a task whose shim could not. Processes that wait for the task read
/// that file.
pub(crate) fn write_lost(dir: &Path, lost: &TaskLost) {
    let record = ExitRecord {
        message: lost.message.clone(),
        ..ExitRecord::new(ExitReason::Killed, -1, clock::unix_ms())
    };
    if let Err(error) = exit::ExitFile::reserve(dir).and_then(|file| file.write(&record)) {
        tracing::warn!(dir = %dir.display(), %error, "cannot write the exit record of a task");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_launcher_that_was_asked_to_end_after_a_rank_had_failed_has_failed() {
        let record = |reason, failed_ms| ExitRecord {
            exit_code: 143,
            signal: Some(15),
            reason,
            message: String::new(),
            time_ms: 9,
            end_ns: None,
            share_error: None,
            leftover: Vec::new(),
            overdue: Vec::new(),
            warned: false,
            failed_ms,
            out_of_memory: false,
            written_bytes: 0,
            usage: None,
        };
        for reason in [ExitReason::Stopped, ExitReason::Killed] {
            let ended = record(reason, Some(8)).of_ranks();
            assert_eq!((ended.reason, ended.exit_code), (ExitReason::Exited, 1));
            let asked = record(reason, None);
            assert_eq!(asked.clone().of_ranks(), asked);
        }
        let cut_off = record(ExitReason::Lease, Some(8));
        assert_eq!(cut_off.clone().of_ranks(), cut_off);
    }
}
