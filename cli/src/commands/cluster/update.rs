//! `trainyard cluster update`. Each option changes only its own value: the request names single
//! fields, and the scheduler merges them into the cluster.

use clap::Args;
use prost_types::FieldMask;
use trainyard_proto::v1::{Cluster, UpdateClusterRequest};

use super::idle_gpus::IdleArgs;
use super::limits::LimitArgs;
use super::name::NameArg;
use super::policy::QueueArgs;
use super::scale::SizeArgs;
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

#[derive(Debug, Args)]
pub(crate) struct UpdateArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    size: SizeArgs,
    #[command(flatten)]
    queue: QueueArgs,
    #[command(flatten)]
    limits: LimitArgs,
    #[command(flatten)]
    idle: IdleArgs,
}

/// An update while it is put together.
pub(super) struct Update {
    pub(super) current: Cluster,
    /// Only the fields in `paths` count.
    pub(super) wanted: Cluster,
    pub(super) paths: Vec<String>,
}

pub(super) async fn run(context: &Context, args: &UpdateArgs) -> Result<(), Error> {
    let mut update = Update::of(context, &args.name).await?;
    args.size.apply(&mut update)?;
    args.queue.apply(&mut update);
    args.limits.apply(&mut update);
    args.idle.apply(context, &mut update).await?;
    if update.paths.is_empty() {
        return Err(Error::usage(
            "nothing to change: `trainyard cluster update --help` lists the options, and `trainyard cluster show` the current values",
        ));
    }
    update.send(context).await.map(drop)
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
