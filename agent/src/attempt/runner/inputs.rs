//! Fills `$TRAINYARD_INPUTS`. A job that mentions the variable fails unless its user can reach the
//! output of each succeeded dependency. Any other input that is out of reach is a warning, because
//! a dependency may only order two jobs.

use std::collections::BTreeSet;
use std::sync::Arc;

use trainyard_proto::v1::{JobInput, volume};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::inputs::{self, Output};
use trainyard_shared::job::storage::{OUTPUT, is_on_node};

use super::Runner;
use crate::attempt::interrupt::{Step, interruptible};
use crate::attempt::problem::Problem;
use crate::files::job::JobFilesError;
use crate::isolation::paths::UserPath;
use crate::layout::environment::expand;
use crate::layout::{Layout, absolute};

const RUN_AGAIN: &str = "run that job again";
const LINKS_AT_ONCE: usize = 50;
const WITH_STORAGE: &str = "run that job again with a storage";

/// The name of a link, and its target.
type Link = (String, UserPath);

/// The dependencies whose outputs the job must have, by resource name.
struct Required<'a>(BTreeSet<&'a str>);

impl Required<'_> {
    fn has(&self, input: &JobInput, output: &Output) -> bool {
        self.0.contains(&*input.job) || self.0.contains(&*output.job)
    }
}

/// An output that is out of reach.
struct Lack {
    name: String,
    why: String,
    remedy: &'static str,
    is_required: bool,
}

/// Keeps the first lack, or the first one that fails the job.
fn note(first: &mut Option<Lack>, lack: Lack) {
    if (first.as_ref()).is_none_or(|first| lack.is_required && !first.is_required) {
        *first = Some(lack);
    }
}

impl Runner {
    pub(super) async fn link_inputs(&mut self, layout: &Layout) -> Step<()> {
        let assignment = Arc::clone(&self.assignment);
        let Some(spec) = (assignment.spec.as_ref()).filter(|spec| !spec.depends_on.is_empty())
        else {
            return Ok(());
        };
        let are_needed = inputs::are_needed(spec);
        let succeeded = spec.depends_on.iter().filter_map(inputs::succeeded);
        let required = Required(succeeded.filter(|_| are_needed).collect());
        self.progress.input_directories.clear();
        let mut links = Vec::new();
        for input in &assignment.inputs {
            let lack = if is_on_node(&input.path_prefix) {
                self.find_on_node(input, &required, &mut links).await?
            } else {
                (self.find_on_storage(layout, input, &required, &mut links)).await?
            };
            let Some(lack) = lack else {
                continue;
            };
            let text = format!(
                "$TRAINYARD_INPUTS/{} is not available: {}",
                lack.name, lack.why
            );
            if lack.is_required {
                let problem = Problem::launch(&assignment, format!("{text}; {}.", lack.remedy));
                return Err(problem.of_definition().into());
            }
            self.note_missing(text);
        }
        let (owned, count) = (layout.clone(), links.len());
        let linked = if let Some(directory) = &layout.lasting_inputs {
            let lasting = |(name, path)| (name, layout.lasting_path(layout.on_host(&path)));
            let linked = self.link_on_storage(directory, links.into_iter().map(lasting).collect());
            linked.await?.map_err(std::io::Error::other)
        } else {
            let linked = tokio::task::spawn_blocking(move || owned.link_inputs(&links)).await;
            linked.unwrap_or_else(|error| Err(error.into()))
        };
        match linked {
            Ok(()) => self
                .log
                .line(&format!("links in $TRAINYARD_INPUTS: {count}")),
            Err(error) if are_needed && layout.lasting_inputs.is_some() => {
                let text = format!("$TRAINYARD_INPUTS cannot be created: {error}");
                return Err(Problem::launch(&assignment, text).into());
            }
            Err(error) if are_needed => {
                return Err(Problem::node(&assignment, "$TRAINYARD_INPUTS", &error).into());
            }
            Err(error) => self.note_missing(format!("$TRAINYARD_INPUTS is incomplete: {error}")),
        }
        Ok(())
    }

    async fn link_on_storage(
        &mut self,
        directory: &UserPath,
        links: Vec<Link>,
    ) -> Step<Result<(), JobFilesError>> {
        let (share, paths) = (Arc::clone(&self.share), [directory.clone()]);
        // Each part has its own deadline, because an object store takes a request for each link.
        for part in links.chunks(LINKS_AT_ONCE) {
            let (share, directory, links) = (Arc::clone(&share), directory.clone(), part.to_vec());
            let link = move |deadline| {
                let (share, directory) = (share.within(deadline), directory.clone());
                let links = links.clone();
                async move { share.create_links(directory, links).await }
            };
            let usual = self.host.share.deadline;
            let linked = self.on_storage(ErrorCode::LaunchError, &paths, usual, link);
            if let Err(error) = linked.await? {
                return Ok(Err(error));
            }
        }
        Ok(Ok(()))
    }

    /// Of the outputs of an array that are not required, only the first is checked.
    async fn find_on_storage(
        &mut self,
        layout: &Layout,
        input: &JobInput,
        required: &Required<'_>,
        links: &mut Vec<Link>,
    ) -> Step<Option<Lack>> {
        let environment = layout.task_environment(&[]);
        let Ok(prefix) = absolute("", &input.path_prefix, &environment) else {
            return Ok(Some(Lack {
                name: input.name.clone(),
                why: "its storage or its path prefix does not exist for this job".to_owned(),
                remedy: RUN_AGAIN,
                is_required: inputs::outputs(input).any(|output| required.has(input, &output)),
            }));
        };
        let suffix = expand(&input.path_suffix, &environment);
        let mut problem = None;
        for (index, output) in inputs::outputs(input).enumerate() {
            let outputs = prefix.join(&output.path_segment).join("outputs");
            let path = outputs.join(suffix.trim_start_matches('/'));
            let is_required = required.has(input, &output);
            let entered = if is_required {
                self.enter_required(layout.on_host(&path)).await?
            } else if index == 0 {
                interruptible(&mut self.goal, self.share.enter(&layout.on_host(&path))).await?
            } else {
                Ok(())
            };
            if let Err(error) = entered {
                let lack = Lack {
                    name: output.name.clone(),
                    why: error.to_string(),
                    remedy: match error {
                        JobFilesError::Missing(_) => RUN_AGAIN,
                        _ => "ask that job's user for access, or run it again yourself",
                    },
                    is_required,
                };
                note(&mut problem, lack);
                if is_required {
                    return Ok(problem);
                }
            }
            links.push((output.name, path));
        }
        let top = layout.on_host(&prefix);
        // A container has the job's volumes, but not the directories of the host that they link to.
        let mut volumes = layout.volumes.iter();
        let needed = match volumes.find(|mount| top.starts_with(&mount.target)) {
            Some(mount) => match &mount.volume.source {
                Some(volume::Source::HostPath(path)) => Some(UserPath::from(path)),
                _ => None,
            },
            None => layout.volume_of(&top).is_none().then_some(top),
        };
        if let Some(needed) = needed.filter(|path| path.split().is_some())
            && (problem.is_none()
                || (interruptible(&mut self.goal, self.share.enter(&needed)).await?).is_ok())
        {
            self.progress.input_directories.push(needed);
        }
        Ok(problem)
    }

    /// Like any directory of the job, a required input is waited for while its storage hangs.
    async fn enter_required(&mut self, path: UserPath) -> Step<Result<(), JobFilesError>> {
        let (share, paths) = (Arc::clone(&self.share), [path.clone()]);
        let enter = move |deadline| {
            let (share, path) = (share.within(deadline), path.clone());
            async move { share.enter(&path).await }
        };
        let usual = self.host.share.deadline;
        self.on_storage(ErrorCode::LaunchError, &paths, usual, enter)
            .await
    }

    /// For the output of a job without a storage.
    async fn find_on_node(
        &mut self,
        input: &JobInput,
        required: &Required<'_>,
        links: &mut Vec<Link>,
    ) -> Step<Option<Lack>> {
        let mut problem = None;
        for output in inputs::outputs(input) {
            let is_required = required.has(input, &output);
            let Output { name, uid, .. } = output;
            let attempts = self.host.observed.files_of_job(&uid);
            let last =
                (attempts.last()).and_then(|(key, _)| self.host.observed.attempt(key)?.status);
            if is_required && last.is_some_and(|status| status.failure_time.is_some()) {
                let why = "that job has no storage, and succeeded on another node".to_owned();
                return Ok(Some(Lack {
                    name,
                    why,
                    remedy: WITH_STORAGE,
                    is_required,
                }));
            }
            let mut newest_first = attempts.iter().rev().map(|(_, files)| files);
            let why = match newest_first
                .clone()
                .find_map(|files| files.directory(OUTPUT))
            {
                Some(path) => match interruptible(&mut self.goal, self.share.enter(path)).await? {
                    Ok(()) => {
                        self.progress.input_directories.push(path.clone());
                        links.push((name, path.clone()));
                        continue;
                    }
                    Err(error) => error.to_string(),
                },
                None if attempts.is_empty() => {
                    "that job has no storage, and its last attempt did not run on this node"
                        .to_owned()
                }
                None => match newest_first.find_map(|files| files.removed.of(OUTPUT)) {
                    Some(removed) => removed.clone(),
                    // It wrote nothing.
                    None => continue,
                },
            };
            let lack = Lack {
                name,
                why,
                remedy: WITH_STORAGE,
                is_required,
            };
            note(&mut problem, lack);
        }
        Ok(problem)
    }
}
