//! `trainyard node reboot`: requests, shows and cancels rolling reboots. The schedulers carry them
//! out, so this command can be interrupted at any time.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use tonic::Code;
use trainyard_proto::v1::{
    CancelRebootsRequest, Node, NodeReboot, NodeRebootPhase as Phase, RebootNodesRequest,
};
use trainyard_runtime::client::new_request_id;
use trainyard_shared::health::reboot::{is_before_order, is_ordered, is_pending, phase};
use trainyard_shared::names::host_list;
use trainyard_shared::text::{duration, plural};

use super::targets::{NodesArg, Targets, fetch, listed};
use crate::api::Api;
use crate::args::YesArg;
use crate::context::Context;
use crate::error::Error;
use crate::output::console::{Console, confirm, note};
use crate::output::table::Table;
use crate::output::text::{age, last_segment, now, short};
use crate::wait::interruptible;

/// How often the progress is polled.
const PACE: Duration = Duration::from_millis(500);
/// The flags that only a new reboot takes.
const OF_REQUEST: [&str; 5] = ["rolling", "timeout", "reason", "allow_outage", "no_wait"];

#[derive(Debug, Args)]
pub(crate) struct RebootArgs {
    #[command(flatten)]
    nodes: NodesArg,
    /// Most nodes that are out of service at the same time. Without names or a filter, reboots all
    /// nodes [default: 1]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    rolling: Option<u32>,
    /// How long a host may take to reboot and pass its checks, not counting the wait for its jobs
    /// [default: 15m]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse)]
    timeout: Option<prost_types::Duration>,
    /// Reason, which is shown to users who ask why their job is queued
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Also reboot a host without which the schedulers have no majority, as the last one. No job
    /// starts while it is down. Without lease witnesses, jobs on other nodes stop after the lease
    #[arg(long)]
    allow_outage: bool,
    /// Return as soon as the reboot has started; it continues in the background
    #[arg(long)]
    no_wait: bool,
    /// Show the progress of unfinished reboots, or else the result of the latest one
    #[arg(long, conflicts_with_all = OF_REQUEST)]
    status: bool,
    /// Cancel the reboots of nodes that are waiting or draining [default: all nodes]
    #[arg(long, conflicts_with_all = OF_REQUEST, conflicts_with = "status")]
    cancel: bool,
    #[command(flatten)]
    yes: YesArg,
}

pub(super) async fn run(context: &Context, args: RebootArgs) -> Result<(), Error> {
    if args.status {
        return status(context, &args.nodes).await;
    }
    if args.cancel {
        return cancel(context, &args.nodes).await;
    }
    if args.nodes.is_empty() && args.rolling.is_none() {
        return Err(Error::usage(
            "no node is given; pass --name or --filter, or --rolling COUNT to reboot all nodes",
        ));
    }
    let api = context.api()?;
    let nodes = args.nodes.required(&api).await?;
    let targets = Targets {
        names: nodes.into_iter().map(|it| it.name).collect(),
        is_single: false,
    };
    let max_at_once = args.rolling.unwrap_or(1);
    let what = format!("{}, at most {max_at_once} at a time", targets.describe());
    let question = format!("Reboot {what}?");
    confirm(args.yes.yes, &question, "no node was rebooted")?;
    let request = RebootNodesRequest {
        nodes: targets.names.clone(),
        max_at_once,
        timeout: args.timeout,
        reason: args.reason.unwrap_or_default(),
        allow_outage: args.allow_outage,
        request_id: new_request_id(),
    };
    let id = api.reboot_nodes(request).await?.id;
    let mut console = Console::standard();
    console.line(&format!("rebooting {what}"));
    let continues = "the reboot continues in the background; see `trainyard node reboot --status`, or stop it with --cancel";
    if args.no_wait {
        console.line(continues);
        let nodes: Vec<Node> = fetch(&api, &targets.names).await?.into_values().collect();
        return context.output().list(&nodes, |_| String::new());
    }
    let end = interruptible(follow(&api, &targets.names, id, &mut console)).await;
    console.done_waiting();
    let nodes = end.inspect_err(|_| console.line(continues))?;
    let rebooted = names_in(&nodes, Phase::Done);
    context.output().list(&nodes, |_| match rebooted.len() {
        0 => String::new(),
        count => format!(
            "rebooted {} ({})\n",
            plural::count(count as u64, "node"),
            listed(rebooted)
        ),
    })?;
    verdict(&nodes)
}

/// Prints each change until no node is left. Returns the nodes as they finished.
async fn follow(
    api: &Api,
    names: &[String],
    id: u64,
    console: &mut Console,
) -> Result<Vec<Node>, Error> {
    let mut seen: BTreeMap<String, Node> = BTreeMap::new();
    loop {
        let mut nodes = match fetch(api, names).await {
            Ok(nodes) => nodes,
            Err(Error::Remote(status))
                if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) =>
            {
                console.waiting("waiting for the schedulers");
                tokio::time::sleep(PACE).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        nodes.retain(|_, node| node.reboot.as_ref().is_some_and(|it| it.id == id));
        // A node that was deleted is no longer waited for.
        seen.retain(|name, node| !is_pending(node) || nodes.contains_key(name));
        for (name, node) in nodes {
            let text = progress(&node);
            if phase(&node) != Phase::Waiting
                && seen.get(&name).is_none_or(|it| progress(it) != text)
            {
                console.line(&format!("{}: {text}", last_segment(&name)));
            }
            seen.insert(name, node);
        }
        let left = seen.values().filter(|it| is_pending(it)).count();
        if left == 0 {
            return Ok(seen.into_values().collect());
        }
        console.waiting_on_terminal(&format!("{} of {} finished", seen.len() - left, seen.len()));
        tokio::time::sleep(PACE).await;
    }
}

fn names_in(nodes: &[Node], wanted: Phase) -> Vec<&String> {
    let nodes = nodes.iter().filter(|it| phase(it) == wanted);
    nodes.map(|it| &it.name).collect()
}

/// Fails unless every node was rebooted or skipped, and at least one was rebooted.
fn verdict(nodes: &[Node]) -> Result<(), Error> {
    let failed = nodes.iter().filter(|it| phase(it) == Phase::Failed);
    let mut lines: Vec<String> = failed
        .map(|it| format!("{} stays drained: {}", it.name, detail(it)))
        .collect();
    let cancelled = names_in(nodes, Phase::Cancelled);
    if !cancelled.is_empty() {
        let list = host_list::compress(cancelled.iter().map(|it| last_segment(it)));
        lines.push(format!(
            "the reboot stopped; to continue with the other nodes, run `trainyard node reboot -n '{list}'`"
        ));
    }
    if lines.is_empty() && names_in(nodes, Phase::Done).is_empty() {
        lines.push("no node was rebooted".to_owned());
    }
    if lines.is_empty() {
        Ok(())
    } else {
        Err(Error::failure(lines.join("\n")))
    }
}

async fn status(context: &Context, arg: &NodesArg) -> Result<(), Error> {
    let mut nodes = arg.matching(&context.api()?).await?;
    let id = |node: &Node| node.reboot.as_ref().map(|it| it.id);
    let mut shown: Vec<Option<u64>> = nodes.iter().filter(|it| is_pending(it)).map(id).collect();
    if shown.is_empty() {
        shown.extend(nodes.iter().map(id).max());
    }
    nodes.retain(|it| it.reboot.is_some() && (!arg.is_empty() || shown.contains(&id(it))));
    if nodes.is_empty() {
        note("no reboot has been requested for these nodes");
    }
    context.output().list(&nodes, table)
}

fn table(nodes: &[Node]) -> String {
    let mut table = Table::new(&["NAME", "REBOOT", "PHASE", "SINCE", "USER", "DETAIL"]);
    for (node, reboot) in nodes
        .iter()
        .filter_map(|it| Some((it, it.reboot.as_deref()?)))
    {
        table.row([
            last_segment(&node.name).to_owned(),
            reboot.id.to_string(),
            word(reboot),
            age(reboot.phase_time.as_ref(), &now()),
            reboot.user.clone(),
            detail(node),
        ]);
    }
    table.render()
}

async fn cancel(context: &Context, arg: &NodesArg) -> Result<(), Error> {
    let api = context.api()?;
    let nodes = arg.required(&api).await?;
    let pending = nodes.iter().filter(|it| is_pending(it));
    let names: Vec<String> = pending.map(|it| it.name.clone()).collect();
    if names.is_empty() {
        return Err(Error::failure("no reboot of these nodes is in progress"));
    }
    if nodes.iter().any(is_before_order) {
        api.cancel_reboots(CancelRebootsRequest {
            nodes: names.clone(),
        })
        .await?;
    }
    let nodes: Vec<Node> = fetch(&api, &names).await?.into_values().collect();
    let ordered: Vec<&String> = nodes
        .iter()
        .filter(|it| is_ordered(it))
        .map(|it| &it.name)
        .collect();
    if !ordered.is_empty() {
        note(&format!(
            "the reboot of {} has already started, and continues",
            listed(ordered)
        ));
    }
    let cancelled = names_in(&nodes, Phase::Cancelled);
    context.output().list(&nodes, |_| {
        if cancelled.is_empty() {
            String::new()
        } else {
            format!("cancelled the reboot of {}\n", listed(cancelled))
        }
    })
}

fn word(reboot: &NodeReboot) -> String {
    short(reboot.phase().as_str_name(), "NODE_REBOOT_PHASE_")
}

fn detail(node: &Node) -> String {
    let message = node.reboot.as_ref().map_or("", |it| &it.message);
    match phase(node) {
        Phase::Draining if !node.attempts.is_empty() => {
            format!(
                "waiting for {}",
                plural::count(node.attempts.len() as u64, "job")
            )
        }
        _ => message.to_owned(),
    }
}

/// The phase of the node's latest reboot with its detail; empty if there was none.
pub(super) fn progress(node: &Node) -> String {
    let word = node.reboot.as_deref().map(word).unwrap_or_default();
    match detail(node).as_str() {
        "" => word,
        detail => format!("{word}: {detail}"),
    }
}
