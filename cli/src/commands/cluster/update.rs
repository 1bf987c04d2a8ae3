//! `trainyard cluster update`. Each option changes only its own value.

use clap::Args;

use super::idle_gpus::IdleArgs;
use super::limits::LimitArgs;
use super::name::NameArg;
use super::policy::QueueArgs;
use super::request::Update;
use super::scale::SizeArgs;
use crate::context::Context;
use crate::error::Error;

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
