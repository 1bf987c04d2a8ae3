//! What the schedulers decide for Slurm's commands: job numbers, singletons, requeues, signals and
//! steps.

mod numbers;
mod requests;
mod retries;
mod running;
mod waiting;

use std::collections::BTreeSet;

use trainyard_core::levels::Feature;
use trainyard_core::{Refusal, Reply, State};
use trainyard_proto::v1::*;
use trainyard_shared::job::accessors::has_ended;
use trainyard_store::v1::{self as store, command::Kind};

use crate::world::{E, World, job};

/// Nodes with 8 CPUs and 2 GPUs, at the newest level.
fn world(nodes: u32) -> World {
    let mut w = World::new(nodes, 2);
    w.rise();
    for node in 1..=nodes {
        upgrade(&mut w, &format!("n{node}"));
    }
    w
}

/// Gives a node an agent that runs Slurm jobs.
fn upgrade(w: &mut World, name: &str) {
    let node = w.state.node(&format!("nodes/{name}")).unwrap();
    let hello = Hello {
        node: name.into(),
        inventory: node.inventory.map(|it| Inventory {
            runs_slurm_jobs: true,
            memory_bytes: 64_000 << 20,
            ..it
        }),
        agent_address: node.agent_address,
        boot_id: node.boot_id,
        node_class: node.node_class,
        ..Hello::default()
    };
    w.ok(Kind::RegisterNode(store::RegisterNode {
        hello: Some(hello),
    }));
}

/// A job of one CPU, with its script sealed.
fn script() -> JobSpec {
    JobSpec {
        cluster: Some(ResourceId { id: "c".into() }),
        node_count: 1,
        slurm_settings: Some(Box::default()),
        resources_per_node: Some(ResourcesPerNode {
            gpus: Some(0),
            cpus: 1,
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn array(id: &str, indexes: &str, mut spec: JobSpec) -> store::CreateJobArray {
    spec.slurm_settings.get_or_insert_default().array_indexes = indexes.into();
    store::CreateJobArray {
        job: Some(Job {
            name: job(id),
            uid: format!("uid-{id}"),
            spec: Some(spec),
            ..Default::default()
        }),
        sweep: Some(ParameterSweep::default()),
        ..Default::default()
    }
}

fn action(action: JobAction) -> JobChange {
    JobChange {
        action: action.into(),
        ..JobChange::default()
    }
}

fn change(w: &mut World, id: &str, change: JobChange) -> Result<Reply, Refusal> {
    let outcome = w.apply(Kind::ChangeJobs(store::ChangeJobs {
        secrets: Vec::new(),
        experiment: E.into(),
        job_ids: vec![id.into()],
        revision: w.state.index(),
        change: Some(change),
    }));
    w.check();
    outcome.reply
}

/// What must hold after any commands.
pub(crate) fn invariants(state: &State) -> Result<(), String> {
    let (mut numbers, mut running) = (BTreeSet::new(), Vec::new());
    for job in state.jobs("workspaces/-/experiments/-", "", usize::MAX) {
        let (name, spec) = (&job.name, job.spec.clone().unwrap_or_default());
        let needs_number = state.has_feature(Feature::SLURM) && !has_ended(&job);
        let is_found = || state.job_by_number(job.number).as_deref() == Some(&job);
        if (job.number > 0 || needs_number) && !(numbers.insert(job.number) && is_found()) {
            return Err(format!("{name} has no number of its own"));
        }
        let awaited = job
            .waiting_for
            .iter()
            .filter_map(|it| it.strip_suffix(":singleton"));
        for other in awaited {
            if state.job(other).is_none_or(|it| has_ended(&it)) {
                return Err(format!("{name} waits forever for {other}"));
            }
        }
        let last = job.attempts.last();
        if let Some(smallest) = spec.shapes.iter().map(|shape| shape.node_count).min()
            && !has_ended(&job)
        {
            let live = last.filter(|last| last.phase() != AttemptPhase::Ended);
            if spec.node_count != live.map_or(smallest, |live| live.nodes.len() as u32) {
                return Err(format!("{name} has the wrong shape"));
            }
        }
        if job.awaits_begin_time && job.execution_state() != ExecutionState::Queued {
            return Err(format!("{name} awaits its begin time outside the queue"));
        }
        if spec.singleton && last.is_some_and(|it| it.phase() != AttemptPhase::Ended) {
            let group = (job.user.clone(), spec.display_name);
            if running
                .iter()
                .any(|(other, sequence)| *other == group && *sequence != job.sequence)
            {
                return Err(format!("{name} runs together with another singleton"));
            }
            running.push((group, job.sequence));
        }
    }
    Ok(())
}
