//! `trainyard job logs`: prints a job's stdout and stderr, for all ranks or from one file.

mod execution;
mod order;
pub(crate) mod path;
pub(crate) mod since;
pub(crate) mod stamps;
pub(crate) mod start;
pub(crate) mod tail;

use std::collections::BTreeSet;

use clap::Args;
use tonic::Code;
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptOutcome, ExecutionState, Job, ListJobFilesRequest,
    ListJobFilesResponse, StreamLogsRequest,
};
use trainyard_runtime::rpc::overload::is_refused_for;
use trainyard_shared::job::accessors::{
    all_parts, former_nodes, has_ended, output_warnings_of, short_name,
};
use trainyard_shared::names::JobName;
use trainyard_shared::rpc::reason::NODE_UNREACHABLE;

use super::file;
use super::follow::{
    Attempts, Follow, Label, Lines, Options, group, has_reported_all_files, prefixes,
    reported_files,
};
use super::outcome::reasons;
use super::selection::as_array;
use super::state::shown_state;
use crate::api::Api;
use crate::api::errors::{describe, is_no_file};
use crate::args::job_name::{NameArg, flags};
use crate::context::Context;
use crate::error::{Error, INTERRUPTED};
use crate::output::console::{Console, note};
use crate::output::ordered;
use crate::output::text::copy_notice;
use crate::wait::interruptible;
use start::Start;

#[derive(Debug, Args)]
pub(crate) struct LogsArgs {
    #[command(flatten)]
    pub(super) name: NameArg,
    /// Print only this file of the stdouterr directory, such as stdout-1.txt or execution.log
    /// (of all nodes, or execution-NODE.log of one)
    #[arg(long, value_name = "NAME")]
    file: Option<String>,
    /// Keep printing new output until the job finishes, or with --file until the attempt does
    #[arg(short, long)]
    follow: bool,
    /// Start with this many lines from the end of each existing file. Each frame of a progress
    /// bar counts as a line
    #[arg(long, value_name = "LINES")]
    tail: Option<usize>,
    /// Start with the output written after this time: a duration ago (10m, 2h) or a local time
    /// (08:30, 2026-11-01T12:00). Accurate to ten seconds, or earlier if an agent was down
    #[arg(long, value_name = "TIME", value_parser = since::parse, conflicts_with = "tail")]
    since: Option<since::Since>,
    /// Start each line with the time by which it was written, which is up to ten seconds late, or
    /// more if an agent was down
    #[arg(short, long)]
    timestamps: bool,
    /// Print only lines that contain this text, case-insensitive. With --tail, only those lines are
    /// searched
    #[arg(long, value_name = "TEXT")]
    grep: Option<String>,
    /// Attempt number, starting at 1 [default: the latest]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    attempt: Option<u32>,
}

impl LogsArgs {
    /// The text that the node searches for. With `--tail`, the lines are counted here.
    fn containing(&self) -> String {
        let text = self.grep.clone().filter(|_| self.tail.is_none());
        text.unwrap_or_default()
    }

    fn start(&self) -> Start {
        match (self.tail, self.since) {
            (Some(lines), _) => Start::Lines(lines),
            (None, Some(time)) => Start::Time(time),
            (None, None) => Start::Whole,
        }
    }
}

pub(super) async fn run(context: &Context, args: &LogsArgs) -> Result<u8, Error> {
    let name = args.name.find(context).await?;
    let api = context.api()?;
    let members = as_array(&api, &name).await?;
    if members.is_empty() {
        let job = api.get_job(name.as_str()).await?;
        return print(api, job, args).await;
    }
    if args.follow && args.file.is_none() && !members.iter().all(has_ended) {
        let attempts = args.attempt.map_or(Attempts::Latest, Attempts::Only);
        let options = Options::of_logs(attempts, args.start(), args.timestamps);
        let names = Vec::from_iter(members.into_iter().map(|job| job.name));
        return interruptible(group::run(&api, &names, options, args.grep.as_deref())).await;
    }
    let visit = async |member: &Job| {
        note(&format!("==> {} <==", short_name(member)));
        if member.attempts.is_empty() && (!args.follow || has_ended(member)) {
            note(&format!("no logs; the job is {}", shown_state(member)));
            return Ok(0);
        }
        if !args.follow || has_ended(member) {
            return print(api.clone(), member.clone(), args).await;
        }
        ordered::until_first().await;
        print(api.clone(), api.get_job(&member.name).await?, args).await
    };
    let mut status = 0;
    let conclude = |_: &Job, result: Result<u8, Error>| {
        status = match result {
            Ok(INTERRUPTED) => return Err(Error::Interrupted),
            Ok(code) => status.max(code),
            Err(error @ (Error::Interrupted | Error::Output(_))) => return Err(error),
            Err(error) => {
                error.print();
                error.exit_status()
            }
        };
        Ok(())
    };
    interruptible(ordered::each(&members, visit, conclude)).await?;
    Ok(status)
}

/// Prints the logs of one job.
async fn print(api: Api, mut job: Job, args: &LogsArgs) -> Result<u8, Error> {
    let (name, mut console) = (job.name.parse::<JobName>()?, Console::standard());
    let follows = args.follow && (!has_ended(&job) || job.attempts.is_empty());
    if args.attempt.is_none() && (follows || args.file.is_some()) {
        mention_earlier_attempts(&job, &mut console);
    }
    if let Some(file) = &args.file {
        let files = execution::files(&api, &mut job, file, args.attempt, args.follow).await?;
        let mut result = Ok(());
        for file in &files {
            if files.len() > 1 {
                console.line(&format!("==> {file} <=="));
            }
            // A lost node must not hide the logs of the others.
            match print_file(&api, &name, file, args, &mut console).await {
                Err(error @ Error::Remote(_)) => result = result.and(Err(error)),
                other => other?,
            }
        }
        result?;
        let number = args.attempt.or(job.attempts.last().map(|last| last.number));
        if args.follow {
            job = api.get_job(name.as_str()).await.unwrap_or(job);
        }
        if let Ok(attempt) = pick(&job, number, &name) {
            mention_lost_output(attempt, &mut console);
        }
        return Ok(0);
    }
    if follows {
        let attempts = args.attempt.map_or(Attempts::Latest, Attempts::Only);
        return Follow::new(
            api,
            name,
            console,
            Options::of_logs(attempts, args.start(), args.timestamps),
        )
        .only(args.grep.as_deref())
        .run()
        .await;
    }
    print_present(&api, &job, &name, args, &mut console).await?;
    Ok(0)
}

async fn print_file(
    api: &Api,
    name: &JobName,
    file: &str,
    args: &LogsArgs,
    console: &mut Console,
) -> Result<(), Error> {
    let mut request = StreamLogsRequest {
        name: name.to_string(),
        file: file.to_owned(),
        follow: args.follow,
        attempt: args.attempt.unwrap_or(0),
        containing: args.containing(),
        ..StreamLogsRequest::default()
    };
    request.offset = args.start().offset(api, &request).await?;
    let most = args.tail.filter(|_| !args.follow);
    if args.grep.is_none() && most.is_none() && !args.timestamps {
        return file::stream(api, request, console).await;
    }
    let mut lines = Lines::new(String::new()).only(args.grep.as_deref());
    if args.timestamps {
        lines.set_stamps(since::stamps(api, &request).await?);
    }
    print_some(api, request, lines, most, console).await
}

/// Prints what `lines` keeps of the `most` next lines of one file. The file may grow
/// faster than it can be read.
async fn print_some(
    api: &Api,
    request: StreamLogsRequest,
    mut lines: Lines,
    most: Option<usize>,
    console: &mut Console,
) -> Result<(), Error> {
    let mut chunks = api.client().stream_logs(request);
    let mut left = most.unwrap_or(usize::MAX);
    let mut copy = None;
    while let Some(chunk) = chunks.message().await? {
        copy = chunk.may_be_incomplete.then_some(chunk.file);
        let data = tail::take_lines(&chunk.data, &mut left);
        console.out(&lines.at(chunk.offset).push_after(chunk.skipped_lines, data))?;
        if left == 0 {
            break;
        }
    }
    console.out(&lines.finish())?;
    if let Some(file) = copy {
        console.line(&copy_notice(&file));
    }
    Ok(())
}

/// Prints the current output of each task in turn, and the reason if the job failed. A file that
/// its node cannot provide fails the command only after the others are printed.
async fn print_present(
    api: &Api,
    job: &Job,
    name: &JobName,
    args: &LogsArgs,
    console: &mut Console,
) -> Result<(), Error> {
    let attempt = pick(job, args.attempt, name)?;
    let files = known_files(api, job, attempt).await?;
    let prefixed = prefixes(job, files.iter().map(String::as_str));
    let mut labels: Vec<(Label, String)> = files
        .into_iter()
        .filter_map(|file| Label::of(&file).map(|label| (label, file)))
        .collect();
    labels.sort();
    let (mut failures, mut skipped, mut copies) = (Vec::new(), BTreeSet::new(), Vec::new());
    let logs = labels.into_iter().map(|(label, file)| order::Log {
        lines: Lines::new(label.prefix(prefixed)).only(args.grep.as_deref()),
        label,
        request: StreamLogsRequest {
            name: name.to_string(),
            file,
            attempt: attempt.number,
            containing: args.containing(),
            ..StreamLogsRequest::default()
        },
        start: args.start(),
    });
    let mut logs: Vec<_> = logs.collect();
    for log in logs.iter_mut().filter(|_| args.timestamps) {
        log.lines
            .set_stamps(since::stamps(api, &log.request).await?);
    }
    // The last lines of a growing file are counted as they are printed.
    let mut has_order = args.tail.is_none() || attempt.end_time.is_some();
    while !logs.is_empty() {
        has_order = has_order && order::interleave(api, &mut logs, console).await?;
        let order::Log {
            label,
            mut lines,
            request,
            start,
        } = logs.remove(0);
        let file = request.file.clone();
        if skipped.contains(&file) {
            continue;
        }
        let write = |offset, skipped, data: &[u8]| {
            label.write(console, &lines.at(offset).push_after(skipped, data))
        };
        match read_present(api, request, start, args.tail, write).await {
            Ok(true) => copies.push(file),
            Ok(false) => {}
            // Announced before the launch, which then failed.
            Err(Error::Remote(status)) if is_no_file(&status) && may_lack_files(attempt) => {}
            Err(Error::Remote(status))
                if is_no_file(&status) && is_of_unlaunched_node(attempt, &file) => {}
            Err(Error::Remote(status)) if is_refused_for(&status, NODE_UNREACHABLE) => {
                // Each of the node's other files would take as long to fail.
                let parts = all_parts(attempt).filter_map(|part| part.status.as_ref());
                let writers = parts.filter(|part| part.files.contains(&file));
                skipped.extend(writers.flat_map(|part| &part.files));
                failures.push(status);
            }
            // The node is lost, or has removed the file.
            Err(Error::Remote(status)) if status.code() == Code::FailedPrecondition => {
                // A node that was replaced may never return.
                if former_nodes(attempt).iter().any(|part| writes(part, &file)) {
                    console.line(&format!(
                        "trainyard: cannot read {file}: {}",
                        describe(&status)
                    ));
                } else {
                    failures.push(status);
                }
            }
            Err(error) => return Err(error),
        }
        label.write(console, &lines.finish())?;
    }
    if !copies.is_empty() {
        console.line(&copy_notice(&copies.join(", ")));
    }
    if args.attempt.is_none() {
        mention_earlier_attempts(job, console);
    }
    let is_latest = job.attempts.last() == Some(attempt);
    if is_latest && job.execution_state() == ExecutionState::Failed {
        for line in reasons(job) {
            console.line(&format!("trainyard: {line}"));
        }
    } else {
        mention_lost_output(attempt, console);
    }
    failures.dedup_by(|a, b| a.message() == b.message());
    let mut failures = failures.into_iter();
    let first = failures.next();
    for other in failures {
        console.line(&format!("trainyard: {}", describe(&other)));
    }
    first.map_or(Ok(()), |status| Err(Error::Remote(status)))
}

/// Passes the requested part of one file to `write`. Returns whether it may be incomplete.
async fn read_present(
    api: &Api,
    mut request: StreamLogsRequest,
    start: Start,
    tail: Option<usize>,
    mut write: impl FnMut(u64, Option<u64>, &[u8]) -> Result<(), Error>,
) -> Result<bool, Error> {
    request.offset = start.offset(api, &request).await?;
    let mut chunks = api.client().stream_logs(request);
    // The file may grow faster than it can be read.
    let mut left = tail.unwrap_or(usize::MAX);
    let mut may_be_incomplete = false;
    while left > 0
        && let Some(chunk) = chunks.message().await?
    {
        may_be_incomplete = chunk.may_be_incomplete;
        write(
            chunk.offset,
            chunk.skipped_lines,
            tail::take_lines(&chunk.data, &mut left),
        )?;
    }
    Ok(may_be_incomplete)
}

fn mention_lost_output(attempt: &Attempt, console: &mut Console) {
    for warning in output_warnings_of(attempt) {
        console.line(&format!("trainyard: {}: {}", warning.code, warning.message));
    }
}

fn mention_earlier_attempts(job: &Job, console: &mut Console) {
    if let [.., previous, latest] = &job.attempts[..] {
        console.line(&format!(
            "trainyard: this is attempt {}; use `--attempt {}` for the previous one",
            latest.number, previous.number
        ));
    }
}

/// Whether files that the attempt announced may not be there: it has not launched its tasks, or
/// could not.
fn may_lack_files(attempt: &Attempt) -> bool {
    let outcome = match attempt.outcome() {
        AttemptOutcome::Unspecified | AttemptOutcome::Failed | AttemptOutcome::Terminated => true,
        AttemptOutcome::Succeeded | AttemptOutcome::NodeLost | AttemptOutcome::Preempted => false,
    };
    outcome && attempt.exit_code.is_none()
}

/// Whether the file was announced by a node that was added to the attempt and started no task.
fn is_of_unlaunched_node(attempt: &Attempt, file: &String) -> bool {
    let writer = all_parts(attempt).rfind(|part| writes(part, file));
    writer
        .and_then(|part| part.join.as_ref())
        .is_some_and(|join| join.launch_time.is_none())
}

fn writes(part: &AttemptNode, file: &String) -> bool {
    part.status.iter().any(|status| status.files.contains(file))
}

fn pick<'a>(job: &'a Job, number: Option<u32>, name: &JobName) -> Result<&'a Attempt, Error> {
    let found = match number {
        Some(number) => job.attempts.iter().find(|attempt| attempt.number == number),
        None => job.attempts.last(),
    };
    found.ok_or_else(|| {
        let state = shown_state(job);
        Error::failure(match number {
            Some(number) if !job.attempts.is_empty() => {
                format!("{name} has no attempt {number}; its latest attempt is {}", job.attempts.last().map_or(0, |last| last.number))
            }
            _ if has_ended(job) => {
                format!("{name} never started, so it has no logs: {}", reasons(job).join("\n"))
            }
            _ => format!(
                "{name} has not started, so it has no logs yet; it is {state}. Use `--follow` to wait for it, or `trainyard job \
                 explain {}` to see why it is waiting",
                flags(name)
            ),
        })
    })
}

/// The log files that the nodes reported. If none belongs to a task, the directory is listed too.
async fn known_files(api: &Api, job: &Job, attempt: &Attempt) -> Result<BTreeSet<String>, Error> {
    let mut files = reported_files(attempt);
    let is_of_task = |file: &String| Label::of(file).is_some_and(|label| label.is_of_task());
    if !files.iter().any(is_of_task) && !has_reported_all_files(attempt) {
        let request = ListJobFilesRequest {
            name: job.name.clone(),
            attempt: attempt.number,
            ..ListJobFilesRequest::default()
        };
        let listed = match api.list_job_files(request).await {
            Err(_) if may_lack_files(attempt) => ListJobFilesResponse::default(),
            listed => listed?,
        };
        files.extend(
            listed
                .files
                .into_iter()
                .filter(|file| !file.is_directory)
                .map(|file| file.name),
        );
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::{AttemptNodeStatus, BatchAiError, ExecutionInfo};

    use super::*;
    use crate::args::ExperimentArg;
    use crate::tests::{CapturedOutput, start_scheduler};

    fn name() -> JobName {
        "workspaces/w/experiments/e/jobs/j".parse().unwrap()
    }

    async fn printed(api: &Api, tail: Option<usize>) -> Result<String, Error> {
        let args = LogsArgs {
            name: NameArg {
                experiment: ExperimentArg::default(),
                name: String::new(),
            },
            file: None,
            follow: false,
            tail,
            since: None,
            timestamps: false,
            grep: None,
            attempt: None,
        };
        let (output, mut console) = CapturedOutput::console();
        let job = api.get_job(name().as_str()).await?;
        print_present(api, &job, &name(), &args, &mut console).await?;
        Ok(output.text())
    }

    #[tokio::test]
    async fn a_job_that_could_not_be_launched_says_why() {
        let (scheduler, api) = start_scheduler().await;
        let error = BatchAiError {
            code: "LaunchError".into(),
            message: "there is no train.py".into(),
            details: vec![],
        };
        let status = AttemptNodeStatus {
            files: vec!["stdout.txt".into(), "stderr.txt".into()],
            ..AttemptNodeStatus::default()
        };
        let mut attempt = Attempt {
            number: 1,
            outcome: AttemptOutcome::Failed.into(),
            nodes: vec![AttemptNode {
                status: Some(status),
                ..AttemptNode::default()
            }],
            ..Attempt::default()
        };
        let failed = |attempt: &Attempt| Job {
            name: name().to_string(),
            execution_state: ExecutionState::Failed.into(),
            execution_info: Some(ExecutionInfo {
                errors: vec![error.clone()],
                ..ExecutionInfo::default()
            }),
            attempts: vec![attempt.clone()],
            ..Job::default()
        };
        scheduler.put_job(failed(&attempt));
        let text = printed(&api, None).await.unwrap();
        assert_eq!(
            text,
            "trainyard: j failed: LaunchError: there is no train.py\n"
        );
        // A missing file of a task that did run is an error.
        attempt.exit_code = Some(3);
        scheduler.put_job(failed(&attempt));
        assert!(printed(&api, None).await.is_err());
        scheduler.logs.write(1, "stdout.txt", "a\nb\nc\n");
        scheduler.logs.write(1, "stderr.txt", "d\n");
        let text = printed(&api, Some(2)).await.unwrap();
        assert!(text.starts_with("b\nc\nd\ntrainyard: j failed"), "{text}");
    }

    #[test]
    fn a_job_that_has_not_started_says_what_to_do() {
        let text = pick(&Job::default(), None, &name())
            .unwrap_err()
            .to_string();
        assert!(text.contains("job explain -n w/e/j"), "{text}");
    }

    #[test]
    fn the_latest_attempt_is_the_default() {
        let attempt = |number| Attempt {
            number,
            ..Attempt::default()
        };
        let job = Job {
            attempts: vec![attempt(1), attempt(2)],
            ..Job::default()
        };
        assert_eq!(pick(&job, None, &name()).unwrap().number, 2);
        assert_eq!(pick(&job, Some(1), &name()).unwrap().number, 1);
        assert!(
            pick(&job, Some(3), &name())
                .unwrap_err()
                .to_string()
                .ends_with("its latest attempt is 2")
        );
    }
}
