//! The command line with which podman or docker starts a container.

use nix::sys::resource::{Resource, getrlimit};

use super::runtime::{AllowedGpus, ContainerSpec};
use crate::os::machine::memory_bytes;
use crate::process::tools::Tools;

/// The agent's own limits, which a runtime would else try to raise. Podman lowers its own number of
/// processes to that of process ids, and could not go above it where root may not raise limits.
pub(super) fn limits() -> Vec<String> {
    let ids = std::fs::read_to_string("/proc/sys/kernel/pid_max").unwrap_or_default();
    let ids: u64 = ids.trim().parse().unwrap_or(u64::MAX);
    [
        (Resource::RLIMIT_NOFILE, "nofile"),
        (Resource::RLIMIT_NPROC, "nproc"),
    ]
    .into_iter()
    .filter_map(|(resource, name)| {
        let (soft, hard) = getrlimit(resource).ok()?;
        let (soft, hard) = match resource {
            Resource::RLIMIT_NPROC => (soft.min(ids), hard.min(ids)),
            _ => (soft, hard),
        };
        let number = |limit: u64| i64::try_from(limit).unwrap_or(-1);
        Some(format!("{name}={}:{}", number(soft), number(hard)))
    })
    .collect()
}

/// The filter that must be added to a container between its creation and its start, because the
/// first process runs code of the image (`LD_PRELOAD`). podman gets all GPUs: the names of single
/// GPUs in a CDI file depend on how and when it was generated. docker resolves UUIDs when the
/// container starts, and gets only the job's.
pub(super) fn filtered_before_start<'w>(
    wanted: &'w ContainerSpec,
    runtime: &str,
) -> Option<&'w AllowedGpus> {
    let own = wanted.own_gpus.as_ref();
    own.filter(|_| wanted.gpus && runtime != "docker")
}

/// The arguments that start a container, or only create it: see [`filtered_before_start`].
pub(super) fn run_arguments(
    wanted: &ContainerSpec,
    runtime: &str,
    label: &str,
    limits: &[String],
) -> Vec<String> {
    let dir = wanted.tools.dir.to_string_lossy();
    let user = format!("{}:{}", wanted.user.uid, wanted.user.gid);
    let command: &[&str] = match filtered_before_start(wanted, runtime) {
        Some(_) => &["create"],
        None => &["run", "--detach"],
    };
    let mut words: Vec<String> = [
        "--name",
        &wanted.name,
        "--label",
        label,
        "--pull=never",
        "--network",
        "host",
        "--pid",
        "host",
        "--ipc",
        "private",
        "--security-opt",
        "label=disable",
        "--user",
        &user,
        "--workdir",
        "/",
    ]
    .map(str::to_owned)
    .to_vec();
    words.splice(..0, command.iter().map(|word| (*word).to_owned()));
    let mut option = |name: &str, value: &str| words.extend([name.to_owned(), value.to_owned()]);
    if wanted.user.uid != 0 {
        // The first process runs code of the image, which could hold programs that make their user
        // root.
        option("--security-opt", "no-new-privileges");
    }
    match wanted.shm_size.as_str() {
        // As a file system in memory has it by default. Both runtimes would give 64 MB, too little
        // for NCCL and data loaders.
        "" => option("--shm-size", &format!("{}b", memory_bytes() / 2)),
        size => option("--shm-size", size),
    }
    for limit in limits {
        option("--ulimit", limit);
    }
    option("--mount", &bind(&dir, &dir, ",readonly"));
    for mount in &wanted.extras.mounts {
        // Root follows the image's links when it creates mount points.
        // `crate::isolation::container::attach` makes these writable afterwards.
        option("--mount", &bind(&mount.source, &mount.target, ",readonly"));
    }
    for device in &wanted.extras.devices {
        option("--device", device);
    }
    for (name, value) in &wanted.extras.variables {
        option("--env", &format!("{name}={value}"));
    }
    match (wanted.gpus, runtime, &wanted.own_gpus) {
        // The value is a line of CSV.
        (true, "docker", Some(own)) => {
            option("--gpus", &format!("\"device={}\"", own.uuids.join(",")))
        }
        (true, "docker", None) if !wanted.extras.mig_uuids.is_empty() => {
            let uuids = wanted.extras.mig_uuids.join(",");
            option("--gpus", &format!("\"device={uuids}\""))
        }
        (true, "docker", None) => option("--gpus", "all"),
        (true, _, _) => option("--device", "nvidia.com/gpu=all"),
        // Where NVIDIA's runtime is the default, an image can ask for GPUs with this variable.
        (false, _, Some(_)) => option("--env", "NVIDIA_VISIBLE_DEVICES=void"),
        (false, _, None) => {}
    }
    if wanted.fabric {
        option("--device", "/dev/infiniband");
    }
    let mut process = first_process(&wanted.tools).into_iter();
    option("--entrypoint", &process.next().unwrap_or_default());
    words.push(wanted.image.clone());
    words.extend(process);
    words
}

/// A bind mount of a path of the host. `--volume` would take a colon in it for the end of the path;
/// here the words are those of a line of CSV, where quotes keep a comma.
pub(super) fn bind(source: &str, target: &str, how: &str) -> String {
    let word = |key: &str, path: &str| {
        if path.contains([',', '"']) {
            format!("\"{key}={}\"", path.replace('"', "\"\""))
        } else {
            format!("{key}={path}")
        }
    };
    format!(
        "type=bind,{},{}{how}",
        word("source", source),
        word("destination", target)
    )
}

/// The command of a container's first process.
pub(super) fn first_process(tools: &Tools) -> Vec<String> {
    let dir = tools.dir.to_string_lossy();
    let program = format!("{dir}/trainyard-agent");
    let mut words = match &tools.loader {
        Some(loader) => vec![
            format!("{dir}/{loader}"),
            "--library-path".to_owned(),
            dir.into_owned(),
            program,
        ],
        None => vec![program],
    };
    words.push("hold".to_owned());
    words
}
