//! The defaults of `srun` that a job gets at submission, so that its steps need no scheduler.

use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::steps::{MPI_DEFAULT_VARIABLE, mpi_named};

use crate::output;

/// The submitter's `SLURM_MPI_TYPE`, which environment modules often set, takes precedence over the site's default.
pub(super) fn add(spec: &mut JobSpec, site_mpi: &str) {
    let mut own = std::env::var("SLURM_MPI_TYPE")
        .ok()
        .filter(|name| !name.is_empty());
    if let Some(name) = own.take_if(|name| mpi_named(name).is_none()) {
        output::warn(format!(
            "SLURM_MPI_TYPE={name} is ignored: expected none, pmi2 or pmix"
        ));
    }
    let name = own.unwrap_or_else(|| site_mpi.to_owned());
    if let Some(settings) = spec.slurm_settings.as_mut().filter(|_| !name.is_empty()) {
        settings
            .variables
            .insert(MPI_DEFAULT_VARIABLE.to_owned(), name);
    }
}
