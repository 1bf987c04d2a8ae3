//! Translates the options of a job to a `JobSpec`. Pure.

use std::collections::BTreeMap;

use prost_types::{Duration, Timestamp};
use trainyard_proto::v1::{
    JobConstraints, JobShape, JobSpec, NodeSelector, ResourceId, SignalAudience, SlurmSettings,
};
use trainyard_shared::job::accessors::set_clusters;
use trainyard_shared::job::heterogeneous::has_script;
use trainyard_shared::limits::{MAX_PATH_BYTES, UNLIMITED_TIME_S};
use trainyard_shared::names::host_list;
use trainyard_shared::text::duration::from_seconds;

use super::options::{JobOptions, Memory};
use super::shape::Shape;
use crate::error::Error;
use crate::partitions::{Target, Wanted};

/// Slurm's time between SIGTERM and SIGKILL.
const GRACE_SECONDS: i64 = 30;
/// Most entries of a list of nodes in a `NodeSelector`.
const MAX_NODE_PATTERNS: usize = 256;

/// A time limit for the API. `None` stands for the longest that the partition allows.
pub(crate) fn time_limit(minutes: Option<u64>, max_time: Option<Duration>) -> Duration {
    let limit = minutes.and_then(|minutes| i64::try_from(minutes).ok()?.checked_mul(60));
    limit
        .map(from_seconds)
        .or(max_time)
        .unwrap_or(from_seconds(UNLIMITED_TIME_S))
}

/// The names that the site must resolve.
pub(super) fn wanted(options: &JobOptions) -> Result<Wanted<'_>, Error> {
    let mut types = options
        .gpu_requests()
        .filter(|gpus| gpus.count > 0)
        .filter_map(|gpus| gpus.model.as_deref());
    let gpu_type = types.next();
    if let (Some(first), Some(other)) = (gpu_type, types.find(|other| Some(*other) != gpu_type)) {
        return Err(Error::failure(format!(
            "the job requests GPUs of the types {first} and {other}; use one type"
        )));
    }
    Ok(Wanted {
        account: options.account.as_deref(),
        partition: options.partition.as_deref(),
        qos: options.qos.as_deref(),
        constraint: options.constraint.as_deref(),
        gpu_type,
    })
}

/// The job without its dependencies. `settings` has what does not come from the options: script,
/// environment and submit directory.
pub(super) fn build(
    options: &JobOptions,
    target: &Target,
    default_name: &str,
    settings: SlurmSettings,
    warnings: &mut Vec<String>,
) -> Result<JobSpec, Error> {
    if let Some(other) = options
        .installations
        .iter()
        .find(|name| *name != "all" && **name != target.cluster_name)
    {
        let own = &target.cluster_name;
        return Err(Error::failure(format!(
            "--clusters={other} is not supported: this is {own}; use --clusters=all and --partition"
        )));
    }
    let shape = Shape::choose(options, target, warnings)?;
    let file = |name: &Option<String>| match name.as_deref().filter(|_| has_script(&settings)) {
        Some(name) if name.eq_ignore_ascii_case("none") => "/dev/null".to_owned(),
        name => name.unwrap_or_default().to_owned(),
    };
    let settings = SlurmSettings {
        login_environment: options.export.needs_login() || settings.login_environment,
        output: file(&options.output),
        error: file(&options.error),
        input: file(&options.input),
        append: options.append,
        directory: absolute(
            &settings.submit_directory,
            options.directory.as_deref().unwrap_or("."),
        ),
        partition: target.partition.clone(),
        account: target.account.clone(),
        qos: target.qos.clone(),
        cluster_name: target.cluster_name.clone(),
        task_count: shape.tasks,
        tasks_per_node: options.tasks_per_node.unwrap_or(0),
        cpus_per_task: options.cpus_per_task.unwrap_or(0),
        gpus_per_node: if options.exclusive { shape.gpus } else { 0 },
        memory_mib: match options.memory {
            Some(Memory::Node(mib)) => Some(mib),
            _ => None,
        },
        variables: variables(options),
        array_indexes: options
            .array
            .as_ref()
            .map(|array| array.indexes.to_string())
            .unwrap_or_default(),
        ..settings
    };
    let selector = NodeSelector {
        // A model can only be required of GPUs that the job gets.
        gpu_models: if shape.gpus > 0 || options.exclusive {
            target.gpu_models.clone()
        } else {
            Vec::new()
        },
        labels: target.labels.clone(),
        exclude_nodes: node_patterns(&options.exclude),
        nodes: node_patterns(&options.node_list),
    };
    if selector.gpu_models != target.gpu_models {
        warnings
            .push("a GPU model in --constraint is ignored: the job requests no GPUs".to_owned());
    }
    let resources = |shape: Shape| (!options.exclusive).then(|| shape.resources());
    let choices = shape
        .choices(options, target)
        .into_iter()
        .map(|shape| JobShape {
            node_count: shape.nodes,
            resources_per_node: resources(shape),
            task_count: shape.tasks,
        });
    let mut spec = JobSpec {
        segment: options.segment.filter(|size| *size > 1).unwrap_or(0),
        scheduling_priority: target.priority.into(),
        node_count: shape.nodes,
        slurm_settings: Some(settings.into()),
        constraints: Some(constraints(options, target).into()),
        resources_per_node: resources(shape),
        shapes: choices.collect(),
        node_selector: (selector != NodeSelector::default()).then(|| selector.into()),
        notifications: options.mail.clone().map(Box::new),
        display_name: options.name.as_deref().unwrap_or(default_name).to_owned(),
        comment: options.comment.clone().unwrap_or_default(),
        credential: options.credential.into(),
        singleton: options.dependencies.singleton,
        ..JobSpec::default()
    };
    set_clusters(
        &mut spec,
        target
            .clusters
            .iter()
            .map(|id| ResourceId { id: id.clone() })
            .collect(),
    );
    Ok(spec)
}

/// `path` as seen from `directory`, without `.` and doubled slashes.
pub(crate) fn absolute(directory: &str, path: &str) -> String {
    let joined: std::path::PathBuf = std::path::Path::new(directory)
        .join(path)
        .components()
        .collect();
    joined.to_string_lossy().into_owned()
}

fn constraints(options: &JobOptions, target: &Target) -> JobConstraints {
    let mut constraints = JobConstraints {
        max_wall_clock_time: options
            .time
            .map(|minutes| time_limit(minutes, target.max_time)),
        stop_grace_time: Some(from_seconds(GRACE_SECONDS)),
        no_requeue: options.no_requeue,
        begin_time: options.begin.map(|seconds| Timestamp { seconds, nanos: 0 }),
        ..JobConstraints::default()
    };
    if let Some(warning) = options.warning {
        constraints.warning_time = Some(from_seconds(warning.seconds.max(1).into()));
        constraints.warning_signal = warning.signal.to_owned();
        constraints.set_warning_audience(if warning.script_only {
            SignalAudience::Script
        } else {
            SignalAudience::Steps
        });
    }
    constraints
}

/// The variables that Slurm sets only if their option was given.
fn variables(options: &JobOptions) -> BTreeMap<String, String> {
    let aliased = |name: &str| {
        let given = options.aliased.iter().find(|given| given.name == name)?;
        given.text().ok().map(str::to_owned)
    };
    let (per_cpu, per_gpu) = match options.memory {
        Some(Memory::Cpu(mib)) => (Some(mib), None),
        Some(Memory::Gpu(mib)) => (None, Some(mib)),
        _ => (None, None),
    };
    // The API limits the size of a variable, which must not limit the number of dependencies.
    let fits = |text: &String| "SLURM_JOB_DEPENDENCY".len() + text.len() <= MAX_PATH_BYTES;
    let text = |count: Option<u32>| count.map(|count| count.to_string());
    let all = [
        (
            "JOB_DEPENDENCY",
            options.dependencies.typed.clone().filter(fits),
        ),
        ("NTASKS_PER_GPU", text(options.tasks_per_gpu)),
        ("CPUS_PER_GPU", text(options.cpus_per_gpu)),
        ("JOB_SEGMENT_SIZE", text(options.segment)),
        ("MEM_PER_CPU", per_cpu.map(|mib| mib.to_string())),
        ("MEM_PER_GPU", per_gpu.map(|mib| mib.to_string())),
        ("JOB_RESERVATION", aliased("reservation")),
        ("JOB_LICENSES", aliased("licenses")),
        ("OVERCOMMIT", options.overcommit.then(|| "1".to_owned())),
        ("DISTRIBUTION", options.cyclic.then(|| "cyclic".to_owned())),
        ("OPEN_MODE", options.append.then(|| "a".to_owned())),
        ("EXPORT_ENV", options.export.inherited()),
    ];
    all.into_iter()
        .chain(options.gpu_variables())
        .filter_map(|(name, value)| Some((format!("SLURM_{name}"), value?)))
        .collect()
}

/// The names, or ranges if there are too many.
pub(crate) fn node_patterns(names: &[String]) -> Vec<String> {
    if names.len() <= MAX_NODE_PATTERNS {
        return names.to_vec();
    }
    // Short runs keep each pattern within the API's limit.
    let lists = names
        .chunks(32)
        .map(|names| host_list::compress(names.iter().map(String::as_str)));
    let mut patterns = Vec::new();
    for list in lists {
        let mut in_brackets = false;
        let items = list.split(|c| {
            in_brackets = c == '[' || in_brackets && c != ']';
            c == ',' && !in_brackets
        });
        patterns.extend(items.map(str::to_owned));
    }
    patterns
}

#[cfg(test)]
pub(crate) mod tests {
    use trainyard_shared::validate;

    use super::*;
    use crate::job::shape::tests::hardware;

    /// A job that the schedulers accept, on nodes with 16 CPUs, 4 GPUs and 64 GiB.
    pub(crate) fn valid_spec(options: &JobOptions) -> JobSpec {
        let target = Target {
            clusters: vec!["workspaces/w/clusters/c".to_owned()],
            shapes: hardware(),
            gpu_models: wanted(options)
                .unwrap()
                .gpu_type
                .map(str::to_owned)
                .into_iter()
                .collect(),
            max_time: Some(from_seconds(86_400)),
            ..Target::default()
        };
        let settings = SlurmSettings {
            script: b"#!/bin/sh\n".to_vec(),
            submit_directory: "/home/ann".to_owned(),
            ..SlurmSettings::default()
        };
        let spec = build(options, &target, "job.sh", settings, &mut Vec::new()).unwrap();
        assert_eq!(validate::job(&spec), []);
        spec
    }

    fn spec(line: &str) -> JobSpec {
        valid_spec(&JobOptions::from_line(line).unwrap())
    }

    #[test]
    fn a_job_without_options_sets_nothing_that_frameworks_would_notice() {
        let spec = spec("");
        let (settings, constraints) = (spec.slurm_settings.unwrap(), spec.constraints.unwrap());
        assert_eq!(
            (
                settings.task_count,
                settings.cpus_per_task,
                settings.memory_mib
            ),
            (0, 0, None)
        );
        assert!(settings.variables.is_empty() && spec.node_selector.is_none());
        assert_eq!(
            (spec.display_name.as_str(), settings.directory.as_str()),
            ("job.sh", "/home/ann")
        );
        assert_eq!(
            (constraints.max_wall_clock_time, constraints.stop_grace_time),
            (None, Some(from_seconds(30)))
        );
    }

    #[test]
    fn only_the_options_for_gpus_that_slurm_repeats_become_variables() {
        let variables = |line| Vec::from_iter(spec(line).slurm_settings.unwrap().variables);
        assert_eq!(variables("--gres=gpu:2"), []);
        assert_eq!(
            variables("--gpus-per-node=a100:2"),
            [("SLURM_GPUS_PER_NODE".to_owned(), "a100:2".to_owned())]
        );
        assert!(wanted(&JobOptions::from_line("--gres=gpu:a100:1 -G v100:1").unwrap()).is_err());
    }

    #[test]
    fn exclusive_takes_whole_nodes_and_remembers_the_gpus_for_steps() {
        let spec = spec("--exclusive --gres=gpu:2 --mem=0");
        let settings = spec.slurm_settings.unwrap();
        assert_eq!(
            (
                spec.resources_per_node,
                settings.gpus_per_node,
                settings.memory_mib
            ),
            (None, 2, Some(0))
        );
    }

    #[test]
    fn limits_paths_and_node_lists() {
        assert_eq!(spec("-o none").slurm_settings.unwrap().output, "/dev/null");
        assert_eq!(
            spec("-t0").constraints.unwrap().max_wall_clock_time,
            Some(from_seconds(86_400))
        );
        assert_eq!(
            spec("-t1 --signal=USR1@600")
                .constraints
                .unwrap()
                .warning_time,
            Some(from_seconds(600))
        );
        assert_eq!(
            spec("-D ./runs//a/").slurm_settings.unwrap().directory,
            "/home/ann/runs/a"
        );
        assert_eq!(
            spec("-D /tmp").slurm_settings.unwrap().submit_directory,
            "/home/ann"
        );
        let excluded = spec("-x login,n[0001-2000]")
            .node_selector
            .unwrap()
            .exclude_nodes;
        assert_eq!(host_list::expand(&excluded.join(",")).unwrap().len(), 2001);
    }
}
