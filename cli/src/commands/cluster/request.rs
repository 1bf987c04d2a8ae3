//! An update of a cluster. It names single fields, which the scheduler merges into the cluster.

use prost_types::{Duration, FieldMask};
use trainyard_proto::v1::{Cluster, UpdateClusterRequest};

use super::name::NameArg;
use crate::args::limit::Limit;
use crate::context::Context;
use crate::error::Error;
use crate::output::changes::{Change, between};

/// The keys of a cluster that an update can change.
const SETTINGS: [&str; 4] = [
    "scaleSettings",
    "schedulingPolicy",
    "jobLimits",
    "idleGpuPolicy",
];

/// An update while it is put together.
pub(super) struct Update {
    pub(super) current: Cluster,
    /// Only the fields in `paths` count.
    pub(super) wanted: Cluster,
    pub(super) paths: Vec<String>,
}

impl Update {
    pub(super) async fn of(context: &Context, name: &NameArg) -> Result<Self, Error> {
        let name = name.find(context).await?;
        let current = context.api()?.get_cluster(name.as_str()).await?;
        let wanted = Cluster {
            name: name.to_string(),
            ..Cluster::default()
        };
        Ok(Self {
            current,
            wanted,
            paths: Vec::new(),
        })
    }

    /// The value of an option whose default is not `none`, which is then stored as zero.
    pub(super) fn time_or_off(&self, option: Option<Limit<Duration>>) -> Option<Duration> {
        let off = self.current.watches_by_default.then(Duration::default);
        option?.0.or(off)
    }

    /// Adds the `fields` of `parent` whose options were given.
    pub(super) fn name(&mut self, parent: &str, fields: &[(&str, bool)]) {
        let given = fields.iter().filter(|(_, is_given)| *is_given);
        self.paths
            .extend(given.map(|(field, _)| format!("{parent}.{field}")));
    }

    /// Sends the update, and prints the old and new values.
    pub(super) async fn send(self, context: &Context) -> Result<Vec<Change>, Error> {
        let needs_operator = self
            .paths
            .iter()
            .any(|path| path.starts_with("idle_gpu_policy"));
        let request = UpdateClusterRequest {
            cluster: Some(self.wanted),
            update_mask: Some(FieldMask { paths: self.paths }),
        };
        let updated = match context.api()?.update_cluster(request).await {
            // The role owner, which the scheduler asks for first, would not be enough.
            Err(status) if needs_operator && status.message().contains("the role owner") => {
                let text = "changing the idle-GPU policy needs the role operator; an administrator can grant it with `trainyard user update`";
                return Err(tonic::Status::new(status.code(), text).into());
            }
            updated => updated?,
        };
        let changes = between(&self.current, &updated, |key| SETTINGS.contains(&key));
        context.output().updated(&updated, &changes)?;
        Ok(changes)
    }
}
