//! The outcome of an applied command: a reply or refusal for the caller, and the changes that
//! subscribers are notified of.

use std::time::Duration;

use trainyard_proto::v1::{
    AttemptOutcome, Certificate, Cluster, CreateJobArrayResponse, DeleteClusterResponse,
    Experiment, FileServer, Job, JoinToken, Node, NodeClass, Quota, Token, User, Workspace,
};
use trainyard_shared::text::shorten;
use trainyard_shared::validate::{FieldViolation, violation};

/// Result of one command.
#[derive(Debug, Clone, PartialEq)]
pub struct Outcome {
    /// For the caller. A refusal has changed nothing.
    pub reply: Result<Reply, Refusal>,
    /// For the loops and watchers of the daemon. Empty for a refusal.
    pub changes: Vec<Change>,
    /// For those who watch resources: at most one for each. Empty for a refusal.
    pub events: Vec<Event>,
    /// For those who count. Empty for a refusal.
    pub attempts: Vec<AttemptTurn>,
}

/// What became of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptTurn {
    /// It has its nodes.
    Began {
        /// How long its job waited for them.
        waited: Duration,
    },
    /// Nothing of it runs any more.
    Ended(AttemptOutcome),
}

/// What an entry of the log did to a resource.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Resource name.
    pub name: String,
    /// What happened.
    pub kind: EventKind,
    /// One sentence: `running on nodes/a, nodes/b`.
    pub summary: String,
}

/// What happened to a resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    /// It was created.
    Created,
    /// It changed.
    Updated,
    /// It is gone.
    Deleted,
}

/// The resource that a command made or changed.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    /// Nothing to show.
    None,
    /// A workspace.
    Workspace(Workspace),
    /// A cluster, counts filled.
    Cluster(Box<Cluster>),
    /// A file server.
    FileServer(Box<FileServer>),
    /// An experiment.
    Experiment(Experiment),
    /// A job.
    Job(Box<Job>),
    /// A node.
    Node(Box<Node>),
    /// An array of jobs.
    JobArray(CreateJobArrayResponse),
    /// How many resources a command for several has touched.
    Count(u64),
    /// The jobs that a change of several jobs skipped, by resource name, each with the reason.
    Skipped(Vec<(String, Refusal)>),
    /// Limits.
    Quota(Quota),
    /// A node class, counts filled.
    NodeClass(Box<NodeClass>),
    /// A user.
    User(User),
    /// An API token, without its value.
    Token(Token),
    /// A join token, without its value.
    JoinToken(JoinToken),
    /// A certificate that was revoked.
    Certificate(Certificate),
    /// What became of the jobs of a deleted cluster.
    ClusterDeleted(DeleteClusterResponse),
}

/// Something that changed, by resource name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// A workspace.
    Workspace(String),
    /// A cluster.
    Cluster(String),
    /// A file server.
    FileServer(String),
    /// An experiment.
    Experiment(String),
    /// A job.
    Job(String),
    /// A node.
    Node(String),
    /// The desired state of a node.
    Desired(String),
    /// A certificate was revoked.
    Certificates,
    /// Capacity or a queue: placement may find something to do.
    Placement,
    /// A queue of notifications has a new message, or was removed.
    Notifications,
    /// The time of a warning before a time limit may have changed.
    TimeLimitWarnings,
}

/// Why a command was refused. The text names the resource and the way out.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// Class of the refusal.
    pub kind: RefusalKind,
    /// Resource name it is about.
    pub resource: String,
    /// One sentence for a person.
    pub message: String,
    /// Fields at fault, for `InvalidArgument`.
    pub violations: Vec<FieldViolation>,
    /// Typed facts behind the sentence; for `ResourceExhausted`: `quota`, `limitName`, `used`,
    /// `limit`, `wanted`; for `FeatureLevel`: `neededLevel`, `groupLevel`.
    pub facts: Vec<(&'static str, String)>,
}

/// Class of a refusal; maps one to one to gRPC codes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalKind {
    /// The resource does not exist.
    NotFound,
    /// The name is taken.
    AlreadyExists,
    /// The state of something else forbids it.
    FailedPrecondition,
    /// The request is wrong in itself.
    InvalidArgument,
    /// The etag does not match, or a remembered create was deleted since.
    Aborted,
    /// A limit of a quota is reached.
    ResourceExhausted,
    /// Not every scheduler of the group knows the command yet; see `levels`.
    FeatureLevel,
}

impl Refusal {
    /// The resource does not exist.
    pub fn not_found(resource: &str) -> Self {
        Self::new(
            RefusalKind::NotFound,
            resource,
            format!(
                "{resource} does not exist; {} shows the existing names",
                list_command(resource)
            ),
        )
    }

    /// The result of a lookup of `resource`, or [`Self::not_found`].
    pub(crate) fn if_missing<T>(found: Option<T>, resource: &str) -> Result<T, Self> {
        found.ok_or_else(|| Self::not_found(resource))
    }

    /// The name is taken.
    pub fn already_exists(resource: &str) -> Self {
        Self::new(
            RefusalKind::AlreadyExists,
            resource,
            format!(
                "{resource} already exists; choose another name, or delete the existing one first"
            ),
        )
    }

    /// The state of something else forbids it.
    pub fn precondition(resource: &str, message: impl Into<String>) -> Self {
        Self::new(RefusalKind::FailedPrecondition, resource, message)
    }

    /// Fields of the request are at fault.
    pub fn invalid(resource: &str, violations: Vec<FieldViolation>) -> Self {
        let message = shorten::sentence(&violations);
        Self {
            violations,
            ..Self::new(RefusalKind::InvalidArgument, resource, message)
        }
    }

    /// One field of the request is at fault.
    pub fn invalid_field(resource: &str, field: &str, message: impl Into<String>) -> Self {
        Self::invalid(resource, vec![violation(field, message)])
    }

    /// The etag does not match.
    pub fn etag(resource: &str, given: &str, current: &str) -> Self {
        Self::new(
            RefusalKind::Aborted,
            resource,
            format!(
                "{resource} has changed (etag {given} was given, it is {current} now); read it again and retry"
            ),
        )
    }

    /// Any refusal.
    pub fn new(kind: RefusalKind, resource: &str, message: impl Into<String>) -> Self {
        Self {
            kind,
            resource: resource.to_owned(),
            message: message.into(),
            violations: Vec::new(),
            facts: Vec::new(),
        }
    }
}

/// The command that lists the siblings of a resource.
fn list_command(resource: &str) -> String {
    let segments: Vec<&str> = resource.split('/').collect();
    let noun = match segments.iter().rev().nth(1) {
        Some(&"workspaces") => "workspace",
        Some(&"clusters") => "cluster",
        Some(&"fileServers") => "file-server",
        Some(&"experiments") => "experiment",
        Some(&"jobs") => "job",
        Some(&"nodes") => "node",
        Some(&"users") => "user",
        Some(&"tokens") => "token",
        Some(&"subscriptions") => "notification",
        Some(&"joinTokens") => "node token",
        _ => return "`trainyard --help`".to_owned(),
    };
    let mut command = format!("trainyard {noun} list");
    if segments.len() > 2 && segments[0] == "workspaces" {
        command.push_str(&format!(" -w {}", segments[1]));
    }
    if segments.len() > 4 && segments[2] == "experiments" {
        command.push_str(&format!(" -e {}", segments[3]));
    }
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_found_errors_name_the_list_command() {
        for (resource, command) in [
            ("workspaces/w", "trainyard workspace list shows"),
            (
                "workspaces/w/clusters/c",
                "trainyard cluster list -w w shows",
            ),
            (
                "workspaces/w/experiments/e",
                "trainyard experiment list -w w shows",
            ),
            (
                "workspaces/w/experiments/e/jobs/j",
                "trainyard job list -w w -e e shows",
            ),
            ("nodes/n", "trainyard node list shows"),
        ] {
            let message = Refusal::not_found(resource).message;
            assert!(message.contains(command), "{message}");
        }
    }
}
