//! A cluster's defaults and limits for jobs: run time, and CPUs and memory for each GPU.
//!
//! They are written into a job's spec when it is submitted, retried or moved, so placement and
//! agents read the spec alone. A later change of the cluster's limits does not affect jobs that are
//! already queued or running.

use std::collections::BTreeMap;

use prost_types::Duration;
use trainyard_proto::v1::{
    Attempt, AttemptNode, AttemptNodePhase, Cluster, Job, JobLimits, JobSpec, Node,
    ResourcesPerNode,
};
use trainyard_shared::job::accessors::clusters;
use trainyard_shared::job::{memory, shapes};
use trainyard_shared::limits::UNLIMITED_TIME_S;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::duration;
use trainyard_shared::validate::{FieldViolation, violation};

use crate::model::attempt::phase_of;
use crate::model::capacity::{self, Holding, Part};
use crate::model::job::{DEFAULT_WALL_CLOCK_S, limit_s, workspace_of};
use crate::model::levels::{Feature, Level};
use crate::state::State;

/// Paths of the job limits in an update of a cluster.
pub const PATHS: [&str; 4] = [
    "job_limits.default_time",
    "job_limits.max_time",
    "job_limits.cpus_per_gpu",
    "job_limits.memory_gb_per_gpu",
];

/// Paths of the stall settings in an update of a cluster.
pub const STALL_PATHS: [&str; 2] = ["job_limits.stall_timeout", "job_limits.stall_warning_time"];

/// The `current` limits with the fields that `is_named` selects taken from `wanted`. `None` if no
/// limit is left.
pub fn updated(
    current: Option<JobLimits>,
    wanted: Option<JobLimits>,
    is_named: impl Fn(&str) -> bool,
) -> Option<JobLimits> {
    let source = |path: &str| if is_named(path) { wanted } else { current }.unwrap_or_default();
    let [default_time, max_time, cpus, memory] = PATHS.map(source);
    let [stall_timeout, stall_warning] = STALL_PATHS.map(source);
    let limits = JobLimits {
        default_time: default_time.default_time,
        max_time: max_time.max_time,
        cpus_per_gpu: cpus.cpus_per_gpu,
        memory_gb_per_gpu: memory.memory_gb_per_gpu,
        stall_timeout: stall_timeout.stall_timeout,
        stall_warning_time: stall_warning.stall_warning_time,
    };
    (limits != JobLimits::default()).then_some(limits)
}

/// Refuses a time limit that is longer than the cluster's maximum.
pub(crate) fn check_time(
    cluster: &Cluster,
    time: &Duration,
    level: Level,
) -> Result<(), FieldViolation> {
    let max = cluster.job_limits.and_then(|limits| limits.max_time);
    let Some(max) = max.filter(|max| (time.seconds, time.nanos) > (max.seconds, max.nanos)) else {
        return Ok(());
    };
    // The audit trail stores this text.
    let verb = if level.has(Feature::DEFAULT_CLUSTER) {
        "update"
    } else {
        "policy"
    };
    let message = format!(
        "{} is longer than the maximum time of cluster {}, {}; ask for less, or ask an owner of workspace {} to raise the maximum with \
         `trainyard cluster {verb} --max-time`",
        duration::exact(time),
        last_segment(&cluster.name),
        duration::exact(&max),
        last_segment(workspace_of(&cluster.name)),
    );
    Err(violation("constraints.maxWallClockTime", message))
}

/// The time limit that a spec names.
pub(crate) fn time_of(spec: &JobSpec) -> Option<Duration> {
    spec.constraints.as_ref()?.max_wall_clock_time
}

impl State {
    /// Writes the defaults of the job's clusters into its spec, and checks its time limit. Of
    /// several clusters the strictest counts. The spec has resource names.
    pub(crate) fn apply_job_limits(&self, spec: &mut JobSpec) -> Result<(), FieldViolation> {
        self.default_all_shapes(spec);
        self.limit_time_in_all(spec)
    }

    /// Writes the defaults for CPUs and memory into each shape of a queued job.
    pub(crate) fn default_all_shapes(&self, spec: &mut JobSpec) {
        let own = spec.resources_per_node;
        let mut choices = std::mem::take(&mut spec.shapes);
        for shape in &mut choices {
            spec.resources_per_node = shape.resources_per_node.or(own);
            self.default_resources_in_all(spec);
            shape.resources_per_node = spec.resources_per_node;
        }
        (spec.shapes, spec.resources_per_node) = (choices, own);
        self.default_resources_in_all(spec);
        shapes::select_smallest(spec);
    }

    fn default_resources_in_all(&self, spec: &mut JobSpec) {
        let asked = spec.resources_per_node;
        let mut most: Option<ResourcesPerNode> = None;
        for cluster in self.named_clusters(spec) {
            spec.resources_per_node = asked;
            self.default_resources(cluster, spec);
            if let Some((part, most)) = spec.resources_per_node.as_mut().zip(most) {
                part.cpus = part.cpus.max(most.cpus);
                part.memory_gb = part.memory_gb.max(most.memory_gb);
                part.cpus_left_per_gpu = part.cpus_left_per_gpu.max(most.cpus_left_per_gpu);
                part.memory_gb_left_per_gpu =
                    part.memory_gb_left_per_gpu.max(most.memory_gb_left_per_gpu);
                part.charged_gpus = part.charged_gpus.max(most.charged_gpus);
            }
            most = spec.resources_per_node;
        }
    }

    /// The same for a job that is changed from `before`. A job keeps a time limit that it already
    /// had on its clusters.
    pub(crate) fn reapply_job_limits(
        &self,
        before: &JobSpec,
        spec: &mut JobSpec,
    ) -> Result<(), FieldViolation> {
        // A limit from before the maximum was lowered may be shortened to any value.
        let times = time_of(before).zip(time_of(spec));
        let is_shortened = times.is_some_and(|(old, new)| new.seconds < old.seconds);
        if clusters(before) != clusters(spec) {
            // A Slurm job without a limit takes that of its new cluster.
            if let Some(constraints) = spec
                .constraints
                .as_mut()
                .filter(|_| spec.slurm_settings.is_some())
            {
                (constraints.max_wall_clock_time).take_if(|it| it.seconds == UNLIMITED_TIME_S);
            }
            self.apply_job_limits(spec)
        } else if time_of(before) != time_of(spec) && !is_shortened {
            self.limit_time_in_all(spec)
        } else {
            Ok(())
        }
    }

    fn named_clusters(&self, spec: &JobSpec) -> Vec<&Cluster> {
        let named = clusters(spec).iter();
        named.filter_map(|it| self.clusters.get(&it.id)).collect()
    }

    /// The cluster with the shortest default comes first, since that default is within the maximum
    /// of all others.
    fn limit_time_in_all(&self, spec: &mut JobSpec) -> Result<(), FieldViolation> {
        let mut named = self.named_clusters(spec);
        if spec.slurm_settings.is_some() && time_of(spec).is_none() {
            // As in Slurm: the default, else the maximum, else no limit.
            let limits = named.iter().filter_map(|it| it.job_limits);
            let times = limits.filter_map(|it| it.default_time.or(it.max_time));
            let time = times
                .min_by_key(|it| it.seconds)
                .unwrap_or(duration::from_seconds(UNLIMITED_TIME_S));
            spec.constraints.get_or_insert_default().max_wall_clock_time = Some(time);
        }
        named.sort_by_key(|it| default_time(it).map_or(DEFAULT_WALL_CLOCK_S, |time| time.seconds));
        let Some((strictest, others)) = named.split_first() else {
            return Ok(());
        };
        limit_time(strictest, spec, self.level)?;
        match time_of(spec) {
            Some(time) => others
                .iter()
                .try_for_each(|it| check_time(it, &time, self.level)),
            None => Ok(()),
        }
    }

    pub(crate) fn default_resources(&self, cluster: &Cluster, spec: &mut JobSpec) {
        let limits = cluster.job_limits.unwrap_or_default();
        let Some(part) = spec.resources_per_node.as_mut() else {
            return;
        };
        (part.cpus_left_per_gpu, part.memory_gb_left_per_gpu) = (0, 0);
        if part.memory_mib > 0 {
            part.memory_gb = memory::gigabytes(part.memory_mib);
        }
        match part.gpus {
            Some(0) => {
                part.cpus_left_per_gpu = limits.cpus_per_gpu;
                // A job that names no memory takes none from GPU jobs as far as placement knows.
                if part.memory_gb > 0 {
                    part.memory_gb_left_per_gpu = limits.memory_gb_per_gpu;
                }
            }
            Some(gpus) if limits.cpus_per_gpu > 0 || limits.memory_gb_per_gpu > 0 => {
                // A default must not make a job larger than the nodes.
                let node = self.largest_node(cluster);
                let default = |each: u32, most: Option<u32>| {
                    gpus.saturating_mul(each).min(most.unwrap_or(u32::MAX))
                };
                if part.cpus == 0 {
                    part.cpus = default(limits.cpus_per_gpu, node.map(|it| it.cpus));
                }
                if part.memory_gb == 0 && !part.all_memory {
                    part.memory_gb = default(
                        limits.memory_gb_per_gpu,
                        node.map(|it| it.memory.gigabytes()),
                    );
                }
            }
            Some(_) | None => {}
        }
        let is_charged = self.level.has(Feature::BLOCKED_GPUS)
            && (limits.cpus_per_gpu > 0 || limits.memory_gb_per_gpu > 0);
        let node = is_charged.then(|| self.largest_node(cluster)).flatten();
        part.charged_gpus = node.map_or(0, |node| charged_gpus(part, &limits, node));
    }
}

/// The job's largest share of a node in GPUs, if that is more than it has asked for; else 0. What
/// the cluster grants for the job's own GPUs is never charged.
fn charged_gpus(part: &ResourcesPerNode, limits: &JobLimits, node: Part) -> u32 {
    let share = |taken: u64, all: u64, granted: u64| {
        let gpus = (taken.min(all) * u64::from(node.gpus)).checked_div(all);
        gpus.filter(|_| taken > granted).unwrap_or(0) as u32
    };
    let Some(gpus) = part.gpus.map(u64::from) else {
        return 0;
    };
    let (cpus_each, bytes_each) = (
        u64::from(limits.cpus_per_gpu),
        u64::from(limits.memory_gb_per_gpu) * memory::GB,
    );
    // A job without GPUs leaves what the cluster gives to the free ones.
    let granted = |each: u64| {
        if gpus == 0 && each > 0 {
            u64::MAX
        } else {
            gpus.saturating_mul(each)
        }
    };
    let by_cpus = share(
        part.cpus.into(),
        node.cpus.into(),
        granted(cpus_each).max(gpus).max(1),
    );
    let by_memory = share(
        memory::limit_bytes(part),
        node.memory.bytes(),
        granted(bytes_each),
    );
    let charged = if part.all_memory {
        node.gpus
    } else {
        by_cpus.max(by_memory)
    };
    if charged > part.gpus() { charged } else { 0 }
}

/// How many unallocated GPUs of a node lack the CPUs or memory that the cluster gives to each GPU.
pub(crate) fn blocked_gpus(
    cluster: &Cluster,
    node: &Node,
    held: &BTreeMap<String, Holding>,
) -> u32 {
    let (limits, free) = (
        cluster.job_limits.unwrap_or_default(),
        capacity::free(node, Some(held)).left(),
    );
    let charged = held.values().map(|it| it.charged_gpus - it.part.gpus);
    let by_cpus = free.cpus.checked_div(limits.cpus_per_gpu);
    let by_memory = (free.memory.gigabytes()).checked_div(limits.memory_gb_per_gpu);
    let usable = by_cpus
        .into_iter()
        .chain(by_memory)
        .fold(free.gpus, u32::min);
    (free.gpus - usable).max(charged.sum()).min(free.gpus)
}

/// The time limit that the cluster gives to a job without one.
fn default_time(cluster: &Cluster) -> Option<Duration> {
    let limits = cluster.job_limits.unwrap_or_default();
    let max = limits
        .max_time
        .filter(|max| max.seconds < DEFAULT_WALL_CLOCK_S);
    limits.default_time.or(max)
}

/// Checks the job's time limit, or gives it the cluster's default.
fn limit_time(cluster: &Cluster, spec: &mut JobSpec, level: Level) -> Result<(), FieldViolation> {
    if let Some(time) = time_of(spec) {
        return check_time(cluster, &time, level);
    }
    let Some(default) = default_time(cluster) else {
        return Ok(());
    };
    let constraints = spec.constraints.get_or_insert_default();
    if constraints
        .warning_time
        .is_some_and(|warning| warning.seconds >= default.seconds)
    {
        let message = format!(
            "must be shorter than the default time of cluster {}, {}; shorten it, or set maxWallClockTime",
            last_segment(&cluster.name),
            duration::exact(&default),
        );
        return Err(violation("constraints.warningTime", message));
    }
    constraints.max_wall_clock_time = Some(default);
    Ok(())
}

/// Whether a job's time limit was extended after the leader found it overdue.
pub(crate) fn is_extended(job: &Job) -> bool {
    let limit_s = limit_s(job);
    job.attempts.last().is_some_and(|attempt| {
        let mut statuses = attempt.nodes.iter().filter_map(|node| node.status.as_ref());
        statuses.any(|status| status.time_limit_seconds.is_some())
            && reached_limit(attempt, limit_s.saturating_mul(1_000)) == Some(false)
    })
}

/// Whether the nodes report that the attempt has reached its limit. `None` if one of them does not
/// measure.
pub(crate) fn reached_limit(attempt: &Attempt, limit_ms: u64) -> Option<bool> {
    use AttemptNodePhase::{Prepared, Preparing, Running};
    let working = || {
        let nodes = attempt.nodes.iter();
        nodes.filter(|node| matches!(phase_of(node), Preparing | Prepared | Running))
    };
    // A node that joined an elastic attempt started its clock late.
    let joined_late = |node: &AttemptNode| node.epoch != 0;
    let has_original = working().any(|node| !joined_late(node));
    let mut reached = true;
    for node in working().filter(|node| !has_original || !joined_late(node)) {
        let status = node.status.as_ref()?;
        // The node may not know yet that the limit was extended.
        let is_current = |seconds| u64::from(seconds) * 1_000 >= limit_ms;
        reached &= status.time_limit_reached? && status.time_limit_seconds.is_none_or(is_current);
    }
    // Nodes at the barrier only wait for another node, which will report or be lost.
    Some(reached && working().any(|node| phase_of(node) != Prepared))
}
