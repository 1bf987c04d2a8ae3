//! Applies a cluster's idle-GPU policy: keeps the warnings of running jobs up to date, and stops
//! the jobs that a plan names.

use trainyard_proto::v1::{AuditRecord, IdleGpuPolicy};
use trainyard_shared::job::accessors::{detail, has_ended};
use trainyard_shared::job::error_code::ErrorCode;
use trainyard_shared::job::idle_gpus;
use trainyard_shared::names::last_segment;
use trainyard_shared::text::{duration, time};
use trainyard_store::v1::{Preemption, TerminateCause};

use crate::apply::context::Context;
use crate::model::job::{cluster_of, clusters_of, is_startable};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal};
use crate::rules::access::audit::OK;
use crate::rules::idle_gpus::is_overdue;
use crate::state::State;

impl State {
    /// Binds each new exemption of a job to the job's UUID, and drops duplicates and the exemptions
    /// of jobs that have finished.
    pub(in crate::apply) fn resolve_exemptions(
        &self,
        cluster: &str,
        policy: &mut IdleGpuPolicy,
    ) -> Result<(), Refusal> {
        let mut kept = Vec::new();
        for mut exemption in std::mem::take(&mut policy.exemptions) {
            if exemption.name.contains("/jobs/") {
                let job = self.jobs.lean(&exemption.name);
                match job.filter(|job| !has_ended(job)) {
                    Some(job) if exemption.uid.is_empty() => exemption.uid.clone_from(&job.uid),
                    Some(job) if exemption.uid == job.uid => {}
                    None if exemption.uid.is_empty() => {
                        let message = format!(
                            "{} is neither queued nor running; check the name with `trainyard job list`",
                            exemption.name
                        );
                        let field = "idleGpuPolicy.exemptions";
                        return Err(Refusal::invalid_field(cluster, field, message));
                    }
                    Some(_) | None => continue,
                }
            } else {
                exemption.uid.clear();
            }
            if !kept.contains(&exemption) {
                kept.push(exemption);
            }
        }
        policy.exemptions = kept;
        Ok(())
    }

    /// Sets or clears the warning of a job. Returns whether it changed.
    pub(in crate::apply) fn update_idle_warning(&mut self, context: &Context, name: &str) -> bool {
        let Some(job) = self.jobs.model(name) else {
            return false;
        };
        let warning = self.idle_warning(job, &context.now);
        if warning.as_ref() == idle_gpus::of(job) {
            return false;
        }
        if let Some(attempt) = self.jobs.attempt_mut(name) {
            attempt.idle_gpus = warning.filter(|idle| idle.idle_count == 0).map(Box::new);
            attempt.partly_idle_gpus = warning.filter(|idle| idle.idle_count > 0).map(Box::new);
        }
        true
    }

    /// Applies a changed policy to the jobs that are running in the cluster.
    pub(in crate::apply) fn idle_policy_changed(&mut self, context: &mut Context, cluster: &str) {
        let nodes = self
            .indexes
            .cluster_nodes
            .get(cluster)
            .into_iter()
            .flatten();
        let mut jobs = Vec::new();
        for (node, held) in nodes.filter_map(|it| Some((it, self.indexes.holdings.get(it)?))) {
            context.changed(Change::Desired(node.clone()));
            jobs.extend(held.keys().cloned());
        }
        for job in jobs {
            if self.update_idle_warning(context, &job) {
                self.job_changed(context, &job);
            }
        }
    }

    /// Stops a job whose warning has run out, if the job `stop.to` still waits in its cluster. A
    /// dry run only records that.
    pub(in crate::apply) fn stop_idle_job(&mut self, context: &mut Context, stop: &Preemption) {
        let Some((job, to)) = self.jobs.open(&stop.job).zip(self.jobs.model(&stop.to)) else {
            return;
        };
        let cluster = cluster_of(job).to_owned();
        let holds = job.uid == stop.uid
            && job.attempts.last().map(|it| it.number) == Some(stop.attempt)
            && is_overdue(job, &context.now)
            && is_startable(to)
            && clusters_of(to).any(|it| it == cluster);
        let Some(&idle) = idle_gpus::of(job).filter(|it| holds && !it.would_be_stopped) else {
            return;
        };
        let seconds = time::seconds_between(&idle.start_time.unwrap_or_default(), &context.now);
        let write = if !self.level.has(Feature::READABLE_TIMES) {
            duration::format
        } else {
            duration::exact
        };
        let idle_time = write(&duration::from_seconds(
            i64::try_from(seconds).unwrap_or(i64::MAX),
        ));
        self.access.audit.push(AuditRecord {
            revision: context.index,
            time: Some(context.now),
            action: if idle.dry_run {
                "StopIdleJobDryRun".to_owned()
            } else {
                "StopIdleJob".to_owned()
            },
            address: "scheduler".to_owned(),
            resource: stop.job.clone(),
            result: OK.to_owned(),
            message: format!(
                "its GPUs were idle for {idle_time}, and {} needs them",
                stop.to
            ),
            count: 1,
            ..AuditRecord::default()
        });
        if idle.dry_run {
            let job = self.jobs.get_mut(&stop.job);
            if let Some(idle) = job.and_then(|job| job.attempts.last_mut()?.idle_gpus.as_mut()) {
                idle.would_be_stopped = true;
            }
            return self.job_changed(context, &stop.job);
        }
        // The queued job may belong to another workspace, so only the audit trail names it.
        let message = format!(
            "The job was stopped because its GPUs were idle for {idle_time} and a queued job needed them; request no GPUs for \
             such work, or ask an operator for an exemption from the idle-GPU policy of cluster {}.",
            last_segment(&cluster)
        );
        let error = ErrorCode::GpusIdle.error(message, [detail("cluster", &cluster)]);
        // Like a shrink: final, and not on a user's request.
        self.end_job_with(context, &stop.job, TerminateCause::ClusterShrunk, error);
    }
}
