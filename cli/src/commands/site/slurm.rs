//! The `slurm` section of a site file: aliases and defaults for Slurm's commands. It is one
//! resource, which one request replaces.

use trainyard_proto::v1::{SiteFile, SlurmConfig};
use trainyard_shared::names::last_segment;
use trainyard_shared::validate::{self, FieldViolation, violation};

use super::kinds::{Kind, find};

/// The key in the file, and the name of the resource.
pub(super) const KEY: &str = "slurm";

impl Kind for SlurmConfig {
    const LIST: &'static str = KEY;

    fn id(&self) -> &str {
        KEY
    }

    fn resource(&self) -> String {
        KEY.to_owned()
    }

    fn shorten(&mut self) -> Result<(), String> {
        Ok(())
    }

    fn violations(&self, _is_new: bool) -> Vec<FieldViolation> {
        validate::slurm_config(self)
    }

    fn canonical(&self) -> Self {
        self.clone()
    }
}

/// The aliases and defaults that name nothing in the site.
pub(super) fn dangling(site: &SiteFile) -> Vec<FieldViolation> {
    let Some(config) = &site.slurm else {
        return Vec::new();
    };
    let has_workspace = |id: &str| find(&site.workspaces, id).is_some();
    let has_cluster = |id: &str| {
        site.clusters
            .iter()
            .any(|it| it.name == id || last_segment(&it.name) == id)
    };
    let mut found = Vec::new();
    for (aliases, key, default, default_key, kind, exists) in [
        (
            &config.accounts,
            "accounts",
            &config.default_account,
            "defaultAccount",
            "workspace",
            &has_workspace as &dyn Fn(&str) -> bool,
        ),
        (
            &config.partitions,
            "partitions",
            &config.default_partition,
            "defaultPartition",
            "cluster",
            &has_cluster,
        ),
    ] {
        for (alias, target) in aliases.iter().filter(|it| !exists(it.1)) {
            found.push(violation(
                format!("{key}.{alias}"),
                format!("there is no {kind} {target}"),
            ));
        }
        if !default.is_empty() && !aliases.contains_key(default) && !exists(default) {
            found.push(violation(
                default_key,
                format!("there is no {kind} or alias {default}"),
            ));
        }
    }
    found
}
