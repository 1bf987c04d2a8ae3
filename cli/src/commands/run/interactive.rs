//! `trainyard run -it`: runs the command with this terminal or this stdin, in a job that ends when
//! the command does.
//!
//! The command runs as `job exec` runs it, so the node stops it when the client disappears and does
//! not reconnect. The job's own task only waits: it reads a named pipe that the command's wrapper
//! holds open. The job therefore frees its GPUs without any help from the client.

use std::time::Duration;

use trainyard_proto::v1::{ExecStart, ExecutionState};
use trainyard_shared::job::accessors::has_ended;
use trainyard_shared::job::command::INTERACTIVE;
use trainyard_shared::job::shell::quote;
use trainyard_shared::names::JobName;

use crate::api::Api;
use crate::commands::dev::StopSignals;
use crate::commands::job::follow::{Follow, Options};
use crate::commands::job::wait::running;
use crate::error::Error;
use crate::output::console::{Console, note};
use crate::remote_exec::{self, ExecTarget, StreamArgs};

/// Creates the pipe. Both sides do this, because either may start first.
const CREATE_PIPE: &str = r#"pipe="$AZ_BATCHAI_JOB_TEMP/.trainyard-session"; mkfifo -m 600 "$pipe" 2>/dev/null || [ -p "$pipe" ] ||
{ echo "cannot create $pipe; an interactive job needs the program mkfifo" >&2; exit 1; }"#;
/// The job's task. The wrapper writes one line when it starts, and one with the exit status. 129
/// stands for a hang-up.
const WAIT: &str = r#"exec 8<>"$pipe"
read -r -t 30 <&8 || { echo 'no client attached to this interactive job within 30 seconds' >&2; exit 1; }
exec 9<"$pipe" 8<&-; rm "$pipe"
read -r status <&9; read -r <&9; exit "${status:-129}""#;
/// Runs the command line in `$1`. Background processes do not inherit the pipe, so they cannot keep
/// the job running.
const WRAPPER: &str = r#"exec 9>"$pipe"; echo >&9; trap : INT QUIT
"$BASH" -c "$1" 9>&-; status=$?; echo "$status" >&9; exit "$status""#;
/// How long the job may take to finish after its command before it is cancelled.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the request to cancel the job may take. The job also ends without it.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// The command line of the job's task. Its first line shows the user's command to readers of the
/// job.
pub(super) fn task(line: &str) -> String {
    format!("{INTERACTIVE}{}\n{CREATE_PIPE}\n{WAIT}", quote(line))
}

fn session(line: &str) -> Vec<String> {
    let wrapper = format!("{CREATE_PIPE}\n{WRAPPER}");
    ["bash", "-c", &wrapper, "trainyard", line]
        .map(str::to_owned)
        .to_vec()
}

/// Waits for the job, runs the command line in it, and returns the command's exit status.
pub(super) async fn attach(
    api: Api,
    name: JobName,
    line: &str,
    streams: StreamArgs,
) -> Result<u8, Error> {
    let result = match start(&api, &name).await {
        Ok(()) => {
            let start = ExecStart {
                job: name.to_string(),
                command: session(line),
                resumable: true,
                ..ExecStart::default()
            };
            let result = remote_exec::run(&api, ExecTarget::Job, start, streams).await;
            if let Err(Error::Failure(text)) = &result {
                note(&format!("trainyard: {text}"));
            }
            result
        }
        Err(error) => Err(error),
    };
    // The job has finished without its client, for example because its setup failed. Its logs and
    // result say why.
    if let Err(Error::Failure(_)) = result {
        let follow = Follow::new(api, name, Console::standard(), Options::whole_job());
        return follow.run().await;
    }
    let finished = tokio::time::timeout(FINISH_TIMEOUT, finished(&api, &name));
    if result.is_err() || finished.await != Ok(true) {
        let cancelled = tokio::time::timeout(CANCEL_TIMEOUT, api.terminate_job(name.as_str()));
        if matches!(cancelled.await, Ok(Ok(_))) {
            note(&format!("trainyard: cancelled {}", name.id()));
        }
    }
    result
}

/// Waits until the job is running, or until the user leaves.
async fn start(api: &Api, name: &JobName) -> Result<(), Error> {
    let mut stop = StopSignals::new()?;
    let mut console = Console::standard();
    tokio::select! {
        started = running::wait(api, name, &mut console) => started,
        () = stop.received() => Err(Error::Interrupted),
    }
}

/// Whether the job has finished. False if it is queued again: no client would attach to the next
/// attempt.
async fn finished(api: &Api, name: &JobName) -> bool {
    let mut changes = api.client().watch_job(name.to_string());
    while let Ok(Some(job)) = changes.message().await {
        if has_ended(&job) {
            return true;
        }
        if job.attempts.len() > 1 || job.execution_state() == ExecutionState::Queued {
            break;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Exit statuses of the session and of the job's task.
    fn statuses(line: &str) -> (Option<i32>, Option<i32>) {
        let dir = tempfile::tempdir().unwrap();
        let start = |words: &[String]| {
            let mut command = Command::new(&words[0]);
            command
                .args(&words[1..])
                .env("AZ_BATCHAI_JOB_TEMP", dir.path());
            command.spawn().unwrap()
        };
        let mut session = start(&session(line));
        let mut task = start(&["bash".into(), "-c".into(), task(line)]);
        (session.wait().unwrap().code(), task.wait().unwrap().code())
    }

    #[test]
    fn the_task_ends_with_the_session_however_that_ends() {
        assert_eq!(statuses("true"), (Some(0), Some(0)));
        assert_eq!(statuses("exit 7 # it's over"), (Some(7), Some(7)));
        assert_eq!(statuses("kill -KILL $PPID"), (None, Some(129)));
    }
}
