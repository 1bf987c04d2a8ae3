//! Expands the paths of a job file to the directories of an attempt, and to their variables.

use std::path::Path;

use trainyard_proto::v1::Assignment;
use trainyard_shared::job::continuation::shared_segment;
use trainyard_shared::job::storage::OUTPUT;

use super::environment::{Environment, expand};
use super::{Layout, LayoutError, NamedPath, absolute, relative};
use crate::isolation::mount_paths::MountPath;
use crate::isolation::paths::UserPath;
use crate::isolation::paths::job_dirs::{JobDirectory, Sharing};

impl Layout {
    /// Expands the paths of the job file and makes variables of them.
    pub(super) fn resolve_paths(
        &mut self,
        assignment: &Assignment,
        sharing: Sharing,
        environment: &mut Environment,
    ) -> Result<(), LayoutError> {
        let Some(spec) = &assignment.spec else {
            return Ok(());
        };
        let segment = relative("pathSegment", &assignment.path_segment)?;
        // Paths may use the user's variables, which in turn may use the roots.
        let mut visible = environment.clone();
        self.add_user_variables(&mut visible)
            .map_err(|error| LayoutError::new("environmentVariables", error.to_string()))?;

        let mut seen_logs = self.stdouterr_dir.clone();
        if self.has_stdouterr {
            let field = "stdOutErrPathPrefix";
            let prefix = absolute(field, &spec.std_out_err_path_prefix, &visible)?;
            seen_logs = prefix.join(&segment).join("stdouterr");
            let logs = self.directory(field, prefix, &segment, sharing);
            self.stdouterr_dir = self.add_directory(logs.clone(), "stdouterr".into());
            if self.several_nodes && logs.volume.is_some() {
                // Of this attempt alone: a file by which ranks find each other must not be taken
                // for that of the next.
                let name = match self.attempt {
                    0 | 1 => "shared".to_owned(),
                    attempt => format!("shared-{attempt}"),
                };
                self.shared_target = Some(self.add_directory(logs, name.into()));
            }
        }
        if let Some(slurm) = spec
            .slurm_settings
            .as_ref()
            .filter(|it| it.directory.starts_with('/'))
        {
            self.work_dir = UserPath::from(&slurm.directory);
        }
        if !spec.working_directory.is_empty() {
            self.work_dir = absolute("workingDirectory", &spec.working_directory, &visible)?;
        }
        let mut found = vec![
            ("TRAINYARD_LOG_DIR".to_owned(), seen_logs.clone()),
            ("AZ_BATCHAI_STDOUTERR_DIR".to_owned(), seen_logs),
            ("AZ_BATCHAI_JOB_WORK_DIR".to_owned(), self.work_dir.clone()),
        ];

        let mut own_output = None;
        let shared = shared_segment(Some(spec), assignment.continuation.as_deref());
        let segment = relative("pathSegment", shared.unwrap_or(&assignment.path_segment))?;
        for (index, output) in spec.output_directories.iter().enumerate() {
            let field = format!("outputDirectories[{index}].pathPrefix");
            let prefix = absolute(&field, &output.path_prefix, &visible)?;
            let suffix = expand(&output.path_suffix, &visible);
            let suffix = relative(
                &format!("outputDirectories[{index}].pathSuffix"),
                suffix.trim_start_matches('/'),
            )?;
            let rest = UserPath::from("outputs").join(suffix);
            let seen = prefix.join(&segment).join(rest.clone());
            let directory = self.directory(&field, prefix, &segment, sharing);
            if output.id.eq_ignore_ascii_case(OUTPUT) {
                own_output = Some(directory.clone());
            }
            let path = self.add_directory(directory, rest);
            found.push((format!("AZ_BATCHAI_OUTPUT_{}", output.id), seen));
            self.outputs.push(NamedPath {
                id: output.id.clone(),
                path,
            });
        }
        found.extend(self.stable_output());
        if !spec.depends_on.is_empty() {
            found.push((
                "TRAINYARD_INPUTS".to_owned(),
                self.place_inputs(assignment, own_output),
            ));
        }
        for input in &spec.input_directories {
            let path = UserPath::from(expand(&input.path, &visible));
            found.push((format!("AZ_BATCHAI_INPUT_{}", input.id), path.clone()));
            if !input.mount_path.is_empty() {
                self.mount_paths.push(MountPath {
                    source: path.clone(),
                    target: UserPath::from(&input.mount_path),
                });
            }
            self.inputs.push(NamedPath {
                id: input.id.clone(),
                path,
            });
        }
        environment.extend(
            found
                .into_iter()
                .map(|(name, path)| (name, path.to_string())),
        );
        Ok(())
    }

    /// The job's own directory below a prefix.
    fn directory(
        &self,
        field: &str,
        prefix: UserPath,
        segment: &Path,
        sharing: Sharing,
    ) -> JobDirectory {
        let prefix = self.on_host(&prefix);
        let volume = self.volume_of(&prefix).cloned();
        let is_in_scratch = volume.is_none() && prefix.starts_with(&self.job_root);
        JobDirectory {
            field: field.to_owned(),
            prefix,
            is_top_trusted: volume.as_ref().is_some_and(|top| {
                !self
                    .volumes
                    .iter()
                    .any(|own| own.target == *top && own.is_chosen())
            }),
            volume,
            segment: segment.to_owned(),
            rest: UserPath::default(),
            is_marked: true,
            sharing: Sharing {
                several_accounts: sharing.several_accounts && !is_in_scratch,
                ..sharing
            },
        }
    }

    /// Adds `rest` below the job's own directory to those to create, and returns its path.
    pub(super) fn add_directory(&mut self, own: JobDirectory, rest: UserPath) -> UserPath {
        let directory = JobDirectory { rest, ..own };
        let path = directory.path();
        self.directories.push(directory);
        path
    }
}
