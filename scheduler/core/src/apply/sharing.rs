//! Starts and stops sharing a cluster with other workspaces. [`crate::rules::teams`] defines the
//! effect on jobs.

use std::collections::BTreeSet;

use trainyard_proto::v1::{AttemptOutcome, Cluster, Job};
use trainyard_shared::names::last_segment;
use trainyard_shared::rpc::redact;
use trainyard_store::v1::ShareCluster;

use crate::apply::context::{Applied, Context, alive};
use crate::model::job::{cluster_of, clusters_of, workspace_of};
use crate::model::levels::Feature;
use crate::model::outcome::{Change, Refusal, Reply};
use crate::rules::teams;
use crate::state::{State, nodes_of};

impl State {
    /// Adds and removes guests. Running jobs of a removed guest continue, and its queued jobs are
    /// held.
    pub(super) fn share_cluster(
        &mut self,
        context: &mut Context,
        command: &ShareCluster,
    ) -> Applied {
        let name = &command.name;
        let cluster = Refusal::if_missing(self.clusters.get(name), name)?;
        self.check_sharing(cluster, command)?;
        let before = cluster.shared_with.clone();
        let kept = before.iter().filter(|it| !command.remove.contains(it));
        let guests: BTreeSet<String> = kept.chain(&command.add).cloned().collect();
        if !guests.iter().eq(&before) {
            let earlier = before.iter().chain(&cluster.unshared_from);
            let running = earlier.filter(|it| !guests.contains(*it) && self.runs_on(name, it));
            let unshared_from = running.cloned().collect();
            let since = self
                .level
                .has(Feature::SHARE_ORDER)
                .then_some(context.index);
            let added = command.add.iter().filter(|guest| !before.contains(guest));
            self.edit_guests(context, name, |cluster| {
                let added = added.filter_map(|guest| Some((guest.clone(), since?)));
                cluster.shared_since.extend(added);
                cluster.shared_with = guests.into_iter().collect();
                cluster.unshared_from = unshared_from;
            });
            for guest in command.add.iter().chain(&command.remove) {
                self.settle_default_cluster(context, guest);
            }
            if !command.remove.is_empty() {
                self.hold_jobs_of_former_guests(context, name, &command.remove);
            }
        }
        let cluster = self.cluster(name);
        Ok(cluster.map_or(Reply::None, |it| Reply::Cluster(Box::new(it))))
    }

    fn check_sharing(&self, cluster: &Cluster, command: &ShareCluster) -> Result<(), Refusal> {
        let name = &cluster.name;
        alive(name, cluster.provisioning_state())?;
        let wrong = |field, message: String| Err(Refusal::invalid_field(name, field, message));
        if command.add.is_empty() && command.remove.is_empty() {
            return wrong(
                "add",
                "contains no workspace; specify at least one".to_owned(),
            );
        }
        for (field, guests) in [("add", &command.add), ("remove", &command.remove)] {
            for guest in guests {
                let Some(workspace) = self.workspaces.get(guest) else {
                    return wrong(field, format!("{guest} does not exist; check its name"));
                };
                if guest == workspace_of(name) {
                    let text = format!(
                        "{guest} contains the cluster and can always use it; name another workspace"
                    );
                    return wrong(field, text);
                }
                if field == "add" {
                    alive(guest, workspace.provisioning_state())?;
                } else if command.add.contains(guest) {
                    return wrong(field, format!("{guest} is also added; name it once"));
                }
            }
        }
        Ok(())
    }

    /// Whether a job of the workspace holds a part of one of the cluster's nodes.
    fn runs_on(&self, cluster: &str, workspace: &str) -> bool {
        let held = nodes_of(self, cluster).filter_map(|node| self.indexes.holdings.get(&node.name));
        let mut jobs = held.flat_map(|jobs| jobs.keys());
        jobs.any(|job| workspace_of(job) == workspace)
    }

    fn edit_guests(&mut self, context: &mut Context, name: &str, edit: impl FnOnce(&mut Cluster)) {
        if let Some(cluster) = self.clusters.get_mut(name) {
            edit(cluster);
            let guests = &cluster.shared_with;
            cluster
                .shared_since
                .retain(|guest, _| guests.contains(guest));
            cluster.etag = context.etag();
        }
        // The file servers of a former guest no longer admit the cluster's nodes.
        for exporter in self.indexes.exports.keys() {
            context.changed(Change::Desired(exporter.clone()));
        }
        context.changed(Change::Cluster(name.to_owned()));
        context.changed(Change::Placement);
    }

    /// Removes a deleted workspace from all clusters, so that a new one with its name inherits
    /// nothing.
    pub(super) fn forget_guest(&mut self, context: &mut Context, workspace: &str) {
        let clusters = self.clusters.values();
        let shared = clusters.filter(|cluster| teams::present(cluster).any(|it| it == workspace));
        let names: Vec<String> = shared.map(|cluster| cluster.name.clone()).collect();
        for name in names {
            self.edit_guests(context, &name, |cluster| {
                cluster.shared_with.retain(|guest| guest != workspace);
                cluster.unshared_from.retain(|guest| guest != workspace);
            });
        }
    }

    /// Refuses to delete a workspace if that would cancel the jobs of its guests.
    pub(super) fn check_no_guest_jobs(&self, workspace: &str) -> Result<(), Refusal> {
        let clusters = self.clusters.values();
        for cluster in clusters.filter(|it| workspace_of(&it.name) == workspace) {
            let has_jobs = |guest: &&str| self.unfinished_of(&cluster.name, guest).next().is_some();
            if let Some(guest) = teams::present(cluster).skip(1).find(has_jobs) {
                let text = format!(
                    "{guest} has unfinished jobs on {0}; wait for them, or cancel them with `trainyard cluster delete -n {0} --force`",
                    cluster.name
                );
                return Err(Refusal::precondition(workspace, text));
            }
        }
        Ok(())
    }

    /// Refuses to release a held job onto a cluster that the caller could not submit it to.
    pub(super) fn check_release(&self, context: &Context, job: &Job) -> Result<(), Refusal> {
        clusters_of(job).try_for_each(|cluster| self.check_release_to(context, job, cluster))
    }

    fn check_release_to(&self, context: &Context, job: &Job, cluster: &str) -> Result<(), Refusal> {
        let workspace = workspace_of(&job.name);
        if !self.level.has(Feature::SHARED_CLUSTERS)
            || context.user.is_empty()
            || workspace == workspace_of(cluster)
            || self.may_use(&context.user, workspace, cluster)
        {
            return Ok(());
        }
        let text = format!(
            "{cluster} is not shared with {workspace}; move the job with `trainyard job update -c CLUSTER`, or ask an owner of {} to share it",
            last_segment(workspace_of(cluster))
        );
        Err(Refusal::precondition(&job.name, text))
    }

    /// To be called after a job has changed and the indexes have followed.
    pub(super) fn settle_guest(&mut self, context: &mut Context, job: &str, cluster: &str) {
        let workspace = workspace_of(job);
        let former = self.clusters.get(cluster).map(|it| &it.unshared_from);
        if former.is_some_and(|former| former.iter().any(|it| it == workspace))
            && !self.runs_on(cluster, workspace)
        {
            self.edit_guests(context, cluster, |cluster| {
                cluster.unshared_from.retain(|guest| guest != workspace);
            });
        }
    }

    /// Removes the name of another team's job from the reason why an attempt was preempted, since
    /// the job's readers see that reason.
    pub(super) fn hide_preemptor(&mut self, name: &str) {
        let last = self.jobs.attempt(name);
        let Some(attempt) = last.filter(|it| it.outcome() == AttemptOutcome::Preempted) else {
            return;
        };
        let is_on_shared = |job: &str| {
            let cluster = self.jobs.model(job).map(cluster_of);
            let cluster = cluster.and_then(|cluster| self.clusters.get(cluster));
            cluster.is_some_and(|cluster| teams::present(cluster).nth(1).is_some())
        };
        let is_visible = |other: &str| {
            workspace_of(other) == workspace_of(name)
                || !(is_on_shared(name) || is_on_shared(other))
        };
        let mut errors = attempt.errors.clone();
        for error in &mut errors {
            redact::in_message(error, &is_visible);
        }
        if errors != attempt.errors
            && let Some(attempt) = self.jobs.attempt_mut(name)
        {
            attempt.errors = errors;
        }
    }
}
