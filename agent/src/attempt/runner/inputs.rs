//! Fills `$TRAINYARD_INPUTS`. An input that the job's user cannot reach never fails the job, which
//! may depend on the other job only for its order.

use trainyard_proto::v1::{JobInput, volume};
use trainyard_shared::job::inputs::{self, Output};
use trainyard_shared::job::storage::{OUTPUT, is_on_node};

use super::Runner;
use crate::attempt::interrupt::{Step, interruptible};
use crate::isolation::paths::UserPath;
use crate::layout::environment::expand;
use crate::layout::{Layout, absolute};

/// The name of a link, and its target.
type Link = (String, UserPath);

impl Runner {
    pub(super) async fn link_inputs(&mut self, layout: &Layout) -> Step<()> {
        let assignment = std::sync::Arc::clone(&self.assignment);
        if assignment
            .spec
            .iter()
            .all(|spec| spec.depends_on.is_empty())
        {
            return Ok(());
        }
        self.progress.input_directories.clear();
        let mut links = Vec::new();
        for input in &assignment.inputs {
            let problem = if is_on_node(&input.path_prefix) {
                self.find_on_node(input, &mut links).await?
            } else {
                self.find_on_storage(layout, input, &mut links).await?
            };
            if let Some((name, why)) = problem {
                self.note_missing(format!("$TRAINYARD_INPUTS/{name} is not available: {why}"));
            }
        }
        let (owned, count) = (layout.clone(), links.len());
        let linked = tokio::task::spawn_blocking(move || owned.link_inputs(&links)).await;
        match linked.unwrap_or_else(|error| Err(error.into())) {
            Ok(()) => self
                .log
                .line(&format!("links in $TRAINYARD_INPUTS: {count}")),
            Err(error) => self.note_missing(format!("$TRAINYARD_INPUTS is incomplete: {error}")),
        }
        Ok(())
    }

    /// Returns the first name that is not available, and why. Of an array, only one job is checked.
    async fn find_on_storage(
        &mut self,
        layout: &Layout,
        input: &JobInput,
        links: &mut Vec<Link>,
    ) -> Step<Option<(String, String)>> {
        let environment = layout.task_environment(&[]);
        let Ok(prefix) = absolute("", &input.path_prefix, &environment) else {
            let why = "its storage or its path prefix does not exist for this job";
            return Ok(Some((input.name.clone(), why.to_owned())));
        };
        let suffix = expand(&input.path_suffix, &environment);
        let link = |output: Output| {
            let outputs = prefix.join(&output.path_segment).join("outputs");
            (output.name, outputs.join(suffix.trim_start_matches('/')))
        };
        let first = links.len();
        links.extend(inputs::outputs(input).map(link));
        let top = layout.on_host(&prefix);
        let Some((name, path)) = links.get(first) else {
            return Ok(None);
        };
        let entered =
            interruptible(&mut self.goal, self.share.enter(&layout.on_host(path))).await?;
        let problem = entered.err().map(|error| (name.clone(), error.to_string()));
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

    /// The same for the output of a job without a storage.
    async fn find_on_node(
        &mut self,
        input: &JobInput,
        links: &mut Vec<Link>,
    ) -> Step<Option<(String, String)>> {
        let mut problem = None;
        for Output { name, uid, .. } in inputs::outputs(input) {
            let attempts = self.host.observed.files_of_job(&uid);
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
                    "that job has no storage, and did not run on this node".to_owned()
                }
                None => match newest_first.find_map(|files| files.removed.of(OUTPUT)) {
                    Some(removed) => removed.clone(),
                    // It wrote nothing.
                    None => continue,
                },
            };
            problem.get_or_insert((name, why));
        }
        Ok(problem)
    }
}
