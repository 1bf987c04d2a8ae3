//! Recent quick failures of similar jobs, by node: the evidence by which a node is blamed instead
//! of the jobs.
//!
//! Jobs are similar if they belong to one array, or if one user started them in one experiment with
//! the same program. The table is bounded, and a set is forgotten when none of its jobs has failed
//! for a while.

use prost_types::Timestamp;
use trainyard_proto::v1::{Attempt, AttemptNode, Job, JobSpec, NodeQuarantine};
use trainyard_shared::job::accessors::held_nodes;
use trainyard_store::v1::{FailedRun, NodeTally, SimilarJobs};

use super::cause::run_time_s;
use crate::model::job::cluster_of;
use crate::model::replay::tables::SimilarTable;
use crate::model::time;

/// Seconds after the last failure for which a set is remembered.
pub(crate) const REMEMBERED_S: i64 = 900;
/// A job that is created later than this after a failure may contain the fix for it, so its success
/// proves nothing.
const SAME_BATCH_S: i64 = 3;
/// Seconds by which the clocks of two leaders may differ without effect.
const CLOCK_ERROR_S: i64 = 10;
/// How the names of scripts end.
const SCRIPTS: [&str; 4] = [".py", ".sh", ".R", ".jl"];
/// Most sets in the table.
const MAX_SETS: usize = 128;
/// Most nodes of a set.
const MAX_NODES: usize = 32;
/// Most failed attempts of a set.
const MAX_RUNS: usize = 16;

impl SimilarTable {
    /// All sets, also those that have expired.
    pub(crate) fn all(&self) -> impl Iterator<Item = &SimilarJobs> {
        self.0.values()
    }

    pub(crate) fn get(&self, key: u64, now: i64) -> Option<&SimilarJobs> {
        self.0.get(&key).filter(|set| is_recent(set, now))
    }

    pub(crate) fn tally(&self, key: u64, node: &str, now: i64) -> Option<&NodeTally> {
        let mut nodes = self.get(key, now)?.nodes.iter();
        nodes.find(|tally| tally.node == node)
    }

    pub(crate) fn tally_mut(&mut self, key: u64, node: &str) -> Option<&mut NodeTally> {
        let mut nodes = self.0.get_mut(&key)?.nodes.iter_mut();
        nodes.find(|tally| tally.node == node)
    }

    /// The set of a job that has just failed, which is added if it is new.
    fn failing_set(&mut self, job: &Job, now: i64) -> &mut SimilarJobs {
        let key = key_of(job);
        self.make_room(key, now);
        let set = self.0.entry(key).or_insert_with(|| SimilarJobs {
            key,
            cluster: cluster_of(job).to_owned(),
            experiment: experiment_of(&job.name).to_owned(),
            user: job.user.clone(),
            ..SimilarJobs::default()
        });
        set.last_failure = now;
        set
    }

    /// Records that any of its nodes may have caused the failure of the job's latest attempt.
    pub(crate) fn add_failed_run(&mut self, job: &Job, now: i64) -> &SimilarJobs {
        let set = self.failing_set(job, now);
        if set.failed_runs.len() >= MAX_RUNS {
            set.failed_runs.remove(0);
        }
        set.failed_runs
            .extend(job.attempts.last().map(|attempt| FailedRun {
                start: start_of(attempt),
                nodes: held_nodes(attempt).map(|part| part.node.clone()).collect(),
            }));
        set
    }

    /// Records that an attempt of a job failed quickly on a node.
    pub(crate) fn add_failure(&mut self, job: &Job, node: &str, reason: &str, now: i64) {
        let Some(attempt) = job.attempts.last() else {
            return;
        };
        let set = self.failing_set(job, now);
        if set.nodes.len() >= MAX_NODES && set.nodes.iter().all(|tally| tally.node != node) {
            let good = set.nodes.iter().position(|tally| tally.failures == 0);
            set.widespread |= good.map(|place| set.nodes.remove(place)).is_none();
        }
        let Some(tally) = entry(set, node) else {
            return;
        };
        if tally.failures == 0 {
            (tally.first_start, tally.longest_s) = (start_of(attempt), 0);
        }
        tally.failures = tally.failures.saturating_add(1);
        tally.last_failure = now;
        tally.has_started |= attempt.exit_code.is_some();
        if attempt.launch_time.is_some() {
            tally.longest_s = tally.longest_s.max(run_time_s(attempt));
        }
        reason.clone_into(&mut tally.reason);
        if tally.suspect_since.is_none() {
            // The jobs fail here too, so an unconfirmed suspicion of other nodes has to be weighed
            // again.
            let unconfirmed = set.nodes.iter_mut().filter(|tally| tally.quarantines == 0);
            unconfirmed.for_each(|tally| tally.suspect_since = None);
        }
    }

    /// Records that the latest attempt of a job succeeded.
    pub(crate) fn add_success(&mut self, job: &Job, now: i64) {
        let (false, Some(attempt)) = (self.0.is_empty(), job.attempts.last()) else {
            return;
        };
        let key = key_of(job);
        let Some(set) = self.0.get_mut(&key).filter(|set| is_recent(set, now)) else {
            return;
        };
        let is_witness = is_same_batch(job, set);
        for part in attempt.nodes.iter().filter(|part| did_work(part)) {
            let runs = set.failed_runs.iter_mut();
            for run in runs.filter(|run| run.start <= start_of(attempt)) {
                run.nodes.retain(|node| *node != part.node);
            }
            let known = set.nodes.iter_mut().find(|tally| tally.node == part.node);
            match known {
                // An attempt that started before the first failure says nothing about a fault that
                // came later.
                Some(tally) if tally.failures > 0 && start_of(attempt) >= tally.first_start => {
                    reset(tally, tally.quarantines == 0);
                }
                None if is_witness => drop(entry(set, &part.node)),
                _ => {}
            }
        }
    }

    /// Removes a node's tally from one set. Without failures, it would stand for a success.
    pub(crate) fn forget_unless_mixed(&mut self, key: u64, node: &str) {
        if let Some(set) = self.0.get_mut(&key) {
            set.nodes.retain(|tally| tally.node != node || tally.mixed);
        }
    }

    /// Forgets what was recorded of a node.
    pub(crate) fn forget_node(&mut self, node: &str) {
        let keys: Vec<u64> = self.0.keys().copied().collect();
        for key in keys {
            if let Some(set) = self.0.get_mut(&key) {
                set.nodes.retain(|tally| tally.node != node);
                for run in &mut set.failed_runs {
                    run.nodes.retain(|other| other != node);
                }
            }
        }
    }

    /// Removes the sets that have expired, and the oldest one if a new set would not fit.
    fn make_room(&mut self, key: u64, now: i64) {
        let expired = self.all().filter(|set| !is_recent(set, now));
        for key in expired.map(|set| set.key).collect::<Vec<u64>>() {
            self.0.remove(&key);
        }
        if self.0.len() >= MAX_SETS && !self.0.contains_key(&key) {
            let oldest = self.all().map(|set| (set.last_failure, set.key)).min();
            self.0.remove(&oldest.unwrap_or_default().1);
        }
    }
}

/// Ends a node's run of failures. `mixed`: no fault of the node explains them.
pub(crate) fn reset(tally: &mut NodeTally, mixed: bool) {
    *tally = NodeTally {
        node: std::mem::take(&mut tally.node),
        mixed: tally.mixed || mixed,
        ..NodeTally::default()
    };
}

/// Whether a job was submitted together with those of the set that failed.
pub(crate) fn is_same_batch(job: &Job, set: &SimilarJobs) -> bool {
    let created = job.creation_time.unwrap_or_default().seconds;
    created <= set.last_failure.saturating_add(SAME_BATCH_S)
}

/// Whether a task ran on this node of an attempt, and succeeded.
pub(crate) fn did_work(part: &AttemptNode) -> bool {
    (part.status.as_ref()).is_some_and(|status| status.exit_code == Some(0))
}

/// When an attempt was allocated, in seconds since 1970.
pub(crate) fn start_of(attempt: &Attempt) -> i64 {
    attempt.start_time.unwrap_or_default().seconds
}

/// Whether a quarantine or probation is over. One that starts in the future was stamped by a clock
/// that was ahead.
pub(crate) fn is_expired(quarantine: &NodeQuarantine, now: &Timestamp) -> bool {
    is_over(quarantine.start_time, quarantine.end_time, now)
}

/// The same for any period.
pub(crate) fn is_over(start: Option<Timestamp>, end: Option<Timestamp>, now: &Timestamp) -> bool {
    let start = start.unwrap_or_default().seconds;
    time::passed(&end.unwrap_or_default(), now) || start.saturating_sub(now.seconds) > CLOCK_ERROR_S
}

/// Similar jobs have the same key. It is stored, so this function must not change.
pub(crate) fn key_of(job: &Job) -> u64 {
    key_in(job, cluster_of(job))
}

/// The key that a job has if it starts in this cluster.
pub(crate) fn key_in(job: &Job, cluster: &str) -> u64 {
    let identity = [job.user.as_str(), experiment_of(&job.name), cluster];
    let mut hash = identity
        .iter()
        .fold(0, |hash, text| fnv(hash, text.bytes()));
    match (&job.array, &job.spec) {
        (Some(array), _) => hash = fnv(hash, array.uid.bytes()),
        (None, Some(spec)) if spec.slurm_settings.is_some() => {
            // The script is sealed, so only its path and the job's name tell programs apart.
            // Without a path nothing does.
            let scripts = spec.slurm_settings.as_ref().filter(|it| !it.allocation);
            let path = scripts.map(|it| &it.command).filter(|it| it.contains('/'));
            for text in [path.unwrap_or(&job.uid), &spec.display_name] {
                hash = fnv(hash, text.bytes());
            }
        }
        (None, Some(spec)) => {
            // A loop that submits a sweep varies arguments and numbers.
            for text in program(spec).into_iter().flatten() {
                let letters = up_to_script(text).bytes().filter(u8::is_ascii_alphabetic);
                hash = fnv(hash, letters);
            }
        }
        (None, None) => {}
    }
    hash
}

/// The fields that say what a job runs.
fn program(spec: &JobSpec) -> [Option<&String>; 12] {
    let container = spec.container_settings.as_ref();
    let registry = container.and_then(|it| it.image_source_registry.as_ref());
    [
        registry.map(|it| &it.image),
        spec.context
            .as_ref()
            .map(|context| &context.sha256)
            .or(spec.job_preparation.as_ref().map(|it| &it.command_line)),
        (spec.custom_toolkit_settings.as_ref()).map(|it| &it.command_line),
        (spec.custom_mpi_settings.as_ref()).map(|it| &it.command_line),
        (spec.torchrun_settings.as_ref()).map(|it| {
            if it.python_module.is_empty() {
                &it.python_script_file_path
            } else {
                &it.python_module
            }
        }),
        (spec.py_torch_settings.as_ref()).map(|it| &it.python_script_file_path),
        (spec.tensor_flow_settings.as_ref()).map(|it| &it.python_script_file_path),
        (spec.horovod_settings.as_ref()).map(|it| &it.python_script_file_path),
        (spec.chainer_settings.as_ref()).map(|it| &it.python_script_file_path),
        (spec.caffe_settings.as_ref()).map(|it| &it.python_script_file_path),
        (spec.caffe2_settings.as_ref()).map(|it| &it.python_script_file_path),
        (spec.cntk_settings.as_ref()).map(|it| &it.python_script_file_path),
    ]
}

/// A command line without the arguments of its script. All of it, if no script can be told.
fn up_to_script(command: &str) -> &str {
    let (mut end, mut previous) = (0, "");
    for piece in command.split_inclusive(char::is_whitespace) {
        let word = piece.trim().trim_matches(['\'', '"']);
        let is_path =
            end == 0 && word.contains('/') && !word.contains("/bin/") && !word.contains('=');
        end += piece.len();
        if is_path || previous == "-m" || SCRIPTS.iter().any(|it| word.ends_with(it)) {
            return command.get(..end).unwrap_or(command);
        }
        previous = word;
    }
    command
}

/// FNV-1a of one text, continuing from `hash`.
fn fnv(hash: u64, bytes: impl Iterator<Item = u8>) -> u64 {
    bytes.fold(hash ^ 0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

fn experiment_of(job: &str) -> &str {
    job.rsplit_once("/jobs/").map_or(job, |(parent, _)| parent)
}

fn is_recent(set: &SimilarJobs, now: i64) -> bool {
    now.abs_diff(set.last_failure) < REMEMBERED_S.unsigned_abs()
}

/// The tally of a node, which is added if there is room.
fn entry<'a>(set: &'a mut SimilarJobs, node: &str) -> Option<&'a mut NodeTally> {
    if set.nodes.len() < MAX_NODES && set.nodes.iter().all(|tally| tally.node != node) {
        set.nodes.push(NodeTally {
            node: node.to_owned(),
            ..NodeTally::default()
        });
    }
    set.nodes.iter_mut().find(|tally| tally.node == node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arguments_of_a_script_do_not_count() {
        for (command, program) in [
            ("python train.py --opt adam", "python train.py "),
            ("cd /x && bash 'run.sh' sgd", "cd /x && bash 'run.sh' "),
            (
                "/env/bin/python -m lab.train lion",
                "/env/bin/python -m lab.train ",
            ),
            ("./train sgd", "./train "),
            ("echo one; exit 1", "echo one; exit 1"),
        ] {
            assert_eq!(up_to_script(command), program);
        }
    }
}
