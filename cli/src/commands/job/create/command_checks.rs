//! Warnings about commands that run, but probably not as their author expects.

use std::io::Read;
use std::path::Path;

use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::{expansion, requests};

/// How much of a script is searched for directives.
const SCRIPT_HEAD_BYTES: u64 = 16 << 10;
/// Most words of a command that are tried as scripts.
const MAX_WORDS: usize = 16;

/// Warns if the job holds several nodes, but its command starts on only one.
pub(super) fn first_node_only(spec: &JobSpec) -> Option<String> {
    requests::uses_first_node_only(spec).then(|| {
        format!(
            "the job holds {} nodes, but its command starts on the first node only; to start it on all of them, use --each-node, \
             --torchrun or --mpi",
            spec.node_count
        )
    })
}

/// Warns if the job's command names a script with `#SBATCH` lines. `directory` is where relative
/// names are looked up.
pub(crate) fn slurm_directives(spec: &JobSpec, directory: &Path) -> Option<String> {
    let mut spec = spec.clone();
    expansion::append(&mut spec);
    let custom = spec.custom_toolkit_settings.as_ref();
    let mpi = spec.custom_mpi_settings.as_ref();
    let line = (custom.map(|it| &it.command_line)).or(mpi.map(|it| &it.command_line))?;
    let quoted = line.split('\'').skip(1).step_by(2);
    let words = line.split(|c: char| c.is_whitespace() || "'\";|&<>()".contains(c));
    let names = words.filter(|word| !word.is_empty()).take(MAX_WORDS);
    let in_file = |name: &str| directives(name, &head(&directory.join(name))?);
    directives("the command", line)
        .or_else(|| names.chain(quoted.take(MAX_WORDS)).find_map(in_file))
}

fn head(path: &Path) -> Option<String> {
    // Opening a named pipe would block.
    let file = path.is_file().then(|| std::fs::File::open(path))?.ok()?;
    let mut bytes = Vec::new();
    file.take(SCRIPT_HEAD_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn directives(name: &str, script: &str) -> Option<String> {
    script.lines().find(|line| line.starts_with("#SBATCH"))?;
    Some(format!(
        "{name} has #SBATCH lines, which this command ignores; submit it with `sbatch`, or pass flags such as --nodes, --gpus and --time"
    ))
}

/// A warning for an elastic job that torchrun cannot continue after the loss of a node.
pub(super) fn elastic_without_restarts(spec: &JobSpec) -> Option<String> {
    let torchrun = spec.torchrun_settings.as_ref()?;
    let is_elastic = (1..spec.node_count).contains(&torchrun.min_nodes);
    (is_elastic && torchrun.max_restarts == 0).then(|| {
        "torchrunSettings.maxRestarts is 0, so this job fails if it loses a node, despite minNodes; allow a restart for each loss, \
         for example maxRestarts: 10"
            .to_owned()
    })
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::CustomToolkitSettings;

    use super::*;

    fn job(node_count: u32, command: &str, each_node: bool) -> JobSpec {
        JobSpec {
            node_count,
            custom_toolkit_settings: Some(CustomToolkitSettings {
                command_line: command.into(),
                each_node,
                ..Default::default()
            }),
            ..JobSpec::default()
        }
    }

    #[test]
    fn idle_nodes_get_a_warning() {
        assert!(first_node_only(&job(2, "python train.py", false)).is_some());
        assert!(first_node_only(&job(2, "python train.py", true)).is_none());
        assert!(first_node_only(&job(1, "python train.py", false)).is_none());
        assert!(first_node_only(&job(2, "trainyard-run --all id", false)).is_none());
    }

    #[test]
    fn sbatch_lines_are_translated_to_flags() {
        let dir = tempfile::tempdir().unwrap();
        let script = "#!/bin/bash\n#SBATCH -N 2 --time=02:00:00 # -c 9\n#SBATCH --gres=gpu:4\n#SBATCH --requeue\nsrun x\n";
        std::fs::write(dir.path().join("my job.sh"), script).unwrap();
        std::fs::write(dir.path().join("plain.sh"), "##SBATCH -N 2\n").unwrap();
        let warning = |command| slurm_directives(&job(1, command, false), dir.path());
        let found = warning("bash 'my job.sh'").unwrap();
        assert!(found.starts_with("my job.sh has #SBATCH lines"), "{found}");
        assert_eq!(warning("bash plain.sh"), None);
    }
}
