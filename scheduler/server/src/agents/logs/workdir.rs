//! Resolves the directory ID `workdir` to the job's working directory.

use tonic::Status;
use trainyard_core::access::Need;
use trainyard_proto::v1::JobSpec;
use trainyard_shared::job::files::WORKDIR;
use trainyard_shared::job::storage::expanded;
use trainyard_shared::job::variables::reference;

use super::request::RequestedFile;
use crate::auth::open_streams;
use crate::context::Context;

/// Makes a request for `workdir` name the working directory of the job `name`.
///
/// Outside the job's scratch directory that can be any directory of the job's user, such as a home
/// directory with keys. Only users who may enter the job may read it. The same applies to the
/// scratch directory of a Slurm job, which has the copy of its script, and to the home and
/// temporary files in any scratch directory. Agents withhold those, because only they can follow
/// links.
pub(super) fn resolve(
    context: &Context,
    name: &str,
    wanted: &mut RequestedFile,
) -> Result<(), Status> {
    let mut has_script = false;
    if let Some(spec) = context.state().job(name).map(|job| expanded(&job)) {
        has_script = spec.slurm_settings.is_some() && wanted.output_directory_id == WORKDIR;
        redirect(&spec, wanted);
    }
    if wanted.output_directory_id != WORKDIR {
        return Ok(());
    }
    let may_enter = open_streams::require(context, Need::EnterJob, name);
    wanted.include_private = may_enter.is_ok();
    if wanted.is_named_workdir || has_script {
        return may_enter;
    }
    Ok(())
}

fn redirect(spec: &JobSpec, wanted: &mut RequestedFile) {
    let is_output = spec.output_directories.iter().any(|it| it.id == WORKDIR);
    if wanted.output_directory_id != WORKDIR || is_output || spec.working_directory.is_empty() {
        return;
    }
    match below_scratch(&spec.working_directory) {
        Some(below) => {
            let parts = below.split('/').chain([wanted.directory.as_str()]);
            let parts: Vec<&str> = parts.filter(|part| !matches!(*part, "" | ".")).collect();
            wanted.directory = parts.join("/");
        }
        None => wanted.is_named_workdir = true,
    }
}

/// The rest of a path in the scratch directory, unless it has further variables or is on one of the
/// job's volumes.
fn below_scratch(path: &str) -> Option<&str> {
    let (variable, rest) = reference(path)?;
    let is_scratch = matches!(variable, "AZ_BATCHAI_JOB_TEMP" | "AZ_BATCHAI_JOB_TEMP_DIR");
    let is_plain = (rest.is_empty() || rest.starts_with('/')) && !rest.contains('$');
    (is_scratch && is_plain && !rest.starts_with("/mounts/")).then_some(rest)
}

#[cfg(test)]
mod tests {
    use trainyard_proto::v1::OutputDirectory;

    use super::*;

    #[test]
    fn workdir_is_the_directory_in_which_the_tasks_start() {
        let resolved = |working_directory: &str, output: &str| {
            let spec = JobSpec {
                working_directory: working_directory.into(),
                output_directories: vec![OutputDirectory {
                    id: output.into(),
                    ..OutputDirectory::default()
                }],
                ..JobSpec::default()
            };
            let mut wanted = RequestedFile::check(WORKDIR, "out", "model.pt").unwrap();
            redirect(&spec, &mut wanted);
            format!("{} {}", wanted.id_on_node(), wanted.directory)
        };
        let context = "$AZ_BATCHAI_JOB_TEMP/context";
        assert_eq!(resolved("", "MODEL"), "workdir out");
        assert_eq!(resolved(context, "MODEL"), "workdir context/out");
        assert_eq!(resolved(context, WORKDIR), "workdir out");
        for named in ["/home/ann", "$HOME", "$AZ_BATCHAI_JOB_TEMP/$X"] {
            assert_eq!(resolved(named, "MODEL"), "/workingDirectory out");
        }
        assert!(RequestedFile::check("/workingDirectory", "", "key").is_err());
    }
}
