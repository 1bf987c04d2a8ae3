//! Validates job specifications.

use prost_types::Duration;
use trainyard_proto::v1::{
    ContainerSettings, DependencyCondition, EnvironmentVariable,
    EnvironmentVariableWithSecretValue, ImageSourceRegistry, JobConstraints, JobCredential,
    JobSpec, ParameterSweep, ResourceId, RetryCause, SchedulingPriority, SignalAudience,
};

use super::checks::Checker;
use super::hardware::cluster_id;
use super::submission::NO_IMAGE_FILES;
use super::{mounts, shapes, slurm, submission, toolkits};
use crate::job::variables::check as check_lengths;
use crate::limits::{MAX_COMMAND_BYTES, MAX_NODES, MAX_PATH_BYTES, UNLIMITED_TIME_S};
use crate::names::{ExperimentName, JobName, WorkspaceName};
use crate::text::signals;
use crate::violation::FieldViolation;

/// The directory ID under which a job's stdout and stderr files are requested.
const RESERVED_DIRECTORY: &str = "stdouterr";

/// What to do about a secret without a value.
fn unknown_value(flag: &str) -> String {
    format!(
        "required; {flag}write it here (the schedulers never return secret values, so a job copied from them has none)"
    )
}
/// The error for a reference to a key vault.
const NO_VAULT: &str =
    "Trainyard has no key vault; provide the secret itself, which is stored encrypted";
/// The default time limit.
const DEFAULT_WALL_CLOCK_S: i64 = 7 * 86_400;
/// Most retries of a job.
const MAX_RETRIES: u32 = 1_000;
/// Most jobs that a job can wait for.
const MAX_DEPENDENCIES: usize = 1_000;

/// Returns all violations of a job. Whether its cluster and bindings exist is not checked here.
#[must_use]
pub fn job(spec: &JobSpec) -> Vec<FieldViolation> {
    let mut found = sealed_job(spec);
    let mut c = Checker::new();
    secret_values(&mut c, &spec.secrets, "pass it with `--secret`, or ");
    let registry = spec.container_settings.as_ref();
    let registry = registry.and_then(|settings| settings.image_source_registry.as_ref());
    // A sweep's jobs are checked once their parameters are filled in.
    let start = registry.and_then(|registry| registry.image.strip_prefix('$'));
    if start.is_some_and(|rest| {
        rest.trim_start_matches('{')
            .starts_with(crate::job::sweep::PREFIX)
    }) {
        found.retain(|violation| violation.message != NO_IMAGE_FILES);
    }
    if let Some(credentials) = registry.and_then(|registry| registry.credentials.as_ref())
        && credentials.password_secret_reference.is_none()
        && credentials.password.is_empty()
    {
        c.wrong(
            "containerSettings.imageSourceRegistry.credentials.password",
            unknown_value("pass it with `--registry-password-file`, or "),
        );
    }
    growth(&mut c, &spec.environment_variables, &spec.secrets);
    submission::check(&mut c, spec);
    shapes::check(&mut c, spec);
    super::storage::check(&mut c, spec);
    for violation in c.finish() {
        if !found.iter().any(|known| known.field == violation.field) {
            found.push(violation);
        }
    }
    found
}

/// Rejects variables that would be too large to start a program once the agent has expanded them.
/// Must not run on log replay, because older entries were not checked for this.
pub(super) fn growth(
    c: &mut Checker,
    plain: &[EnvironmentVariable],
    secrets: &[EnvironmentVariableWithSecretValue],
) {
    let hidden: Vec<String> = secrets
        .iter()
        .map(|it| it.value.replace('$', "\\$"))
        .collect();
    let hidden = secrets.iter().zip(&hidden);
    let all = plain
        .iter()
        .map(|it| (it.name.as_str(), it.value.as_str()))
        .chain(hidden.map(|(it, value)| (it.name.as_str(), value.as_str())));
    if let Err(error) = check_lengths(all, |_| 0) {
        let field = match error.index.checked_sub(plain.len()) {
            None => format!("environmentVariables[{}].value", error.index),
            Some(index) => format!("secrets[{index}].value"),
        };
        c.wrong(&field, error.to_string());
    }
}

/// As [`job`], for one whose secrets are sealed: their values are blank. Arrays in the log are
/// checked with it on replay, so it must never become stricter; new rules go into `submission`.
#[must_use]
pub fn sealed_job(spec: &JobSpec) -> Vec<FieldViolation> {
    let mut c = Checker::new();
    c.size(slurm::stored_bytes(spec));
    if spec.cluster.is_some() || spec.clusters.is_empty() {
        cluster(&mut c, spec.cluster.as_ref());
    }
    super::hardware::check(&mut c, spec);
    if spec.node_count == 0 {
        c.wrong(
            "nodeCount",
            "required; write the number of nodes that the job needs, at least 1",
        );
    } else if spec.node_count > MAX_NODES {
        c.wrong(
            "nodeCount",
            format!("at most {MAX_NODES} nodes are allowed"),
        );
    }
    toolkits::check(&mut c, spec);
    if let Some(preparation) = &spec.job_preparation {
        c.within("jobPreparation", |c| {
            c.command("commandLine", &preparation.command_line)
        });
    }
    let has_logs = spec.slurm_settings.is_some() || !spec.output_storage.is_empty();
    if !has_logs || !spec.std_out_err_path_prefix.is_empty() {
        c.rooted_path("stdOutErrPathPrefix", &spec.std_out_err_path_prefix);
    }
    if let Some(volumes) = &spec.mount_volumes {
        c.within("mountVolumes", |c| mounts::check(c, volumes));
    }
    if let Some(container) = &spec.container_settings {
        c.within("containerSettings", |c| container_settings(c, container));
    }
    directories(&mut c, spec);
    variables(&mut c, &spec.environment_variables);
    secrets(&mut c, &spec.secrets);
    if !spec.working_directory.is_empty() {
        c.rooted_path("workingDirectory", &spec.working_directory);
    }
    priority(&mut c, spec);
    if JobCredential::try_from(spec.credential).is_err() {
        let text = "unknown value; write contributor, reader or none";
        c.wrong("credential", text);
    }
    limits(&mut c, spec);
    dependencies(&mut c, spec);
    c.finish()
}

/// Validates an update of a queued job, without checking it against its cluster.
#[must_use]
pub fn job_changes(spec: &JobSpec) -> Vec<FieldViolation> {
    let mut c = Checker::new();
    super::hardware::clusters(&mut c, spec);
    priority(&mut c, spec);
    limits(&mut c, spec);
    slurm::labels(&mut c, spec);
    c.finish()
}

fn priority(c: &mut Checker, spec: &JobSpec) {
    if SchedulingPriority::try_from(spec.scheduling_priority).is_err() {
        c.wrong(
            "schedulingPriority",
            "unknown value; write low, normal or high",
        );
    }
}

fn cluster(c: &mut Checker, cluster: Option<&ResourceId>) {
    let Some(ResourceId { id }) = cluster else {
        c.wrong(
            "cluster",
            "required; select the cluster with `-c`, or write cluster.id",
        );
        return;
    };
    cluster_id(c, "cluster.id", id);
}

/// Everything that is wrong with a sweep, with fields relative to it.
#[must_use]
pub fn sweep(sweep: &ParameterSweep) -> Vec<FieldViolation> {
    crate::job::sweep::size(sweep).err().unwrap_or_default()
}

fn container_settings(c: &mut Checker, settings: &ContainerSettings) {
    match &settings.image_source_registry {
        None => c.wrong(
            "imageSourceRegistry",
            "required; write the image as imageSourceRegistry.image",
        ),
        Some(registry) => c.within("imageSourceRegistry", |c| {
            c.required(
                "image",
                &registry.image,
                "the name of an image, as REGISTRY/NAME:TAG",
            );
            if !registry.image.is_empty() && !is_image_name(&registry.image) {
                c.wrong("image", NO_IMAGE_FILES);
            }
            server_url(c, registry);
            if let Some(credentials) = &registry.credentials {
                c.within("credentials", |c| {
                    c.required(
                        "username",
                        &credentials.username,
                        "the user name for the registry",
                    );
                    c.plain("password", &credentials.password, MAX_PATH_BYTES);
                    if credentials.password_secret_reference.is_some() {
                        c.wrong("passwordSecretReference", NO_VAULT);
                    }
                });
            }
        }),
    }
    if !settings.shm_size.is_empty() && !crate::text::size::is_storable(&settings.shm_size) {
        c.wrong("shmSize", "write a size such as 512m or 16gb");
    }
}

/// Whether the text can only be an image name. Container runtimes also accept options and paths in
/// its place, and read them as root.
fn is_image_name(image: &str) -> bool {
    image.starts_with(|first: char| first.is_ascii_alphanumeric())
        && image.chars().all(|c| c.is_ascii_graphic())
        && !image.contains(":/")
}

/// The registry is part of the image's name, which the workspace binds; another one would be
/// ignored.
fn server_url(c: &mut Checker, registry: &ImageSourceRegistry) {
    const DEFAULT: [&str; 4] = [
        "docker.io",
        "index.docker.io",
        "registry-1.docker.io",
        "registry.hub.docker.com",
    ];
    if registry.server_url.is_empty() || !c.plain("serverUrl", &registry.server_url, MAX_PATH_BYTES)
    {
        return;
    }
    let url = registry.server_url.to_ascii_lowercase();
    let rest = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
    let host = rest.split('/').next().unwrap_or_default();
    let begins = registry
        .image
        .to_ascii_lowercase()
        .strip_prefix(host)
        .is_some_and(|rest| rest.starts_with('/'));
    if host.is_empty() || !(begins || DEFAULT.contains(&host)) {
        c.wrong(
            "serverUrl",
            "the image must begin with the registry's host, as in REGISTRY/IMAGE; change the image, or remove serverUrl",
        );
    }
}

fn directories(c: &mut Checker, spec: &JobSpec) {
    c.each(
        "inputDirectories",
        &spec.input_directories,
        |c, directory| {
            directory_id(c, &directory.id);
            c.rooted_path("path", &directory.path);
            mount_path(c, "mountPath", &directory.mount_path);
        },
    );
    c.unique("inputDirectories", "id", &spec.input_directories, |it| {
        &it.id
    });
    c.each(
        "outputDirectories",
        &spec.output_directories,
        |c, directory| {
            directory_id(c, &directory.id);
            if directory.id.eq_ignore_ascii_case(RESERVED_DIRECTORY) {
                c.wrong(
                    "id",
                    format!(
                        "{RESERVED_DIRECTORY:?} is reserved for stdOutErrPathPrefix; choose another ID"
                    ),
                );
            }
            c.rooted_path("pathPrefix", &directory.path_prefix);
            c.relative_path("pathSuffix", &directory.path_suffix);
        },
    );
    c.unique("outputDirectories", "id", &spec.output_directories, |it| {
        &it.id
    });
}

pub(super) fn mount_path(c: &mut Checker, key: &str, path: &str) {
    if path.is_empty() || !c.plain(key, path, MAX_PATH_BYTES) {
        return;
    }
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    let is_special = |name: &&str| matches!(*name, "." | "..") || name.contains('$');
    if !path.starts_with('/') || names.is_empty() || names.iter().any(is_special) {
        c.wrong(
            key,
            "write an absolute path such as /data, without `.`, `..` or environment variables",
        );
    } else if matches!(
        names[..],
        ["dev" | "proc" | "sys", ..] | ["bin" | "etc" | "lib" | "lib64" | "sbin" | "usr" | "var"]
    ) {
        c.wrong(
            key,
            "would cover a system directory that the job needs; choose another path, such as /data",
        );
    }
}

fn directory_id(c: &mut Checker, id: &str) {
    let allowed = |b: u8| b.is_ascii_alphanumeric() || b == b'_';
    if c.required("id", id, "a short name, such as MODEL")
        && (id.len() > 64 || !id.bytes().all(allowed))
    {
        c.wrong(
            "id",
            "use 1 to 64 letters, digits and `_`, because the ID becomes part of an environment variable's name",
        );
    }
}

fn variable(c: &mut Checker, name: &str, value: &str) {
    if c.required("name", name, "the name of the environment variable") && name.contains('=') {
        c.wrong("name", "must not contain `=`; put the value in `value`");
    }
    c.plain("value", value, MAX_COMMAND_BYTES);
}

/// Secrets, whose values may be blank.
pub(super) fn secrets(c: &mut Checker, secrets: &[EnvironmentVariableWithSecretValue]) {
    c.each("secrets", secrets, |c, secret| {
        variable(c, &secret.name, &secret.value);
        if secret.value_secret_reference.is_some() {
            c.wrong("valueSecretReference", NO_VAULT);
        }
    });
    c.unique("secrets", "name", secrets, |it| &it.name);
}

/// Requires a value for each secret. The schedulers return blank values, and a user may resubmit
/// such a job.
pub(super) fn secret_values(
    c: &mut Checker,
    secrets: &[EnvironmentVariableWithSecretValue],
    flag: &str,
) {
    c.each("secrets", secrets, |c, secret| {
        if secret.value.is_empty() && secret.value_secret_reference.is_none() {
            c.wrong("value", unknown_value(flag));
        }
    });
}

pub(super) fn variables(c: &mut Checker, variables: &[EnvironmentVariable]) {
    c.each("environmentVariables", variables, |c, it| {
        variable(c, &it.name, &it.value);
    });
    c.unique("environmentVariables", "name", variables, |it| &it.name);
}

fn retries(c: &mut Checker, constraints: &JobConstraints) {
    if constraints.max_retry_count > MAX_RETRIES {
        c.wrong(
            "maxRetryCount",
            format!("at most {MAX_RETRIES} retries are allowed"),
        );
    }
    if constraints.max_retry_count == 0 {
        for (key, given) in [
            ("retryOn", !constraints.retry_on.is_empty()),
            ("retryExitCodes", !constraints.retry_exit_codes.is_empty()),
        ] {
            if given {
                c.wrong(
                    key,
                    "nothing is retried without maxRetryCount; set it to the number of retries",
                );
            }
        }
    }
    let known = |cause: i32| {
        RetryCause::try_from(cause).is_ok_and(|cause| cause != RetryCause::Unspecified)
    };
    for (index, cause) in constraints.retry_on.iter().enumerate() {
        let key = format!("retryOn[{index}]");
        if !known(*cause) {
            c.wrong(
                &key,
                "unknown value; write one of exitcode, preparation, mount, launch, wallclock, stall, nan",
            );
        } else if constraints.retry_on[..index].contains(cause) {
            c.wrong(&key, "is already listed; remove the duplicate");
        }
    }
    let on_exit = constraints.retry_on.is_empty()
        || constraints.retry_on.contains(&RetryCause::Exitcode.into());
    if !on_exit && !constraints.retry_exit_codes.is_empty() {
        c.wrong(
            "retryExitCodes",
            "needs exitcode in retryOn; add it there, or remove this key",
        );
    }
    for (index, code) in constraints.retry_exit_codes.iter().enumerate() {
        if !(1..=255).contains(code) {
            c.wrong(
                &format!("retryExitCodes[{index}]"),
                "write an exit code from 1 to 255",
            );
        }
    }
}

pub(super) fn dependencies(c: &mut Checker, spec: &JobSpec) {
    if spec.depends_on.len() > MAX_DEPENDENCIES {
        c.wrong(
            "dependsOn",
            format!("a job can have at most {MAX_DEPENDENCIES} dependencies; depend on an array instead of on each of its jobs"),
        );
        return;
    }
    // A bare name refers to the job's experiment, which is unknown here. Any experiment works for
    // checking the syntax.
    let any = WorkspaceName::new("w").and_then(|any| ExperimentName::new(&any, "e"));
    c.each("dependsOn", &spec.depends_on, |c, dependency| {
        if DependencyCondition::try_from(dependency.condition).is_err() {
            c.wrong(
                "condition",
                "unknown value; write success, failure, end or start",
            );
        }
        let id = dependency.job.as_ref().map_or("", |job| job.id.as_str());
        // A name with a parameter of a sweep is checked once that is filled in.
        let has_parameter = id.contains('$') && id.contains(crate::job::sweep::PREFIX);
        if c.required("job.id", id, "the name of a job in the same experiment") && !has_parameter {
            let checked = any.clone().and_then(|any| JobName::resolve(&any, id));
            c.parsed("job.id", checked);
        }
    });
    c.unique("dependsOn", "job.id", &spec.depends_on, |dependency| {
        dependency.job.as_ref().map_or("", |job| job.id.as_str())
    });
}

/// A job's grace period in milliseconds. `None` if it is out of range.
#[must_use]
pub fn stop_grace_ms(time: &Duration) -> Option<u64> {
    let seconds = u64::try_from(time.seconds).ok()?;
    let nanos = u64::try_from(time.nanos)
        .ok()
        .filter(|n| *n < 1_000_000_000)?;
    let ms = seconds.checked_mul(1_000)?.checked_add(nanos / 1_000_000)?;
    (1_000..=3_600_000).contains(&ms).then_some(ms)
}

fn limits(c: &mut Checker, spec: &JobSpec) {
    if let Some(constraints) = &spec.constraints {
        c.within("constraints", |c| retries(c, constraints));
        times(c, constraints);
        for (field, problem) in crate::job::progress_signal::problems(constraints) {
            c.wrong(field, &problem);
        }
        if let Some(problem) = crate::job::trial::obstacle(spec).filter(|_| constraints.trial) {
            c.wrong("constraints.trial", problem);
        }
        let is_slurm = spec.slurm_settings.is_some();
        c.within("constraints", |c| signals(c, constraints, is_slurm));
    }
    if let Some(part) = &spec.resources_per_node {
        c.within("resourcesPerNode", |c| shapes::resources(c, part));
    }

    fn times(c: &mut Checker, constraints: &JobConstraints) {
        if constraints
            .begin_time
            .is_some_and(|time| jiff::Timestamp::new(time.seconds, time.nanos).is_err())
        {
            c.wrong(
                "constraints.beginTime",
                "is out of range; write a time such as 2031-05-17T08:30:00Z",
            );
        }
        if let Some(limit) = &constraints.max_wall_clock_time {
            let sane = (0..1_000_000_000).contains(&limit.nanos);
            if limit.seconds < 0 || !sane || (limit.seconds == 0 && limit.nanos == 0) {
                c.wrong(
                    "constraints.maxWallClockTime",
                    "must be greater than zero; write a duration such as 7d or 1h30m",
                );
            } else if limit.seconds > UNLIMITED_TIME_S {
                c.wrong(
                    "constraints.maxWallClockTime",
                    "must be at most ten years (3650d)",
                );
            }
        }
        let grace = constraints.stop_grace_time.as_ref();
        if grace.is_some_and(|grace| stop_grace_ms(grace).is_none()) {
            c.wrong(
                "constraints.stopGraceTime",
                "must be between a second and an hour, such as 2m",
            );
        }
        if constraints
            .stall_timeout
            .is_some_and(|it| it.nanos != 0 || !(0..=3650 * 86_400).contains(&it.seconds))
        {
            c.wrong(
                "constraints.stallTimeout",
                "must be a whole number of seconds up to ten years, such as 20m, or 0s for no timeout",
            );
        }
    }
}

fn signals(c: &mut Checker, constraints: &JobConstraints, is_slurm: bool) {
    if SignalAudience::try_from(constraints.warning_audience).is_err() {
        c.wrong(
            "warningAudience",
            "unknown value; write steps, script or all",
        );
    } else if !is_slurm && constraints.warning_audience() != SignalAudience::Unspecified {
        c.wrong(
            "warningAudience",
            "applies only to a job with slurmSettings; remove it",
        );
    }
    for (key, name) in [
        ("stopSignal", &constraints.stop_signal),
        ("warningSignal", &constraints.warning_signal),
    ] {
        let is_known = signals::number(name).is_some()
            || is_slurm && key == "warningSignal" && signals::suits_slurm_jobs(name);
        if !name.is_empty() && !is_known {
            c.wrong(
                key,
                format!("unknown value; write one of {}", signals::names()),
            );
        }
    }
    let Some(warning) = &constraints.warning_time else {
        if !constraints.warning_signal.is_empty() {
            c.wrong(
                "warningTime",
                "required when warningSignal is set; write how long before the time limit (maxWallClockTime) to send the signal, such as 5m",
            );
        }
        return;
    };
    let limit = constraints.max_wall_clock_time;
    let limit = limit.map_or(DEFAULT_WALL_CLOCK_S, |limit| limit.seconds);
    // As in Slurm, a warning that is due before the start is sent at the start.
    let limit = if is_slurm { UNLIMITED_TIME_S } else { limit };
    if !(1..limit.max(2)).contains(&warning.seconds) {
        c.wrong(
            "warningTime",
            "must be at least a second and shorter than maxWallClockTime, such as 5m",
        );
    }
}
