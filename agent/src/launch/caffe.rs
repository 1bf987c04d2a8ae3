//! Caffe: a solver for its own program, or a Python script; under `mpirun` if there are several
//! processes.

use trainyard_proto::v1::{CaffeSettings, JobSpec};

use super::context::Context;
use super::error::LaunchError;
use super::mpi::{Ranks, uses_mpirun};
use super::task_plan::Purpose;

const KEY: &str = "caffeSettings";

/// Fails a rank whose Caffe has no MPI. The search for the function's name also finds an MPI that
/// is linked statically. A program that `ldd` cannot read, such as a script, is not judged.
const REQUIRE_MPI: &str = "if libraries=$(ldd \"$(command -v caffe)\" 2>/dev/null) && \
    ! grep -qs MPI_Init \"$(command -v caffe)\" $(grep -o '/[^ ]*' <<<\"$libraries\"); then \
    echo 'trainyard: caffe is not linked to MPI, so each process would train a separate model; \
    use a Caffe that was built with MPI, or one process' >&2; exit 1; fi; ";

pub(super) fn ranks(context: &Context<'_>, settings: &CaffeSettings) -> Result<Ranks, LaunchError> {
    if settings.config_file_path.is_empty() {
        return context.python_ranks(
            KEY,
            &settings.python_script_file_path,
            &settings.python_interpreter_path,
            &settings.command_line_args,
            settings.process_count,
        );
    }
    let mut ranks = context.program_ranks(
        &format!("{KEY}.configFilePath"),
        "caffe",
        "train --solver=",
        &settings.config_file_path,
        &settings.command_line_args,
        settings.process_count,
    )?;
    if uses_mpirun(context.assignment) {
        ranks.command.insert_str(0, REQUIRE_MPI);
    }
    Ok(ranks)
}

/// The signal that stops a task of a job without `stopSignal`, if that is not SIGTERM:
/// `caffe train` writes a snapshot only on SIGINT.
pub(crate) fn default_stop_signal(spec: &JobSpec, purpose: Purpose) -> Option<i32> {
    let is_solver = !spec.caffe_settings.as_ref()?.config_file_path.is_empty();
    // The ranks on other nodes run below MPI's daemons.
    let trains = matches!(purpose, Purpose::Work | Purpose::Remote);
    (is_solver && trains).then_some(libc::SIGINT)
}
