//! The jobs that clients submit, and how their tasks behave.

use trainyard_builders::JobBuilder;
use trainyard_proto::v1::{
    ContainerSettings, EnvironmentVariable, ImageSourceRegistry, JobConstraints, JobShape, JobSpec,
    ResourcesPerNode, SchedulingPriority, TorchrunSettings,
};
use trainyard_shared::job::trial;

use crate::clock::{EPOCH_S, SECOND};
use crate::conditions::pick;
use crate::env::Env;

/// The stall timeout of all jobs.
const STALL_TIMEOUT: prost_types::Duration = prost_types::Duration {
    seconds: 2,
    nanos: 0,
};

/// The run time of a task that never exits.
pub(crate) const ENDLESS_MS: u64 = 100_000_000;

/// A job whose task runs so many milliseconds and exits with this status.
pub(crate) fn job(run_ms: u64, status: i32) -> JobSpec {
    JobBuilder::new(script_line(run_ms, status)).spec()
}

/// The last job of each client.
pub(crate) fn last_spec() -> JobSpec {
    job(200, 0)
}

/// A job that succeeds on every host that works.
fn sound_spec(env: &mut Env) -> JobSpec {
    JobSpec {
        constraints: Some(Box::new(JobConstraints {
            max_retry_count: env.rng.u32(..2),
            ..JobConstraints::default()
        })),
        ..job(*pick(&mut env.rng, &[10, 300, 2_000, 8_000]), 0)
    }
}

/// A random job.
pub(crate) fn spec(env: &mut Env) -> JobSpec {
    if env.conditions.bad_host.is_some() {
        return sound_spec(env);
    }
    let hosts = u32::try_from(env.conditions.hosts).unwrap_or(1);
    let endless = env.rng.u32(..10) == 0;
    // In these histories some run through an outage.
    let long = (env.conditions.patient || env.conditions.witnesses) && env.rng.u32(..5) == 0;
    let run_ms = if endless {
        ENDLESS_MS
    } else if long {
        80_000
    } else {
        *pick(&mut env.rng, &[10, 300, 2_000, 8_000])
    };
    let status = match *pick(&mut env.rng, &[0, 0, 0, 1, 137]) {
        _ if long => 0,
        status => status,
    };
    let retries = *pick(&mut env.rng, &[0, 0, 2]);
    let limit = (endless || !long && env.rng.bool()).then(|| prost_types::Duration {
        seconds: env.rng.i64(2..12),
        nanos: 0,
    });
    let nodes = env.rng.u32(1..=hosts);
    let elastic = nodes > 1 && env.rng.u32(..3) == 0;
    let line = script_line(run_ms, status);
    let torchrun = elastic.then(|| TorchrunSettings {
        command_line_args: line,
        rendezvous_backend: "c10d".to_owned(),
        min_nodes: env.rng.u32(1..=nodes),
        ..TorchrunSettings::default()
    });
    let fixed = job(run_ms, status);
    let priorities = [
        SchedulingPriority::Low,
        SchedulingPriority::Normal,
        SchedulingPriority::High,
    ];
    let priority = if env.conditions.shared {
        *pick(&mut env.rng, &priorities)
    } else {
        SchedulingPriority::Unspecified
    };
    let singleton = env.conditions.shared && run_ms == 300;
    // In these histories a job that runs without end has hung, and only its stall timeout stops it.
    let stall_timeout = env.conditions.stalling.then_some(STALL_TIMEOUT);
    let limit = limit.filter(|_| !(endless && env.conditions.stalling));
    let spec = JobSpec {
        singleton,
        display_name: if singleton { "chain" } else { "" }.to_owned(),
        scheduling_priority: priority.into(),
        custom_toolkit_settings: fixed.custom_toolkit_settings.filter(|_| torchrun.is_none()),
        torchrun_settings: torchrun.map(Box::new),
        node_count: nodes,
        resources_per_node: env.rng.bool().then(|| ResourcesPerNode {
            gpus: Some(env.rng.u32(1..=4)),
            ..Default::default()
        }),
        constraints: Some(Box::new(JobConstraints {
            max_wall_clock_time: limit,
            max_retry_count: retries,
            stall_timeout,
            no_requeue: env.conditions.shared && status == 1,
            ..JobConstraints::default()
        })),
        ..job(run_ms, status)
    };
    let spec = with_step(env, spec);
    with_choices(env, spec, run_ms)
}

/// A random job that is no part of a set. With trials, a variable names its user.
pub(crate) fn single_spec(env: &mut Env) -> JobSpec {
    let mut spec = spec(env);
    if env.conditions.trials {
        let asks = env.rng.bool() && trial::obstacle(&spec).is_none();
        spec.constraints.get_or_insert_default().trial = asks;
        spec.environment_variables.push(EnvironmentVariable {
            name: "SIMULATED_USER".to_owned(),
            value: (*pick(&mut env.rng, &["ann", "bob", "cyd"])).to_owned(),
        });
    }
    spec
}

/// Lets some gangs also run on one node, adds an image, and delays some short jobs, in histories
/// with shared nodes.
fn with_choices(env: &Env, mut spec: JobSpec, run_ms: u64) -> JobSpec {
    if !env.conditions.shared {
        return spec;
    }
    if env.conditions.racks && spec.node_count == 2 && spec.torchrun_settings.is_none() {
        spec.segment = 2;
    } else if spec.node_count > 1 && spec.torchrun_settings.is_none() && spec.comment.is_empty() {
        let shape = |node_count| JobShape {
            node_count,
            ..JobShape::default()
        };
        spec.shapes = vec![shape(spec.node_count), shape(1)];
    }
    if env.conditions.images {
        let source = ImageSourceRegistry {
            image: "registry.example/train".to_owned(),
            ..ImageSourceRegistry::default()
        };
        spec.container_settings = Some(Box::new(ContainerSettings {
            image_source_registry: Some(source),
            ..ContainerSettings::default()
        }));
    }
    if run_ms == 300 {
        spec.std_out_err_path_prefix.clear();
        spec.output_storage = trainyard_shared::job::storage::NONE.to_owned();
    }
    // A leader whose clock is far behind would rightly wait beyond the end of the history.
    if run_ms == 10 && env.conditions.wall_jumps == 0 {
        let seconds = EPOCH_S.saturating_add_unsigned(env.now / SECOND + 5);
        spec.constraints.get_or_insert_default().begin_time =
            Some(prost_types::Timestamp { seconds, nanos: 0 });
    }
    spec
}

fn script_line(run_ms: u64, status: i32) -> String {
    format!("{run_ms} {status}")
}

/// What the command line of a job says: milliseconds and exit status.
pub(crate) fn script(spec: Option<&JobSpec>) -> (u64, i32) {
    let custom = spec.and_then(|spec| spec.custom_toolkit_settings.as_ref());
    let torchrun = spec.and_then(|spec| spec.torchrun_settings.as_ref());
    let line = custom
        .map(|settings| &settings.command_line)
        .or(torchrun.map(|settings| &settings.command_line_args))
        .map_or("", String::as_str);
    let (run_ms, status) = line.split_once(' ').unwrap_or(("0", "0"));
    (run_ms.parse().unwrap_or(0), status.parse().unwrap_or(0))
}

/// The comments of jobs with a step: the script exits with the step's status, or succeeds whatever
/// the step does.
const PASSES_ON: &str = "step";
pub(crate) const HANDLES: &str = "step || true";

/// Gives most gangs a step, in histories with shared nodes.
fn with_step(env: &mut Env, mut spec: JobSpec) -> JobSpec {
    if env.conditions.shared && spec.node_count > 1 && spec.torchrun_settings.is_none() {
        let comments = ["", HANDLES, PASSES_ON, PASSES_ON, PASSES_ON];
        comments[env.rng.usize(..comments.len())].clone_into(&mut spec.comment);
    }
    spec
}
