//! Finds the failures that a job's container explains.
//!
//! | evidence | the failure | counts against the node |
//! |---|---|---|
//! | the container has exited under its tasks | `TaskLost` | only if its runtime does not respond, because a job can kill its own container |
//! | CUDA fails in the container, and the host's CDI specification is outdated | `NodeError` | yes |
//! | the image's CUDA is too new for the driver | stays, with the reason | no |

use std::time::Duration;

use trainyard_shared::job::error_code::ErrorCode;

use super::Runner;
use crate::attempt::problem::Problem;
use crate::container::cdi;
use crate::container::cuda::{self, Finding};

/// How long tasks may outlive the job's container. A script may kill all processes of its user
/// before it exits, and a runtime that is shutting down responds for a moment longer.
const GRACE: Duration = Duration::from_secs(2);

impl Runner {
    /// Returns when one of the attempt's containers has exited under its tasks.
    pub(super) fn watch_containers(&self) -> impl Future<Output = ()> + use<> {
        let (own, of_steps) = (self.progress.container, self.containers.clone());
        async move {
            let own = async {
                match own {
                    Some(container) => container.until_exit().await,
                    None => std::future::pending().await,
                }
                tokio::time::sleep(GRACE).await;
            };
            tokio::select! {
                () = own => {}
                () = of_steps.until_lost() => {}
            }
        }
    }

    pub(super) async fn container_lost(&self) -> Problem {
        let failure = match &self.host.containers {
            Some(runtime) => runtime.check().await.err(),
            None => None,
        };
        Problem::container_lost(&self.assignment, failure.as_ref())
    }

    /// Replaces a problem that follows from the exit of the job's container. Returns whether the
    /// container has exited.
    pub(super) async fn blame_container(&self, problem: &mut Problem) -> bool {
        let has_exited = (self.progress.container).is_some_and(|it| it.has_begun_to_exit());
        let follows = [
            ErrorCode::JobFailed,
            ErrorCode::JobPreparationFailed,
            ErrorCode::LaunchError,
        ];
        if has_exited && follows.iter().any(|code| problem.error.code == *code) {
            *problem = Problem {
                time: problem.time,
                ..self.container_lost().await
            };
        }
        has_exited
    }

    /// Tries CUDA in the container of a program that has failed.
    pub(super) async fn explain_cuda(&self, problem: &mut Problem) {
        let Some((finding, sentence)) = self.try_cuda().await else {
            return;
        };
        let uses_cdi = self.host.containers.iter().any(|it| it.runs_as_root());
        let outdated = (uses_cdi && finding != Finding::ImageTooNew).then(cdi::outdated);
        if let Some(outdated) = outdated.flatten() {
            *problem = Problem {
                time: problem.time,
                ..Problem::node(&self.assignment, &sentence, &outdated)
            };
        } else if finding != Finding::NoLibrary {
            problem
                .error
                .message
                .push_str(&format!(" A check found that {sentence}."));
            if finding == Finding::ImageTooNew {
                problem.blame_container();
            }
        }
    }

    async fn try_cuda(&self) -> Option<(Finding, String)> {
        let container = self.containers.latest().or(self.progress.container)?;
        let (layout, tools) = (self.layout.as_ref()?, self.host.facts.tools.as_ref()?);
        if !self.has_nvidia_gpus() {
            return None;
        }
        let mut variables = layout.task_environment(&[]);
        self.name_devices(&mut variables);
        if self.progress.container != Some(container) {
            let mut image = container.environment().ok()?;
            image.remove("CUDA_VISIBLE_DEVICES");
            variables.remove("LD_LIBRARY_PATH");
            variables.append(&mut image);
        }
        let place = (container, &layout.user.credentials);
        cuda::check(tools, place, variables, self.gpu_bound(layout)).await
    }
}
