//! Custom MPI: a command for bash in every rank of `mpirun`.

use trainyard_proto::v1::CustomMpiSettings;

use super::error::LaunchError;
use super::mpi::Ranks;
use super::preflight::Preflight;

pub(super) fn ranks(settings: &CustomMpiSettings) -> Result<Ranks, LaunchError> {
    if settings.command_line.trim().is_empty() {
        return Err(LaunchError::new(
            "customMpiSettings.commandLine",
            "is empty; specify the command that each rank runs",
        ));
    }
    Ok(Ranks {
        count: settings.process_count,
        command: settings.command_line.clone(),
        preflight: Preflight::default(),
    })
}
