//! Jobs that name several clusters: which clusters such a job may use, and what happens when one of
//! them is deleted.
//!
//! `spec.clusters` is either empty or has at least two distinct clusters, and `spec.cluster` is one
//! of them. `spec.cluster` changes only while the job holds no node, because an attempt's resources
//! are counted against that cluster.

use trainyard_proto::v1::{JobSpec, ResourceId};
use trainyard_shared::job::accessors::{clusters, has_ended, set_clusters};
use trainyard_shared::names::JobName;
use trainyard_shared::validate::{FieldViolation, violation};

use crate::apply::context::Context;
use crate::model::job::{cluster_of, clusters_of, has_several_clusters};
use crate::state::State;

impl State {
    /// All clusters of a job by their full names, each once, if the job can be queued in every one
    /// of them.
    pub(in crate::apply) fn usable_clusters(
        &self,
        job: &JobName,
        spec: &JobSpec,
    ) -> Result<Vec<ResourceId>, FieldViolation> {
        if spec.clusters.is_empty() {
            return Ok(vec![self.usable_cluster(job, spec.cluster.as_ref())?]);
        }
        let mut usable = Vec::new();
        for (index, wanted) in spec.clusters.iter().enumerate() {
            let found = self.usable_cluster(job, Some(wanted));
            let cluster = found.map_err(|violation| FieldViolation {
                field: format!("clusters[{index}].id"),
                ..violation
            })?;
            if !usable.contains(&cluster) {
                usable.push(cluster);
            }
        }
        if let Some(single) = &spec.cluster {
            let id = self.cluster_meant(&job.workspace(), &single.id)?;
            if !usable.iter().any(|cluster| cluster.id == id) {
                let message =
                    format!("{id} is not among `clusters`; add it there, or remove `cluster`");
                return Err(violation("cluster.id", message));
            }
        }
        Ok(usable)
    }

    /// The clusters in which a failed job can still be queued, if there is at least one.
    pub(in crate::apply) fn remaining_clusters(
        &self,
        job: &JobName,
        spec: &JobSpec,
    ) -> Result<Vec<ResourceId>, FieldViolation> {
        let named = clusters(spec).iter();
        let usable = named.filter_map(|cluster| self.usable_cluster(job, Some(cluster)).ok());
        match usable.collect::<Vec<_>>() {
            none if none.is_empty() => Ok(vec![self.usable_cluster(job, spec.cluster.as_ref())?]),
            usable => Ok(usable),
        }
    }

    /// Whether a job has other clusters and holds no node of this one.
    pub(in crate::apply) fn can_do_without(&self, name: &str, cluster: &str) -> bool {
        self.jobs.model(name).is_some_and(|job| {
            let runs_there = cluster_of(job) == cluster && self.indexes.runs.contains(name);
            has_several_clusters(job) && !runs_there
        })
    }

    /// Removes a cluster from the lists of the jobs that can do without it.
    pub(in crate::apply) fn withdraw_cluster(&mut self, context: &mut Context, cluster: &str) {
        let jobs = self.jobs.all_models().filter(|(name, job)| {
            has_several_clusters(job)
                && !has_ended(job)
                && clusters_of(job).any(|named| named == cluster)
                && self.can_do_without(name, cluster)
        });
        let names: Vec<String> = jobs.map(|(name, _)| name.to_string()).collect();
        for name in names {
            self.leave_queue(&name);
            if let Some(spec) = self.jobs.get_mut(&name).and_then(|job| job.spec.as_mut()) {
                let current = spec.cluster.take().filter(|it| it.id != cluster);
                let mut others = std::mem::take(&mut spec.clusters);
                others.retain(|it| it.id != cluster);
                set_clusters(spec, others);
                spec.cluster = current.or(spec.cluster.take());
            }
            self.job_changed(context, &name);
        }
    }
}
