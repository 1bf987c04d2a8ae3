//! Decides what applying a file does, or why it is refused. It has no I/O.

use trainyard_proto::v1::{Job, Node};
use trainyard_shared::file::Issue;
use trainyard_shared::file::site::ParsedSite;

use super::current::Current;
use super::kinds::Kind;
use super::merge::{Merged, merge};
use super::steps::{self, Request, Step, absent};
use super::{references, removal, rights};

/// The requests for a file. They must not be sent before [`Plan::check`] has passed.
pub(super) struct Plan {
    merged: Merged,
    pub(super) steps: Vec<Step>,
}

/// Errors and warnings, in the order of the file.
pub(super) struct Findings {
    pub(super) errors: Vec<Issue>,
    pub(super) warnings: Vec<Issue>,
}

impl Plan {
    pub(super) fn new(file: &ParsedSite, current: &Current, prune: bool) -> Self {
        let merged = merge(file, current, prune);
        let steps = steps::between(&merged.before, &merged.after);
        Self { merged, steps }
    }

    /// Whether the check needs the unfinished jobs.
    pub(super) fn needs_jobs(&self) -> bool {
        removal::needs_jobs(&self.merged.before, &self.merged.after)
    }

    /// Whether the check needs the nodes.
    pub(super) fn needs_nodes(&self) -> bool {
        let mut requests = self.steps.iter().map(|step| &step.request);
        requests.any(|it| matches!(it, Request::CreateFileServer(_) | Request::CreateCluster(_)))
    }

    /// The workspaces of which the check needs one job, if they have any.
    pub(super) fn pruned_workspaces(&self) -> Vec<String> {
        let Merged { before, after, .. } = &self.merged;
        absent(&after.workspaces, &before.workspaces)
            .map(Kind::resource)
            .collect()
    }

    pub(super) fn check(
        &mut self,
        file: &ParsedSite,
        current: &Current,
        nodes: &[Node],
        jobs: &[Job],
    ) -> Findings {
        let (merged, steps) = (&mut self.merged, &self.steps);
        references::check(merged, current, |name| {
            steps.iter().any(|it| it.resource == name)
        });
        references::check_nodes(merged, nodes);
        rights::check(merged, current, steps);
        removal::check(merged, jobs);
        let report = std::mem::take(&mut merged.report);
        let mut warnings = file.parsed.warnings.clone();
        warnings.extend(report.warnings.into_iter().map(|it| file.issue(it)));
        warnings.sort_by_key(|it| (it.line, it.column));
        Findings {
            errors: file.errors(report.errors),
            warnings,
        }
    }
}
