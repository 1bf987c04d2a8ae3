//! Describes in readable text what one log entry did to each resource.
//!
//! Events are reported, not stored: they are not part of the state, and no decision may depend on
//! them. An entry produces at most one event for each resource.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::watch_event::Resource;
use trainyard_proto::v1::{
    AllocationState, BatchAiError, Cluster, ExecutionState, Job, Node, NodeReservation, NodeState,
    PowerState, ProvisioningState,
};
use trainyard_shared::health;
use trainyard_shared::job::accessors::is_cancelled;
use trainyard_shared::job::accessors::is_provisional;
use trainyard_shared::job::displayed_state::DisplayedState;
use trainyard_shared::text::plural;
use trainyard_store::v1::{Command, command::Kind};

use crate::model::outcome::{Change, Event, EventKind};
use crate::state::State;

impl State {
    /// A resource by its name, as it is now, with computed fields filled in.
    pub fn resource(&self, name: &str) -> Option<Resource> {
        match kind_of(name)? {
            "workspaces" => self.workspace(name).cloned().map(Resource::Workspace),
            "clusters" => self.cluster(name).map(Resource::Cluster),
            "fileServers" => self.file_server(name).cloned().map(Resource::FileServer),
            "experiments" => self.experiment(name).cloned().map(Resource::Experiment),
            "jobs" => self.job(name).map(|job| Resource::Job(job.into_owned())),
            "nodes" => self.node(name).map(Resource::Node),
            _ => None,
        }
    }

    /// The resource that this command will create, unless it exists already. Jobs report their own
    /// creation.
    pub(crate) fn about_to_create(&self, command: &Command) -> Option<String> {
        let name = match command.kind.as_ref()? {
            Kind::CreateWorkspace(c) => c.workspace.as_ref()?.name.clone(),
            Kind::CreateCluster(c) => c.cluster.as_ref()?.name.clone(),
            Kind::CreateFileServer(c) => c.file_server.as_ref()?.name.clone(),
            Kind::CreateExperiment(c) => c.experiment.as_ref()?.name.clone(),
            Kind::RegisterNode(c) => format!("nodes/{}", c.hello.as_ref()?.node),
            _ => return None,
        };
        (!self.exists(&name)).then_some(name)
    }

    /// What the changes of this entry mean, in order of name. `made`: what it created, besides
    /// jobs.
    pub(crate) fn events(
        &self,
        index: u64,
        changes: &BTreeSet<Change>,
        made: Option<&str>,
        now: &Timestamp,
    ) -> Vec<Event> {
        let mut events: Vec<Event> = changes
            .iter()
            .filter_map(|change| match change {
                Change::Workspace(name)
                | Change::Cluster(name)
                | Change::FileServer(name)
                | Change::Experiment(name)
                | Change::Job(name)
                | Change::Node(name) => {
                    Some(self.event(index, name, made == Some(name.as_str()), now))
                }
                Change::Desired(_) | Change::Certificates | Change::Placement => None,
                Change::Notifications | Change::TimeLimitWarnings => None,
            })
            .collect();
        events.sort_by(|a, b| a.name.cmp(&b.name));
        events
    }

    fn event(&self, index: u64, name: &str, made: bool, now: &Timestamp) -> Event {
        // Submits are many: a job that was just made is not copied to say that it is queued.
        let (kind, summary) = if let Some(job) = self.jobs.model(name) {
            (kind(job.sequence == index), of_job(job))
        } else {
            match self.resource(name) {
                None => (EventKind::Deleted, "deleted".to_owned()),
                Some(Resource::Job(job)) => (kind(job.sequence == index), of_job(&job)),
                Some(resource) => (kind(made), of_resource(&resource, now)),
            }
        };
        Event {
            name: name.to_owned(),
            kind,
            summary,
        }
    }

    fn exists(&self, name: &str) -> bool {
        match kind_of(name) {
            Some("workspaces") => self.workspaces.contains_key(name),
            Some("clusters") => self.clusters.contains_key(name),
            Some("fileServers") => self.file_servers.contains_key(name),
            Some("experiments") => self.experiments.contains_key(name),
            Some("nodes") => self.nodes.contains_key(name),
            Some(_) | None => false,
        }
    }
}

fn kind(made: bool) -> EventKind {
    if made {
        EventKind::Created
    } else {
        EventKind::Updated
    }
}

/// The segment before the last: what kind of resource a name is of.
fn kind_of(name: &str) -> Option<&str> {
    name.rsplit('/').nth(1)
}

fn of_resource(resource: &Resource, now: &Timestamp) -> String {
    match resource {
        Resource::Workspace(workspace) => of_provisioning(workspace.provisioning_state(), &[]),
        Resource::Experiment(experiment) => of_provisioning(experiment.provisioning_state(), &[]),
        Resource::FileServer(server) => {
            of_provisioning(server.provisioning_state(), &server.errors)
        }
        Resource::Cluster(cluster) => of_cluster(cluster),
        Resource::Node(node) => of_node(node, now),
        Resource::Job(job) => of_job(job),
    }
}

fn of_provisioning(state: ProvisioningState, errors: &[BatchAiError]) -> String {
    let word = match state {
        ProvisioningState::Unspecified | ProvisioningState::Succeeded => "ready",
        ProvisioningState::Creating => "being created",
        ProvisioningState::Failed => "failed",
        ProvisioningState::Deleting => "being deleted",
        ProvisioningState::Updating => "being updated",
    };
    with_error(word.to_owned(), errors)
}

fn of_cluster(cluster: &Cluster) -> String {
    let counted = format!(
        "{} of {}",
        cluster.current_node_count,
        plural::count(cluster.target_node_count.into(), "node")
    );
    match (cluster.provisioning_state(), cluster.allocation_state()) {
        (ProvisioningState::Deleting, _) => format!("being deleted, {counted}"),
        (_, AllocationState::Resizing) => format!("resizing, {counted}"),
        (_, AllocationState::Unspecified | AllocationState::Steady) => {
            format!("steady, {counted}")
        }
    }
}

fn of_node(node: &Node, now: &Timestamp) -> String {
    let drain = health::drain(node, now);
    let state = match (node.power_state(), node.state()) {
        (PowerState::Waking, _) => "powering on",
        (PowerState::Stopping, _) => "powering off",
        (PowerState::Off, _) => "powered off",
        (_, NodeState::Unspecified) => "unknown",
        (_, NodeState::Ready) if drain.is_some() => "drained",
        (_, NodeState::Ready) => "ready",
        (_, NodeState::Cleaning) => "cleaning up",
        (_, NodeState::Lost) => "lost",
        (_, NodeState::Preparing) => "preparing",
        (_, NodeState::Unusable) => "unusable",
    };
    let place = match node.cluster.as_str() {
        "" => " in the pool".to_owned(),
        cluster if node.leaving => format!(", leaving {cluster}"),
        cluster => format!(" in {cluster}"),
    };
    let mut text = format!("{state}{place}");
    if drain.is_some() && state != "drained" {
        text.push_str(", drained");
    }
    if !node.gpu_drains.is_empty() {
        let gpus = plural::count(node.gpu_drains.len() as u64, "GPU");
        text.push_str(&format!(", {gpus} drained"));
    }
    let is_other = |it: &&NodeReservation| {
        Some(*it) != drain && it.end_time.is_none_or(|end| end.seconds > now.seconds)
    };
    match node.reservations.iter().find(is_other) {
        Some(next) if next.workspace.is_empty() => text.push_str(", maintenance scheduled"),
        Some(next) => text.push_str(&format!(", has a reservation for {}", next.workspace)),
        None => {}
    }
    // The step that this entry has taken, unless the repair's drain describes it.
    let step = node.repair.as_ref().and_then(|repair| repair.steps.last());
    let step = step.filter(|step| {
        step.time == Some(*now) && !drain.is_some_and(|drain| health::repair::owns(node, drain))
    });
    let step = step.map(|step| {
        format!(
            "automatic repair {}: {}",
            health::repair::word(step.phase()),
            step.message
        )
    });
    let mut reasons = vec![
        step.as_deref().unwrap_or_default(),
        drain.map_or("", |it| &it.reason),
        node.state_reason.as_str(),
    ];
    reasons.retain(|reason| !reason.is_empty());
    if reasons.is_empty() {
        text
    } else {
        format!("{text}: {}", reasons.join("; "))
    }
}

fn of_job(job: &Job) -> String {
    let attempt = job.attempts.last();
    let text = match job.execution_state() {
        ExecutionState::Succeeded if is_provisional(job) => "waiting for its set".to_owned(),
        ExecutionState::Unspecified | ExecutionState::Queued => match job.waiting_for.as_slice() {
            [] if job.held => "held".to_owned(),
            [] if attempt.is_some() => "queued again".to_owned(),
            [] => "queued".to_owned(),
            [one] => format!("waiting for {one}"),
            [first, rest @ ..] => format!("waiting for {first} and {} more", rest.len()),
        },
        ExecutionState::Running => {
            let nodes: Vec<&str> = attempt
                .map(|attempt| attempt.nodes.iter().map(|n| n.node.as_str()).collect())
                .unwrap_or_default();
            match nodes.as_slice() {
                [] => "running".to_owned(),
                [first, second, third, rest @ ..] if rest.len() > 1 => format!(
                    "running on {first}, {second}, {third} and {} more",
                    rest.len()
                ),
                all => format!("running on {}", all.join(", ")),
            }
        }
        ExecutionState::Terminating => "cancelling".to_owned(),
        ExecutionState::Succeeded => "succeeded".to_owned(),
        ExecutionState::Failed if is_cancelled(job) => DisplayedState::Cancelled.word().to_owned(),
        ExecutionState::Failed => {
            let errors = attempt.map(|a| a.errors.as_slice()).unwrap_or_default();
            let info = job.execution_info.as_ref();
            let errors = info.map_or(errors, |info| info.errors.as_slice());
            with_error("failed".to_owned(), errors)
        }
    };
    let text = match attempt.and_then(trainyard_shared::job::idle_gpus::of_attempt) {
        Some(idle) if idle.would_be_stopped => {
            format!("{text}, GPUs idle, would be stopped (dry run)")
        }
        Some(idle) if idle.idle_count > 0 => {
            format!(
                "{text}, {} of {} GPUs idle",
                idle.idle_count, idle.held_count
            )
        }
        Some(_) => format!("{text}, GPUs idle"),
        None => text,
    };
    let text = match trainyard_shared::job::stall::of(job) {
        Some(_) => format!("stalled, {text}"),
        None => text,
    };
    match job.provisioning_state() {
        ProvisioningState::Deleting => format!("{text}, being deleted"),
        _ => text,
    }
}

fn with_error(text: String, errors: &[BatchAiError]) -> String {
    match errors.first() {
        None => text,
        Some(error) => format!("{text}: {}: {}", error.code, error.message),
    }
}
