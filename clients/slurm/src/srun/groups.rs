//! Runs a step in several components of a heterogeneous job.
//!
//! Each component gets a step of its own. `srun` chooses their nodes and numbers of tasks, so that
//! ranks can count across all of them, and ends the steps together.

use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use trainyard_proto::v1::{HeterogeneousStep, StepMpi};
use trainyard_shared::job::heterogeneous::MAX_COMPONENTS;
use trainyard_shared::job::slurm_tasks::{compress, split_evenly};
use trainyard_shared::job::steps::INDEPENDENT_TASKS;

use super::options;
use super::policy::Progress;
use super::session::{self, Step};
use super::target::Target;
use crate::error::Error;
use crate::getopt::Parsed;
use crate::output;
use crate::signals::Signals;

/// The part of the command line for each component that gets tasks, by offset.
pub(super) fn assign(parts: &[Parsed]) -> Result<BTreeMap<u32, &Parsed>, Error> {
    let mut assigned = BTreeMap::new();
    for (position, part) in (0..).zip(parts) {
        for offset in part.parse("het-group", offsets)?.unwrap_or(vec![position]) {
            if assigned.insert(offset, part).is_some() {
                return Err(Error::failure(format!(
                    "component {offset} has two programs; give each its own --het-group, or start srun twice"
                )));
            }
        }
    }
    Ok(assigned)
}

/// Reads a list such as `0,2-3`.
fn offsets(text: &str) -> Result<Vec<u32>, String> {
    let offset = |text: &str| {
        text.parse()
            .ok()
            .filter(|it| (*it as usize) < MAX_COMPONENTS)
    };
    let mut all = Vec::new();
    for range in text.trim_matches(['[', ']']).split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let range: Option<(u32, u32)> = offset(first).zip(offset(last));
        let (first, last) = range
            .filter(|(first, last)| first <= last)
            .ok_or("expected offsets of components, such as 1 or 0,2-3")?;
        all.extend(first..=last);
        all.sort_unstable();
        all.dedup();
    }
    Ok(all)
}

/// Refuses the options that work only in one component, if the step has `count` of them.
pub(super) fn check(parts: &[Parsed], count: usize) -> Result<(), Error> {
    for part in parts.iter().filter(|_| count > 1) {
        let serves_mpi = matches!(options::mpi(part)?, StepMpi::Pmi2 | StepMpi::Pmix);
        // A default in the environment is no sign of an MPI program.
        let mpi = part
            .last("mpi")
            .filter(|given| serves_mpi && given.place.is_empty());
        if let Some(given) = mpi.or(part.last("pty")) {
            return Err(
                given.unsupported("it works in one component; select that with --het-group")
            );
        }
    }
    Ok(())
}

/// Makes several steps look like one to their tasks. Only the first reads the stdin of `srun`.
pub(super) fn combine(steps: &mut [(Target, Step)]) -> Result<(), Error> {
    if steps.len() == 1 {
        return Ok(());
    }
    let (mut nodes, mut counts, mut tasks) = (Vec::new(), Vec::new(), 0_u32);
    for (target, step) in steps.iter_mut() {
        fix_layout(target, step)?;
        let start = &mut step.start;
        if start.mpi() == StepMpi::None {
            start
                .environment
                .retain(|entry| !entry.starts_with(b"SLURM_MPI_TYPE="));
            start.environment.push(INDEPENDENT_TASKS.to_vec());
        }
        start.set_mpi(StepMpi::None);
        start.heterogeneous = Some(HeterogeneousStep {
            first_rank: tasks,
            first_node: nodes.len() as u32,
            ..HeterogeneousStep::default()
        });
        if tasks > 0 && step.reads_stdin {
            (step.input, start.input, start.input_rank) = (None, false, None);
        }
        tasks = tasks.saturating_add(start.task_count);
        counts.extend(split_evenly(start.task_count, start.nodes.len()));
        nodes.extend(start.nodes.clone());
    }
    let opened = Rc::default();
    for (_, step) in steps {
        step.plan.opened = Rc::clone(&opened);
        let whole = step.start.heterogeneous.get_or_insert_default();
        (whole.task_count, whole.node_count) = (tasks, nodes.len() as u32);
        (whole.node_list, whole.tasks_per_node) = (nodes.join(","), compress(&counts));
        step.plan.whole = whole.clone();
    }
    Ok(())
}

/// Decides what the agent decides for other steps: the number of tasks, and the nodes.
fn fix_layout(target: &Target, step: &mut Step) -> Result<(), Error> {
    let (start, job) = (&mut step.start, target.number);
    let refuse = |problem: &str| {
        Err(Error::failure(format!(
            "Unable to create step for job {job}: {problem}"
        )))
    };
    if target.nodes.is_empty() {
        return refuse("the job is not running yet; squeue shows why");
    }
    if start.task_count == 0 {
        start.task_count = match start.tasks_per_node {
            0 if start.tasks_per_gpu == 0 => target.tasks,
            each => each.saturating_mul(start.node_count),
        };
    }
    if start.task_count == 0 {
        return refuse("a step in several components needs a number of tasks; add --ntasks");
    }
    let usable = target
        .nodes
        .iter()
        .filter(|node| !start.exclude_nodes.contains(node));
    let (mut nodes, others): (Vec<_>, Vec<_>) = usable.partition(|node| start.nodes.contains(node));
    let count = start.node_count.min(start.task_count) as usize;
    let has_named = start.nodes.iter().all(|node| nodes.contains(&node));
    nodes.extend(others);
    if !has_named || !(1..=nodes.len()).contains(&count) {
        let own = target.nodes.join(",");
        return refuse(&format!(
            "the requested nodes are not available; choose among {own}"
        ));
    }
    nodes.truncate(count);
    // Ranks keep the job's order of nodes.
    let chosen = target.nodes.iter().filter(|node| nodes.contains(node));
    start.nodes = chosen.cloned().collect();
    start.node_count = count as u32;
    Ok(())
}

/// Runs the steps, and returns the highest exit status.
pub(super) async fn run(steps: Vec<(Target, Step)>, signals: &mut Signals) -> Result<u8, Error> {
    let progress = watch::Sender::new(Progress::default());
    let (local, mut others) = (LocalSet::new(), JoinSet::new());
    let mut steps = steps.into_iter();
    let Some((target, step)) = steps.next() else {
        return Ok(0);
    };
    for (target, step) in steps {
        let (mut signals, progress) = (Signals::listen()?, progress.clone());
        let session =
            async move { status(session::run(target, step, &mut signals, &progress).await) };
        others.spawn_local_on(session, &local);
    }
    let all = async {
        let mut highest = status(session::run(target, step, signals, &progress).await);
        while let Some(other) = others.join_next().await {
            highest = highest.max(other.unwrap_or(1));
        }
        highest
    };
    Ok(local.run_until(all).await)
}

/// Prints an error at once, because the other steps may take long to stop.
fn status(result: Result<u8, Error>) -> u8 {
    result.unwrap_or_else(|error| {
        output::error(error.message);
        error.exit_status
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each offset with its program.
    fn assigned(line: &str) -> Result<String, Error> {
        let parts = options::read(line.split(' ').map(Into::into).collect())?;
        let all = assign(&parts)?;
        check(&parts, all.len())?;
        let all = all
            .iter()
            .map(|(offset, part)| format!("{offset}{}", part.words[0].display()));
        Ok(all.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn each_component_gets_one_program() {
        for (line, wanted) in [
            ("--mpi=pmix a", "0a"),
            ("a x : -n2 : b", "0a 1b 2b"),
            ("--het-group=3,0-1,1 a", "0a 1a 3a"),
            ("--het-group=1 a : --pack-group=0 b", "0b 1a"),
        ] {
            assert_eq!(assigned(line).unwrap(), wanted);
        }
        for (line, wanted) in [
            ("--het-group=1 a : b", "two programs"),
            ("a : -n2", "no command"),
            ("--het-group=0-4294967295 a", "expected offsets"),
            ("--het-group=2-1 a", "expected offsets"),
            ("--het-group= a", "expected offsets"),
            ("--mpi=pmix a : b", "one component"),
            ("--het-group=0,1 --pty a", "one component"),
        ] {
            assert!(
                assigned(line).unwrap_err().message.contains(wanted),
                "{line}"
            );
        }
    }
}
