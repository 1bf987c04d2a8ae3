//! The quotas of workspaces and of the whole site, and their current usage.
//!
//! Limits on existing resources (clusters, nodes, queued jobs) refuse a create request. Limits on
//! running jobs make a job wait, and are in [`crate::rules::admission`]. Lowering a limit below the
//! current usage stops and deletes nothing.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use trainyard_proto::v1::{Cluster, Quota, Usage};
use trainyard_shared::text::time;

use crate::model::job::{period, start_of, workspace_of};
use crate::model::outcome::{Refusal, RefusalKind};
use crate::rules::admission::models::ModelUsage;
use crate::state::State;
use crate::state::ledger::Record;

/// Name of the limits of the whole group.
pub(crate) const TOTAL: &str = "quota";

impl State {
    /// The limits of this name (`workspaces/{w}/quota` or `quota`); without any when none were set.
    pub fn quota(&self, name: &str) -> Quota {
        self.quotas.get(name).cloned().unwrap_or_else(|| Quota {
            name: name.to_owned(),
            ..Quota::default()
        })
    }

    /// What is used and what is the limit: of `workspaces/{w}`, of each (`workspaces/-`), or in
    /// total (empty).
    pub fn usages(&self, parent: &str, now: &Timestamp) -> Vec<Usage> {
        let (mut hours, models) = (
            Hours::new(self, now),
            ModelUsage::of_jobs(self, self.running_except(None)),
        );
        match parent {
            "" => self.usages_of(None, &mut hours, &models),
            "workspaces/-" => self
                .workspaces
                .keys()
                .flat_map(|workspace| self.usages_of(Some(workspace), &mut hours, &models))
                .collect(),
            workspace => self.usages_of(Some(workspace), &mut hours, &models),
        }
    }

    fn usages_of(
        &self,
        workspace: Option<&str>,
        hours: &mut Hours<'_>,
        models: &ModelUsage,
    ) -> Vec<Usage> {
        let quota = self.quota(&quota_name(workspace));
        let running = self.running(workspace);
        let start = period_start(&quota, hours.now);
        let hours = hours.used(&quota, workspace);
        let usage = |name: &str, used: f64, limit: Option<f64>| Usage {
            name: name.to_owned(),
            unit: "Count".to_owned(),
            current_value: used,
            limit,
            workspace: workspace.unwrap_or_default().to_owned(),
            period_start: None,
        };
        let count = |name: &str, used: u64, limit: Option<u32>| {
            usage(name, used as f64, limit.map(f64::from))
        };
        let clusters = self.clusters_of(workspace).count() as u64;
        let queued = self.waiting_jobs(workspace);
        let mut all = vec![
            count("clusters", clusters, quota.clusters),
            count("nodes", self.nodes_promised(workspace), quota.nodes),
            count("gpus", running.gpus, quota.gpus),
            count("runningJobs", running.jobs, quota.running_jobs),
            count("queuedJobs", queued, quota.queued_jobs),
            Usage {
                unit: "Hours".to_owned(),
                period_start: Some(start),
                ..usage("gpuHours", hours, quota.gpu_hours)
            },
        ];
        for (model, limits) in quota.gpu_models.iter().filter(|(_, it)| it.gpus.is_some()) {
            let used = models.used(&quota.name, model);
            all.push(count(&format!("gpus:{model}"), used, limits.gpus));
        }
        all
    }

    /// Refuses a cluster of `nodes` nodes (target or maximum) that a limit forbids. `name` is the
    /// cluster's.
    pub(crate) fn admit_cluster(&self, name: &str, nodes: u32) -> Result<(), Refusal> {
        let owner = workspace_of(name);
        for workspace in [Some(owner), None] {
            let quota = quota_name(workspace);
            if let Some(limit) = self.quotas.get(&quota).and_then(|q| q.clusters) {
                let used = self.clusters_of(workspace).count() as u64;
                check(name, &quota, "clusters", used, 1, limit)?;
            }
        }
        self.admit_nodes(name, 0, nodes)
    }

    /// Refuses to let a cluster grow from `from` to `to` nodes (target or maximum) when a limit
    /// forbids it.
    pub(crate) fn admit_nodes(&self, name: &str, from: u32, to: u32) -> Result<(), Refusal> {
        if to <= from {
            return Ok(());
        }
        let owner = workspace_of(name);
        for workspace in [Some(owner), None] {
            let quota = quota_name(workspace);
            if let Some(limit) = self.quotas.get(&quota).and_then(|q| q.nodes) {
                let used = self.nodes_promised(workspace).saturating_sub(from.into());
                check(name, &quota, "nodes", used, to.into(), limit)?;
            }
        }
        Ok(())
    }

    /// Refuses `jobs` more jobs that would wait when a limit forbids it. `name` is the first job's
    /// or the array's.
    pub(crate) fn admit_jobs(&self, name: &str, jobs: u64) -> Result<(), Refusal> {
        let owner = workspace_of(name);
        for workspace in [Some(owner), None] {
            let quota = quota_name(workspace);
            if let Some(limit) = self.quotas.get(&quota).and_then(|q| q.queued_jobs) {
                let used = self.waiting_jobs(workspace);
                check(name, &quota, "queuedJobs", used, jobs, limit)?;
            }
        }
        Ok(())
    }

    /// Clusters of a workspace, or all.
    fn clusters_of(&self, workspace: Option<&str>) -> impl Iterator<Item = &Cluster> {
        let prefix = workspace.map_or_else(String::new, |w| format!("{w}/clusters/"));
        self.clusters
            .range(prefix.clone()..)
            .take_while(move |(name, _)| name.starts_with(&prefix))
            .map(|(_, cluster)| cluster)
    }

    fn nodes_promised(&self, workspace: Option<&str>) -> u64 {
        self.clusters_of(workspace)
            .map(|cluster| u64::from(most_nodes(cluster)))
            .sum()
    }

    fn waiting_jobs(&self, workspace: Option<&str>) -> u64 {
        let count = match workspace {
            Some(workspace) => self.indexes.waiting.get(workspace).map_or(0, |w| w.len()),
            None => self.indexes.waiting.values().map(|w| w.len()).sum(),
        };
        count as u64
    }

    fn running(&self, workspace: Option<&str>) -> Running {
        let mut running = Running::default();
        for (name, sum) in self.indexes.runs.by_workspace() {
            if workspace.is_none_or(|w| **name == *w) {
                running.jobs += sum.jobs;
                running.gpus += sum.gpus;
            }
        }
        running
    }

    /// When the next period of any limit on GPU-hours starts: jobs that wait for it may start then.
    pub(crate) fn next_quota_period(&self, now: &Timestamp) -> Option<Timestamp> {
        self.quotas
            .values()
            .filter(|quota| quota.gpu_hours.is_some())
            .map(|quota| period_end(quota, now))
            .min_by_key(|t| (t.seconds, t.nanos))
    }
}

/// GPU-hours of the present periods, each summed up once however many limits there are.
pub(crate) struct Hours<'a> {
    state: &'a State,
    now: &'a Timestamp,
    live: Vec<Record>,
    /// By length of the period and workspace.
    used: BTreeMap<i64, BTreeMap<String, f64>>,
}

impl<'a> Hours<'a> {
    pub(crate) fn new(state: &'a State, now: &'a Timestamp) -> Self {
        Self {
            state,
            now,
            live: state.live_usage(None, now),
            used: BTreeMap::new(),
        }
    }

    /// What was used in the period that a quota says, by a workspace or by all.
    pub(crate) fn used(&mut self, quota: &Quota, workspace: Option<&str>) -> f64 {
        let length = period(quota);
        let used = self
            .used
            .entry(length)
            .or_insert_with(|| self.state.gpu_hours(length, self.now, &self.live));
        match workspace {
            Some(workspace) => used.get(workspace).copied().unwrap_or(0.0),
            // In order of name: a limit is compared with this on every member, and sums depend on
            // their order.
            None => used.values().sum(),
        }
    }
}

/// What runs at one time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Running {
    pub(crate) jobs: u64,
    pub(crate) gpus: u64,
}

/// Nodes that a cluster may come to hold: its target, or its maximum where it scales automatically.
pub(crate) fn most_nodes(cluster: &Cluster) -> u32 {
    let Some(settings) = cluster.scale_settings.as_ref() else {
        return 0;
    };
    match (settings.manual.as_ref(), settings.auto_scale.as_ref()) {
        (_, Some(auto)) => auto.maximum_node_count,
        (Some(manual), None) if manual.all_nodes => cluster.target_node_count,
        (Some(manual), None) => manual.target_node_count,
        (None, None) => 0,
    }
}

/// Name of the limits of a workspace, or of the whole group.
pub(crate) fn quota_name(workspace: Option<&str>) -> String {
    workspace.map_or_else(|| TOTAL.to_owned(), |w| format!("{w}/{TOTAL}"))
}

/// The start of the current period of GPU-hours.
pub(crate) fn period_start(quota: &Quota, now: &Timestamp) -> Timestamp {
    time::from_seconds(start_of(period(quota), now.seconds))
}

/// The start of the next period.
pub(crate) fn period_end(quota: &Quota, now: &Timestamp) -> Timestamp {
    let start = period_start(quota, now);
    time::from_seconds(start.seconds.saturating_add(period(quota)))
}

fn check(
    resource: &str,
    quota: &str,
    limit_name: &'static str,
    used: u64,
    wanted: u64,
    limit: u32,
) -> Result<(), Refusal> {
    if used.saturating_add(wanted) <= u64::from(limit) {
        return Ok(());
    }
    let whose = match quota.strip_suffix("/quota") {
        Some(workspace) => format!("of {workspace}"),
        None => "of the whole group".to_owned(),
    };
    let mut refusal = Refusal::new(
        RefusalKind::ResourceExhausted,
        resource,
        format!(
            "the limit on {limit_name} {whose} is {limit}: {used} are used and {wanted} more are wanted; delete some, or \
             raise the limit with trainyard usage quota set"
        ),
    );
    refusal.facts = vec![
        ("quota", quota.to_owned()),
        ("limitName", limit_name.to_owned()),
        ("used", used.to_string()),
        ("limit", limit.to_string()),
        ("wanted", wanted.to_string()),
    ];
    Err(refusal)
}
