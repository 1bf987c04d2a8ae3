//! `trainyard ps`, `logs` and `cancel`: short forms of `job list`, `job logs` and `job cancel`.
//! Unlike those, they are about the caller's own jobs in all experiments, unless a flag or an
//! environment variable selects an experiment.

use clap::Args;

use super::selection::{Target, UNFINISHED};
use super::{list, logs, terminate};
use crate::api::Query;
use crate::args::ExperimentArg;
use crate::args::job_name::{Lookup, all_to_change, caller, find_anywhere, with_workspace};
use crate::args::scope::{any_experiment, every_experiment};
use crate::context::Context;
use crate::error::Error;

/// The help of `cancel --filter`, which selects other jobs than `job cancel --filter`.
pub(crate) const CANCEL_FILTER_HELP: &str = "Cancel your jobs that match, such as `state = queued`, in all experiments unless -e or \
    TRAINYARD_EXPERIMENT selects one. Add `user = NAME` to cancel another user's jobs; see `job list --help`";

#[derive(Debug, Args)]
pub(crate) struct PsArgs {
    /// Also list finished jobs; --since and a filter by state imply this
    #[arg(short, long)]
    all: bool,
    /// List the jobs of this user [default: you]
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// List the jobs of all users
    #[arg(long, conflicts_with = "user")]
    all_users: bool,
    #[command(flatten)]
    list: list::ListArgs,
}

/// `trainyard ps`.
pub(crate) async fn ps(context: &Context, mut args: PsArgs) -> Result<u8, Error> {
    let given = std::mem::take(&mut args.list.filter);
    let user = match args.user {
        None if args.all_users || compares(&given, "user") => None,
        None => Some(caller(&context.api()?).await?),
        user => user,
    };
    let is_all = args.all || args.list.since.is_some() || compares(&given, "state");
    let states = if is_all { "" } else { UNFINISHED };
    args.list.filter = joined([&given, states, &of_user(user)]);
    args.list.experiment = every_experiment(&args.list.experiment);
    let hint = "no job is queued or running; `trainyard ps -a` also lists finished jobs";
    list::run(context, &args.list, (!is_all).then_some(hint)).await
}

/// `trainyard logs`.
pub(crate) async fn logs(context: &Context, mut args: logs::LogsArgs) -> Result<u8, Error> {
    let within = &args.name.experiment;
    args.name.name = if args.name.name.is_empty() {
        let query = own_jobs(context, within, "").await?;
        let latest = context.api()?.first_job(&query).await?;
        let text = "you have no jobs; start one with `trainyard run`, or pass the name of another user's job";
        latest.ok_or_else(|| Error::failure(text))?.name
    } else {
        let name = find_anywhere(context, within, &args.name.name).await?;
        name.to_string()
    };
    logs::run(context, &args).await
}

/// `trainyard cancel`.
pub(crate) async fn cancel(context: &Context, args: terminate::TerminateArgs) -> Result<u8, Error> {
    let within = &args.jobs.experiment;
    let target = match &args.jobs.filter {
        Some(filter) => {
            let query = own_jobs(context, within, filter).await?;
            Target::Matching(query.parent, query.filter)
        }
        None => {
            Target::Named(all_to_change(context, within, &args.jobs.names, Lookup::Anywhere).await?)
        }
    };
    terminate::terminate(context, &target, &args).await
}

/// The jobs that match a filter, newest first: the caller's, unless the filter compares the user.
pub(super) async fn own_jobs(
    context: &Context,
    within: &ExperimentArg,
    filter: &str,
) -> Result<Query, Error> {
    let user = if compares(filter, "user") {
        None
    } else {
        Some(caller(&context.api()?).await?)
    };
    let within = with_workspace(context, &every_experiment(within)).await?;
    Ok(Query {
        parent: any_experiment(&within)?,
        filter: joined([filter, &of_user(user)]),
        order_by: "creation_time desc".to_owned(),
    })
}

/// Whether a filter has a comparison of this field.
fn compares(filter: &str, field: &str) -> bool {
    // Every second piece is quoted.
    let unquoted = filter.split(['"', '\'']).step_by(2);
    unquoted.flat_map(|it| it.split("AND ")).any(|term| {
        let rest = term.trim_start().strip_prefix(field);
        rest.is_some_and(|rest| rest.trim_start().starts_with(['=', '!', '<', '>', ':']))
    })
}

fn of_user(user: Option<String>) -> String {
    user.map_or_else(String::new, |user| format!("user = {user:?}"))
}

/// The user's filter must come first, so that errors give the right position in it.
pub(super) fn joined<const N: usize>(terms: [&str; N]) -> String {
    let terms = terms.into_iter().filter(|term| !term.trim().is_empty());
    terms.collect::<Vec<_>>().join(" AND ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_comparison_of_the_user_reaches_other_users_jobs() {
        for filter in ["user=ann", "name : 'x' AND user != \"ann\""] {
            assert!(compares(filter, "user"), "{filter}");
        }
        for filter in ["", "name = user", "name : 'a AND user = b'", "users = 1"] {
            assert!(!compares(filter, "user"), "{filter}");
        }
    }
}
