//! The jobs of a node test. Settings reach the scripts as environment variables, and must never
//! become shell text.

use std::collections::BTreeMap;

use trainyard_proto::v1::{
    ContainerSettings, CustomMpiSettings, CustomToolkitSettings, EnvironmentVariable, GpuSource,
    ImageSourceRegistry, Inventory, JobConstraints, JobSpec, ResourcesPerNode, TestNodesRequest,
};
use trainyard_shared::job::gpu_sharing;
use trainyard_shared::text::{duration, plural};

const COMMON: &str = include_str!("scripts/common.bash");
const HOST: &str = concat!(
    include_str!("scripts/dcgm.bash"),
    include_str!("scripts/host.bash")
);
const CONTAINER: &str = include_str!("scripts/container.bash");
const PAIR: &str = include_str!("scripts/pair.bash");
const FULL: &str = include_str!("scripts/full.bash");
const DEVICES_PY: (&str, &str) = ("DEVICES_PY", include_str!("scripts/devices.py"));
const HANG_PY: (&str, &str) = ("HANG_PY", include_str!("scripts/hang.py"));
const CUDA_PY: (&str, &str) = ("CUDA_PY", include_str!("scripts/cuda.py"));
const ALL_REDUCE_PY: (&str, &str) = ("ALL_REDUCE_PY", include_str!("scripts/all_reduce.py"));

/// Time limit of the host's checks without `dcgmi diag`, and of a container with the pull of its
/// image.
const LONG_S: i64 = 1_800;
/// Time limit of an all-reduce between two nodes.
const PAIR_S: i64 = 300;
/// Time limit of each additional job of a full test.
const FULL_S: i64 = 240;
/// The check whose job hangs on purpose.
pub(super) const HANG: &str = "hang";
/// The stall timeout of that job.
const STALL_S: i64 = 30;

/// What runs an all-reduce between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Backend {
    /// PyTorch on the CPUs.
    Gloo,
    /// `all_reduce_perf` under mpirun.
    NcclTests,
    /// PyTorch on the GPUs.
    Nccl,
}

/// A backend, and where it is installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tool {
    pub(super) backend: Backend,
    pub(super) in_image: bool,
}

/// One additional job of a full test.
#[derive(Debug, Clone, Copy)]
pub(super) struct FullJob {
    pub(super) check: &'static str,
    pub(super) in_image: bool,
    pub(super) gpus: u32,
    /// Set if the job runs PyTorch.
    pub(super) backend: Option<Backend>,
}

impl FullJob {
    /// Distinguishes the jobs of one check in the report.
    pub(super) fn subject(self) -> String {
        let place = if self.in_image { "container" } else { "host" };
        match self.gpus {
            0 => format!("({place}, without GPUs)"),
            gpus => format!("({place}, {})", plural::count(u64::from(gpus), "GPU")),
        }
    }
}

/// The kind of a node's GPUs, as the scripts know it.
pub(super) fn gpu_kind(inventory: &Inventory) -> &'static str {
    match inventory.gpu_source() {
        GpuSource::Kfd => "amd",
        GpuSource::Nvml if inventory.gpus.iter().any(|gpu| !gpu.mig_profile.is_empty()) => "mig",
        GpuSource::Nvml => "nvidia",
        GpuSource::Declared | GpuSource::Unspecified => "declared",
    }
}

/// The checks on the host. `volumes`: the relative mount paths of the node's cluster.
pub(super) fn host(
    request: &TestNodesRequest,
    inventory: &Inventory,
    volumes: &[String],
) -> JobSpec {
    let level = request.dcgm_level.max(1);
    let dcgm_s = match level {
        1 => 300,
        2 => 1_800,
        _ => 4 * 3_600,
    };
    let gpus = gpu_sharing::for_whole_node(&inventory.gpus);
    let mut models: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for gpu in &gpus {
        let name = format!("{}={}", gpu_sharing::card_of(gpu.index), gpu.uuid);
        models.entry(&gpu.model).or_default().push(name);
    }
    let models: Vec<String> = models.values().map(|gpus| gpus.join(" ")).collect();
    let gpus: Vec<String> = gpus.iter().map(|gpu| gpu.index.to_string()).collect();
    let variables = [
        ("TEST_PYTHON", request.python.clone()),
        ("TEST_STORAGE", request.storage.join("\n")),
        ("TEST_VOLUMES", volumes.join("\n")),
        ("TEST_GPUS", gpus.join(",")),
        ("TEST_GPU_KIND", gpu_kind(inventory).to_owned()),
        ("TEST_DCGM_GPUS", models.join("\n")),
        ("TEST_DCGM_LEVEL", level.to_string()),
        ("TEST_DCGM_SECONDS", dcgm_s.to_string()),
    ];
    job(
        script(&[CUDA_PY, ALL_REDUCE_PY], HOST),
        &variables,
        LONG_S + dcgm_s * i64::try_from(models.len().max(1)).unwrap_or(1),
    )
}

/// A container with one GPU.
pub(super) fn container(request: &TestNodesRequest, inventory: &Inventory) -> JobSpec {
    let variables = [("TEST_GPU_KIND", gpu_kind(inventory).to_owned())];
    JobSpec {
        container_settings: Some(image(request)),
        resources_per_node: Some(ResourcesPerNode {
            gpus: Some(u32::from(!inventory.gpus.is_empty())),
            ..ResourcesPerNode::default()
        }),
        ..job(script(&[], CONTAINER), &variables, LONG_S)
    }
}

/// An all-reduce between two nodes.
pub(super) fn pair(request: &TestNodesRequest, tool: Tool) -> JobSpec {
    let backend = match tool.backend {
        Backend::Gloo => "gloo",
        Backend::NcclTests => "nccl-tests",
        Backend::Nccl => "nccl",
    };
    let python = if tool.in_image { "" } else { &request.python };
    let variables = [
        ("TEST_BACKEND", backend.to_owned()),
        ("TEST_PYTHON", python.to_owned()),
    ];
    let mut spec = job(script(&[ALL_REDUCE_PY], PAIR), &variables, PAIR_S);
    spec.container_settings = tool.in_image.then(|| image(request));
    if tool.backend == Backend::NcclTests {
        spec.custom_toolkit_settings = None;
        spec.custom_mpi_settings = Some(CustomMpiSettings {
            command_line: script(&[], PAIR),
            process_count: 2,
        });
    }
    spec
}

/// A job of a full test. It takes part of the node, as a user's job with `--gpus` does.
pub(super) fn full(request: &TestNodesRequest, wanted: FullJob) -> JobSpec {
    let backend = if wanted.backend == Some(Backend::Nccl) {
        "nccl"
    } else {
        "gloo"
    };
    let python = if wanted.in_image { "" } else { &request.python };
    let variables = [
        ("TEST_CHECK", wanted.check.to_owned()),
        ("TEST_BACKEND", backend.to_owned()),
        ("TEST_RANKS", wanted.gpus.max(2).to_string()),
        ("TEST_PYTHON", python.to_owned()),
    ];
    let mut spec = job(
        script(&[DEVICES_PY, ALL_REDUCE_PY, HANG_PY], FULL),
        &variables,
        FULL_S,
    );
    spec.container_settings = wanted.in_image.then(|| image(request));
    spec.resources_per_node = Some(ResourcesPerNode {
        gpus: Some(wanted.gpus),
        ..ResourcesPerNode::default()
    });
    if wanted.check == HANG {
        spec.constraints.get_or_insert_default().stall_timeout =
            Some(duration::from_seconds(STALL_S));
    }
    spec
}

fn image(request: &TestNodesRequest) -> Box<ContainerSettings> {
    Box::new(ContainerSettings {
        image_source_registry: Some(ImageSourceRegistry {
            image: request.image.clone(),
            ..ImageSourceRegistry::default()
        }),
        ..ContainerSettings::default()
    })
}

/// A script, preceded by the Python programs that it runs as shell variables.
fn script(programs: &[(&str, &str)], body: &str) -> String {
    let assign =
        |(name, source): &(&str, &str)| format!("{name}='{}'\n", source.replace('\'', r"'\''"));
    let assignments: String = programs.iter().map(assign).collect();
    format!("{assignments}{COMMON}\n{body}")
}

fn job(command_line: String, variables: &[(&str, String)], limit_s: i64) -> JobSpec {
    let seconds = |seconds| Some(duration::from_seconds(seconds));
    let variable = |(name, value): &(&str, String)| EnvironmentVariable {
        name: (*name).to_owned(),
        value: value.clone(),
    };
    JobSpec {
        std_out_err_path_prefix: "$AZ_BATCHAI_JOB_TEMP_DIR".to_owned(),
        custom_toolkit_settings: Some(CustomToolkitSettings {
            command_line,
            each_node: true,
        }),
        environment_variables: variables.iter().map(variable).collect(),
        constraints: Some(Box::new(JobConstraints {
            max_wall_clock_time: seconds(limit_s),
            stop_grace_time: seconds(1),
            ..JobConstraints::default()
        })),
        ..JobSpec::default()
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use trainyard_proto::v1::NodeCheckOutcome::{Failed, Skipped, Warning};

    use super::*;
    use crate::leader::node_test::findings::Output;

    /// Knows the GPU `GPU-b` as 5, finds it faulty, and refuses to examine GPU 2.
    const DCGMI: &str = r#"
        timeout() { "${@:4}"; }
        dcgmi() {
            case $* in
            discovery*) printf '%s\n' '| 5 | Name: A |' '|   | Device UUID: GPU-b |' ;;
            *'-i 0,5') printf '| %-9s | %-46s |\n' memory Fail '' 'GPU5: Fail' Warning \
                'A long message about the memory that is wrapp' '' 'ed here.' '' 'GPU0: Pass' ;;
            *'-i 3') echo '| memory | Skip - All |' ;;
            *'-i 2') echo 'Not supported'; return 226 ;;
            esac
        }
        check_dcgm"#;

    #[test]
    fn dcgm_examines_each_model_and_its_refusal_is_no_failure() {
        let script = [COMMON, include_str!("scripts/dcgm.bash"), DCGMI].concat();
        let mut bash = Command::new("bash");
        bash.args(["-c", script.as_str()])
            .env("TEST_DCGM_GPUS", "0=GPU-a 1=GPU-b\n2=GPU-c\n3=GPU-d");
        let printed = bash.env("TEST_DCGM_LEVEL", "1").output().unwrap().stdout;
        let checks = Output::parse(&String::from_utf8_lossy(&printed)).checks;
        assert_eq!(
            (
                checks[0].outcome(),
                checks[1].outcome(),
                checks[2].outcome()
            ),
            (Failed, Warning, Skipped)
        );
        assert_eq!(
            checks[0].message,
            "dcgmi diag -r 1 -i 0,5: memory Fail GPU5: Fail Warning A long message about the memory that is wrapped here."
        );
    }
}
