//! `trainyard cluster resize` and `trainyard cluster auto-scale`: change the scale settings of a
//! cluster.

use clap::{Args, ValueEnum};
use trainyard_proto::v1::{ManualScaleSettings, NodeDeallocationOption, ScaleSettings};
use trainyard_shared::text::duration;

use super::create::auto;
use super::name::NameArg;
use crate::context::Context;
use crate::error::Error;

#[derive(Debug, Args)]
pub(crate) struct ResizeArgs {
    #[command(flatten)]
    name: NameArg,
    /// Number of nodes
    #[arg(
        short,
        long,
        value_name = "COUNT",
        required_unless_present = "all_nodes"
    )]
    target: Option<u32>,
    /// Take every free node, also those that join later
    #[arg(long, conflicts_with = "target")]
    all_nodes: bool,
    /// What happens to jobs on nodes that are removed: they are requeued, cancelled, or allowed to
    /// finish
    #[arg(long, value_enum, default_value_t)]
    deallocation: Deallocation,
}

/// See [`ResizeArgs`].
#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub(crate) enum Deallocation {
    // Killed and queued again.
    #[default]
    Requeue,
    // Killed and not queued again.
    #[value(name = "cancel", alias = "terminate")]
    Terminate,
    // Allowed to finish.
    Waitforjobcompletion,
}

#[derive(Debug, Args)]
pub(crate) struct AutoScaleArgs {
    #[command(flatten)]
    name: NameArg,
    /// Minimum number of nodes
    #[arg(long, value_name = "COUNT")]
    min: u32,
    /// Maximum number of nodes
    #[arg(long, value_name = "COUNT")]
    max: u32,
    /// Idle timeout after which a node leaves the cluster, such as 90s or 10m [default: 120s]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    idle_time: Option<prost_types::Duration>,
}

/// Gives the cluster a fixed number of nodes.
pub(super) async fn resize(context: &Context, args: &ResizeArgs) -> Result<(), Error> {
    let option = match args.deallocation {
        Deallocation::Requeue => NodeDeallocationOption::Requeue,
        Deallocation::Terminate => NodeDeallocationOption::Terminate,
        Deallocation::Waitforjobcompletion => NodeDeallocationOption::Waitforjobcompletion,
    };
    let settings = ScaleSettings {
        manual: Some(ManualScaleSettings {
            target_node_count: args.target.unwrap_or(0),
            all_nodes: args.all_nodes,
            node_deallocation_option: option.into(),
        }),
        auto_scale: None,
    };
    update(context, &args.name, settings).await
}

/// Lets the number of nodes follow the jobs.
pub(super) async fn auto_scale(context: &Context, args: &AutoScaleArgs) -> Result<(), Error> {
    if args.min > args.max {
        return Err(Error::usage(format!(
            "--min {} is greater than --max {}; pass the smaller number as --min",
            args.min, args.max
        )));
    }
    let settings = auto(args.min, args.max, 0, args.idle_time);
    update(context, &args.name, settings).await
}

async fn update(context: &Context, name: &NameArg, settings: ScaleSettings) -> Result<(), Error> {
    let name = name.find(context).await?;
    let api = context.api()?;
    let updated = api.scale_cluster(name.as_str(), settings).await?;
    context.output().done("updated", &updated)
}
