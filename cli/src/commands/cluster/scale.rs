//! The options for the size of a cluster. `trainyard cluster resize` and `auto-scale` are updates
//! with only some of them.

use clap::{Args, ValueEnum};
use prost_types::Duration;
use trainyard_proto::v1::{ManualScaleSettings, NodeDeallocationOption, ScaleSettings};

use super::create::auto;
use super::name::NameArg;
use super::request::Update;
use crate::args::limit::{Limit, time_limit};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::warn;

#[derive(Debug, Args)]
#[command(next_help_heading = "Size")]
#[command(mut_group("AutoArgs", |group| group.conflicts_with("FixedArgs")))]
pub(super) struct SizeArgs {
    #[command(flatten)]
    fixed: FixedArgs,
    #[command(flatten)]
    auto: AutoArgs,
}

#[derive(Debug, Args)]
struct FixedArgs {
    /// Fixed number of nodes
    #[arg(short, long, value_name = "COUNT")]
    target: Option<u32>,
    /// Take every free node, also those that join later
    #[arg(long, conflicts_with = "target")]
    all_nodes: bool,
    /// What happens to jobs on nodes that are removed, now and later: they are requeued (at first),
    /// cancelled, or allowed to finish
    #[arg(long, value_enum)]
    deallocation: Option<Deallocation>,
}

/// See [`FixedArgs`].
#[derive(Debug, Clone, Copy, ValueEnum)]
enum Deallocation {
    // Killed and queued again.
    Requeue,
    // Killed and not queued again.
    #[value(name = "cancel", alias = "terminate")]
    Terminate,
    // Allowed to finish.
    Waitforjobcompletion,
}

#[derive(Debug, Args)]
struct AutoArgs {
    /// Minimum number of nodes of an auto-scaling cluster
    #[arg(long, value_name = "COUNT")]
    min: Option<u32>,
    /// Maximum number of nodes of an auto-scaling cluster
    #[arg(long, value_name = "COUNT")]
    max: Option<u32>,
    /// Idle timeout after which a node leaves an auto-scaling cluster, such as 90s or 10m [default:
    /// 120s]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    idle_time: Option<Limit<Duration>>,
}

#[derive(Debug, Args)]
#[command(mut_arg("target", |target| target.required_unless_present("all_nodes")))]
pub(crate) struct ResizeArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    size: FixedArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("min", |min| min.required(true)), mut_arg("max", |max| max.required(true)))]
pub(crate) struct AutoScaleArgs {
    #[command(flatten)]
    name: NameArg,
    #[command(flatten)]
    size: AutoArgs,
}

impl SizeArgs {
    pub(super) fn apply(&self, update: &mut Update) -> Result<(), Error> {
        self.fixed.apply(update)?;
        self.auto.apply(update)
    }
}

impl FixedArgs {
    fn apply(&self, update: &mut Update) -> Result<(), Error> {
        let has_size = self.target.is_some() || self.all_nodes;
        let option = match self.deallocation {
            None if !has_size => return Ok(()),
            None => NodeDeallocationOption::Unspecified,
            Some(Deallocation::Requeue) => NodeDeallocationOption::Requeue,
            Some(Deallocation::Terminate) => NodeDeallocationOption::Terminate,
            Some(Deallocation::Waitforjobcompletion) => {
                NodeDeallocationOption::Waitforjobcompletion
            }
        };
        if !has_size
            && update
                .current
                .scale_settings
                .is_some_and(|it| it.auto_scale.is_some())
        {
            return Err(Error::usage(
                "the cluster scales automatically and releases only idle nodes; to give it a fixed size, also pass --target",
            ));
        }
        update.wanted.scale_settings = Some(ScaleSettings {
            manual: Some(ManualScaleSettings {
                target_node_count: self.target.unwrap_or(0),
                all_nodes: self.all_nodes,
                node_deallocation_option: option.into(),
            }),
            auto_scale: None,
        });
        update.name(
            "scale_settings",
            &[
                ("auto_scale", true),
                ("manual.target_node_count", has_size),
                ("manual.all_nodes", has_size),
                (
                    "manual.node_deallocation_option",
                    self.deallocation.is_some(),
                ),
            ],
        );
        Ok(())
    }
}

impl AutoArgs {
    fn apply(&self, update: &mut Update) -> Result<(), Error> {
        if self.min.or(self.max).is_none() && self.idle_time.is_none() {
            return Ok(());
        }
        let current = update.current.scale_settings.and_then(|it| it.auto_scale);
        let min = self.min.or(current.map(|it| it.minimum_node_count));
        let max = self.max.or(current.map(|it| it.maximum_node_count));
        let Some((min, max)) = min.zip(max) else {
            return Err(Error::usage(
                "the cluster has a fixed size; to scale it automatically, pass both --min and --max",
            ));
        };
        if min > max {
            return Err(Error::usage(format!(
                "--min {min} is greater than --max {max}; pass the smaller number as --min"
            )));
        }
        let manual = update.current.scale_settings.and_then(|it| it.manual);
        if manual.unwrap_or_default().node_deallocation_option > 0 {
            warn(&[
                "an auto-scaling cluster releases only idle nodes, and has no --deallocation; pass that option again when you give the \
                 cluster a fixed size"
                    .to_owned(),
            ]);
        }
        let initial = current.map_or(0, |it| it.initial_node_count);
        let idle_time = self.idle_time.and_then(|it| it.0);
        update.wanted.scale_settings = Some(auto(min, max, 0, idle_time));
        update.name(
            "scale_settings",
            &[
                ("manual", true),
                ("auto_scale.minimum_node_count", self.min.is_some()),
                ("auto_scale.maximum_node_count", self.max.is_some()),
                ("auto_scale.initial_node_count", initial > max),
                (
                    "auto_scale.node_idle_time_before_scale_down",
                    self.idle_time.is_some(),
                ),
            ],
        );
        Ok(())
    }
}

/// Gives the cluster a fixed number of nodes.
pub(super) async fn resize(context: &Context, args: &ResizeArgs) -> Result<(), Error> {
    let mut update = Update::of(context, &args.name).await?;
    args.size.apply(&mut update)?;
    update.send(context).await.map(drop)
}

/// Lets the number of nodes follow the jobs.
pub(super) async fn auto_scale(context: &Context, args: &AutoScaleArgs) -> Result<(), Error> {
    let mut update = Update::of(context, &args.name).await?;
    args.size.apply(&mut update)?;
    update.send(context).await.map(drop)
}
