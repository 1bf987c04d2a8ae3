//! Dry runs: reports every reason why a create command would be refused, and what it would create,
//! without changing the state.
//!
//! A dry run uses the same checks as the real command, so the two cannot disagree.

use trainyard_store::v1::Command;
use trainyard_store::v1::command::Kind;

use crate::apply::context::{Applied, Context};
use crate::apply::jobs::arrays::NewArray;
use crate::apply::jobs::sweep_continuation;
use crate::model::outcome::{Refusal, RefusalKind, Reply};
use crate::state::State;

impl State {
    /// What applying this create now would answer. Other commands are refused.
    pub fn check(&self, command: &Command) -> Applied {
        let context = &Context::new(self.index.saturating_add(1), command);
        Ok(match command.kind.as_ref() {
            Some(Kind::CreateWorkspace(c)) => self
                .prepare_workspace(context, c)?
                .into_reply(Reply::Workspace),
            Some(Kind::CreateCluster(c)) => self
                .prepare_cluster(context, c)?
                .into_reply(|cluster| Reply::Cluster(Box::new(cluster))),
            Some(Kind::CreateFileServer(c)) => self
                .prepare_file_server(context, c)?
                .into_reply(|server| Reply::FileServer(Box::new(server))),
            Some(Kind::CreateExperiment(c)) => self
                .prepare_experiment(context, c)?
                .into_reply(Reply::Experiment),
            Some(Kind::CreateJob(c)) => self
                .prepare_job(context, c)?
                .into_reply(|new| Reply::Job(Box::new(new.job))),
            Some(Kind::CreateJobArray(c)) if sweep_continuation::applies(c) => self
                .prepare_continued_sweep(context, c)?
                .into_reply(|sweep| Reply::JobArray(sweep.answer)),
            Some(Kind::CreateJobArray(c)) => self
                .prepare_job_array(context, c)?
                .into_reply(NewArray::into_reply),
            Some(Kind::CreateJobSet(c)) => self
                .prepare_job_set(context, c)?
                .into_reply(|set| set.reply()),
            _ => {
                return Err(Refusal::new(
                    RefusalKind::InvalidArgument,
                    "validate_only",
                    "a dry run is supported only when creating a resource",
                ));
            }
        })
    }
}
