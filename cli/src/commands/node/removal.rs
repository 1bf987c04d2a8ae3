//! `trainyard node lost` and `delete`, which ask once for all their nodes.

use clap::Args;
use trainyard_proto::v1::PreviewChangeRequest;

use super::targets::{NodesArg, done};
use crate::api::Api;
use crate::args::scope::node_name;
use crate::args::{WaitArg, YesArg};
use crate::commands::impact::{self, DryRunArg, Preview};
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, confirm, confirm_delete};
use crate::wait::deletion;

#[derive(Debug, Args)]
pub(crate) struct ConfirmedArgs {
    #[command(flatten)]
    nodes: NodesArg,
    #[command(flatten)]
    yes: YesArg,
}

#[derive(Debug, Args)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    sure: ConfirmedArgs,
    #[command(flatten)]
    wait: WaitArg,
    #[command(flatten)]
    dry_run: DryRunArg,
}

pub(super) async fn lost(context: &Context, args: &ConfirmedArgs) -> Result<u8, Error> {
    let targets = args.nodes.targets(context).await?;
    let name = targets.describe();
    let (host, unchanged) = match targets.names.len() {
        1 => (
            format!("the host of {name}"),
            format!("{name} was not changed"),
        ),
        _ => (
            format!("each host of {name}"),
            "no node was changed".to_owned(),
        ),
    };
    let question = format!(
        "Is {host} powered off, or are its tasks certainly dead? If they are still running, its jobs will run twice."
    );
    confirm(args.yes.yes, &question, &unchanged)?;
    let mark = async |api: &Api, name: String| Ok(done("lost", api.mark_node_lost(&name).await?));
    targets.each(context, mark).await
}

/// Starts all deletions before it waits for any.
pub(super) async fn delete(context: &Context, args: &DeleteArgs) -> Result<u8, Error> {
    let targets = args.sure.nodes.targets(context).await?;
    let api = context.api()?;
    let preview = PreviewChangeRequest {
        nodes: targets.names.clone(),
        delete: true,
        ..PreviewChangeRequest::default()
    };
    let Preview::Proceed(affected) = args.dry_run.preview(context, preview).await? else {
        return Ok(0);
    };
    impact::warn(&affected);
    confirm_delete(args.sure.yes.yes, &targets.describe())?;
    let (mut started, mut status) = (Vec::new(), 0);
    for name in &targets.names {
        match api.delete_node(name).await {
            Ok(()) => started.push(node_name(name)?),
            Err(error) => status = targets.tolerate(error.into())?,
        }
    }
    for name in started.iter().filter(|_| !args.wait.no_wait) {
        deletion::wait(&api, name, &mut Console::standard()).await?;
        context.output().deleted(name.as_str())?;
    }
    Ok(status)
}
