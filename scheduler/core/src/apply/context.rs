//! The context of a log entry, and the checks that all command handlers share.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::str::FromStr;

use prost_types::{FieldMask, Timestamp};
use trainyard_proto::v1::{BatchAiError, ExecutionState, Job, ProvisioningState};
use trainyard_shared::names::WorkspaceName;
use trainyard_store::v1::Command;

use crate::apply::jobs::array_dependencies;
use crate::model::job::is_early;
use crate::model::job::keys_of;
use crate::model::outcome::{Change, Refusal, RefusalKind, Reply};
use crate::state::State;

/// What every handler gets: where in the log it stands, and what it tells others.
pub(super) struct Context {
    /// Index of this entry.
    pub(super) index: u64,
    /// The leader's clock.
    pub(super) now: Timestamp,
    /// The user who requested the command; empty for the scheduler's own commands.
    pub(super) user: String,
    /// Jobs created before this index are from a restored backup and must not start yet; 0: there
    /// are none.
    pub(super) restored_before: u64,
    /// What changed so far.
    pub(super) changes: BTreeSet<Change>,
    /// The sets whose jobs have changed: see [`State::follow_sets`].
    pub(super) sets: BTreeSet<String>,
    /// See [`State::follow_rewrites`].
    pub(super) rewrites: Rewrites,
    /// The arrays that dependencies have named so far.
    pub(super) arrays: array_dependencies::Summaries,
    /// What the short names of dependencies have referred to so far. All jobs of an array ask.
    pub(super) names: RefCell<BTreeMap<String, Option<String>>>,
}

/// The jobs whose files are written again because of the current command.
#[derive(Debug, Default)]
pub(super) struct Rewrites {
    /// Their [keys](keys_of), each with whether the job was continued and not retried.
    pub(super) keys: BTreeSet<(String, bool)>,
    /// The jobs that write.
    pub(super) writers: Vec<String>,
}

impl Rewrites {
    pub(super) fn add(&mut self, job: &Job, is_continued: bool) {
        (self.keys).extend(keys_of(job).map(|key| (key.to_owned(), is_continued)));
    }
}

impl Context {
    pub(super) fn new(index: u64, command: &Command) -> Self {
        Self {
            index,
            now: command.time.unwrap_or_default(),
            user: command
                .caller
                .as_ref()
                .map_or_else(String::new, |caller| caller.user.clone()),
            restored_before: 0,
            changes: BTreeSet::new(),
            sets: BTreeSet::new(),
            rewrites: Rewrites::default(),
            arrays: array_dependencies::Summaries::default(),
            names: RefCell::default(),
        }
    }

    pub(super) fn etag(&self) -> String {
        self.index.to_string()
    }

    pub(super) fn changed(&mut self, change: Change) {
        self.changes.insert(change);
    }

    /// The node has changed in a way that concerns its agent and placement.
    pub(super) fn node_changed(&mut self, name: &str) {
        self.changed(Change::Node(name.to_owned()));
        self.changed(Change::Desired(name.to_owned()));
        self.changed(Change::Placement);
    }
}

pub(super) type Applied = Result<Reply, Refusal>;

/// What the checking half of a create has found; it has changed nothing, so that a dry run can
/// share it.
pub(super) enum Prepared<T> {
    /// A repeat of a create: what it made.
    Made(Box<Reply>),
    /// To be written.
    New(Box<T>),
}

impl<T> Prepared<T> {
    /// The answer to a dry run.
    pub(super) fn into_reply(self, reply: impl FnOnce(T) -> Reply) -> Reply {
        match self {
            Self::Made(made) => *made,
            Self::New(new) => reply(*new),
        }
    }
}

impl State {
    /// The resource that a repeated create made before, if the request id is known. `find` looks it
    /// up by name and gives its UUID and the reply.
    pub(super) fn replay(
        &self,
        request_id: &str,
        name: &str,
        find: impl Fn(&Self, &str) -> Option<(String, Reply)>,
    ) -> Option<Applied> {
        let (made, uid) = self.requests.get(request_id)?;
        if made != name {
            return Some(Err(Refusal::new(
                RefusalKind::InvalidArgument,
                name,
                format!(
                    "request_id {request_id} was used to create {made}; use a new id for each create"
                ),
            )));
        }
        Some(match find(self, name) {
            Some((current, reply)) if current == uid => Ok(reply),
            Some(_) | None => Err(Refusal::new(
                RefusalKind::Aborted,
                name,
                format!("{name} was created by this request and has been deleted since"),
            )),
        })
    }

    /// The workspace that is to hold a new resource.
    pub(super) fn parent_workspace(&self, name: &WorkspaceName) -> Result<(), Refusal> {
        let name = name.to_string();
        let workspace = Refusal::if_missing(self.workspaces.get(&name), &name)?;
        alive(&name, workspace.provisioning_state())
    }

    /// The reply that shows a node as it is now.
    pub(super) fn node_reply(&self, name: &str) -> Reply {
        let node = self.node(name).map(Box::new);
        node.map_or(Reply::None, Reply::Node)
    }
}

/// Refuses a change of, or inside, what is being deleted.
pub(super) fn alive(name: &str, state: ProvisioningState) -> Result<(), Refusal> {
    if state == ProvisioningState::Deleting {
        let text = format!(
            "{name} is being deleted; wait until the deletion finishes, or use another name"
        );
        return Err(Refusal::precondition(name, text));
    }
    Ok(())
}

/// Refuses when the caller's etag is set and is not the current one.
pub(super) fn check_etag(resource: &str, given: &str, current: &str) -> Result<(), Refusal> {
    if given.is_empty() || given == current {
        Ok(())
    } else {
        Err(Refusal::etag(resource, given, current))
    }
}

/// Parses a resource name that a command carries.
pub(super) fn parse<N: FromStr<Err: Display>>(name: &str) -> Result<N, Refusal> {
    name.parse()
        .map_err(|error: N::Err| Refusal::invalid_field(name, "name", error.to_string()))
}

/// The command lacks a part that every writer sets.
pub(super) fn incomplete(what: &str) -> Refusal {
    Refusal::new(
        RefusalKind::InvalidArgument,
        what,
        format!("the command carries no {what}"),
    )
}

/// A part of the command that every writer sets.
pub(super) fn required<'a, T>(part: &'a Option<T>, what: &str) -> Result<&'a T, Refusal> {
    part.as_ref().ok_or_else(|| incomplete(what))
}

/// The fields that an update names.
pub(super) fn paths_of(mask: &Option<FieldMask>) -> &[String] {
    mask.as_ref().map_or(&[], |mask| &mask.paths)
}

/// Ends a job of which nothing runs.
pub(super) fn fail_unstarted(job: &mut Job, error: BatchAiError, context: &Context) {
    let info = job.execution_info.get_or_insert_default();
    info.start_time = info.start_time.or(Some(context.now));
    info.end_time = Some(context.now);
    info.exit_code = None;
    info.errors = vec![error];
    set_state(job, ExecutionState::Failed, context);
}

/// Changes the state of a job, and says when.
pub(super) fn set_state(job: &mut Job, state: ExecutionState, context: &Context) {
    job.set_execution_state(state);
    job.awaits_recovery = state == ExecutionState::Queued && job.sequence < context.restored_before;
    job.execution_state_transition_time = Some(context.now);
    job.awaits_begin_time = is_early(job, &context.now);
}
