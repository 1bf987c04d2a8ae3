//! Applies the flags for dependencies, retries, limits and volumes to a job. Pure.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use prost_types::Duration;
use trainyard_proto::v1::{
    AzureBlobFileSystemReference, AzureFileShareReference, DependencyCondition,
    FileServerReference, JobConstraints, JobCredential, JobDependency, JobSpec, ResourceId,
    RetryCause,
};
use trainyard_shared::text::{duration, signals};

use super::applied::Applied;
use super::hardware::HardwareArgs;
use crate::args::limit::time_or_zero;
use crate::args::scope::reference_to_job;
use crate::input::placeholders::DEFAULT_ACCOUNT;

#[derive(Debug, Clone, Default, Args)]
pub(crate) struct OptionArgs {
    #[command(flatten)]
    hardware: HardwareArgs,
    /// Dependency: start only after this job, or all jobs of this array, have succeeded. Give a
    /// name in the same experiment, a number or a resource name. With `:end` any result counts, and
    /// with `:failure` the job (or at least one job of the array) must fail. With `:start` it only
    /// needs to have started. Can be repeated; adds to dependsOn in the job file
    #[arg(long, value_name = "JOB[:end|:failure|:start]", value_parser = dependency)]
    depends_on: Vec<JobDependency>,
    /// Give the job this display name, and start it only after all of your earlier jobs with that
    /// name have finished
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    singleton: Option<String>,
    /// If the job has to wait for GPUs, first run it briefly (by default ten minutes) to show early
    /// errors. It is then queued again, and its output directories start empty. Other files are not
    /// reset
    #[arg(long = "try")]
    trial: bool,
    /// What the job's own credential allows in its workspace [default: the value in the job file,
    /// or contributor]
    #[arg(long, value_enum, value_name = "ROLE")]
    credential: Option<Credential>,
    /// Maximum number of retries after a failure [default: the value in the job file, or 0]
    #[arg(long, value_name = "COUNT")]
    max_retries: Option<u32>,
    /// Kinds of failure to retry [default: all except wallclock]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "CAUSE")]
    retry_on: Vec<Cause>,
    /// Time limit (timeout) for each attempt, such as 1d, 1h30m or 1-12:00:00 [default: the value
    /// in the job file, the cluster's default, or 7 days]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    max_wall_clock_time: Option<Duration>,
    /// Grace period between the stop signal and killing the tasks, for example to save a
    /// checkpoint, such as 2m [default: the site's setting, 10 s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    stop_grace_time: Option<Duration>,
    /// Signal that asks the tasks to stop, such as SIGINT [default: SIGTERM]
    #[arg(long, value_name = "SIGNAL")]
    stop_signal: Option<String>,
    /// Send SIGUSR1 this long before the time limit expires, if the job handles that signal, such
    /// as 5m
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    warning_time: Option<Duration>,
    /// Signal to send at --warning-time instead of SIGUSR1
    #[arg(long, value_name = "SIGNAL", requires = "warning_time")]
    warning_signal: Option<String>,
    /// Stop an attempt whose ranks have all stood still for this long, such as 5m. With
    /// --max-retries the job then runs again [default: the cluster's setting]
    #[arg(long, value_name = "DURATION|none", value_parser = time_or_zero)]
    stall_timeout: Option<Duration>,
    /// File that the job touches whenever it makes progress. From then on, nothing else counts for
    /// --stall-timeout
    #[arg(long, value_name = "PATH", value_parser = NonEmptyStringValueParser::new())]
    progress_file: Option<String>,
    /// The same for lines of output that match this regular expression. With `.`, --stall-timeout
    /// is a plain time limit on silence
    #[arg(long, value_name = "REGEX", allow_hyphen_values = true, value_parser = NonEmptyStringValueParser::new())]
    progress_pattern: Option<String>,
    /// Stop an attempt when a loss that it prints stays NaN or infinite
    #[arg(long)]
    fail_on_nan: bool,
    /// File server to mount for the job
    #[arg(long, value_name = "FILESERVER")]
    nfs: Option<String>,
    /// Mount point, relative to $AZ_BATCHAI_JOB_MOUNT_ROOT
    #[arg(long, value_name = "PATH", default_value = "nfs", requires = "nfs")]
    nfs_mount_path: String,
    /// Mount the storage that the workspace binds to this file share name
    #[arg(long, value_name = "SHARE")]
    afs_name: Option<String>,
    /// Mount point, relative to $AZ_BATCHAI_JOB_MOUNT_ROOT
    #[arg(
        long,
        value_name = "PATH",
        default_value = "afs",
        requires = "afs_name"
    )]
    afs_mount_path: String,
    /// Mount the storage that the workspace binds to this blob container name
    #[arg(long, value_name = "CONTAINER")]
    bfs_name: Option<String>,
    /// Mount point, relative to $AZ_BATCHAI_JOB_MOUNT_ROOT
    #[arg(
        long,
        value_name = "PATH",
        default_value = "bfs",
        requires = "bfs_name"
    )]
    bfs_mount_path: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Credential {
    Contributor,
    Reader,
    None,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Cause {
    // A task ended with another status than 0. (Not doc comments: clap would print a line for each
    // value.)
    Exitcode,
    // The job preparation failed.
    Preparation,
    // A volume could not be mounted.
    Mount,
    // It could not be launched for another cause.
    Launch,
    // maxWallClockTime ran out.
    Wallclock,
    // The stall timeout expired.
    Stall,
    // The loss was not finite.
    Nan,
}

impl Cause {
    fn to_proto(self) -> RetryCause {
        match self {
            Self::Exitcode => RetryCause::Exitcode,
            Self::Preparation => RetryCause::Preparation,
            Self::Mount => RetryCause::Mount,
            Self::Launch => RetryCause::Launch,
            Self::Wallclock => RetryCause::Wallclock,
            Self::Stall => RetryCause::Stall,
            Self::Nan => RetryCause::Nan,
        }
    }
}

/// Parses `JOB`, `JOB:success`, `JOB:failure`, `JOB:start` or `JOB:end`.
pub(crate) fn dependency(text: &str) -> Result<JobDependency, String> {
    let (job, condition) = match text.split_once(':') {
        None => (text, DependencyCondition::Success),
        Some((job, "success")) => (job, DependencyCondition::Success),
        Some((job, "end")) => (job, DependencyCondition::End),
        Some((job, "failure")) => (job, DependencyCondition::Failure),
        Some((job, "start")) => (job, DependencyCondition::Start),
        Some((_, other)) => {
            return Err(format!(
                "{other:?} is not a valid condition; use JOB (must succeed), JOB:failure (must fail), JOB:start (must start) or JOB:end (any result)"
            ));
        }
    };
    if job.is_empty() {
        return Err("expected JOB or JOB:end".to_owned());
    }
    Ok(JobDependency {
        job: Some(ResourceId {
            id: reference_to_job(job),
        }),
        condition: condition.into(),
        array: false,
    })
}

impl OptionArgs {
    /// Applies the flags to the job. Returns the fields that they set, each with its flag.
    pub(crate) fn add_to(&self, spec: &mut JobSpec, account: Option<&str>, applied: &mut Applied) {
        for dependency in &self.depends_on {
            applied.flag(
                format!("dependsOn[{}]", spec.depends_on.len()),
                format!("--depends-on {}", id(dependency.job.as_ref())),
            );
            spec.depends_on.push(dependency.clone());
        }
        if let Some(name) = &self.singleton {
            (spec.display_name, spec.singleton) = (name.clone(), true);
            applied.flag("displayName", "--singleton");
        }
        if let Some(credential) = self.credential {
            spec.set_credential(match credential {
                Credential::Contributor => JobCredential::Contributor,
                Credential::Reader => JobCredential::Reader,
                Credential::None => JobCredential::None,
            });
        }
        self.hardware.add_to(spec, applied);
        self.constrain(spec, applied);
        self.mount(spec, account, applied);
    }

    fn constrain(&self, spec: &mut JobSpec, applied: &mut Applied) {
        let mut limits = spec.constraints.clone().unwrap_or_default();
        let mut flag = |key: &str, flag: &str, value: &str| {
            let typed = format!("--{flag} {value}").trim_end().to_owned();
            applied.flag(format!("constraints.{key}"), typed);
        };
        let signal_name = |typed: &str| signals::standard_name(typed).unwrap_or(typed).to_owned();
        if let Some(retries) = self.max_retries {
            limits.max_retry_count = retries;
            flag("maxRetryCount", "max-retries", &retries.to_string());
        }
        if !self.retry_on.is_empty() {
            let causes = self.retry_on.iter().map(|cause| cause.to_proto().into());
            limits.retry_on = causes.collect();
            flag("retryOn", "retry-on", "");
        }
        if let Some(time) = self.max_wall_clock_time {
            limits.max_wall_clock_time = Some(time);
            flag(
                "maxWallClockTime",
                "max-wall-clock-time",
                &duration::exact(&time),
            );
        }
        if let Some(time) = self.stall_timeout {
            limits.stall_timeout = Some(time);
            flag("stallTimeout", "stall-timeout", &duration::exact(&time));
        }
        if let Some(path) = &self.progress_file {
            limits.progress_file.clone_from(path);
            flag("progressFile", "progress-file", path);
        }
        if let Some(pattern) = &self.progress_pattern {
            limits.progress_pattern.clone_from(pattern);
            flag("progressPattern", "progress-pattern", pattern);
        }
        limits.fail_on_nan |= self.fail_on_nan;
        if self.trial {
            limits.trial = true;
            flag("trial", "try", "");
        }
        if let Some(time) = self.stop_grace_time {
            limits.stop_grace_time = Some(time);
            flag("stopGraceTime", "stop-grace-time", &duration::exact(&time));
        }
        if let Some(signal) = &self.stop_signal {
            limits.stop_signal = signal_name(signal);
            flag("stopSignal", "stop-signal", signal);
        }
        if let Some(time) = self.warning_time {
            limits.warning_time = Some(time);
            flag("warningTime", "warning-time", &duration::exact(&time));
        }
        if let Some(signal) = &self.warning_signal {
            limits.warning_signal = signal_name(signal);
            flag("warningSignal", "warning-signal", signal);
        }
        if spec.constraints.is_some() || *limits != JobConstraints::default() {
            spec.constraints = Some(limits);
        }
    }

    fn mount(&self, spec: &mut JobSpec, account: Option<&str>, applied: &mut Applied) {
        let volumes = &mut spec.mount_volumes;
        if let Some(server) = &self.nfs {
            let servers = &mut volumes.get_or_insert_default().file_servers;
            applied.flag(
                format!("mountVolumes.fileServers[{}]", servers.len()),
                format!("--nfs {server} --nfs-mount-path {}", self.nfs_mount_path),
            );
            servers.push(FileServerReference {
                file_server: Some(ResourceId { id: server.clone() }),
                relative_mount_path: self.nfs_mount_path.clone(),
                ..FileServerReference::default()
            });
        }
        if let (Some(share), path) = (&self.afs_name, &self.afs_mount_path) {
            let account = account.unwrap_or(DEFAULT_ACCOUNT);
            let shares = &mut volumes.get_or_insert_default().azure_file_shares;
            applied.flag(
                format!("mountVolumes.azureFileShares[{}]", shares.len()),
                format!("--afs-name {share} --afs-mount-path {path}"),
            );
            shares.push(AzureFileShareReference {
                azure_file_url: format!("https://{account}.file.core.windows.net/{share}"),
                relative_mount_path: path.clone(),
                ..AzureFileShareReference::default()
            });
        }
        if let (Some(container), path) = (&self.bfs_name, &self.bfs_mount_path) {
            let containers = &mut volumes.get_or_insert_default().azure_blob_file_systems;
            applied.flag(
                format!("mountVolumes.azureBlobFileSystems[{}]", containers.len()),
                format!("--bfs-name {container} --bfs-mount-path {path}"),
            );
            containers.push(AzureBlobFileSystemReference {
                account_name: account.unwrap_or_default().to_owned(),
                container_name: container.clone(),
                relative_mount_path: path.clone(),
                ..AzureBlobFileSystemReference::default()
            });
        }
    }
}

fn id(resource: Option<&ResourceId>) -> &str {
    resource.map_or("", |resource| resource.id.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_name_their_condition() {
        assert_eq!(
            dependency("prep").unwrap().condition(),
            DependencyCondition::Success
        );
        let any = dependency("workspaces/w/experiments/e/jobs/j:end").unwrap();
        assert_eq!(any.condition(), DependencyCondition::End);
        assert_eq!(id(any.job.as_ref()), "workspaces/w/experiments/e/jobs/j");
        let shown = dependency("w/e/prep").unwrap();
        assert_eq!(
            id(shown.job.as_ref()),
            "workspaces/w/experiments/e/jobs/prep"
        );
        assert!(dependency("prep:soon").unwrap_err().contains("JOB:end"));
        assert!(dependency(":end").is_err());
    }

    #[test]
    fn flags_add_to_the_file_and_name_themselves() {
        let args = OptionArgs {
            depends_on: vec![dependency("b").unwrap()],
            max_retries: Some(2),
            retry_on: vec![Cause::Mount],
            max_wall_clock_time: Some(duration::parse("1.00:00:00").unwrap()),
            nfs: Some("nfs1".into()),
            nfs_mount_path: "data".into(),
            ..OptionArgs::default()
        };
        let mut spec = JobSpec {
            depends_on: vec![dependency("a").unwrap()],
            ..JobSpec::default()
        };
        let mut applied = Applied::default();
        args.add_to(&mut spec, None, &mut applied);
        let given = applied.given;
        assert_eq!(spec.depends_on.len(), 2);
        let constraints = spec.constraints.unwrap();
        assert_eq!(constraints.max_retry_count, 2);
        assert_eq!(constraints.max_wall_clock_time.unwrap().seconds, 86_400);
        let volumes = spec.mount_volumes.unwrap();
        assert_eq!(volumes.file_servers[0].relative_mount_path, "data");
        assert!(given.contains(&("dependsOn[1]".into(), "--depends-on b".into())));
        assert!(given.contains(&(
            "mountVolumes.fileServers[0]".into(),
            "--nfs nfs1 --nfs-mount-path data".into()
        )));
    }
}
