//! Computes the settings that the site has after the file is applied, and checks each entry of the
//! file.
//!
//! A key that an entry has replaces the whole value. Without `--prune`, everything that the file
//! omits stays as it is. With `--prune`, each list that the file has is complete, and so is each of
//! its entries.

use std::collections::{BTreeMap, BTreeSet};

use trainyard_proto::v1::{Cluster, Quota, SiteFile, SiteUser, SlurmConfig};
use trainyard_shared::file::site::{ParsedSite, with_keys_of};
use trainyard_shared::names::TrustedHostName;
use trainyard_shared::validate::{FieldViolation, violation};

use super::current::Current;
use super::kinds::{Kind, find, is_for_job, repeated};
use super::{roles, slurm};

/// What is wrong with a file.
#[derive(Debug, Default)]
pub(super) struct Report {
    /// By resource name: the path of its entry in the file.
    entries: BTreeMap<String, String>,
    /// By the name of a resource that the file omits: the key of its list.
    omitted: BTreeMap<String, &'static str>,
    pub(super) errors: Vec<FieldViolation>,
    pub(super) warnings: Vec<FieldViolation>,
}

impl Report {
    /// A message about a field of a resource, at its entry or else at its list.
    pub(super) fn about(&self, resource: &str, field: &str, message: String) -> FieldViolation {
        match self.entries.get(resource) {
            Some(path) => violation(field, message).inside(path),
            None => {
                let list = self.omitted.get(resource).copied().unwrap_or_default();
                violation(list, format!("{resource}: {message}"))
            }
        }
    }

    pub(super) fn error(&mut self, resource: &str, field: &str, message: impl Into<String>) {
        self.errors
            .push(self.about(resource, field, message.into()));
    }

    pub(super) fn warn(&mut self, resource: &str, field: &str, message: impl Into<String>) {
        self.warnings
            .push(self.about(resource, field, message.into()));
    }

    pub(super) fn is_listed(&self, resource: &str) -> bool {
        self.entries.contains_key(resource)
    }
}

/// The settings of a site before and after the file is applied.
pub(super) struct Merged {
    /// The current settings, without what goes away with a pruned workspace.
    pub(super) before: SiteFile,
    pub(super) after: SiteFile,
    pub(super) report: Report,
}

struct Merger<'a> {
    file: &'a ParsedSite,
    current: &'a Current,
    prune: bool,
    report: Report,
}

pub(super) fn merge(file: &ParsedSite, current: &Current, prune: bool) -> Merged {
    let mut merger = Merger {
        file,
        current,
        prune,
        report: Report::default(),
    };
    let wanted = &file.parsed.message;
    let mut before = current.site.clone();
    let workspaces = merger.list(&wanted.workspaces, &before.workspaces);
    for workspace in &current.site.workspaces {
        if find(&workspaces, &workspace.name).is_none() {
            forget(&mut before, &workspace.name);
        }
    }
    let mut after = SiteFile {
        workspaces,
        node_classes: merger.list(&wanted.node_classes, &before.node_classes),
        file_servers: merger.list(&wanted.file_servers, &before.file_servers),
        clusters: merger.list(&wanted.clusters, &before.clusters),
        site_quota: merger.site_quota(before.site_quota.as_ref()),
        quotas: merger.list(&wanted.quotas, &before.quotas),
        users: merger.list(&wanted.users, &before.users),
        groups: merger.list(&wanted.groups, &before.groups),
        trusted_hosts: merger.trusted_hosts(&before.trusted_hosts),
        slurm: merger.slurm(before.slurm.as_ref()),
    };
    merger.keep_users(&before.users, &mut after.users);
    merger.refuse_job_exemptions(&wanted.clusters);
    for (key, why) in &current.unavailable {
        if file.has(key) {
            merger.report.errors.push(violation(*key, why));
        }
    }
    Merged {
        before,
        after,
        report: merger.report,
    }
}

/// Removes what the schedulers remove together with a workspace.
fn forget(site: &mut SiteFile, workspace: &str) {
    site.quotas.retain(|quota| quota.name != workspace);
    for cluster in &mut site.clusters {
        cluster.shared_with.retain(|guest| guest != workspace);
    }
    let users = site.users.iter_mut().map(|user| &mut user.roles);
    for list in users.chain(site.groups.iter_mut().map(|group| &mut group.roles)) {
        list.retain(|role| roles::workspace(role) != Some(workspace));
    }
}

impl Merger<'_> {
    fn list<K: Kind>(&mut self, wanted: &[K], current: &[K]) -> Vec<K> {
        let mut merged: Vec<K> = Vec::new();
        for (index, entry) in wanted.iter().enumerate() {
            let path = format!("{}[{index}]", K::LIST);
            let mut entry = entry.clone();
            let named = entry.shorten().and_then(|()| self.check_name(&entry));
            if let Err(message) = named {
                let name = violation("name", message);
                self.report_at(&path, [vec![name], entry.violations(false)].concat());
                continue;
            }
            let existing = find(current, entry.id());
            merged.push(self.entry(path, &entry, existing));
        }
        for resource in current {
            if !self.report.is_listed(&resource.resource()) {
                self.report.omitted.insert(resource.resource(), K::LIST);
                if !(self.prune && self.file.has(K::LIST)) {
                    merged.push(resource.clone());
                }
            }
        }
        merged
    }

    fn check_name<K: Kind>(&self, entry: &K) -> Result<(), String> {
        let resource = entry.resource();
        if let Some(first) = self.report.entries.get(&resource) {
            let (line, _) = self.file.parsed.locate(first).unwrap_or_default();
            let id = entry.id();
            return Err(format!(
                "{id} is already listed in line {line}; keep one of the two"
            ));
        }
        if self.current.deleting.contains(&resource) {
            return Err(format!(
                "{resource} is being deleted; apply the file again when the deletion has finished"
            ));
        }
        Ok(())
    }

    fn entry<K: Kind>(&mut self, path: String, entry: &K, current: Option<&K>) -> K {
        self.report.entries.insert(entry.resource(), path.clone());
        let Some(current) = current else {
            self.report_at(&path, entry.violations(true));
            return entry.clone();
        };
        let mut merged = with_keys_of(entry, current, |key| {
            let resets = self.prune && K::is_mutable(key) && !K::KEPT.contains(&key);
            !resets && !self.file.has(&format!("{path}.{key}"))
        });
        merged.complete(current);
        let (old, new) = (current.json(), merged.json());
        let mut violations = merged.violations(false);
        // Old data: stored settings may be ones that today's checks refuse.
        if old == new && !current.violations(false).is_empty() {
            violations.clear();
        }
        self.report_at(&path, violations);
        let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        for key in keys {
            let field = format!("{path}.{key}");
            if !K::is_mutable(key) && old.get(key) != new.get(key) && self.file.has(&field) {
                let value = old
                    .get(key)
                    .map_or("not set".to_owned(), |it| it.to_string());
                let message = format!(
                    "cannot be changed, and is {value} now; restore that value, or delete {} first",
                    current.resource()
                );
                self.report.errors.push(violation(field, message));
            }
        }
        merged
    }

    fn report_at(&mut self, path: &str, violations: Vec<FieldViolation>) {
        let inside = violations.into_iter().map(|it| it.inside(path));
        self.report.errors.extend(inside);
    }

    fn site_quota(&mut self, current: Option<&Quota>) -> Option<Quota> {
        let (Some(wanted), Some(_)) = (&self.file.parsed.message.site_quota, current) else {
            return current.cloned();
        };
        let mut wanted = wanted.clone();
        if !std::mem::take(&mut wanted.name).is_empty() {
            let message = "the site's quota has no name; put a workspace's quota in quotas";
            self.report_at("siteQuota", vec![violation("name", message)]);
        }
        Some(self.entry("siteQuota".to_owned(), &wanted, current))
    }

    fn slurm(&mut self, current: Option<&SlurmConfig>) -> Option<SlurmConfig> {
        match (&self.file.parsed.message.slurm, current) {
            (Some(wanted), Some(_)) => Some(self.entry(slurm::KEY.to_owned(), wanted, current)),
            _ => current.cloned(),
        }
    }

    fn trusted_hosts(&mut self, current: &[String]) -> Vec<String> {
        const LIST: &str = "trustedHosts";
        let wanted = &self.file.parsed.message.trusted_hosts;
        self.report.errors.extend(repeated(LIST, wanted));
        let mut merged = BTreeSet::new();
        for (index, host) in wanted.iter().enumerate() {
            let path = format!("{LIST}[{index}]");
            match TrustedHostName::new(host) {
                Ok(name) => {
                    self.report.entries.insert(name.to_string(), path);
                    merged.insert(host.clone());
                }
                Err(error) => self.report.errors.push(violation(path, error.to_string())),
            }
        }
        for host in current {
            self.report.omitted.insert(format!("{LIST}/{host}"), LIST);
            if !(self.prune && self.file.has(LIST)) {
                merged.insert(host.clone());
            }
        }
        merged.into_iter().collect()
    }

    /// Never deletes the caller, or users who sign in by uid or through a group, who could not sign
    /// in again.
    fn keep_users(&mut self, before: &[SiteUser], after: &mut Vec<SiteUser>) {
        for user in before {
            if find(after, &user.name).is_some() {
                continue;
            }
            if user.name == self.current.caller_id() {
                let message = "is not listed, but is kept because it is your own user";
                self.report.warn(&user.resource(), "", message);
                after.push(user.clone());
            } else if user.unix_uid != 0 || self.current.members.contains(&user.name) {
                after.push(SiteUser {
                    roles: Vec::new(),
                    ..user.clone()
                });
            }
        }
    }

    fn refuse_job_exemptions(&mut self, clusters: &[Cluster]) {
        for (index, cluster) in clusters.iter().enumerate() {
            let exemptions = cluster.idle_gpu_policy.iter().flat_map(|it| &it.exemptions);
            for (place, _) in exemptions.enumerate().filter(|(_, it)| is_for_job(it)) {
                self.report.errors.push(violation(
                    format!("clusters[{index}].idleGpuPolicy.exemptions[{place}].name"),
                    "a site file cannot exempt a single job; use `trainyard cluster update --idle-exempt`",
                ));
            }
        }
    }
}
