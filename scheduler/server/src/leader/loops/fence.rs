//! Runs `power.fence_command` for the nodes that [`Fencer`] names, and declares a node lost once
//! its host is off.
//!
//! A command that fails, hangs or is cut short by the end of the term declares nothing lost: the
//! lease then applies as usual.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use trainyard_core::fence::{FencePolicy, Fencer};
use trainyard_store::v1::{MarkNodesLost, command::Kind};

use super::retry::decide;
use crate::config::FenceConfig;
use crate::context::Context;
use crate::context::term::Leadership;
use crate::leader::power_hooks::{self, Host};

/// Between two checks, and after the log was overloaded.
const INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>, config: FenceConfig) {
    let after_ms = u64::try_from(config.after.as_millis()).unwrap_or(u64::MAX);
    let mut fencer = Fencer::new(FencePolicy {
        // Nodes that fail together must all count as silent before the first one is due.
        after_ms: after_ms.max(leadership.lease.silent_ms() * 3 / 2),
        max_nodes: config.max_nodes,
    });
    let config = Arc::new(config);
    let mut commands = JoinSet::new();
    loop {
        for host in check(&context, &leadership, &mut fencer) {
            tracing::warn!(
                node = host.node,
                "the node is silent: running power.fence_command"
            );
            let config = Arc::clone(&config);
            commands.spawn(async move {
                let result =
                    power_hooks::run(&config.command, &host, config.command_deadline).await;
                (host.node, result)
            });
        }
        let (node, result) = tokio::select! {
            () = tokio::time::sleep(INTERVAL) => continue,
            Some(Ok(ended)) = commands.join_next() => ended,
        };
        if let Err(why) = &result {
            tracing::error!(node, why, "power.fence_command failed");
        }
        let lost = {
            let state = context.state();
            let is_off = leadership.read(|table, now_ms| {
                fencer.finished(&state, table.leases(), (&node, result), now_ms)
            });
            is_off.then(|| leadership.write_off(&state, &node))
        };
        if let Some(Ok(Some(lost))) = lost {
            tracing::warn!(node, "node lost: its host was switched off");
            if !mark(&context, MarkNodesLost { nodes: vec![lost] }).await {
                return;
            }
        }
    }
}

/// The hosts to switch off now.
fn check(context: &Context, leadership: &Leadership, fencer: &mut Fencer) -> Vec<Host> {
    let (state, now) = (context.state(), context.clock.now());
    let orders = leadership.read(|table, now_ms| {
        fencer.check(
            &state,
            table.leases(),
            table.is_proven(now_ms),
            (now_ms, &now),
        )
    });
    leadership.fence_warnings.send_replace(orders.warnings);
    let nodes = orders.fence.iter().filter_map(|name| state.node(name));
    let hosts = nodes.map(|node| {
        let inventory = node.inventory.unwrap_or_default();
        Host {
            node: node.name,
            mac: inventory.mac,
            address: inventory.address,
        }
    });
    hosts.collect()
}

/// Records the loss. False: the leadership is lost.
async fn mark(context: &Context, lost: MarkNodesLost) -> bool {
    let command = Kind::MarkNodesFenced(lost);
    let decided = decide(context, "fenced nodes", command, INTERVAL).await;
    decided.is_some()
}
