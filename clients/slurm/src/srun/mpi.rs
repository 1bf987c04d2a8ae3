//! Gives a step an MPI server if its command uses MPI and nothing has chosen one.
//!
//! `srun` cannot see the files of a container or of another node. The first task therefore examines
//! the command again, and fails if it lacks a server.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use trainyard_proto::v1::{StepMpi, StepStart};
use trainyard_shared::job::mpi_program::mpi_program;
use trainyard_shared::job::steps::mpi_named;

/// `default` is the job's default for `--mpi`, or empty.
pub(super) fn serve_if_needed(start: &mut StepStart, default: &str) {
    let has_default = matches!(mpi_named(default), Some(StepMpi::Pmi2 | StepMpi::Pmix));
    if start.mpi() != StepMpi::Unspecified || has_default || start.task_count == 1 {
        return;
    }
    let directory = Path::new(OsStr::from_bytes(&start.directory));
    if mpi_program(&start.command, &start.environment, directory).is_some() {
        start.set_mpi(StepMpi::Pmix);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_several_tasks_of_an_mpi_program_without_a_choice_get_a_server() {
        use StepMpi::{None, Pmix, Unspecified};
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("sum.py"), "import mpi4py\n").unwrap();
        for (command, task_count, given, default, expected) in [
            ("python sum.py", 2, Unspecified, "", Pmix),
            ("python sum.py", 0, Unspecified, "none", Pmix),
            ("python sum.py", 1, Unspecified, "", Unspecified),
            ("python sum.py", 2, Unspecified, "pmi2", Unspecified),
            ("python sum.py", 2, None, "", None),
            ("python other.py", 2, Unspecified, "", Unspecified),
        ] {
            let mut start = StepStart {
                command: vec![command.into()],
                directory: directory.path().as_os_str().as_bytes().to_vec(),
                task_count,
                mpi: given.into(),
                ..StepStart::default()
            };
            serve_if_needed(&mut start, default);
            assert_eq!(start.mpi(), expected, "{command} {task_count} {default}");
        }
    }
}
