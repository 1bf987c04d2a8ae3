//! Validates workspaces, clusters and file servers.

use std::collections::BTreeMap;

use prost::Message;
use trainyard_proto::v1::file_server::Kind;
use trainyard_proto::v1::{
    AutoScaleSettings, Cluster, ExternalFileServer, FileServer, JobLimits, ManagedFileServer,
    NodeDeallocationOption, QueueOrder, RemoteStorage, ScaleSettings, SchedulingPolicy, SetupTask,
    UserAccountSettings, VmPriority, Workspace, image_binding, storage_binding,
};

use super::checks::Checker;
use super::job::{growth, secret_values, secrets, variables};
use super::{mounts, submission};
use crate::job::mount_options::{self, MountOptions, NFS_VERSIONS};
use crate::job::remote_storage::Location;
use crate::limits::MAX_NODES;
use crate::names::{FileServerName, NodeName, WorkspaceName, check_node_id};
use crate::violation::FieldViolation;

/// Most jobs of a queue that can hold a reservation.
const MAX_DEPTH: u32 = 1_000;
/// In bytes.
const MAX_ANNOTATION: usize = 8 * 1024;

fn remote_storage(c: &mut Checker, remote: &RemoteStorage) {
    match Location::parse(&remote.url) {
        Err(error) => c.wrong("remote.url", error),
        Ok(location) => {
            if let Some(Err(error)) = remote.credentials.as_ref().map(|it| location.check(it)) {
                c.wrong("remote.credentials", error);
            }
        }
    }
    if !remote.encrypted_credentials.is_empty() {
        c.wrong(
            "remote.encryptedCredentials",
            "only the scheduler sets this; use credentials",
        );
    }
}

/// Returns all violations of a workspace. Its name is not checked.
#[must_use]
pub fn workspace(workspace: &Workspace) -> Vec<FieldViolation> {
    let mut c = Checker::new();
    c.size(workspace.encoded_len());
    for (key, value) in &workspace.tags {
        if key.trim().is_empty() {
            c.wrong("tags", "every tag needs a name");
        }
        c.identifier("tags", key, 512);
        c.plain(&format!("tags.{key}"), value, 256);
    }
    c.identifier("location", &workspace.location, 256);
    let age = workspace.retention.and_then(|retention| retention.max_age);
    if age.is_some_and(|age| !within_ten_years(&age, false)) {
        c.wrong(
            "retention.maxAge",
            "must be greater than zero and at most ten years, such as 30d",
        );
    }
    if workspace.weight == Some(0) {
        c.wrong("weight", "must be at least 1; the default is 1");
    }
    if workspace.guaranteed_nodes > MAX_NODES {
        c.wrong("guaranteedNodes", format!("must be at most {MAX_NODES}"));
    }
    c.each(
        "storageBindings",
        &workspace.storage_bindings,
        |c, binding| {
            share_name(c, &binding.share);
            match &binding.target {
                None => c.wrong("", "required: either hostPath or fileServer, or remote"),
                Some(storage_binding::Target::Remote(remote)) => remote_storage(c, remote),
                Some(storage_binding::Target::HostPath(path)) => {
                    c.absolute_path("hostPath", path, "an absolute path, such as /data/logs");
                    c.printable("hostPath", path);
                }
                Some(storage_binding::Target::FileServer(directory)) => {
                    c.within("fileServer", |c| {
                        if c.required(
                            "fileServer",
                            &directory.file_server,
                            "the name of a file server",
                        ) {
                            let checked = WorkspaceName::new("w").and_then(|any| {
                                FileServerName::resolve(&any, &directory.file_server)
                            });
                            c.parsed("fileServer", checked);
                        }
                        let below = directory
                            .directory
                            .strip_prefix('/')
                            .unwrap_or(&directory.directory);
                        c.relative_path("directory", below);
                        c.printable("directory", below);
                    })
                }
            }
        },
    );
    c.unique(
        "storageBindings",
        "share",
        &workspace.storage_bindings,
        |it| &it.share,
    );
    c.each("imageBindings", &workspace.image_bindings, |c, binding| {
        c.required(
            "image",
            &binding.image,
            "the name of an image as it appears in job files",
        );
        c.printable("image", &binding.image);
        match &binding.target {
            None => c.wrong(
                "",
                "required: either host, which runs jobs with this image directly on the node, or otherImage",
            ),
            Some(image_binding::Target::Host(_)) => {}
            Some(image_binding::Target::OtherImage(other)) => {
                c.required("otherImage", other, "the name of the image to run instead");
                c.printable("otherImage", other);
                if other.starts_with('-') {
                    c.wrong("otherImage", "an image cannot begin with `-`");
                }
            }
        }
    });
    c.unique("imageBindings", "image", &workspace.image_bindings, |it| {
        &it.image
    });
    c.finish()
}

fn share_name(c: &mut Checker, share: &str) {
    if !c.required(
        "share",
        share,
        "SHARE, or ACCOUNT/SHARE for one account only",
    ) {
        return;
    }
    c.printable("share", share);
    let parts: Vec<&str> = share.split('/').collect();
    if parts.len() > 2
        || parts.iter().any(|part| part.is_empty())
        || share.contains(char::is_whitespace)
    {
        c.wrong(
            "share",
            "write SHARE, or ACCOUNT/SHARE for one account only",
        );
    }
}

/// Returns all violations of a cluster. Its name is not checked.
#[must_use]
pub fn cluster(cluster: &Cluster) -> Vec<FieldViolation> {
    let mut c = Checker::new();
    c.size(cluster.encoded_len());
    c.identifier("vmSize", &cluster.vm_size, 256);
    if let Some(settings) = &cluster.scale_settings {
        c.within("scaleSettings", |c| scale_settings(c, settings));
    }
    if VmPriority::try_from(cluster.vm_priority).is_err() {
        c.wrong(
            "vmPriority",
            "unknown value; write dedicated or lowpriority",
        );
    }
    annotations(&mut c, &cluster.annotations);
    if let Some(policy) = &cluster.scheduling_policy {
        c.within("schedulingPolicy", |c| scheduling_policy(c, policy));
    }
    if let Some(limits) = &cluster.job_limits {
        c.within("jobLimits", |c| job_limits(c, limits));
    }
    if let Some(policy) = &cluster.idle_gpu_policy {
        c.within("idleGpuPolicy", |c| super::idle_gpus::check(c, policy));
    }
    if let Some(user) = &cluster.user_account_settings {
        c.within("userAccountSettings", |c| user_account(c, user));
    }
    if let Some(image) = cluster
        .virtual_machine_configuration
        .as_ref()
        .and_then(|configuration| configuration.image_reference.as_ref())
    {
        c.within("virtualMachineConfiguration.imageReference", |c| {
            for (key, value) in [
                ("publisher", &image.publisher),
                ("offer", &image.offer),
                ("sku", &image.sku),
                ("version", &image.version),
                ("virtualMachineImageId", &image.virtual_machine_image_id),
            ] {
                c.identifier(key, value, 256);
            }
        });
    }
    if cluster.subnet.is_some() {
        c.wrong("subnet", "does not apply to your own machines; remove it");
    }
    if let Some(interconnect) = &cluster.interconnect {
        let name = interconnect.interface.as_str();
        let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.' | b'@');
        if name.len() > 15 || name.starts_with(['-', '.']) || !name.bytes().all(plain) {
            c.wrong(
                "interconnect.interface",
                "is not a valid network interface name; write a name such as eth0 or ib0",
            );
        }
    }
    if let Some(setup) = &cluster.node_setup {
        c.within("nodeSetup", |c| {
            if let Some(task) = &setup.setup_task {
                c.within("setupTask", |c| setup_task(c, task));
            }
            if setup.performance_counters_settings.is_some() {
                c.wrong(
                    "performanceCountersSettings",
                    "Application Insights is not supported; remove it",
                );
            }
            if let Some(volumes) = &setup.mount_volumes {
                c.within("mountVolumes", |c| {
                    mounts::check(c, volumes);
                    submission::volumes(c, volumes, MountOptions::parse);
                });
            }
        });
    }
    c.finish()
}

fn annotations(c: &mut Checker, notes: &BTreeMap<String, String>) {
    for (key, value) in notes {
        c.identifier("annotations", key, 256);
        c.plain(&format!("annotations.{key}"), value, MAX_ANNOTATION);
    }
}

fn setup_task(c: &mut Checker, task: &SetupTask) {
    c.command("commandLine", &task.command_line);
    c.rooted_path("stdOutErrPathPrefix", &task.std_out_err_path_prefix);
    variables(c, &task.environment_variables);
    secrets(c, &task.secrets);
    submission::variable_names(c, &task.environment_variables, &task.secrets);
    secret_values(c, &task.secrets, "");
    growth(c, &task.environment_variables, &task.secrets);
}

fn user_account(c: &mut Checker, user: &UserAccountSettings) {
    const EXAMPLE: &str = "the name of a user that the nodes' agents allow, such as trainyard";
    let name = user.admin_user_name.as_str();
    let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-' | b'.');
    if !name.is_empty() && (name.len() > 32 || name.starts_with('-') || !name.bytes().all(plain)) {
        c.wrong(
            "adminUserName",
            format!("is not a valid user name; write {EXAMPLE}"),
        );
    }
    for (key, value) in [
        ("adminUserSshPublicKey", &user.admin_user_ssh_public_key),
        ("adminUserPassword", &user.admin_user_password),
    ] {
        if !value.is_empty() {
            c.wrong(
                key,
                "is not used, because Trainyard creates no accounts and runs jobs as the nodes' existing users; remove it",
            );
        }
    }
}

fn scale_settings(c: &mut Checker, settings: &ScaleSettings) {
    match (&settings.manual, &settings.auto_scale) {
        (None, None) => c.wrong(
            "",
            "required: either manual with targetNodeCount, or autoScale with minimumNodeCount and maximumNodeCount",
        ),
        (Some(_), Some(_)) => c.wrong("autoScale", "cannot be used together with manual; keep one of the two"),
        (None, Some(auto)) => c.within("autoScale", |c| auto_scale(c, auto)),
        (Some(manual), None) => {
            node_count(c, "manual.targetNodeCount", manual.target_node_count);
            if manual.all_nodes && manual.target_node_count > 0 {
                c.wrong("manual.allNodes", "cannot be used together with targetNodeCount; keep one of the two");
            }
            if NodeDeallocationOption::try_from(manual.node_deallocation_option).is_err() {
                c.wrong(
                    "manual.nodeDeallocationOption",
                    "unknown value; write requeue, terminate or waitforjobcompletion",
                );
            }
        }
    }
}

fn scheduling_policy(c: &mut Checker, policy: &SchedulingPolicy) {
    if QueueOrder::try_from(policy.order).is_err() {
        c.wrong(
            "order",
            "unknown value; write fairshare, fifo, multifactor or leastattained",
        );
    }
    if policy.backfill_depth.is_some_and(|depth| depth > MAX_DEPTH) {
        c.wrong(
            "backfillDepth",
            format!("at most {MAX_DEPTH} jobs can hold a reservation; write 0 to start jobs strictly in order"),
        );
    }
    if let Some(half_life) = &policy.half_life
        && !(within_ten_years(half_life, false)
            && (3600..=366 * 86_400).contains(&half_life.seconds))
    {
        c.wrong("halfLife", "must be between an hour and a year, such as 7d");
    }
    if let Some(most) = &policy.max_set_back
        && !(within_ten_years(most, true) && most.seconds <= 366 * 86_400)
    {
        c.wrong("maxSetBack", "must be between 0s and a year, such as 14d");
    }
    if let Some(time) = &policy.short_job_time
        && !(within_ten_years(time, true) && time.seconds <= 86_400)
    {
        c.wrong("shortJobTime", "must be between 0s and a day, such as 10m");
    }
    if let Some(preemption) = &policy.preemption
        && let Some(least) = &preemption.minimum_run_time
        && !within_ten_years(least, true)
    {
        c.wrong(
            "preemption.minimumRunTime",
            "must be between 0s and ten years, such as 10m",
        );
    }
}

fn job_limits(c: &mut Checker, limits: &JobLimits) {
    let stall_timeout = limits.stall_timeout.filter(|it| *it != Default::default());
    for (key, time) in [
        ("defaultTime", limits.default_time),
        ("maxTime", limits.max_time),
        ("stallTimeout", stall_timeout),
        ("stallWarningTime", limits.stall_warning_time),
    ] {
        if time.is_some_and(|time| !within_ten_years(&time, false) || time.nanos != 0) {
            c.wrong(
                key,
                "must be a whole number of seconds between 1s and ten years, such as 12h",
            );
        }
    }
    if let (Some(default), Some(max)) = (&limits.default_time, &limits.max_time)
        && default.seconds > max.seconds
    {
        let (default, max) = (
            crate::text::duration::exact(default),
            crate::text::duration::exact(max),
        );
        c.wrong(
            "defaultTime",
            format!("the default time {default} is longer than the maximum time {max}; change both together"),
        );
    }
    if u8::try_from(limits.cpus_per_gpu).is_err() {
        c.wrong("cpusPerGpu", "must be at most 255");
    }
    if u16::try_from(limits.memory_gb_per_gpu).is_err() {
        c.wrong("memoryGBPerGpu", "must be at most 65535");
    }
}

fn node_count(c: &mut Checker, key: &str, count: u32) -> bool {
    if count > MAX_NODES {
        c.wrong(key, format!("at most {MAX_NODES} nodes are allowed"));
    }
    count <= MAX_NODES
}

fn auto_scale(c: &mut Checker, settings: &AutoScaleSettings) {
    let (least, most) = (settings.minimum_node_count, settings.maximum_node_count);
    let sane = node_count(c, "minimumNodeCount", least) & node_count(c, "maximumNodeCount", most);
    if sane && least > most {
        c.wrong(
            "minimumNodeCount",
            format!("{least} is more than maximumNodeCount ({most}); write at most {most}"),
        );
    } else if sane && most == 0 {
        c.wrong("maximumNodeCount", "required; write at least 1");
    } else if sane && settings.initial_node_count > most {
        c.wrong(
            "initialNodeCount",
            format!("is more than maximumNodeCount ({most}); write at most {most}"),
        );
    }
    if let Some(delay) = &settings.node_idle_time_before_scale_down
        && !within_ten_years(delay, true)
    {
        c.wrong(
            "nodeIdleTimeBeforeScaleDown",
            "must be between 0s and ten years, such as 2m",
        );
    }
}

/// Whether the duration is well formed, positive and at most ten years. `zero` also allows 0.
fn within_ten_years(duration: &prost_types::Duration, zero: bool) -> bool {
    let sane = (0..1_000_000_000).contains(&duration.nanos);
    let is_zero = duration.seconds == 0 && duration.nanos == 0;
    sane && (0..=3650 * 86_400).contains(&duration.seconds) && (zero || !is_zero)
}

/// Returns all violations of a file server. Its name is not checked.
#[must_use]
pub fn file_server(server: &FileServer) -> Vec<FieldViolation> {
    let mut c = Checker::new();
    c.size(server.encoded_len());
    annotations(&mut c, &server.annotations);
    match &server.kind {
        None => c.wrong(
            "external",
            "required: either the address and export of an existing NFS server, or managed with a directory on a node",
        ),
        Some(Kind::External(external)) => c.within("external", |c| external_server(c, external)),
        Some(Kind::Managed(managed)) => c.within("managed", |c| managed_server(c, managed)),
    }
    c.finish()
}

fn managed_server(c: &mut Checker, managed: &ManagedFileServer) {
    if !managed.node.is_empty() {
        let checked = if managed.node.contains('/') {
            managed.node.parse::<NodeName>().map(|_| ())
        } else {
            check_node_id(&managed.node)
        };
        c.parsed("node", checked);
    }
    if !managed.directory.is_empty() {
        c.absolute_path(
            "directory",
            &managed.directory,
            "a directory on the node, such as /srv/data",
        );
    }
    c.identifier("vmSize", &managed.vm_size, 256);
    if let Some(disks) = &managed.data_disks {
        c.within("dataDisks", |c| {
            if disks.disk_size_in_gb == 0 {
                c.wrong("diskSizeInGB", "required; write the minimum disk size");
            }
            for (key, value) in [
                ("storageAccountType", &disks.storage_account_type),
                ("cachingType", &disks.caching_type),
            ] {
                if !value.is_empty() {
                    c.wrong(key, "does not apply, because the file server uses the node's existing disk; remove it");
                }
            }
        });
    }
    if managed.ssh_configuration.is_some() {
        c.wrong(
            "sshConfiguration",
            "does not apply, because nodes are administered by their owners and not through a file server; remove it",
        );
    }
    if managed.subnet.is_some() {
        c.wrong("subnet", "does not apply to your own machines; remove it");
    }
}

fn external_server(c: &mut Checker, external: &ExternalFileServer) {
    const EXAMPLE: &str = "a host name or IP address, such as nfs.example.org";
    if c.required("address", &external.address, EXAMPLE)
        && !mount_options::is_host(&external.address)
    {
        c.wrong(
            "address",
            format!("write {EXAMPLE}, without a port or path"),
        );
    }
    c.absolute_path(
        "export",
        &external.export,
        "the exported path, such as /export",
    );
    if external.export.contains(char::is_whitespace) {
        c.wrong("export", "must not contain spaces");
    } else {
        c.printable("export", &external.export);
    }
    let version = external.nfs_version.as_str();
    if !version.is_empty() && !NFS_VERSIONS.contains(&version) {
        c.wrong(
            "nfsVersion",
            format!("unknown value; write one of {}", NFS_VERSIONS.join(", ")),
        );
    }
    mounts::mount_options(c, &external.mount_options);
    submission::mount_options(c, &external.mount_options, MountOptions::parse);
}
