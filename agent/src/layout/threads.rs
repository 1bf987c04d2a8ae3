//! Chooses `OMP_NUM_THREADS`: the job's CPUs on a node, divided among its processes there. Pure.
//!
//! Libraries otherwise start a thread for each CPU of the host in every process, and the job's CPU
//! limit then throttles them all.

use trainyard_proto::v1::{Assignment, JobSpec};
use trainyard_shared::job::programs::Program;

/// Programs that do not run their arguments.
const MENTIONING: [&str; 11] = [
    "echo", "printf", "pip", "pip3", "cd", "ls", "cat", "grep", "mkdir", "which", "source",
];

/// Threads for each process. `None`: the libraries' own default is at least as good. `host_cpus` is
/// 0 if unknown.
pub(super) fn per_process(assignment: &Assignment, host_cpus: usize) -> Option<usize> {
    let spec = assignment.spec.as_ref()?;
    let node = assignment.nodes.get(assignment.node_index as usize)?;
    let processes = processes(spec, assignment.nodes.len(), node.gpus.len())?;
    let cpus = match spec.resources_per_node.unwrap_or_default().cpus {
        // A single command may start any number of processes, each of which would get a thread for
        // every CPU of the host.
        0 if node.whole_node && processes > 1 => host_cpus,
        requested => requested as usize,
    };
    (cpus > 0).then(|| (cpus / processes).max(1))
}

/// The most processes that the job has on one node; `None`: unknown.
fn processes(spec: &JobSpec, nodes: usize, gpus: usize) -> Option<usize> {
    if let Some(torchrun) = &spec.torchrun_settings {
        return Some(match torchrun.nproc_per_node {
            0 => gpus.max(1),
            count => count as usize,
        });
    }
    if let Some(custom) = &spec.custom_toolkit_settings {
        return if runs_launcher(&custom.command_line) {
            (gpus > 0).then_some(gpus)
        } else {
            Some(1)
        };
    }
    let tensorflow = spec.tensor_flow_settings.as_ref().map(|it| {
        let servers = it.parameter_server_count.unwrap_or(0);
        it.worker_count.max(1).saturating_add(servers)
    });
    let counts = [
        tensorflow,
        spec.py_torch_settings.as_ref().map(|it| it.process_count),
        spec.horovod_settings.as_ref().map(|it| it.process_count),
        spec.custom_mpi_settings.as_ref().map(|it| it.process_count),
        spec.chainer_settings.as_ref().map(|it| it.process_count),
        spec.cntk_settings.as_ref().map(|it| it.process_count),
        spec.caffe_settings.as_ref().map(|it| it.process_count),
    ];
    let total = counts.into_iter().flatten().next().unwrap_or(0) as usize;
    Some(total.div_ceil(nodes.max(1)).max(1))
}

/// Whether a script runs a launcher, as opposed to naming one in a comment, a message or a
/// directory.
fn runs_launcher(script: &str) -> bool {
    let commands = script.lines().map(|line| {
        let is_comment = |(at, _): &(usize, &str)| *at == 0 || line[..*at].ends_with([' ', '\t']);
        let comment = line.match_indices('#').find(is_comment);
        &line[..comment.map_or(line.len(), |(at, _)| at)]
    });
    let mut commands = commands.flat_map(|line| line.split([';', '&', '|', '(']));
    commands.any(|command| {
        let words = command.split(|c: char| c.is_whitespace() || "'\"".contains(c));
        let names = words.filter_map(|word| word.rsplit('/').next());
        let mut run = names.take_while(|name| !MENTIONING.contains(name));
        run.any(|name| {
            matches!(
                Program::of(name),
                Some(Program::Torchrun | Program::Deepspeed | Program::Mpirun)
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use trainyard_builders::custom_toolkit;
    use trainyard_proto::v1::{AttemptNode, CustomMpiSettings, ResourcesPerNode, TorchrunSettings};

    use super::*;

    /// For a job with four GPUs on each of two nodes with 64 CPUs. `cpus` is `None` for whole
    /// nodes.
    fn threads(mut spec: JobSpec, cpus: Option<u32>) -> Option<usize> {
        spec.resources_per_node = cpus.map(|cpus| ResourcesPerNode {
            cpus,
            ..ResourcesPerNode::default()
        });
        let node = AttemptNode {
            gpus: vec![0, 1, 2, 3],
            whole_node: cpus.is_none(),
            ..AttemptNode::default()
        };
        let assignment = Assignment {
            spec: Some(spec),
            nodes: vec![node; 2],
            ..Assignment::default()
        };
        per_process(&assignment, 64)
    }

    fn command(line: &str) -> JobSpec {
        let settings = custom_toolkit(line);
        JobSpec {
            custom_toolkit_settings: Some(settings),
            ..JobSpec::default()
        }
    }

    #[test]
    fn the_cpus_of_a_job_are_divided_among_its_processes_on_the_node() {
        assert_eq!(threads(command("python a.py"), Some(12)), Some(12));
        assert_eq!(threads(command("/v/bin/torchrun a.py"), Some(12)), Some(3));
        let torchrun = JobSpec {
            torchrun_settings: Some(TorchrunSettings::default().into()),
            ..JobSpec::default()
        };
        assert_eq!(threads(torchrun.clone(), None), Some(16));
        assert_eq!(threads(torchrun.clone(), Some(2)), Some(1));
        assert_eq!(
            threads(torchrun, Some(0)),
            None,
            "it has no CPUs of its own"
        );
        let settings = CustomMpiSettings {
            process_count: 5,
            ..CustomMpiSettings::default()
        };
        let mpi = JobSpec {
            custom_mpi_settings: Some(settings),
            ..JobSpec::default()
        };
        assert_eq!(threads(mpi, Some(12)), Some(4));
        assert_eq!(threads(command("./train.sh"), None), None);
    }

    #[test]
    fn a_launcher_that_is_only_mentioned_does_not_count() {
        for script in [
            "python a.py # no torchrun here",
            "# torchrun a.py\npython a.py",
            "echo 'without torchrun'; python a.py",
            "python -m pip install accelerate && python a.py",
            "python /src/deepspeed/a.py",
        ] {
            assert!(!runs_launcher(script), "{script}");
        }
        for script in [
            "echo $#; X=1 exec torchrun a.py",
            "# start\ncd a && bash -c 'python -m torch.distributed.run a.py'",
        ] {
            assert!(runs_launcher(script), "{script}");
        }
    }
}
