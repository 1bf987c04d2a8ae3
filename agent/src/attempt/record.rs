//! The on-disk record from which a restarted agent resumes an attempt: `assignment.pb` and
//! `attempt.json` in its state directory.
//!
//! The attempt's runner writes the record, and a starting agent reads it. It survives a crash of
//! the agent but not a power cut. A power cut also kills the tasks, so nothing is fsynced. The
//! record never contains secret values.

use std::collections::BTreeMap;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use prost::Message;
use prost_types::Timestamp;
use serde::{Deserialize, Serialize};
use trainyard_proto::v1::{
    Assignment, AttemptNodePhase, AttemptNodeStatus, ImageVersion, PrintedMetric, Subtasks,
    TaskTotals,
};
use trainyard_runtime::private_dir;
use trainyard_shared::job::log_metrics::last_value;
use trainyard_shared::job::{encrypted_variables, remote_storage};

use crate::isolation::PrivateDirs;
use crate::isolation::container::Container;
use crate::isolation::paths::UserPath;
use crate::layout::{AttemptKey, Dirs, attempt_of};
use crate::node::disk::space::Amount;
use crate::node::inventory::filter::JobGpus;
use crate::observed::Directory;
use crate::observed::problem::Problem;
use crate::os::file::{open_private, replace};
use crate::os::numa::Binding;
use crate::os::removal::remove_tree;
use crate::os::user::TaskUser;
use crate::storage::workdir::KeptFiles;

const ASSIGNMENT: &str = "assignment.pb";
const PROGRESS: &str = "attempt.json";
/// Bytes that one call writes as a whole, also for a process that is killed meanwhile: those of one
/// page.
const WHOLE: usize = 4096;

/// The state of an attempt, including what is not reported to the scheduler.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Progress {
    /// The boot in which the attempt started. Its mounts and tasks do not survive a reboot.
    pub boot_id: String,
    /// Old data: an agent from before release 0.2.0 started the attempt. This agent reports its
    /// result and cleans up, but launches nothing in it. [`read`] sets this field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
    /// The required mounts were there and the prolog succeeded, or the node has neither.
    #[serde(default)]
    pub admitted: bool,
    /// The job preparation ended with 0, or there is none.
    pub prepared: bool,
    /// Tasks may have been started.
    pub launched: bool,
    /// The execution log was copied to the share at least once.
    pub log_on_share: bool,
    /// Files of the stdouterr directory to which nothing more will be written.
    pub closed_files: Vec<String>,
    /// The first reason why a task's output did not reach its file or the share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incomplete_output: Option<String>,
    /// The files of which an object store has two versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflicts: Option<String>,
    /// Why a program got an error from an object store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_error: Option<String>,
    /// For the mount points of object stores, how many conflicts are those of earlier jobs, and how
    /// many notes need no further line in the log.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub known_of_buckets: BTreeMap<PathBuf, (usize, usize)>,
    /// The output directories, for serving their files. Those on volumes are reachable while these
    /// are mounted.
    pub directories: Vec<Directory>,
    /// The container that the tasks run in, once it runs.
    pub container: Option<Container>,
    /// The working directory of that container's image, for a Slurm job.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub container_directory: String,
    /// The entry point of that image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub container_entrypoint: Vec<String>,
    /// Whose `mpirun` the job has, once it was asked.
    pub mpi: Option<String>,
    /// The `PATH` of the account's login shell, once it was asked.
    pub login_path: Option<String>,
    /// What is kept of its working directory.
    #[serde(default)]
    pub left: Option<KeptFiles>,
    /// When the job preparation finished, in Unix milliseconds: files that are older are not
    /// results.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prepared_ms: Option<u64>,
    /// Whether the scratch directory has files of an earlier attempt or job, which are results
    /// however old they are.
    #[serde(default)]
    pub has_earlier_files: bool,
    /// The directories of the host that the links in `$TRAINYARD_INPUTS` lead into.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub input_directories: Vec<UserPath>,
    /// The start time, by [`crate::os::clock::boottime_ns`]; `None`: old data.
    #[serde(default)]
    pub begun_ns: Option<u64>,
    /// When its time limit starts, if that is later than `begun_ns`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit_start_ns: Option<u64>,
    /// Always true. Only release 0.2.0 reads it, after a downgrade.
    #[serde(default)]
    pub adjustable: bool,
    /// Whether the job has secrets, whose values the record does not keep.
    #[serde(default)]
    pub has_secrets: bool,
    /// The start times of its steps; `None`: the attempt is not traced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub times: Option<Times>,
    /// Its GPU device filter; `None`: the node had none when the attempt started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gpus: Option<JobGpus>,
    /// How it reaches MIG instances and AMD GPUs.
    #[serde(default)]
    pub gpu_access: crate::node::inventory::access::GpuAccess,
    /// The NUMA nodes that its processes are bound to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub binding: Option<Binding>,
    /// The directory of its cgroup v2 group; `None`: the host has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cgroup_base: Option<PathBuf>,
    /// The user of its tasks and files; `None`: there is no such user.
    #[serde(default)]
    pub user: Option<TaskUser>,
    /// The directories that it does not share with other jobs.
    #[serde(default)]
    pub private: PrivateDirs,
    /// Free space of the node's disk when the attempt started.
    #[serde(default)]
    pub free: Option<Amount>,
    /// The status that is reported to the scheduler.
    pub status: Status,
}

/// [`AttemptNodeStatus`] in a readable form for the disk.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// `ATTEMPT_NODE_PHASE_...`.
    pub phase: String,
    /// See the protocol.
    pub exit_code: Option<i32>,
    /// See the protocol.
    #[serde(default)]
    pub exit_signal: i32,
    /// See the protocol.
    pub errors: Vec<Problem>,
    /// See the protocol.
    pub files: Vec<String>,
    /// See the protocol.
    pub rendezvous_port: u32,
    /// See the protocol.
    #[serde(default)]
    pub set_port: u32,
    /// See the protocol.
    #[serde(default)]
    pub is_listening: bool,
    /// See the protocol.
    #[serde(default)]
    pub has_reset_output: bool,
    /// Seconds since 1970 and nanoseconds.
    pub failure_time: Option<(i64, i32)>,
    /// See the protocol.
    #[serde(default)]
    pub peak_memory_bytes: u64,
    /// See the protocol.
    #[serde(default)]
    pub oom_kills: u32,
    /// Printed metrics: name; last, lowest and highest value, which are texts since numbers with a
    /// point are not equal to themselves.
    #[serde(default)]
    pub metrics: Vec<(String, [String; 3])>,
    /// See the protocol.
    #[serde(default)]
    pub run_time: Option<Duration>,
    /// See the protocol.
    #[serde(default)]
    pub preparation_seconds: u32,
    /// The encoded `AttemptNodeUsage` in hexadecimal digits, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub usage: String,
    /// Each encoded `Step` in hexadecimal digits, once the attempt has ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<String>,
    /// See the protocol. Encoded in hexadecimal digits.
    #[serde(default, with = "encoded")]
    pub subtasks: Subtasks,
    /// See the protocol. Encoded in hexadecimal digits.
    #[serde(default, with = "encoded")]
    pub task_totals: TaskTotals,
    /// See the protocol.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub account: String,
    /// See the protocol.
    #[serde(default)]
    pub has_write_cache: bool,
    /// See the protocol. Encoded in hexadecimal digits.
    #[serde(default, with = "encoded")]
    pub image: ImageVersion,
    /// See the protocol. Each is encoded in hexadecimal digits.
    #[serde(default, with = "each_encoded", skip_serializing_if = "Vec::is_empty")]
    pub step_images: Vec<ImageVersion>,
    /// See the protocol.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_files: Vec<String>,
}

/// Stores a message as a text.
mod encoded {
    use prost::Message;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(value: &impl Message, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&hex::encode(value.encode_to_vec()))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>, M: Message + Default>(
        from: D,
    ) -> Result<M, D::Error> {
        let bytes = hex::decode(String::deserialize(from)?).unwrap_or_default();
        Ok(M::decode(bytes.as_slice()).unwrap_or_default())
    }
}

/// Stores messages as a list of texts.
mod each_encoded {
    use prost::Message;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(
        values: &[impl Message],
        to: S,
    ) -> Result<S::Ok, S::Error> {
        to.collect_seq(values.iter().map(|it| hex::encode(it.encode_to_vec())))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>, M: Message + Default>(
        from: D,
    ) -> Result<Vec<M>, D::Error> {
        let decode = |text: &String| M::decode(hex::decode(text).ok()?.as_slice()).ok();
        Ok(Vec::deserialize(from)?.iter().filter_map(decode).collect())
    }
}

impl Status {
    /// The metrics that its tasks have printed.
    #[must_use]
    pub fn metrics(&self) -> Vec<PrintedMetric> {
        let number = |text: &String| text.parse::<f64>().unwrap_or_default();
        let metrics = self.metrics.iter().map(|(name, values)| {
            let [last, lowest, highest] = values.each_ref().map(number);
            PrintedMetric {
                name: name.clone(),
                last: if last.is_nan() { f64::INFINITY } else { last },
                last_is_nan: last.is_nan(),
                lowest,
                highest,
            }
        });
        metrics.collect()
    }

    pub(super) fn set_steps(&mut self, steps: &[trainyard_proto::v1::Step]) {
        self.steps = encode_steps(steps);
    }

    /// Takes note of them.
    pub fn set_metrics(&mut self, metrics: &[PrintedMetric]) {
        self.metrics = as_texts(metrics);
    }

    /// To the protocol's form. A phase that this version does not know counts as preparing.
    #[must_use]
    pub fn to_proto(&self) -> AttemptNodeStatus {
        let phase =
            AttemptNodePhase::from_str_name(&self.phase).unwrap_or(AttemptNodePhase::Preparing);
        AttemptNodeStatus {
            phase: phase.into(),
            exit_code: self.exit_code,
            exit_signal: self.exit_signal,
            has_write_cache: self.has_write_cache,
            errors: self.errors.iter().map(Into::into).collect(),
            files: self.files.clone(),
            rendezvous_port: self.rendezvous_port,
            set_port: self.set_port,
            is_listening: self.is_listening,
            has_reset_output: self.has_reset_output,
            failure_time: self
                .failure_time
                .map(|(seconds, nanos)| Timestamp { seconds, nanos }),
            peak_memory_bytes: self.peak_memory_bytes,
            oom_kills: self.oom_kills,
            preparation_seconds: self.preparation_seconds,
            idle_gpu_count: 0,
            metrics: self.metrics(),
            run_time: self.run_time.and_then(|time| time.try_into().ok()),
            usage: hex::decode(&self.usage)
                .ok()
                .filter(|bytes| !bytes.is_empty())
                .and_then(|bytes| prost::Message::decode(bytes.as_slice()).ok()),
            steps: (self.steps.iter())
                .filter_map(|step| Message::decode(hex::decode(step).ok()?.as_slice()).ok())
                .collect(),
            subtasks: (self.subtasks != Subtasks::default())
                .then(|| Box::new(self.subtasks.clone())),
            task_totals: (self.task_totals != TaskTotals::default())
                .then(|| Box::new(self.task_totals)),
            account: self.account.clone(),
            step_images: self.step_images.clone(),
            image: (!self.image.name.is_empty()).then(|| Box::new(self.image.clone())),
            missing_files: self.missing_files.clone(),
            standby: false,
            // Not stored: the runner measures it again after a restart.
            time_limit_reached: None,
            time_limit_seconds: None,
            gpus_idle_seconds: 0,
        }
    }
}

/// The form of [`Status::usage`].
pub(super) fn encode_usage(usage: &trainyard_proto::v1::AttemptNodeUsage) -> String {
    hex::encode(prost::Message::encode_to_vec(usage))
}

fn encode_steps(steps: &[trainyard_proto::v1::Step]) -> Vec<String> {
    let steps = steps.iter().map(Message::encode_to_vec);
    steps.map(|bytes| hex::encode(&bytes)).collect()
}

fn as_texts(metrics: &[PrintedMetric]) -> Vec<(String, [String; 3])> {
    let text = |it: &PrintedMetric| {
        let values = [last_value(it), it.lowest, it.highest];
        (it.name.clone(), values.map(|value| value.to_string()))
    };
    metrics.iter().map(text).collect()
}

/// An attempt as found on the disk.
#[derive(Debug, Clone)]
pub struct Found {
    /// Its state directory.
    pub dir: PathBuf,
    /// What it was assigned, without secrets.
    pub assignment: Assignment,
    /// How far it was.
    pub progress: Progress,
}

impl Found {
    /// Whether nothing but logs is left of it.
    #[must_use]
    pub fn is_cleaned(&self) -> bool {
        self.progress.status.phase == AttemptNodePhase::Cleaned.as_str_name()
    }
}

/// Creates the state directory and stores the assignment. Replaces the record of an earlier part in
/// the same attempt, from which the node was lost.
///
/// # Errors
/// When the agent's own disk refuses, or the directory is not the agent's.
pub fn begin(dir: &Path, assignment: &Assignment) -> io::Result<()> {
    if is_record(dir) {
        remove_tree(dir)?;
    } else if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
        let message = format!(
            "{} contains files that do not belong to the agent; move them elsewhere",
            dir.display()
        );
        return Err(io::Error::other(message));
    }
    private_dir::create(dir)?;
    let mut stored = assignment.clone();
    stored.registry_logins.clear();
    for volumes in [&mut stored.cluster_volumes, &mut stored.job_volumes] {
        remote_storage::in_volumes(volumes).for_each(|remote| remote.credentials = None);
    }
    if let Some(spec) = &mut stored.spec {
        spec.secrets.clear();
        encrypted_variables::take(&mut spec.environment_variables);
        spec.caller_environment.clear();
        if let Some(slurm) = &mut spec.slurm_settings {
            slurm.script.clear();
            slurm.environment.clear();
        }
        let container = spec.container_settings.as_mut();
        if let Some(registry) = container.and_then(|it| it.image_source_registry.as_mut()) {
            registry.credentials = None;
        }
    }
    replace(&dir.join(ASSIGNMENT), &stored.encode_to_vec())
}

/// Stores how far an attempt is. A short record is written over the last one, with spaces where
/// that was longer: an attempt is stored several times within milliseconds, and each new file would
/// be work for the disk's journal.
///
/// # Errors
/// When the agent's own disk refuses.
pub fn store(dir: &Path, progress: &Progress) -> io::Result<()> {
    let path = dir.join(PROGRESS);
    let mut record = serde_json::to_vec(progress)?;
    let file = open_private(&path)?;
    let before = usize::try_from(file.metadata()?.len()).unwrap_or(usize::MAX);
    let length = record.len().max(before);
    if length > WHOLE {
        return replace(&path, &record);
    }
    record.resize(length, b' ');
    file.write_all_at(&record, 0)
}

/// Whether the agent created this directory for an attempt, however little a power cut left: its
/// name identifies the attempt, and the assignment is written first.
#[must_use]
pub fn is_record(dir: &Path) -> bool {
    let name = dir.file_name().and_then(|name| name.to_str());
    let begun = [ASSIGNMENT.to_owned(), format!("{ASSIGNMENT}.new")];
    name.and_then(attempt_of).is_some()
        && !dir.is_symlink()
        && begun.iter().any(|file| dir.join(file).is_file())
}

/// Reads one attempt.
///
/// # Errors
/// When a file is missing or damaged, as a power cut can leave it.
pub fn read(dir: &Path) -> io::Result<Found> {
    let assignment = Assignment::decode(fs::read(dir.join(ASSIGNMENT))?.as_slice())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    let fields: serde_json::Value = serde_json::from_slice(&fs::read(dir.join(PROGRESS))?)?;
    let mut progress = Progress::deserialize(&fields)?;
    // Release 0.2.0 introduced both fields. It adds the first to a record that it adopts, but
    // leaves the second false.
    progress.is_outdated |= fields.get("has_earlier_files").is_none()
        || progress.private.mounts && !progress.private.named_mounts;
    Ok(Found {
        dir: dir.to_owned(),
        assignment,
        progress,
    })
}

/// The records found on disk.
#[derive(Debug, Default)]
pub struct Scan {
    /// The attempts, oldest first.
    pub found: Vec<Found>,
    /// Directories of attempts whose record is damaged, and how.
    pub unreadable: Vec<(PathBuf, io::Error)>,
    /// What the agent did not make.
    pub foreign: Vec<PathBuf>,
}

/// Reads every attempt on the node. What cannot be read, and what is no attempt, comes back by its
/// path.
///
/// # Errors
/// When the directory of attempts itself cannot be read. A missing one holds nothing.
pub fn scan(dirs: &Dirs) -> io::Result<Scan> {
    let mut scan = Scan::default();
    let attempts = match fs::read_dir(dirs.attempts()) {
        Ok(attempts) => attempts,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(scan),
        Err(error) => return Err(error),
    };
    for attempt in attempts {
        let dir = attempt?.path();
        if !is_record(&dir) {
            scan.foreign.push(dir);
            continue;
        }
        match read(&dir) {
            Ok(attempt) => {
                let key = AttemptKey::of(&attempt.assignment);
                if dirs.state_dir(&key.uid, key.attempt) == dir {
                    scan.found.push(attempt);
                } else {
                    // A copy, whose tasks are those of the original.
                    scan.foreign.push(dir);
                }
            }
            Err(error) => scan.unreadable.push((dir, error)),
        }
    }
    scan.found.sort_by_key(|attempt| attempt.assignment.epoch);
    Ok(scan)
}

/// What a node does for an attempt, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Mounts volumes and makes directories.
    Mount,
    /// Fetches the image and starts the container.
    Container,
    /// Runs the job preparation.
    Prepare,
    /// Waits until all nodes are prepared.
    Barrier,
    /// Runs the tasks.
    Run,
    /// Ends what runs, unmounts and removes.
    CleanUp,
}

/// When the steps of an attempt started, in nanoseconds since 1970.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Times {
    pub(crate) begun: u64,
    /// The latest step that has started.
    pub(crate) step: Step,
    /// `None`: it is over.
    pub(crate) since: Option<u64>,
}

#[cfg(test)]
mod tests;
