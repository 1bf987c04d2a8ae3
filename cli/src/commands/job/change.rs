//! `trainyard job hold`, `release`, `retry`, `requeue` and `signal`.

use clap::{Args, ValueEnum};
use prost_types::Duration;
use tonic::Code;
use trainyard_proto::v1::{ChangeJobsRequest, JobAction, JobChange, SignalAudience};
use trainyard_shared::text::{duration, signals};

use super::bulk::{self, action};
use super::create::SecretArgs;
use super::selection::{SelectionArgs, Target};
use crate::args::ExperimentArg;
use crate::args::job_name::{Lookup, all_to_change};
use crate::args::scope::{any_experiment, experiment_of_run, node_name};
use crate::context::Context;
use crate::error::Error;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ReasonArg {
    /// Reason, which the job's user sees
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

impl ReasonArg {
    /// The action, with this reason.
    pub(super) fn of(&self, what: JobAction) -> JobChange {
        JobChange {
            reason: self.reason.clone().unwrap_or_default(),
            ..action(what)
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct HoldArgs {
    #[command(flatten)]
    jobs: SelectionArgs,
    #[command(flatten)]
    reason: ReasonArg,
    /// For operators: let the job's user release it
    #[arg(long)]
    user_may_release: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RequeueArgs {
    #[command(flatten)]
    jobs: SelectionArgs,
    /// Pause: hold the jobs until `job release`, including those that are queued
    #[arg(long)]
    hold: bool,
    #[command(flatten)]
    reason: ReasonArg,
}

#[derive(Debug, Args)]
#[command(
    mut_arg("secrets", |arg| arg.help("Pass a secret of the job again, from your environment or, with =FILE, from that file. \
        Can be repeated. A job with --here also gets your current environment")),
    mut_arg("registry_password_file", |arg| arg.help("File that contains the password for the registry `credentials` of the job's file"))
)]
pub(crate) struct RetryArgs {
    #[command(flatten)]
    experiment: ExperimentArg,
    /// Names of failed or cancelled jobs, or of arrays that contain such jobs
    #[arg(
        short,
        long = "name",
        short_alias = 'j',
        alias = "job",
        value_name = "JOB",
        num_args = 1..,
        required_unless_present_any = ["filter", "all", "blamed_node"]
    )]
    names: Vec<String>,
    /// Retry all failed or cancelled jobs of the experiment that match, such as `exit_code = 137`
    /// or `array = "UUID"`
    #[arg(long, value_name = "FILTER", value_parser = crate::args::time::filter_of_change, conflicts_with = "names")]
    filter: Option<String>,
    /// Retry all failed jobs of the experiment, but not the cancelled ones
    #[arg(long, conflicts_with_all = ["names", "filter"])]
    all: bool,
    /// Retry the jobs whose failure is blamed on this quarantined node; covers all experiments
    /// unless one is set
    #[arg(long, value_name = "NODE", conflicts_with_all = ["names", "filter", "all"])]
    blamed_node: Option<String>,
    /// New time limit (timeout), such as 1h30m [default: unchanged]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    max_wall_clock_time: Option<Duration>,
    /// New time limit, such as 2h, 90m, 1-12:00:00 or unlimited. As in Slurm, a plain number means
    /// minutes
    #[arg(long, value_name = "DURATION", value_parser = duration::parse_limit, conflicts_with = "max_wall_clock_time")]
    time: Option<Duration>,
    /// Also retry your jobs that failed only because they depend on these, through all stages
    #[arg(long)]
    with_dependents: bool,
    #[command(flatten)]
    secrets: SecretArgs,
}

#[derive(Debug, Args)]
pub(crate) struct SignalArgs {
    #[command(flatten)]
    jobs: SelectionArgs,
    /// USR1, USR2, HUP, INT, QUIT or TERM. The signal goes to the processes that handle it. If no
    /// process handles it, it goes to all processes, except that USR1 and USR2 are then not sent.
    /// Slurm jobs take any signal but KILL
    #[arg(short, long, value_name = "SIGNAL", value_parser = signal_name)]
    signal: String,
    /// For Slurm jobs: the tasks of steps, only the script's process, or all processes [default:
    /// steps]
    #[arg(long, value_enum)]
    audience: Option<Audience>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Audience {
    Steps,
    Script,
    All,
}

/// Accepts `SIGUSR1`, `usr1` and `10`.
fn signal_name(text: &str) -> Result<String, String> {
    let name = signals::standard_name(text).filter(|it| signals::suits_slurm_jobs(it));
    name.map(str::to_owned).ok_or_else(|| {
        let names = signals::names();
        format!("expected one of {names}; to cancel a job, use `trainyard job cancel`")
    })
}

pub(super) async fn hold(context: &Context, args: &HoldArgs) -> Result<u8, Error> {
    let change = JobChange {
        user_hold: args.user_may_release,
        ..args.reason.of(JobAction::Hold)
    };
    bulk::run(context, &args.jobs.target(context).await?, &change, "held").await
}

pub(super) async fn release(context: &Context, jobs: &SelectionArgs) -> Result<u8, Error> {
    let target = jobs.target(context).await?;
    bulk::run(context, &target, &action(JobAction::Release), "released").await
}

pub(super) async fn requeue(context: &Context, args: &RequeueArgs) -> Result<u8, Error> {
    let target = args.jobs.target(context).await?;
    let change = JobChange {
        hold: args.hold,
        ..args.reason.of(JobAction::Requeue)
    };
    if !args.hold {
        return bulk::run(context, &target, &change, "requeued").await;
    }
    // The queued jobs first, which would take the place of the others.
    let api = context.api()?;
    let held = bulk::apply(&api, &target, &args.reason.of(JobAction::Hold)).await;
    let held = match held {
        Err(Error::Remote(status)) if status.code() == Code::FailedPrecondition => {
            Default::default()
        }
        held => held?,
    };
    let mut result = match bulk::apply(&api, &target, &change).await {
        Err(Error::Remote(status))
            if held.changed > 0 && status.code() == Code::FailedPrecondition =>
        {
            Default::default()
        }
        requeued => requeued?,
    };
    // Each step has skipped the jobs of the other.
    result.skipped.extend(held.skipped);
    result.skipped.retain(|group| group.refused);
    result.changed += held.changed;
    result.jobs.extend(held.jobs);
    bulk::report(context, &target, &result, "paused").await
}

pub(super) async fn signal(context: &Context, args: &SignalArgs) -> Result<u8, Error> {
    let audience = match args.audience {
        None => SignalAudience::Unspecified,
        Some(Audience::Steps) => SignalAudience::Steps,
        Some(Audience::Script) => SignalAudience::Script,
        Some(Audience::All) => SignalAudience::All,
    };
    let change = JobChange {
        signal: args.signal.clone(),
        audience: audience.into(),
        ..action(JobAction::Signal)
    };
    let verb = format!("sent {} to", args.signal);
    bulk::run(context, &args.jobs.target(context).await?, &change, &verb).await
}

pub(super) async fn retry(context: &Context, args: &RetryArgs) -> Result<u8, Error> {
    let names = all_to_change(context, &args.experiment, &args.names, Lookup::Change).await?;
    let target = if let Some(node) = &args.blamed_node {
        let filter = format!("blamed_node = \"{}\"", node_name(node)?);
        Target::Matching(any_experiment(&args.experiment)?, filter)
    } else if names.is_empty() {
        let filter = args.filter.as_deref().unwrap_or("state = failed");
        let parent = experiment_of_run(context, &args.experiment).await?;
        Target::Matching(parent.to_string(), filter.to_owned())
    } else {
        Target::Named(names)
    };
    let change = JobChange {
        max_wall_clock_time: args.time.or(args.max_wall_clock_time),
        ..action(JobAction::Retry)
    };
    let request = ChangeJobsRequest {
        change: Some(change),
        secrets: args.secrets.for_retry()?,
        with_dependents: args.with_dependents,
        ..ChangeJobsRequest::default()
    };
    let result = bulk::send(&context.api()?, &target, request).await?;
    bulk::report(context, &target, &result, "queued again").await
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::commands::Arguments;

    #[test]
    fn a_relative_time_limit_is_refused() {
        for verb in ["update", "retry"] {
            for option in ["--time", "--max-wall-clock-time"] {
                let parse = |limit| {
                    Arguments::try_parse_from(["trainyard", "job", verb, "-n", "j", option, limit])
                };
                assert!(parse("10m").is_ok());
                let error = parse("+10m").unwrap_err().to_string();
                assert!(error.contains("the whole length"), "{error}");
            }
        }
    }

    #[test]
    fn a_signal_is_named_as_for_kill() {
        for text in ["SIGUSR1", "usr1", "10"] {
            assert_eq!(signal_name(text).unwrap(), "SIGUSR1");
        }
        for text in ["KILL", "9", "", "SIG"] {
            assert!(signal_name(text).unwrap_err().contains("job cancel"));
        }
    }
}
