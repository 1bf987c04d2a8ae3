//! Chainer: a Python script in every rank of `mpirun`.

use trainyard_proto::v1::ChainerSettings;

use super::context::Context;
use super::error::LaunchError;
use super::mpi::Ranks;

pub(super) fn ranks(
    context: &Context<'_>,
    settings: &ChainerSettings,
) -> Result<Ranks, LaunchError> {
    context.python_ranks(
        "chainerSettings",
        &settings.python_script_file_path,
        &settings.python_interpreter_path,
        &settings.command_line_args,
        settings.process_count,
    )
}
