//! Filters and sort orders of lists, as defined at the top of `services.proto`: a small subset of
//! AIP-160.
//!
//! ```text
//! state = running AND cluster = "gpu" AND creation_time >= "2031-05-17T08:30:00Z"
//! ```
//!
//! Strings may be quoted with `"` or `'`. A name is compared by its last segment if the given text
//! has no `/`, and `w/e/j` is the same as `workspaces/w/experiments/e/jobs/j`. A value that cannot
//! be a name is refused, because `!=` would match everything. A field that a resource does not have
//! matches only `!=`. All errors are found during parsing, with their position; matching cannot
//! fail.
//!
//! A finished job matches the state that lists show, so a cancelled job is not `failed`, although
//! that is its execution state. `state = stalled` matches the running jobs that make no progress,
//! `state = idle` those with an idle-GPU warning, and `state = held` the queued jobs that are on
//! hold.

mod digest;
mod glob;
mod parser;

use std::cmp::Ordering;

use prost_types::Timestamp;
use trainyard_proto::v1::{
    AllocationState, Cluster, ExecutionState, Job, Node, NodeState, PowerState, ProvisioningState,
    SchedulingPriority,
};
use trainyard_shared::job::accessors::{all_parts, is_final, reported_state};
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::names::{ids, last_segment};
use trainyard_shared::text::short_names::{self, spelled_out};

use crate::model::cause::blamed_nodes;
use crate::model::job::{cluster_of, clusters_of};
use crate::query::filter::parser::{Reader, at, shorten};
use crate::rules::node_reservations::is_drain;

/// Longest filter, in bytes.
const MAX_LENGTH: usize = 4096;

/// Most comparisons of one filter.
const MAX_TERMS: usize = 32;

/// What a filter is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Jobs.
    Job,
    /// Nodes.
    Node,
    /// Clusters.
    Cluster,
}

/// A filter or an order that makes no sense.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("at character {position}: {message}")]
pub struct FilterError {
    /// Character of the text, from 1.
    pub position: usize,
    /// What is wrong there, and what to write instead.
    pub message: String,
}

/// A parsed filter. The default matches everything.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Filter {
    terms: Vec<Term>,
}

/// How a list is ordered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct Order {
    /// By creation, oldest first; else by name. Jobs only.
    pub by_creation: bool,
    /// The other way round.
    pub descending: bool,
}

#[derive(Debug, Clone, PartialEq)]
struct Term {
    field: Field,
    operator: Operator,
    value: Value,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Field {
    Name,
    State,
    /// `state`, when it is compared with `succeeded`.
    Succeeded,
    /// `state`, when it is compared with `failed`.
    Failed,
    /// `state`, when it is compared with `cancelled`.
    Cancelled,
    /// `state`, when it is compared with `stalled`.
    Stalled,
    /// `state`, when it is compared with `held`.
    Held,
    /// `state`, when it is compared with `continued`.
    Continued,
    /// `state`, when it is compared with `idle`.
    Idle,
    /// `workspace/experiment/job`.
    Path,
    DisplayName,
    /// Any of path, display name and number.
    Text,
    Cluster,
    ToolType,
    User,
    NodeCount,
    Number,
    Priority,
    CreationTime,
    /// When a job finished, or the end of time.
    ActiveTime,
    /// Any node of a job's attempts.
    Node,
    ExitCode,
    Array,
    BlamedNode,
    NodeClass,
    PowerState,
    /// `state`, when it is compared with `drained`.
    Drained,
    Label,
    DriverVersion,
    AgentVersion,
    Kernel,
    Architecture,
    VmSize,
    AllocationState,
    ProvisioningState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operator {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Contains,
    /// `~`.
    Matches,
}

#[derive(Debug, Clone, PartialEq)]
enum Value {
    /// A resource name, or its last segment.
    Name(String),
    Text(String),
    Number(i64),
    Time(Timestamp),
    /// A value of the field's enumeration.
    Enumeration(i32),
}

/// What a resource has in a field.
enum Actual<'a> {
    Text(&'a str),
    Number(i64),
    Time(Timestamp),
    Enumeration(i32),
    Absent,
}

impl Kind {
    fn fields(self) -> &'static [(&'static str, Field)] {
        match self {
            Self::Job => &[
                ("name", Field::Name),
                ("state", Field::State),
                ("cluster", Field::Cluster),
                ("tool_type", Field::ToolType),
                ("user", Field::User),
                ("node_count", Field::NodeCount),
                ("priority", Field::Priority),
                ("creation_time", Field::CreationTime),
                ("exit_code", Field::ExitCode),
                ("array", Field::Array),
                ("blamed_node", Field::BlamedNode),
                ("path", Field::Path),
                ("number", Field::Number),
                ("display_name", Field::DisplayName),
                ("text", Field::Text),
                ("node", Field::Node),
                ("active_time", Field::ActiveTime),
            ],
            Self::Node => &[
                ("name", Field::Name),
                ("state", Field::State),
                ("cluster", Field::Cluster),
                ("node_class", Field::NodeClass),
                ("power_state", Field::PowerState),
                ("label", Field::Label),
                ("driver_version", Field::DriverVersion),
                ("agent_version", Field::AgentVersion),
                ("kernel", Field::Kernel),
                ("architecture", Field::Architecture),
            ],
            Self::Cluster => &[
                ("name", Field::Name),
                ("vm_size", Field::VmSize),
                ("allocation_state", Field::AllocationState),
                ("provisioning_state", Field::ProvisioningState),
            ],
        }
    }

    /// The name that a text means: as it is, or made of the ids that stand for it in tables.
    fn name_of(self, field: Field, text: &str, operator: Operator) -> Result<String, String> {
        let allowed = |c: char| {
            c.is_ascii_alphanumeric()
                || "-_./".contains(c)
                || operator == Operator::Matches && "*?".contains(c)
        };
        if let Some(wrong) = text.chars().find(|c| !allowed(*c)) {
            return Err(format!(
                "a name cannot contain {wrong:?}: names consist of letters, digits, `-`, `_` and `.`; use `:` to match part of a name, or `~` for a pattern"
            ));
        }
        let collections: &[&str] = match (self, field) {
            (Self::Job, Field::Name) => short_names::JOB,
            (Self::Cluster, Field::Name) | (_, Field::Cluster) => short_names::CLUSTER,
            _ => &[],
        };
        Ok(match operator {
            Operator::Contains => text.to_owned(),
            _ => spelled_out(text, collections),
        })
    }

    /// Full names of the values of an enumeration, without their prefix, by value.
    fn values(self, field: Field) -> Option<Vec<(String, i32)>> {
        fn listed<E: TryFrom<i32>>(
            prefix: &str,
            text: fn(&E) -> &'static str,
        ) -> Vec<(String, i32)> {
            (1..)
                .map_while(|n| E::try_from(n).ok().map(|e| (n, e)))
                .map(|(n, e)| {
                    let name = text(&e);
                    let short = name.strip_prefix(prefix).unwrap_or(name);
                    (short.to_ascii_lowercase(), n)
                })
                .collect()
        }
        Some(match (self, field) {
            (Self::Job, Field::State) => listed("EXECUTION_STATE_", ExecutionState::as_str_name),
            (Self::Node, Field::State) => listed("NODE_STATE_", NodeState::as_str_name),
            (_, Field::Priority) => listed("SCHEDULING_PRIORITY_", SchedulingPriority::as_str_name),
            (_, Field::PowerState) => listed("POWER_STATE_", PowerState::as_str_name),
            (_, Field::AllocationState) => {
                listed("ALLOCATION_STATE_", AllocationState::as_str_name)
            }
            (_, Field::ProvisioningState) => {
                listed("PROVISIONING_STATE_", ProvisioningState::as_str_name)
            }
            _ => return None,
        })
    }
}

impl Order {
    /// Reads `order_by`; an empty text is by name.
    pub fn parse(kind: Kind, text: &str) -> Result<Self, FilterError> {
        let mut words = text.split_whitespace();
        let by_creation = match words.next() {
            None | Some("name") => false,
            Some("creation_time") if kind == Kind::Job => true,
            Some(other) => {
                let known = match kind {
                    Kind::Job => "name or creation_time",
                    Kind::Node | Kind::Cluster => "name",
                };
                return Err(at(
                    text,
                    text.find(other).unwrap_or(0),
                    format!(
                        "this list cannot be sorted by {}; use {known}",
                        shorten(other)
                    ),
                ));
            }
        };
        let descending = match words.next() {
            None | Some("asc") => false,
            Some("desc") => true,
            Some(other) => {
                return Err(at(
                    text,
                    text.rfind(other).unwrap_or(0),
                    format!(
                        "{} is not a sort direction; use asc or desc",
                        shorten(other)
                    ),
                ));
            }
        };
        if let Some(other) = words.next() {
            return Err(at(
                text,
                text.rfind(other).unwrap_or(0),
                "a list can be sorted by only one field; remove this part".to_owned(),
            ));
        }
        Ok(Self {
            by_creation,
            descending,
        })
    }
}

impl Filter {
    /// Reads a filter; an empty text matches everything.
    pub fn parse(kind: Kind, text: &str) -> Result<Self, FilterError> {
        if text.len() > MAX_LENGTH {
            return Err(FilterError {
                position: 1,
                message: format!(
                    "the filter is {} bytes long, and the limit is {MAX_LENGTH}; use a shorter filter",
                    text.len()
                ),
            });
        }
        let mut reader = Reader::new(text);
        let mut terms = Vec::new();
        reader.space();
        if reader.rest().is_empty() {
            return Ok(Self { terms });
        }
        loop {
            if terms.len() == MAX_TERMS {
                return Err(
                    reader.error(format!("a filter can have at most {MAX_TERMS} comparisons"))
                );
            }
            terms.push(reader.term(kind)?);
            reader.space();
            if reader.rest().is_empty() {
                separate_cancelled(&mut terms);
                return Ok(Self { terms });
            }
            let start = reader.offset;
            if reader.word() != "AND" {
                return Err(at(
                    text,
                    start,
                    "expected AND between two comparisons (OR, NOT and parentheses are not supported)"
                        .to_owned(),
                ));
            }
            reader.space();
        }
    }

    /// Whether it matches everything.
    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// The texts that `array` must be equal to.
    pub fn arrays(&self) -> impl Iterator<Item = &str> {
        (self.terms.iter()).filter_map(|term| match (term.field, term.operator, &term.value) {
            (Field::Array, Operator::Equal, Value::Text(text)) => Some(text.as_str()),
            _ => None,
        })
    }

    /// Whether a job in this state could match.
    pub(crate) fn admits(&self, state: ExecutionState) -> bool {
        self.terms.iter().all(|term| match term.field {
            Field::State => term.matches(Actual::Enumeration(state.into())),
            Field::Stalled | Field::Idle => {
                term.operator != Operator::Equal || state == ExecutionState::Running
            }
            Field::Held => term.operator != Operator::Equal || state == ExecutionState::Queued,
            Field::Succeeded => {
                term.operator != Operator::Equal || state == ExecutionState::Succeeded
            }
            Field::Failed => term.operator != Operator::Equal || state == ExecutionState::Failed,
            Field::Cancelled => term.operator != Operator::Equal || is_final(state),
            _ => true,
        })
    }

    /// Whether the job matches.
    pub fn matches_job(&self, job: &Job) -> bool {
        let spec = job.spec.as_ref();
        let display_name = spec.map_or("", |spec| &spec.display_name);
        let is = |status| Actual::Enumeration((DisplayedState::of(job) == status).into());
        self.terms.iter().all(|term| {
            let path;
            term.matches(match term.field {
                Field::Path => {
                    path = ids(&job.name);
                    Actual::Text(&path)
                }
                Field::Name => Actual::Text(&job.name),
                Field::DisplayName => Actual::Text(display_name),
                Field::Text => return term.matches_any(&job.name, display_name, job.number),
                Field::State => Actual::Enumeration(reported_state(job).into()),
                Field::Stalled => is(DisplayedState::Stalled),
                Field::Held => is(DisplayedState::Held),
                Field::Continued => Actual::Enumeration((!job.continued_by.is_empty()).into()),
                Field::Idle => is(DisplayedState::Idle),
                Field::Succeeded => is(DisplayedState::Succeeded),
                Field::Failed => is(DisplayedState::Failed),
                Field::Cancelled => is(DisplayedState::Cancelled),
                Field::Cluster if job.execution_state() == ExecutionState::Queued => {
                    return term.matches_one_of(clusters_of(job));
                }
                Field::Cluster => Actual::Text(cluster_of(job)),
                Field::ToolType => Actual::Text(&job.tool_type),
                Field::User => Actual::Text(&job.user),
                Field::Number if job.number == 0 => Actual::Absent,
                Field::Number => Actual::Number(job.number.into()),
                Field::NodeCount => Actual::Number(spec.map_or(0, |s| s.node_count).into()),
                Field::Priority => {
                    Actual::Enumeration(match spec.map(|s| s.scheduling_priority()) {
                        None | Some(SchedulingPriority::Unspecified) => {
                            SchedulingPriority::Normal.into()
                        }
                        Some(priority) => priority.into(),
                    })
                }
                Field::CreationTime => job.creation_time.map_or(Actual::Absent, Actual::Time),
                Field::ActiveTime => {
                    let end = job.execution_info.as_ref().and_then(|info| info.end_time);
                    active_time(end, reported_state(job))
                }
                Field::Node => {
                    let parts = job.attempts.iter().flat_map(all_parts);
                    let nodes = parts.map(|part| &*part.node).filter(|it| !it.is_empty());
                    return term.matches_one_of(nodes);
                }
                Field::ExitCode => job
                    .execution_info
                    .as_ref()
                    .and_then(|info| info.exit_code)
                    .map_or(Actual::Absent, |code| Actual::Number(code.into())),
                Field::Array => job
                    .array
                    .as_ref()
                    .map_or(Actual::Absent, |array| Actual::Text(&array.uid)),
                Field::BlamedNode => {
                    return term
                        .matches_one_of(job.attempts.last().into_iter().flat_map(blamed_nodes));
                }
                _ => Actual::Absent,
            })
        })
    }

    /// Whether the node matches.
    pub fn matches_node(&self, node: &Node) -> bool {
        let inventory = node.inventory.as_ref();
        self.terms.iter().all(|term| {
            term.matches(match term.field {
                Field::Label => {
                    let labels = inventory.iter().flat_map(|it| &it.labels);
                    return term.matches_one_of(labels.map(String::as_str));
                }
                Field::Drained => {
                    let mut all = node.reservations.iter();
                    Actual::Enumeration(all.any(|it| it.immediate && is_drain(it)).into())
                }
                Field::DriverVersion => Actual::Text(inventory.map_or("", |it| &it.driver_version)),
                Field::AgentVersion => Actual::Text(&node.agent_version),
                Field::Architecture => Actual::Text(inventory.map_or("", |it| &it.architecture)),
                Field::Kernel => Actual::Text(inventory.map_or("", |it| &it.kernel)),
                Field::Name => Actual::Text(&node.name),
                Field::State => Actual::Enumeration(node.state),
                Field::Cluster => Actual::Text(&node.cluster),
                Field::NodeClass => Actual::Text(&node.node_class),
                Field::PowerState => Actual::Enumeration(node.power_state),
                _ => Actual::Absent,
            })
        })
    }

    /// Whether the cluster matches. It must be one with its computed fields filled in.
    pub fn matches_cluster(&self, cluster: &Cluster) -> bool {
        self.terms.iter().all(|term| {
            term.matches(match term.field {
                Field::Name => Actual::Text(&cluster.name),
                Field::VmSize => Actual::Text(&cluster.vm_size),
                Field::AllocationState => Actual::Enumeration(cluster.allocation_state),
                Field::ProvisioningState => Actual::Enumeration(cluster.provisioning_state),
                _ => Actual::Absent,
            })
        })
    }
}

fn active_time(end: Option<Timestamp>, state: ExecutionState) -> Actual<'static> {
    let never = Timestamp {
        seconds: i64::MAX,
        nanos: 0,
    };
    let time = if is_final(state) { end } else { Some(never) };
    time.map_or(Actual::Absent, Actual::Time)
}

/// Makes comparisons with a final state use the state that lists show. The exception is
/// `state != succeeded AND state != failed`: with it, clients of every release and users' scripts
/// ask for the unfinished jobs, and would wait for a cancelled one for ever.
fn separate_cancelled(terms: &mut [Term]) {
    let names = |term: &Term, state: ExecutionState| {
        term.field == Field::State && term.value == Value::Enumeration(state.into())
    };
    let excludes = |state| {
        (terms.iter()).any(|term| term.operator == Operator::NotEqual && names(term, state))
    };
    if excludes(ExecutionState::Succeeded) && excludes(ExecutionState::Failed) {
        return;
    }
    for term in terms {
        if names(term, ExecutionState::Failed) {
            (term.field, term.value) = (Field::Failed, Value::Enumeration(true.into()));
        } else if names(term, ExecutionState::Succeeded) {
            (term.field, term.value) = (Field::Succeeded, Value::Enumeration(true.into()));
        }
    }
}

impl Term {
    /// Whether one of a field's values matches. With `!=`, none may be equal.
    fn matches_one_of<'a>(&self, mut values: impl Iterator<Item = &'a str>) -> bool {
        let matches = |value: &str| self.matches(Actual::Text(value));
        match self.operator {
            Operator::NotEqual => values.all(matches),
            _ => values.any(matches),
        }
    }

    /// Whether the job's path or display name matches, or its number is the whole value, apart from
    /// `*`. With `!=`, none may be equal.
    fn matches_any(&self, name: &str, display_name: &str, number: u32) -> bool {
        let is_number = matches!(&self.value, Value::Text(text) if number > 0 && text.trim_matches('*').parse() == Ok(number));
        let matches = |text: &str| self.matches(Actual::Text(text));
        match self.operator {
            Operator::NotEqual => !is_number && matches(display_name) && matches(&ids(name)),
            _ => is_number || matches(display_name) || matches(&ids(name)),
        }
    }

    fn matches(&self, actual: Actual<'_>) -> bool {
        let order = match (&self.value, &actual) {
            (Value::Name(wanted) | Value::Text(wanted), &Actual::Text(text)) => {
                let is_id = matches!(self.value, Value::Name(_)) && !wanted.contains('/');
                let text = if is_id { last_segment(text) } else { text };
                if self.operator == Operator::Contains {
                    return text.contains(wanted.as_str());
                }
                if self.operator == Operator::Matches {
                    return glob::matches(wanted, text);
                }
                text.cmp(wanted.as_str())
            }
            (Value::Number(wanted), Actual::Number(number)) => number.cmp(wanted),
            (Value::Time(wanted), Actual::Time(time)) => {
                (time.seconds, time.nanos).cmp(&(wanted.seconds, wanted.nanos))
            }
            (Value::Enumeration(wanted), Actual::Enumeration(value)) => value.cmp(wanted),
            _ => return self.operator == Operator::NotEqual,
        };
        match self.operator {
            Operator::Equal => order == Ordering::Equal,
            Operator::NotEqual => order != Ordering::Equal,
            Operator::Less => order == Ordering::Less,
            Operator::LessOrEqual => order != Ordering::Greater,
            Operator::Greater => order == Ordering::Greater,
            Operator::GreaterOrEqual => order != Ordering::Less,
            Operator::Contains | Operator::Matches => false,
        }
    }
}
