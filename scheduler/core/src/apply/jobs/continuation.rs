//! Gives a new job the files of an earlier one. Of the jobs that have the same files, only the
//! newest can run, so no two write to them at once.

use trainyard_proto::v1::{IfExists, Job, JobContinuation};
use trainyard_shared::job::continuation::{output_segment, previous_node};

use crate::apply::jobs::changes::does;
use crate::model::job::is_over;
use crate::model::outcome::Refusal;
use crate::state::State;

impl State {
    /// What a new job takes over. The leader has chosen its storage for the earlier job that
    /// `wanted.continuation` names.
    pub(super) fn continuation_for(
        &self,
        wanted: &Job,
    ) -> Result<Option<Box<JobContinuation>>, Refusal> {
        if (wanted.spec.iter()).all(|spec| spec.if_exists() != IfExists::Continue) {
            return Ok(None);
        }
        let refuse = |text: String| Err(Refusal::precondition(&wanted.name, text));
        let earlier = self.job_to_continue(&wanted.user, &wanted.name);
        if earlier.as_ref().map(|job| &job.uid) != wanted.continuation.as_ref().map(|it| &it.uid) {
            return refuse(format!(
                "another job named {} was created or deleted at the same time; check `trainyard job list`, and try again",
                wanted.name
            ));
        }
        let Some(earlier) = earlier else {
            return Ok(None);
        };
        let name = &earlier.name;
        if !is_over(&earlier) {
            return refuse(format!(
                "{name} {}, and two jobs cannot write to the same files; wait for it, cancel it, or pass --new",
                does(earlier.execution_state())
            ));
        }
        if let Some(later) = self.continued_by(&earlier) {
            return refuse(format!(
                "{name} was continued by {later}, which has its files now; continue that job"
            ));
        }
        let node = previous_node(&earlier, &earlier.attempts);
        let (scratch_uid, scratch_attempt) = match &earlier.continuation {
            Some(first) => (first.scratch_uid.clone(), first.scratch_attempt),
            None => {
                // A later attempt on another node may have ended before it got the files.
                let last = earlier.attempts.iter().rfind(|attempt| {
                    node.is_none_or(|node| attempt.nodes.first().is_some_and(|it| it.node == node))
                });
                (earlier.uid.clone(), last.map_or(1, |last| last.number))
            }
        };
        Ok(Some(Box::new(JobContinuation {
            job: name.clone(),
            uid: earlier.uid.clone(),
            path_segment: output_segment(&earlier).to_owned(),
            scratch_uid,
            scratch_attempt,
            node: node.unwrap_or_default().to_owned(),
        })))
    }
}
