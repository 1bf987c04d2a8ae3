//! Follows jobs of a fake scheduler.

use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodeStatus, AttemptOutcome, AttemptPhase, BatchAiError, Blocker,
    ExecutionInfo, ExecutionState, Job, JobExplanation, JobSpec,
};

use super::{Attempts, Follow, Options, Start};
use crate::api::Api;
use crate::error::Error;
use crate::output::console::Console;
use crate::tests::{CapturedOutput, start_scheduler};

const NAME: &str = "workspaces/w/experiments/e/jobs/j";

struct Following {
    stdout: CapturedOutput,
    stderr: CapturedOutput,
    end: JoinHandle<Result<u8, Error>>,
}

fn follow(api: Api, options: Options) -> Following {
    let (stdout, stderr) = (CapturedOutput::default(), CapturedOutput::default());
    let console = Console::plain(Box::new(stdout.clone()), Box::new(stderr.clone()));
    let end = tokio::spawn(Follow::new(api, NAME.parse().unwrap(), console, options).run());
    Following {
        stdout,
        stderr,
        end,
    }
}

impl Following {
    async fn result(self) -> (Result<u8, Error>, String, String) {
        let result = timeout(Duration::from_secs(20), self.end)
            .await
            .unwrap()
            .unwrap();
        (result, self.stdout.text(), self.stderr.text())
    }
}

fn job(state: ExecutionState, attempts: Vec<Attempt>) -> Job {
    Job {
        name: NAME.into(),
        execution_state: state.into(),
        spec: Some(JobSpec {
            node_count: 1,
            ..JobSpec::default()
        }),
        attempts,
        ..Job::default()
    }
}

/// An attempt that runs; one node per list of files.
fn running(number: u32, files: &[&[&str]]) -> Attempt {
    let node = |(index, files): (usize, &&[&str])| AttemptNode {
        node: format!("nodes/node-{}", index + 1),
        status: Some(AttemptNodeStatus {
            files: files.iter().map(|file| (*file).to_owned()).collect(),
            ..AttemptNodeStatus::default()
        }),
        ..AttemptNode::default()
    };
    Attempt {
        number,
        phase: AttemptPhase::Run.into(),
        nodes: files.iter().enumerate().map(node).collect(),
        ..Attempt::default()
    }
}

fn ended(mut job: Job, exit_code: i32) -> Job {
    job.execution_state = if exit_code == 0 {
        ExecutionState::Succeeded
    } else {
        ExecutionState::Failed
    }
    .into();
    job.execution_info = Some(ExecutionInfo {
        exit_code: Some(exit_code),
        ..ExecutionInfo::default()
    });
    job
}

#[tokio::test(flavor = "multi_thread")]
async fn one_rank_is_followed_to_its_end() {
    let (scheduler, api) = start_scheduler().await;
    scheduler.put_job(job(ExecutionState::Queued, vec![]));
    scheduler.set_explanation(JobExplanation {
        execution_state: ExecutionState::Queued.into(),
        summary: "waits for 1 node; 0 are free".into(),
        blockers: vec![Blocker::default()],
        queue_length: 1,
        queue_position: 1,
        ..JobExplanation::default()
    });
    let following = follow(api, Options::whole_job());
    following
        .stderr
        .shows("trainyard: queued: waits for 1 node; 0 are free\n")
        .await;
    // A stream breaks in the middle; not a byte is lost or doubled.
    scheduler.logs.break_once_at(3);
    let now_running = job(
        ExecutionState::Running,
        vec![running(
            1,
            &[&["stdout.txt", "stderr.txt", "execution.log"]],
        )],
    );
    scheduler.logs.write(1, "stdout.txt", "epoch 1\n");
    scheduler.logs.write(1, "stderr.txt", "warning\n");
    scheduler.put_job(now_running.clone());
    following.stdout.shows("epoch 1\n").await;
    following.stderr.shows("warning\n").await;
    scheduler
        .logs
        .write(1, "stdout.txt", "epoch 2, no line feed");
    scheduler.put_job(ended(now_running, 0));
    sleep(Duration::from_millis(50)).await;
    scheduler.logs.write(1, "stdout.txt", "!");
    scheduler.logs.complete(1);
    let (result, stdout, stderr) = following.result().await;
    assert_eq!(result.unwrap(), 0);
    assert_eq!(stdout, "epoch 1\nepoch 2, no line feed!");
    assert!(
        stderr.contains("trainyard: attempt 1 on node-1\n"),
        "{stderr}"
    );
    assert!(stderr.ends_with("trainyard: j succeeded\n"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ranks_are_told_apart_and_the_exit_code_is_the_jobs() {
    let (scheduler, api) = start_scheduler().await;
    let mut now = job(
        ExecutionState::Running,
        vec![running(1, &[&["stdout-0.txt"], &["stdout-1.txt"]])],
    );
    scheduler.logs.write(1, "stdout-0.txt", "a\nb\n");
    scheduler.logs.write(1, "stdout-1.txt", "c");
    scheduler.put_job(now.clone());
    let following = follow(api, Options::whole_job());
    following.stdout.shows("[0] b\n").await;
    scheduler.logs.complete(1);
    now.attempts[0].outcome = AttemptOutcome::Failed.into();
    let mut now = ended(now, 3);
    now.execution_info.as_mut().unwrap().errors = vec![BatchAiError {
        code: "JobFailed".into(),
        message: "rank 1 ended with 3".into(),
        details: vec![],
    }];
    scheduler.put_job(now);
    let (result, stdout, stderr) = following.result().await;
    assert_eq!(result.unwrap(), 3);
    let mut lines: Vec<&str> = stdout.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["[0] a", "[0] b", "[1] c"]);
    assert!(
        stderr.ends_with("trainyard: j failed with exit code 3: JobFailed: rank 1 ended with 3\n"),
        "{stderr}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_requeued_job_is_followed_into_its_next_attempt() {
    let (scheduler, api) = start_scheduler().await;
    scheduler.logs.write(1, "stdout.txt", "first\n");
    let first = running(1, &[&["stdout.txt"]]);
    scheduler.put_job(job(ExecutionState::Running, vec![first.clone()]));
    let following = follow(api, Options::whole_job());
    following.stdout.shows("first\n").await;
    let lost = Attempt {
        outcome: AttemptOutcome::NodeLost.into(),
        phase: AttemptPhase::Ended.into(),
        ..first
    };
    scheduler.logs.complete(1);
    scheduler.put_job(job(ExecutionState::Queued, vec![lost.clone()]));
    following
        .stderr
        .shows("attempt 1 lost a node; the job is queued again")
        .await;
    scheduler.logs.write(2, "stdout.txt", "second\n");
    scheduler.logs.complete(2);
    scheduler.put_job(ended(
        job(
            ExecutionState::Running,
            vec![lost, running(2, &[&["stdout.txt"]])],
        ),
        0,
    ));
    let (result, stdout, _) = following.result().await;
    assert_eq!(result.unwrap(), 0);
    assert_eq!(stdout, "first\nsecond\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_of_the_latest_attempt_leave_out_the_earlier_ones() {
    let (scheduler, api) = start_scheduler().await;
    for (attempt, text) in [(1, "old\n"), (2, "new\n")] {
        scheduler.logs.write(attempt, "stdout.txt", text);
        scheduler.logs.complete(attempt);
    }
    let attempts = vec![
        running(1, &[&["stdout.txt"]]),
        running(2, &[&["stdout.txt"]]),
    ];
    scheduler.put_job(ended(job(ExecutionState::Running, attempts), 7));
    let (result, stdout, _) = follow(
        api.clone(),
        Options::of_logs(Attempts::Latest, Start::Whole, false),
    )
    .result()
    .await;
    // The logs were printed: that the job failed is no failure of this command.
    assert_eq!((result.unwrap(), stdout.as_str()), (0, "new\n"));
    let (_, stdout, _) = follow(
        api.clone(),
        Options::of_logs(Attempts::Only(1), Start::Whole, false),
    )
    .result()
    .await;
    assert_eq!(stdout, "old\n");
    let (result, stdout, _) = follow(api, Options::states_only()).result().await;
    assert_eq!((result.unwrap(), stdout.as_str()), (7, ""));
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_no_node_reported_are_found_at_the_end() {
    let (scheduler, api) = start_scheduler().await;
    scheduler.logs.write(1, "stdout.txt", "last words\n");
    scheduler.logs.complete(1);
    scheduler.put_job(ended(
        job(ExecutionState::Running, vec![running(1, &[&[]])]),
        1,
    ));
    let (result, stdout, _) = follow(api, Options::whole_job()).result().await;
    assert_eq!((result.unwrap(), stdout.as_str()), (1, "last words\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn files_that_no_node_reported_are_looked_for_while_the_job_runs() {
    let (scheduler, api) = start_scheduler().await;
    scheduler.logs.write(1, "stdout-job_prep.txt", "");
    let now = job(
        ExecutionState::Running,
        vec![running(1, &[&["stdout-job_prep.txt"]])],
    );
    scheduler.put_job(now.clone());
    let following = follow(api, Options::whole_job());
    following.stderr.shows("running").await;
    scheduler.logs.write(1, "stdout-0.txt", "here\n");
    following.stdout.shows("here\n").await;
    scheduler.logs.complete(1);
    scheduler.put_job(ended(now, 0));
    assert_eq!(following.result().await.0.unwrap(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_job_says_so() {
    let (scheduler, api) = start_scheduler().await;
    scheduler.put_job(job(ExecutionState::Queued, vec![]));
    scheduler.set_explanation(JobExplanation {
        execution_state: ExecutionState::Queued.into(),
        ..JobExplanation::default()
    });
    let following = follow(api, Options::states_only());
    following.stderr.shows("queued: about to start").await;
    scheduler.delete("j");
    let (result, _, _) = following.result().await;
    assert!(result.unwrap_err().to_string().ends_with("was deleted"));
}

#[tokio::test(flavor = "multi_thread")]
async fn following_outlasts_an_agent_that_is_down_for_longer_than_the_timeout() {
    let (scheduler, api) = start_scheduler().await;
    let now_running = job(
        ExecutionState::Running,
        vec![running(1, &[&["stdout.txt"]])],
    );
    scheduler.logs.write(1, "stdout.txt", "before\n");
    scheduler.logs.break_once_at(13);
    scheduler.put_job(now_running.clone());
    let following = follow(api, Options::whole_job());
    following.stdout.shows("before\n").await;
    scheduler.logs.set_unreachable(true);
    scheduler.logs.write(1, "stdout.txt", "until\nafter\n");
    let notice = "waiting for stdout.txt: node-1 does not respond";
    following.stderr.shows(notice).await;
    scheduler.logs.set_unreachable(false);
    following.stdout.shows("after\n").await;
    scheduler.logs.complete(1);
    scheduler.put_job(ended(now_running, 0));
    let (result, stdout, _) = following.result().await;
    assert_eq!((result.unwrap(), &*stdout), (0, "before\nuntil\nafter\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_fail_if_the_end_cannot_be_read_but_a_run_keeps_its_status() {
    let (scheduler, api) = start_scheduler().await;
    scheduler.logs.set_unreachable(true);
    let attempts = vec![running(1, &[&["stdout.txt"]])];
    scheduler.put_job(ended(job(ExecutionState::Running, attempts), 0));
    let logs = Options::of_logs(Attempts::Latest, Start::Whole, false);
    let followers = [(logs, 1), (Options::whole_job(), 0)];
    let followers = followers.map(|(options, status)| (follow(api.clone(), options), status));
    for (following, status) in followers {
        let (result, _, stderr) = following.result().await;
        assert!(stderr.contains("stdout.txt"), "{stderr}");
        assert_eq!(result.unwrap(), status);
    }
}
