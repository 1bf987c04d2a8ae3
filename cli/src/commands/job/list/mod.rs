//! `trainyard job list`: lists the jobs that match a filter and, with `--watch`, their changes. The
//! schedulers evaluate filters and sort orders; this module must interpret them only to position a
//! changed job.

mod estimates;
mod screen;
mod table;

use std::collections::BTreeMap;
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use tokio::time::{Instant, interval, sleep_until};
use tonic::{Code, Status};
use trainyard_proto::v1::{Job, WatchEvent, WatchEventType, WatchRequest, watch_event};
use trainyard_shared::job::accessors::array_of;
use trainyard_shared::text::time;

use super::logs::since;
use super::shortcuts::joined;
use crate::api::{Api, Query};
use crate::args::job_name::with_workspace;
use crate::args::scope::{any_experiment, node_name};
use crate::args::{ExperimentArg, Format};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, note};
use crate::output::text::now;
use crate::wait::interruptible;
use estimates::{StartEstimates, starts};
use screen::{InPlace, Lines, Screen};
use table::{View, viewed};

/// Minimum time between redraws of a changing list.
const SHOW_EVERY: Duration = Duration::from_millis(300);
/// Time between redraws of an unchanged list, to update the ages.
const AGE_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
#[command(
    after_help = "FILTER is one or more comparisons joined by AND. The operators are = != < <= > >=, : (contains; for a user, equals) and ~ \
        (case-insensitive pattern with * and ?). The fields are name, path (workspace/experiment/job), \
        state, cluster, tool_type, user, node_count, priority, creation_time, active_time (when it finished), exit_code, array, node, blamed_node, \
        number, display_name and text. `state = cancelled` matches cancelled \
        jobs, and `state = failed` does not. `state = stalled` matches running jobs that \
        make no progress, `state = idle` those with an idle-GPU warning, and `state = held` jobs on hold. Example:\n  --filter \
        'state = running AND cluster = gpu AND creation_time > \"2031-05-17T08:30:00Z\"'\n\nOn a terminal, the jobs of an array share \
        one row and columns that do not fit are hidden; `-o wide` shows everything.\n\nWith --watch, a terminal shows a live table. \
        Otherwise the list is printed first, followed by one line for each change. With -o json each line is a job, or {\"name\": ..., \
        \"listed\": false} for a job that was deleted or no longer matches. Ctrl-C stops watching and exits with 130."
)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    pub(super) experiment: ExperimentArg,
    /// List only jobs that match; see below
    #[arg(
        long,
        value_name = "FILTER",
        value_parser = crate::args::time::filter,
        default_value = "",
        hide_default_value = true
    )]
    pub(super) filter: String,
    /// List only jobs that have not finished, or have finished since then: a duration ago (12h) or
    /// a local time (08:30, 2026-11-01T12:00)
    #[arg(long, value_name = "TIME", value_parser = since::parse)]
    pub(super) since: Option<since::Since>,
    /// List only jobs that run or ran on this node
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Sort by name or creation_time, optionally followed by desc [default: name; newest first on a
    /// terminal]
    #[arg(
        long,
        value_name = "ORDER",
        default_value = "",
        hide_default_value = true
    )]
    order_by: String,
    /// Add a column for each metric that the jobs print, such as `loss=0.12`; use -o wide to see
    /// more than six
    #[arg(long, conflicts_with = "watch")]
    metrics: bool,
    /// Keep showing changes until Ctrl-C
    #[arg(long)]
    watch: bool,
}

/// Runs the command. `if_empty` is a note for an empty table.
pub(super) async fn run(
    context: &Context,
    args: &ListArgs,
    if_empty: Option<&str>,
) -> Result<u8, Error> {
    // A user who filters by array wants its individual jobs.
    let width = context.width().filter(|_| !args.filter.contains("array"));
    let order_by = match args.order_by.as_str() {
        "" if width.is_some() && !args.watch => "creation_time desc",
        order => order,
    };
    let since = args
        .since
        .map(|it| time::format(&time::from_seconds(it.seconds())));
    let since = since.map(|time| format!("active_time >= \"{time}\""));
    let node = args.node.as_deref().map(node_name).transpose()?;
    let node = node.map(|node| format!("node = \"{node}\""));
    let query = Query {
        parent: any_experiment(&with_workspace(context, &args.experiment).await?)?,
        filter: joined([
            &args.filter,
            &since.unwrap_or_default(),
            &node.unwrap_or_default(),
        ]),
        order_by: order_by.to_owned(),
    };
    let api = context.api()?;
    let output = context.output();
    if !args.watch {
        let mut listing = api.query_jobs_checked(&query).await?;
        let by_name = !order_by.contains("creation_time");
        if by_name && matches!(output.format(), Format::Table | Format::Name) {
            listing.jobs.sort_by_cached_key(sort_name);
            if order_by.contains("desc") {
                listing.jobs.reverse();
            }
        }
        let starts = match output.format() {
            Format::Table => starts(&api, &listing.jobs).await,
            Format::Name | Format::Json | Format::Yaml => StartEstimates::new(),
        };
        output.list(&listing.jobs, |jobs| {
            let view = View {
                width,
                metrics: args.metrics,
            };
            viewed(jobs, &query.parent, &starts, &now(), view)
        })?;
        if let Some(hint) = if_empty
            && listing.jobs.is_empty()
            && output.format() == Format::Table
        {
            note(hint);
        }
        return Ok(0);
    }
    let format = output.format();
    let mut screen: Box<dyn Screen> = if format == Format::Table && std::io::stdout().is_terminal()
    {
        Box::new(InPlace::new(&query.parent))
    } else {
        Box::new(Lines::new(&query.parent, format, Console::standard()))
    };
    interruptible(watch(&api, &query, screen.as_mut()))
        .await
        .map(|()| 0)
}

/// Shows the jobs of a query and their changes until interrupted.
async fn watch(api: &Api, query: &Query, screen: &mut dyn Screen) -> Result<(), Error> {
    loop {
        let mut rows = Rows::new(query);
        let revision = rows.list(api).await?;
        screen.show(&rows.in_order(), &now())?;
        let mut events = api.client().watch(WatchRequest {
            prefixes: vec![prefix(&query.parent)],
            start_revision: revision.saturating_add(1),
            until_now: false,
        });
        let end = follow(api, &mut rows, screen, &mut events).await;
        match end {
            // The missed changes are no longer available, so list again.
            Err(Error::Remote(status)) if status.code() == Code::OutOfRange => {}
            end => return end,
        }
    }
}

async fn follow(
    api: &Api,
    rows: &mut Rows<'_>,
    screen: &mut dyn Screen,
    events: &mut trainyard_runtime::client::Resumed<WatchEvent>,
) -> Result<(), Error> {
    let mut ages = interval(AGE_EVERY);
    let mut is_stale = false;
    let mut shown_at = Instant::now();
    loop {
        tokio::select! {
            event = events.message() => match event? {
                Some(event) => is_stale |= rows.take(event),
                None => return Err(Status::unavailable("the scheduler closed the stream of changes").into()),
            },
            () = sleep_until(shown_at + SHOW_EVERY), if is_stale => {
                if rows.is_filtered() {
                    // Only the schedulers can evaluate the filter.
                    rows.list(api).await?;
                }
                screen.show(&rows.in_order(), &now())?;
                is_stale = false;
                shown_at = Instant::now();
            }
            _ = ages.tick(), if screen.shows_ages() => screen.show(&rows.in_order(), &now())?,
        }
    }
}

/// The common prefix of all job names under a parent, which may contain the wildcard `-`.
fn prefix(parent: &str) -> String {
    let known: Vec<&str> = parent.split('/').take_while(|part| *part != "-").collect();
    if known.len() == 4 {
        format!("{parent}/jobs/")
    } else {
        format!("{}/", known.join("/"))
    }
}

/// A job's name for sorting, in which the jobs of an array are in order of index: `a-2` before
/// `a-10`.
fn sort_name(job: &Job) -> String {
    match (&job.array, array_of(job)) {
        // No job has a name that ends with a slash.
        (Some(array), Some(name)) => format!("{name}-{:010}/", array.index),
        _ => job.name.clone(),
    }
}

/// A row's sort key: the log index of its creation, its array index, and its name.
type Key = (u64, u32, String);

/// The jobs of a query in their order.
struct Rows<'a> {
    query: &'a Query,
    by_creation: bool,
    descending: bool,
    jobs: BTreeMap<Key, Job>,
    /// Sort keys by name, because a deletion event has only the name.
    keys: BTreeMap<String, Key>,
}

impl<'a> Rows<'a> {
    fn new(query: &'a Query) -> Self {
        let mut words = query.order_by.split_whitespace();
        Self {
            query,
            by_creation: words.next() == Some("creation_time"),
            descending: words.next() == Some("desc"),
            jobs: BTreeMap::new(),
            keys: BTreeMap::new(),
        }
    }

    fn is_filtered(&self) -> bool {
        !self.query.filter.trim().is_empty()
    }

    /// Reloads the list, and returns its revision.
    async fn list(&mut self, api: &Api) -> Result<u64, Error> {
        let listing = api.query_jobs_checked(self.query).await?;
        self.jobs.clear();
        self.keys.clear();
        for job in listing.jobs {
            self.put(job);
        }
        Ok(listing.revision)
    }

    /// Applies an event. Returns whether the list may have changed.
    fn take(&mut self, event: WatchEvent) -> bool {
        if !self.holds(&event.name) {
            return false;
        }
        if self.is_filtered() {
            return true;
        }
        let is_deleted = event.r#type() == WatchEventType::Deleted;
        match event.resource {
            Some(watch_event::Resource::Job(job)) => self.put(job),
            None if is_deleted => self.remove(&event.name),
            // The job has since been deleted, and that event will follow.
            _ => return false,
        }
        true
    }

    /// Whether the name is one of a job below the parent.
    fn holds(&self, name: &str) -> bool {
        let mut parts = name.split('/');
        let is_below = self.query.parent.split('/').all(|wanted| {
            parts
                .next()
                .is_some_and(|part| wanted == "-" || wanted == part)
        });
        is_below && parts.next() == Some("jobs")
    }

    fn put(&mut self, job: Job) {
        self.remove(&job.name);
        let key = if self.by_creation {
            let index = job.array.as_ref().map_or(0, |array| array.index);
            (job.sequence, index, job.name.clone())
        } else {
            (0, 0, sort_name(&job))
        };
        self.keys.insert(job.name.clone(), key.clone());
        self.jobs.insert(key, job);
    }

    fn remove(&mut self, name: &str) {
        if let Some(key) = self.keys.remove(name) {
            self.jobs.remove(&key);
        }
    }

    fn in_order(&self) -> Vec<&Job> {
        if self.descending {
            self.jobs.values().rev().collect()
        } else {
            self.jobs.values().collect()
        }
    }
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::ExecutionState;

    use super::*;
    use crate::tests::{CapturedOutput, EXPERIMENT, name_of, start_scheduler};

    fn query(filter: &str, order_by: &str) -> Query {
        Query {
            parent: EXPERIMENT.to_owned(),
            filter: filter.to_owned(),
            order_by: order_by.to_owned(),
        }
    }

    fn watching(
        api: Api,
        query: Query,
    ) -> (CapturedOutput, tokio::task::JoinHandle<Result<(), Error>>) {
        let (output, console) = CapturedOutput::console();
        let watching = tokio::spawn(async move {
            let mut lines = Lines::new(EXPERIMENT, Format::Table, console);
            watch(&api, &query, &mut lines).await
        });
        (output, watching)
    }

    #[tokio::test]
    async fn the_list_comes_first_and_then_what_changes() {
        let (scheduler, api) = start_scheduler().await;
        for id in ["a", "b", "c"] {
            scheduler.put(id, ExecutionState::Queued);
        }
        let (output, watching) = watching(api, query("", ""));
        output.shows("\nc ").await;
        scheduler.is_watched().await;
        scheduler.break_watches();
        scheduler.put("b", ExecutionState::Running);
        output.shows("  b  running\n").await;
        scheduler.put("d", ExecutionState::Queued);
        output.shows("  d  queued\n").await;
        scheduler.delete("a");
        output.shows("  a  no longer listed\n").await;
        watching.abort();
    }

    #[tokio::test]
    async fn the_schedulers_evaluate_the_filter_of_a_watch() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Running);
        scheduler.put("b", ExecutionState::Queued);
        let (output, watching) = watching(api, query("state = running", ""));
        output.shows("\na ").await;
        assert!(!output.text().contains("\nb "));
        scheduler.put("b", ExecutionState::Running);
        output.shows("  b  running\n").await;
        scheduler.put("a", ExecutionState::Succeeded);
        output.shows("  a  no longer listed\n").await;
        watching.abort();
    }

    #[tokio::test]
    async fn an_expired_revision_causes_a_new_listing() {
        let (scheduler, api) = start_scheduler().await;
        scheduler.put("a", ExecutionState::Queued);
        let (output, watching) = watching(api, query("", ""));
        output.shows("\na ").await;
        scheduler.is_watched().await;
        scheduler.put_unseen("a", ExecutionState::Running);
        output.shows("  a  running\n").await;
        watching.abort();
    }

    #[test]
    fn rows_keep_the_order_that_was_asked_for() {
        let job = |id: &str, sequence: u64| Job {
            name: name_of(id),
            sequence,
            ..Job::default()
        };
        let order = |order_by: &str| {
            let query = query("", order_by);
            let mut rows = Rows::new(&query);
            for (id, sequence) in [("b", 1), ("c", 2), ("a", 3), ("b", 1)] {
                rows.put(job(id, sequence));
            }
            let names = rows.in_order();
            names
                .iter()
                .map(|job| crate::output::text::last_segment(&job.name))
                .collect::<String>()
        };
        assert_eq!(order(""), "abc");
        assert_eq!(order("name desc"), "cba");
        assert_eq!(order("creation_time"), "bca");
        assert_eq!(order("creation_time desc"), "acb");
    }

    #[test]
    fn the_jobs_of_an_array_are_sorted_by_index() {
        let member = |index| Job {
            name: name_of(&format!("a-{index}")),
            array: Some(trainyard_proto::v1::JobArrayMember {
                index,
                ..Default::default()
            }),
            ..Job::default()
        };
        assert!(sort_name(&member(2)) < sort_name(&member(10)));
    }

    #[test]
    fn the_watch_covers_the_same_jobs_as_the_list() {
        let cases = [
            ("workspaces/-/experiments/-", "workspaces/", true),
            (
                "workspaces/w/experiments/-",
                "workspaces/w/experiments/",
                true,
            ),
            (EXPERIMENT, "workspaces/w/experiments/e/jobs/", true),
            ("workspaces/-/experiments/other", "workspaces/", false),
        ];
        for (parent, begins, holds) in cases {
            assert_eq!(prefix(parent), begins);
            let query = Query {
                parent: parent.to_owned(),
                ..Query::default()
            };
            let rows = Rows::new(&query);
            assert_eq!(rows.holds(&name_of("a")), holds, "{parent}");
            assert!(!rows.holds("workspaces/w/experiments/e"));
        }
    }
}
