//! Switches hosts on and off as the core decides. The new power state is written to the log first,
//! then the hook runs, and a failure is also written to the log.
//!
//! Hooks are driven by the state, so a new leader switches on every node that is still `WAKING`. A
//! `STOPPING` node is switched off only while it is connected in this term; otherwise it is already
//! shutting down, or it registers again and counts as on. At most [`MAX_HOOKS`] hooks may run at a
//! time, and none outlives the term.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use prost_types::Timestamp;
use tokio::task::JoinSet;
use trainyard_core::Reply;
use trainyard_core::power::{self, PowerAction, PowerOrder, PowerPolicy, PowerTask};
use trainyard_proto::v1::PowerState;
use trainyard_shared::text::duration;
use trainyard_store::v1::{SetPower, command::Kind};

use super::retry::{decide, until};
use crate::config::PowerConfig;
use crate::context::Context;
use crate::context::term::Leadership;
use crate::leader::power_hooks::{Host, stop, wake};

/// Most hooks at one time.
const MAX_HOOKS: usize = 16;
/// Changes that come closer together than this are looked at together.
const GATHER: Duration = Duration::from_millis(50);
/// Pause after the log was overloaded.
const PAUSE: Duration = Duration::from_millis(100);
/// Longest sleep, so that a step of the host's clock is noticed.
const LONGEST: Duration = Duration::from_secs(60);

/// A hook that has ended.
struct FinishedHook {
    task: PowerTask,
    result: Result<(), String>,
}

/// Runs until the leadership is lost.
pub(super) async fn run(context: Arc<Context>, leadership: Arc<Leadership>, config: PowerConfig) {
    let policy = PowerPolicy {
        wake_deadline_ms: millis(config.wake_deadline),
        off_after_idle_ms: config.stop_after_idle.map(millis),
    };
    let config = Arc::new(config);
    // By node: since when it is in the state for which the hook was started.
    let mut begun: HashMap<String, (PowerAction, Timestamp)> = HashMap::new();
    let mut hooks: JoinSet<FinishedHook> = JoinSet::new();
    loop {
        let now = context.clock.now();
        let orders = power::orders(&context.state(), &policy, &now);
        let Some(progress) = follow(&context, &policy, orders).await else {
            return;
        };
        if progress {
            continue;
        }
        let (tasks, next) = {
            let state = context.state();
            (
                power::in_progress(&state),
                power::next_change(&state, &policy, &now),
            )
        };
        begun.retain(|node, key| tasks.iter().any(|t| t.node == *node && key_of(t) == *key));
        for task in tasks {
            if hooks.len() >= MAX_HOOKS {
                break;
            }
            let goes_already =
                task.action == PowerAction::Stop && !leadership.is_connected(&task.node);
            if goes_already || begun.contains_key(&task.node) {
                continue;
            }
            begun.insert(task.node.clone(), key_of(&task));
            hooks.spawn(hook(Arc::clone(&config), task));
        }
        let wait = next.map_or(LONGEST, |at| until(&now, &at).min(LONGEST));
        let ended = tokio::select! {
            () = tokio::time::sleep(wait) => None,
            () = context.changes.power.notified() => {
                tokio::time::sleep(GATHER).await;
                None
            }
            Some(ended) = hooks.join_next() => Some(ended),
        };
        match ended {
            None => {}
            Some(Err(error)) => tracing::error!(%error, "a power hook panicked (a bug)"),
            Some(Ok(ended)) => {
                let current = begun.get(&ended.task.node) == Some(&key_of(&ended.task));
                if !report(&context, ended, current).await {
                    return;
                }
            }
        }
    }
}

async fn hook(config: Arc<PowerConfig>, task: PowerTask) -> FinishedHook {
    let host = Host {
        node: task.node.clone(),
        mac: task.mac.clone(),
        address: task.address.clone(),
    };
    let result = match task.action {
        PowerAction::Wake => wake(&config, &host).await,
        PowerAction::Stop => stop(&config, &host).await,
        PowerAction::GiveUp => Ok(()),
    };
    FinishedHook { task, result }
}

/// Writes the start of a power order to the log. Returns whether that had an effect, or `None` if
/// the leadership is lost.
async fn follow(context: &Context, policy: &PowerPolicy, orders: Vec<PowerOrder>) -> Option<bool> {
    let mut progress = false;
    for order in orders {
        let Some(node) = context.state().node(&order.node) else {
            continue;
        };
        let from = node.power_state();
        let (state, reason) = match order.action {
            PowerAction::Wake => (PowerState::Waking, String::new()),
            PowerAction::Stop => (PowerState::Stopping, String::new()),
            PowerAction::GiveUp => (PowerState::Failed, given_up(from, policy)),
        };
        tracing::info!(node = order.node, action = ?order.action, "power");
        progress |= set(context, order.node, from, state, reason).await?;
    }
    Some(progress)
}

fn given_up(from: PowerState, policy: &PowerPolicy) -> String {
    let deadline = duration::length(policy.wake_deadline_ms / 1000);
    match from {
        PowerState::Stopping => format!(
            "the host is still connected {deadline} after the request to switch it off; check power.stop_command, then run `trainyard node retry`"
        ),
        _ => format!(
            "the host did not connect within {deadline} after it was switched on; check the host and its agent, then run `trainyard node retry`"
        ),
    }
}

/// Brings a failure into the log. False: the leadership is lost.
async fn report(context: &Context, ended: FinishedHook, current: bool) -> bool {
    let FinishedHook { task, result } = ended;
    let (what, from) = match task.action {
        PowerAction::Stop => ("off", PowerState::Stopping),
        PowerAction::Wake | PowerAction::GiveUp => ("on", PowerState::Waking),
    };
    let Err(why) = result else {
        tracing::info!(
            node = task.node,
            "sent the request to switch the host {what}"
        );
        return true;
    };
    tracing::warn!(node = task.node, why, "the host cannot be switched {what}");
    if !current {
        return true;
    }
    let reason = format!("the host cannot be switched {what}: {why}");
    set(context, task.node, from, PowerState::Failed, reason)
        .await
        .is_some()
}

/// `None`: the leadership is lost; false: it was passed over.
async fn set(
    context: &Context,
    node: String,
    from: PowerState,
    state: PowerState,
    reason: String,
) -> Option<bool> {
    let command = SetPower {
        node,
        state: state.into(),
        from: from.into(),
        reason,
    };
    let decided = decide(context, "power", Kind::SetPower(command), PAUSE).await?;
    if let Err(refusal) = &decided {
        tracing::debug!(%refusal, "a power state change was refused");
    }
    Some(decided.is_ok_and(|reply| reply != Reply::None))
}

fn key_of(task: &PowerTask) -> (PowerAction, Timestamp) {
    (task.action, task.since)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
