//! The options by which `squeue` and `sacct` select jobs. The scheduler applies the selective ones,
//! and the command applies the rest.

use trainyard_proto::v1::{ExecutionState, ListJobSummariesRequest};

use crate::error::Error;
use crate::getopt::Parsed;
use crate::job_id::JobId;
use crate::job_state::State;
use crate::record::Record;
use crate::site::Site;
use crate::{jobs, values};

/// An empty list selects all jobs.
#[derive(Debug, Default)]
pub(crate) struct Filter {
    pub(crate) ids: Vec<JobId>,
    users: Vec<String>,
    me: bool,
    names: Vec<String>,
    partitions: Vec<String>,
    /// The clusters that `partitions` stand for.
    clusters: Vec<String>,
    accounts: Vec<String>,
    /// The workspaces that `accounts` stand for.
    workspaces: Vec<String>,
    qos: Vec<String>,
    nodes: Vec<String>,
}

impl Filter {
    pub(crate) fn new(given: &Parsed) -> Result<Filter, Error> {
        // An unset shell variable must not select every job for the next command of a pipeline.
        for name in ["user", "name", "partition", "account", "qos", "nodelist"] {
            for option in given.all(name) {
                if option.text()?.trim_matches(',').is_empty() {
                    return Err(option.invalid("a filter cannot be empty"));
                }
            }
        }
        let mut filter = Filter {
            users: given.list("user")?,
            me: given.has("me"),
            names: given.list("name")?,
            partitions: given.list("partition")?,
            accounts: given.list("account")?,
            qos: given.list("qos")?,
            ..Filter::default()
        };
        for option in given.all("name") {
            // A name may contain a comma itself.
            let whole = Some(option.text()?).filter(|text| text.contains(','));
            filter.names.extend(whole.map(str::to_owned));
        }
        for option in given.all("jobs") {
            match JobId::list(option.text()?).map_err(Error::failure)? {
                ids if ids.is_empty() => {
                    return Err(Error::failure(
                        "Invalid job id: the list of --jobs is empty",
                    ));
                }
                ids => filter.ids.extend(ids),
            }
        }
        for option in given.all("nodelist") {
            filter.nodes.extend(option.parse(values::hosts)?);
        }
        Ok(filter)
    }

    /// Looks up what the names of partitions and accounts stand for, since a job may have been
    /// submitted under another alias.
    pub(crate) async fn resolve(&mut self, site: &Site) -> Result<(), Error> {
        if !self.partitions.is_empty() || !self.accounts.is_empty() {
            let known = site.partitions().await?;
            self.clusters = self
                .partitions
                .iter()
                .flat_map(|name| known.clusters_named(name))
                .collect();
            self.workspaces = self
                .accounts
                .iter()
                .filter_map(|name| Some(known.account(name)?.workspace.clone()))
                .collect();
        }
        Ok(())
    }

    /// Adds the conditions that the scheduler applies.
    pub(crate) fn extend(&self, request: &mut ListJobSummariesRequest) {
        request.numbers = self.ids.iter().map(JobId::to_message).collect();
        request.display_names.clone_from(&self.names);
        jobs::select_users(request, &self.users, self.me);
    }

    /// Applies the other conditions.
    pub(crate) fn matches(&self, record: &Record<'_>) -> bool {
        let job = record.job;
        let has = |list: &[String], value: &str| list.iter().any(|item| item == value);
        let in_partition = || {
            record
                .partition()
                .split(',')
                .any(|it| has(&self.partitions, it))
                || job.clusters.iter().any(|it| has(&self.clusters, it))
        };
        (self.partitions.is_empty() || in_partition())
            && (self.accounts.is_empty()
                || has(&self.accounts, record.account())
                || has(&self.workspaces, record.workspace()))
            && (self.qos.is_empty() || has(&self.qos, record.qos()))
            && (self.nodes.is_empty() || record.nodes().iter().any(|node| has(&self.nodes, node)))
    }

    /// Whether an ID names this step, or its whole job.
    pub(crate) fn matches_step(&self, record: &Record<'_>) -> bool {
        let names = |step: &String| record.step_suffix().strip_prefix('.') == Some(step.as_str());
        self.ids.iter().all(|id| id.step.is_none())
            || self
                .ids
                .iter()
                .any(|id| id.matches(record.job) && id.step.as_ref().is_none_or(names))
    }
}

/// The states of the API that include these states.
pub(crate) fn execution_states(states: &[State]) -> Vec<i32> {
    let states = states.iter().map(|state| match state {
        State::Pending => ExecutionState::Queued,
        State::Running => ExecutionState::Running,
        State::Completing => ExecutionState::Terminating,
        State::Completed => ExecutionState::Succeeded,
        _ => ExecutionState::Failed,
    });
    states.map(i32::from).collect()
}
