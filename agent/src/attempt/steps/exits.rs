//! The exits of tasks, as a step reports them. Pure.

use nix::sys::signal::Signal;
use trainyard_proto::v1::{StepTaskExit, TaskUsage};
use trainyard_shared::job::steps::total_usage;

use crate::attempt::ending::{Ended, Ending};

/// The exit with the higher status, with the usage of both.
pub(super) fn combine(one: StepTaskExit, other: StepTaskExit) -> StepTaskExit {
    StepTaskExit {
        usage: total_usage([one.usage, other.usage]),
        was_stopped: one.was_stopped || other.was_stopped,
        ..if other.exit_code > one.exit_code {
            other
        } else {
            one
        }
    }
}

/// `sampled_bytes`: the most memory that the task was seen to have.
pub(super) fn exit_of(rank: u32, ended: &Ended, sampled_bytes: u64) -> StepTaskExit {
    let record = ended.end.as_ref().ok().filter(|it| it.exit_code >= 0);
    let signal = record.and_then(|record| record.signal).unwrap_or(0);
    // A shell reports the signal that killed its command as a status. The kernel counts kills for
    // the whole job, so they do not explain a task that was cancelled.
    let out_of_memory = ended.ending == Ending::Exited(128 + Signal::SIGKILL as i32)
        && record.is_some_and(|record| record.out_of_memory);
    let message = match (ended.ending, record) {
        (Ending::Succeeded | Ending::Cancelled | Ending::Exited(_), Some(record)) => {
            if out_of_memory {
                "out of memory"
            } else {
                record.share_error.as_deref().unwrap_or_default()
            }
        }
        _ => ended.message(),
    };
    let node_failure = ended.ending.is_node_failure();
    let least = i32::from(node_failure);
    StepTaskExit {
        rank,
        exit_code: record.map_or(1, |record| record.subtask_status().max(least)),
        signal,
        message: message.to_owned(),
        node_failure,
        was_stopped: ended.ending == Ending::Cancelled,
        usage: record
            .and_then(|record| record.usage)
            .map(|usage| TaskUsage {
                out_of_memory,
                ..usage.with_peak(sampled_bytes)
            }),
        ..StepTaskExit::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::attempt::ending::Origin;
    use crate::process::shim::{ExitReason, ExitRecord};

    #[test]
    fn a_cancelled_task_did_not_run_out_of_memory_because_another_one_did() {
        let message = |reason, cancelled_ms| {
            let origin = Origin::Step { number: 0, rank: 0 };
            let end = Ok(ExitRecord {
                out_of_memory: true,
                ..ExitRecord::new(reason, 137, 100)
            });
            let ended = Ended {
                name: String::new(),
                origin,
                ending: Ending::of(origin, &end, cancelled_ms),
                end,
                time: Default::default(),
                gpus: Vec::new(),
                is_on_host: true,
                has_lost_peer: false,
            };
            exit_of(0, &ended, 0).message
        };
        assert_eq!(message(ExitReason::Exited, None), "out of memory");
        assert_eq!(message(ExitReason::Exited, Some(101)), "out of memory");
        assert_eq!(message(ExitReason::Killed, Some(99)), "");
        assert_eq!(message(ExitReason::Stopped, Some(99)), "");
    }
}
