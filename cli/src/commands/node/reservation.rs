//! `trainyard node drain`, `undrain`, `reserve` and `release`: periods in which a node accepts no
//! jobs, or only those of one workspace.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use prost_types::{Duration, Timestamp};
use trainyard_proto::v1::{
    HardwareAction, Node, NodeReservation, PreviewChangeRequest, ReserveNodeRequest,
    UnreserveNodeRequest,
};
use trainyard_shared::health::{drain_to_end, effective_start, is_drain};
use trainyard_shared::text::duration;

use super::drain_wait;
use super::hardware::change_gpus;
use super::targets::{NodesArg, done};
use crate::api::Api;
use crate::args::limit::{Limit, time_limit};
use crate::commands::impact::{self, DryRunArg, Preview};
use crate::context::Context;
use crate::error::Error;
use crate::output::changes;
use crate::output::table::one_line;
use crate::output::text::{last_segment, now, time};

#[derive(Debug, Args)]
pub(crate) struct DrainArgs {
    #[command(flatten)]
    nodes: NodesArg,
    /// Reason, which is shown to users who ask why their job is queued. It is added to the reason
    /// of an earlier drain
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    reason: String,
    /// Timeout after which running jobs are stopped and requeued, such as 2h [default: that of an
    /// earlier drain, or else running jobs finish]
    #[arg(long, value_name = "DURATION|none", value_parser = time_limit)]
    deadline: Option<Limit<Duration>>,
    /// Drain only these GPUs, by index or UUID. Running jobs finish
    #[arg(
        long,
        value_name = "GPU",
        value_delimiter = ',',
        conflicts_with_all = ["deadline", "dry_run"]
    )]
    gpu: Vec<String>,
    /// Wait until no job is running on the nodes
    #[arg(long, conflicts_with = "gpu")]
    wait: bool,
    /// Stop waiting after this time and exit with status 1; the nodes stay drained [default: no
    /// limit]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "wait")]
    timeout: Option<Duration>,
    #[command(flatten)]
    dry_run: DryRunArg,
}

#[derive(Debug, Args)]
pub(crate) struct UndrainArgs {
    #[command(flatten)]
    nodes: NodesArg,
    /// Undrain these GPUs, by index or UUID, instead of the node. Without this option, drained GPUs
    /// stay drained
    #[arg(long, value_name = "GPU", value_delimiter = ',')]
    gpu: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ReserveArgs {
    #[command(flatten)]
    nodes: NodesArg,
    /// Start time, such as 2031-05-17T08:30; local unless it has an offset [default: now]
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::parse)]
    from: Option<Timestamp>,
    /// End time [default: until the reservation is released]
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::parse)]
    to: Option<Timestamp>,
    /// Workspace whose jobs may run during the reservation [default: none]
    #[arg(long = "for", value_name = "WORKSPACE", value_parser = NonEmptyStringValueParser::new())]
    workspace: Option<String>,
    /// Reason, which is shown to users who ask why their job is queued
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    reason: String,
    #[command(flatten)]
    dry_run: DryRunArg,
}

#[derive(Debug, Args)]
pub(crate) struct ReleaseArgs {
    #[command(flatten)]
    nodes: NodesArg,
    /// Start time of the reservation to remove [default: remove all, but not a drain]
    #[arg(long, value_name = "TIME", value_parser = crate::args::time::parse)]
    from: Option<Timestamp>,
}

/// Stops new jobs from starting on the nodes.
pub(crate) async fn drain(context: &Context, args: &DrainArgs) -> Result<u8, Error> {
    let targets = args.nodes.targets(context).await?;
    let reservation = NodeReservation {
        reason: args.reason.clone(),
        ..NodeReservation::default()
    };
    let request = ReserveNodeRequest {
        reservation: Some(reservation),
        deadline_after: args.deadline.and_then(|limit| limit.0),
        clear_deadline: args.deadline == Some(Limit(None)),
        ..ReserveNodeRequest::default()
    };
    let preview = PreviewChangeRequest {
        nodes: targets.names.clone(),
        reserve: args.gpu.is_empty().then(|| request.clone()),
        ..PreviewChangeRequest::default()
    };
    let Preview::Proceed(affected) = args.dry_run.preview(context, preview).await? else {
        return Ok(0);
    };
    let drain = async |api: &Api, name: String| {
        if args.gpu.is_empty() {
            drain_node(
                api,
                ReserveNodeRequest {
                    name,
                    ..request.clone()
                },
            )
            .await
        } else {
            change_gpus(
                api,
                name,
                HardwareAction::DrainGpus,
                &args.gpu,
                &args.reason,
            )
            .await
        }
    };
    let status = targets.each(context, drain).await?;
    impact::warn(&affected);
    if args.wait && status == 0 {
        drain_wait::until_idle(&context.api()?, &targets.names, args.timeout).await?;
    }
    Ok(status)
}

/// Lets jobs start on drained nodes again. In a list, a node that is not drained is no error.
pub(crate) async fn undrain(context: &Context, args: &UndrainArgs) -> Result<u8, Error> {
    let targets = args.nodes.targets(context).await?;
    let action = HardwareAction::UndrainGpus;
    let undrain = async |api: &Api, name: String| {
        if !args.gpu.is_empty() {
            return change_gpus(api, name, action, &args.gpu, "").await;
        }
        let node = api.get_node(&name).await?;
        if let Some(drain) = drain_to_end(&node, &now()) {
            let start_time = drain.start_time;
            let request = UnreserveNodeRequest { name, start_time };
            let (after, mut text) = done("undrained", api.unreserve_node(request).await?);
            text += &differences(Some(drain), None);
            if node.deletion_time.is_some() && after.deletion_time.is_none() {
                text += "  its deletion is cancelled\n";
            }
            if current(&after, &now()).is_some() {
                text += "  it stays reserved until `trainyard node release`\n";
            }
            return Ok((after, text));
        }
        let text = if node.gpu_drains.is_empty() && node.reservations.iter().any(is_drain) {
            format!("{name} is not drained; `trainyard node release` removes its later reservation")
        } else if node.gpu_drains.is_empty() {
            format!("{name} is not drained")
        } else {
            format!("{name} is not drained, but some of its GPUs are; name them with --gpu")
        };
        if targets.is_single {
            Err(Error::failure(text))
        } else {
            Ok((node, format!("{text}\n")))
        }
    };
    targets.each(context, undrain).await
}

/// Reserves the nodes for a period.
pub(crate) async fn reserve(context: &Context, args: &ReserveArgs) -> Result<u8, Error> {
    let workspace = match args.workspace.as_deref() {
        None => String::new(),
        Some(full) if full.contains('/') => full.to_owned(),
        Some(short) => format!("workspaces/{short}"),
    };
    let reservation = NodeReservation {
        start_time: args.from,
        end_time: args.to,
        ends_on_release: args.to.is_none() && workspace.is_empty(),
        workspace,
        reason: args.reason.clone(),
        ..NodeReservation::default()
    };
    let targets = args.nodes.targets(context).await?;
    let request = ReserveNodeRequest {
        reservation: Some(reservation.clone()),
        ..ReserveNodeRequest::default()
    };
    let preview = PreviewChangeRequest {
        nodes: targets.names.clone(),
        reserve: Some(request.clone()),
        ..PreviewChangeRequest::default()
    };
    let Preview::Proceed(affected) = args.dry_run.preview(context, preview).await? else {
        return Ok(0);
    };
    let reserve = async |api: &Api, name: String| {
        let request = ReserveNodeRequest {
            name,
            ..request.clone()
        };
        let (node, mut text) = done("reserved", api.reserve_node(request).await?);
        if reservation.ends_on_release && !node.reservations.iter().any(|it| it.ends_on_release) {
            text += "  it is drained, which only `trainyard node undrain` ends\n";
        }
        Ok((node, text))
    };
    let status = targets.each(context, reserve).await?;
    impact::warn(&affected);
    Ok(status)
}

/// Removes reservations. A drain has its own reason, so only `undrain` ends it.
pub(crate) async fn release(context: &Context, args: &ReleaseArgs) -> Result<u8, Error> {
    let release = async |api: &Api, name: String| {
        let mut node = api.get_node(&name).await?;
        let before: Vec<String> = lines(&node).collect();
        let mut starts = vec![args.from];
        let mut remark = "";
        if args.from.is_none() && node.reservations.iter().any(needs_undrain) {
            let others = node.reservations.iter().filter(|kept| !needs_undrain(kept));
            starts = others.map(|kept| kept.start_time).collect();
            starts.dedup();
            remark = "; it stays drained until `trainyard node undrain`";
        }
        if starts.is_empty() {
            return Err(Error::failure(format!("{name} has no reservation{remark}")));
        }
        for start_time in starts {
            let name = name.clone();
            node = api
                .unreserve_node(UnreserveNodeRequest { name, start_time })
                .await?;
        }
        let mut text = format!("released {name}{remark}\n");
        let after: Vec<String> = lines(&node).collect();
        for line in before.iter().filter(|line| !after.contains(line)) {
            text += &format!("  - {}\n", one_line(line));
        }
        Ok((node, text))
    };
    args.nodes.each(context, release).await
}

async fn drain_node(api: &Api, request: ReserveNodeRequest) -> Result<(Node, String), Error> {
    let before = api.get_node(&request.name).await?;
    let node = api.reserve_node(request).await?;
    let [earlier, drain] =
        [&before, &node].map(|node| node.reservations.iter().find(|kept| needs_undrain(kept)));
    let mut text = format!("draining {}", node.name);
    if let Some(at) = drain.and_then(|drain| drain.deadline) {
        text += &format!(
            "; jobs still running at {} will be requeued",
            time(Some(&at))
        );
    }
    text += "\n";
    if earlier.is_some() {
        text += &differences(earlier, drain);
    }
    Ok((node, text))
}

/// The old and new reason and deadline of a drain.
fn differences(before: Option<&NodeReservation>, after: Option<&NodeReservation>) -> String {
    let settings = |drain: Option<&NodeReservation>| {
        let drain = drain.cloned().unwrap_or_default();
        let deadline = drain.deadline.map(|at| time(Some(&at))).unwrap_or_default();
        let both = [("reason", drain.reason), ("deadline", deadline)].into_iter();
        both.filter(|(_, value)| !value.is_empty())
            .collect::<serde_json::Value>()
    };
    let mut found = Vec::new();
    changes::compare(
        "",
        Some(&settings(before)),
        Some(&settings(after)),
        &mut found,
    );
    changes::lines(&found)
}

/// Whether the reservation is a drain that has begun, which `release` leaves.
fn needs_undrain(kept: &NodeReservation) -> bool {
    is_drain(kept) && !kept.ends_on_release && effective_start(kept).seconds <= now().seconds
}

/// The reservation in force now. A drain takes precedence.
pub(crate) fn current<'a>(node: &'a Node, now: &Timestamp) -> Option<&'a NodeReservation> {
    let at = |time: Option<Timestamp>| time.map(|time| time.seconds);
    let lasts = |kept: &&NodeReservation| {
        effective_start(kept).seconds <= now.seconds
            && at(kept.end_time).is_none_or(|end| end > now.seconds)
    };
    let lasting = node.reservations.iter().filter(lasts);
    lasting.max_by_key(|kept| is_drain(kept))
}

/// `drained` or `reserved`, if a reservation is in force.
pub(crate) fn state(node: &Node, now: &Timestamp) -> Option<&'static str> {
    current(node, now).map(|kept| {
        if is_drain(kept) {
            "drained"
        } else {
            "reserved"
        }
    })
}

/// One line for each reservation.
pub(crate) fn lines(node: &Node) -> impl Iterator<Item = String> {
    node.reservations.iter().map(|kept| {
        let mut text = format!("from {}", time(kept.start_time.as_ref()));
        if kept.end_time.is_some() {
            text.push_str(&format!(" to {}", time(kept.end_time.as_ref())));
        }
        text.push_str(match last_segment(&kept.workspace) {
            "" => ", no new jobs start (reserved for nobody)",
            _ => " for ",
        });
        text.push_str(last_segment(&kept.workspace));
        if !kept.reason.is_empty() {
            text.push_str(&format!(": {}", kept.reason));
        }
        if kept.deadline.is_some() {
            let deadline = time(kept.deadline.as_ref());
            text.push_str(&format!(
                "; running jobs are ended and requeued at {deadline}"
            ));
        }
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drained_node_says_so_with_its_reason() {
        let at = |seconds| Some(Timestamp { seconds, nanos: 0 });
        let mut node = Node {
            reservations: vec![NodeReservation {
                start_time: at(0),
                reason: "new disks".into(),
                ..NodeReservation::default()
            }],
            ..Node::default()
        };
        assert_eq!(state(&node, &Timestamp::default()), Some("drained"));
        let text: Vec<String> = lines(&node).collect();
        assert_eq!(
            text,
            ["from 1970-01-01T00:00:00Z, no new jobs start (reserved for nobody): new disks"]
        );
        node.reservations[0].start_time = at(10);
        assert_eq!(state(&node, &Timestamp::default()), None, "not yet");
        node.reservations[0].immediate = true;
        assert_eq!(state(&node, &Timestamp::default()), Some("drained"));
    }
}
