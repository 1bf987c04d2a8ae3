//! Predicts what would happen to a job that is submitted now: how many GPUs it would take, and when
//! it would start.
//!
//! The job is put behind the queued jobs of the same or a higher priority, and goes through the
//! same walk as a plan.

use std::collections::BTreeSet;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, ExecutionState, Job, JobPreview, ResourceId};
use trainyard_shared::job::accessors::{clusters, set_clusters};
use trainyard_shared::names::WorkspaceName;
use trainyard_shared::text::duration;
use trainyard_shared::validate::FieldViolation;

use super::{blocker, limit_remedy, summary};
use crate::model::capacity::Shape;
use crate::model::job::{limit_s, queue_key};
use crate::placement::queue::order::Waiting;
use crate::placement::queue::quota_claims::admission;
use crate::placement::queue::walk::{Decision, Walk};
use crate::placement::run_time::ExpectedRunTime;
use crate::state::State;
use crate::state::jobs::shared_job::SharedJob;

impl State {
    /// The prospects of a job of `workspace`, of which only the name, user and spec are read. Of
    /// several clusters, the one with the earliest start counts.
    ///
    /// # Errors
    /// A cluster does not exist, or its limits refuse the job.
    pub fn preview(
        &self,
        workspace: &WorkspaceName,
        job: &Job,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> Result<JobPreview, FieldViolation> {
        let mut previews = Vec::new();
        for named in job.spec.iter().flat_map(clusters) {
            let id = self.cluster_meant(workspace, &named.id)?;
            let cluster = self.clusters.get(&id).ok_or_else(|| FieldViolation {
                field: "cluster".to_owned(),
                message: format!("{id} does not exist; choose another cluster"),
            })?;
            let mut queued = Job {
                execution_state: ExecutionState::Queued.into(),
                creation_time: Some(*now),
                sequence: self.index.saturating_add(1),
                ..job.clone()
            };
            let spec = queued.spec.get_or_insert_default();
            set_clusters(spec, vec![ResourceId { id }]);
            self.apply_job_limits(spec)?;
            previews.push(self.preview_in(cluster, &queued.into(), unresponsive, now));
        }
        let start = |preview: &JobPreview| {
            let time = preview.estimated_start.as_ref().and_then(|it| it.time);
            (!preview.starts_now, time.map_or(i64::MAX, |it| it.seconds))
        };
        Ok(JobPreview {
            warnings: self.warnings(job),
            ..previews.into_iter().min_by_key(start).unwrap_or_default()
        })
    }

    fn preview_in(
        &self,
        cluster: &Cluster,
        job: &SharedJob,
        unresponsive: &BTreeSet<String>,
        now: &Timestamp,
    ) -> JobPreview {
        let Some(spec) = &job.model().spec else {
            return JobPreview::default();
        };
        let absent = |node: &str| unresponsive.contains(node);
        let mut admission = admission(self, absent, now);
        let mut walk = Walk::new(self, cluster, now, absent);
        let shape = Shape::of(spec);
        let gpus = shape.gpus(walk.room.gpus_of_a_node());
        let mut preview = JobPreview {
            cluster: cluster.name.clone(),
            gpus: gpus.into(),
            time_limit: Some(duration::from_seconds(limit_s(job.model()).cast_signed())),
            ..JobPreview::default()
        };
        if !spec.depends_on.is_empty() {
            "the job joins the queue when its dependencies are satisfied"
                .clone_into(&mut preview.blocker);
            return preview;
        }
        let (rank, ..) = queue_key(job.model());
        for earlier in walk.queue(now) {
            if earlier.job.queue_key().0 <= rank {
                let decision = walk.next(&earlier, &mut admission);
                preview.jobs_ahead += u64::from(decision == Decision::Waits);
            }
        }
        let waits = Waiting {
            job,
            shape,
            gpus,
            length: ExpectedRunTime::of(self, job.model(), gpus),
        };
        match walk.next(&waits, &mut admission) {
            Decision::Starts(_) => preview.starts_now = true,
            Decision::Limited(reason) => {
                let remedy = limit_remedy(&reason);
                preview.blocker = summary(&blocker(reason, remedy));
            }
            Decision::NeverFits => {}
            Decision::Waits => {
                walk.keep_before(&waits);
                preview.estimated_start = walk.estimate(&waits);
            }
        }
        preview
    }
}
