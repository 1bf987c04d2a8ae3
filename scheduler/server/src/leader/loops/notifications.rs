//! Delivers the queued notifications, and reports the attempts that are near their time limits.
//!
//! Each queue has its own task, so a slow destination delays no other. A message leaves its queue only after its destination has accepted
//! it, so the next leader may send it again, with the same ID.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use trainyard_core::access::Need;
use trainyard_proto::store::v1::command::Kind;
use trainyard_proto::store::v1::{
    DeliveryResult, Notification, SettleNotification, WarnOfTimeLimits,
};
use trainyard_proto::v1::{NotificationEvent, Role};
use trainyard_shared::daemon::spawn::boxed;
use trainyard_shared::job::notifications::subscriber;
use trainyard_shared::rpc::redact;

use super::retry::{NextStep, after, until};
use crate::auth;
use crate::context::Context;
use crate::notifications::content::Content;
use crate::notifications::{Destination, OnDrop};
use crate::services::logs;

/// The first and the longest pause between two attempts to deliver a message.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// Seconds after which a message whose delivery fails is dropped.
const MAX_AGE_S: i64 = 3 * 86_400;
/// How often a message is offered to a destination that rejects it.
const MAX_REJECTIONS: u32 = 3;
/// How long a message waits for the job's last lines.
const OUTPUT_DEADLINE: Duration = Duration::from_secs(3);
/// Changes that come closer together than this are handled together. Also the pause after a failed proposal.
const GATHER: Duration = Duration::from_millis(100);
/// The pause between two scans of all running jobs.
const SCAN_PAUSE: Duration = Duration::from_millis(500);
/// Most warnings in one command.
const MAX_WARNINGS: usize = 500;

/// Keeps one task running for each queue, until the leadership is lost.
pub(super) async fn run(context: Arc<Context>) {
    let mut tasks: JoinSet<()> = JoinSet::new();
    let mut running: BTreeMap<String, AbortHandle> = BTreeMap::new();
    loop {
        while tasks.try_join_next().is_some() {}
        let queues: BTreeSet<String> = context
            .state()
            .notification_queues()
            .map(str::to_owned)
            .collect();
        running.retain(|queue, task| {
            if !queues.contains(queue) {
                task.abort();
            }
            queues.contains(queue) && !task.is_finished()
        });
        for queue in queues {
            let start =
                |queue: &String| tasks.spawn(boxed(drain(Arc::clone(&context), queue.clone())));
            running.entry(queue).or_insert_with_key(start);
        }
        tokio::select! {
            () = context.changes.notifications.notified() => {}
            Some(_) = tasks.join_next() => {}
        }
        tokio::time::sleep(GATHER).await;
    }
}

/// Delivers the messages of one queue in order, until it is empty.
async fn drain(context: Arc<Context>, queue: String) {
    let _clear = OnDrop(|| context.notifier.set_error(&queue, None));
    let mut pause = FIRST_PAUSE;
    loop {
        let next = context.state().next_notification(&queue);
        let Some(message) = next else { return };
        let Some(result) = deliver(&context, &queue, &message, &mut pause).await else {
            continue;
        };
        let settle = SettleNotification {
            queue: queue.clone(),
            sequence: message.sequence,
            result: result.into(),
        };
        while let Err(error) = context
            .decide(Kind::SettleNotification(settle.clone()))
            .await
        {
            if after("notification", &error) == NextStep::End {
                return;
            }
            tokio::time::sleep(GATHER).await;
        }
    }
}

/// Retries one message until its result is known. `None` if it has left its queue meanwhile.
async fn deliver(
    context: &Arc<Context>,
    queue: &str,
    message: &Notification,
    pause: &mut Duration,
) -> Option<DeliveryResult> {
    let (user, notifier) = (subscriber(queue), &context.notifier);
    let can_read =
        |name: &str| auth::authorize(context, user, Need::Role(Role::Reader), name).is_ok();
    let is_allowed = || match (message.event(), &message.array) {
        (NotificationEvent::Node, _) => {
            auth::authorize(context, user, Need::Role(Role::Operator), "").is_ok()
        }
        (_, Some(array)) => can_read(&array.name),
        (_, None) => can_read(&message.resource),
    };
    let output = match is_allowed() {
        true => last_output(context, message).await,
        false => String::new(),
    };
    let mut rejections = 0;
    loop {
        let destination = {
            let state = context.state();
            state
                .next_notification(queue)
                .filter(|it| it.sequence == message.sequence)?;
            Destination::of(&state, &context.secrets, queue)
        };
        if !is_allowed() {
            return Some(DeliveryResult::Withheld);
        }
        let mut facts = message.clone();
        if let Some(cause) = &mut facts.cause {
            redact::in_message(cause, &can_read);
        }
        let (content, now) = (Content::new(queue, facts, &output), context.clock.now());
        let sent = match destination {
            Ok(destination) => notifier.send(&destination, &content, &now).await,
            Err(failure) => Err(failure),
        };
        let Err(failure) = sent else {
            notifier.set_error(queue, None);
            *pause = FIRST_PAUSE;
            return Some(DeliveryResult::Delivered);
        };
        if notifier.error(queue).as_ref() != Some(&failure.reason) {
            tracing::warn!(
                queue,
                error = failure.reason,
                "a notification was not delivered; retrying"
            );
        }
        notifier.set_error(queue, Some(&failure.reason));
        rejections += u32::from(failure.is_rejection);
        let age_s = now.seconds - message.time.unwrap_or_default().seconds;
        if rejections >= MAX_REJECTIONS || age_s > MAX_AGE_S {
            tracing::warn!(
                queue,
                id = content.id,
                error = failure.reason,
                "a notification was dropped"
            );
            *pause = FIRST_PAUSE;
            return Some(DeliveryResult::Dropped);
        }
        let wait = failure
            .retry_after
            .unwrap_or_default()
            .clamp(*pause, LONGEST_PAUSE);
        *pause = (*pause * 2).min(LONGEST_PAUSE);
        // A successful test message ends the pause.
        let _ = tokio::time::timeout(wait, notifier.recovery_of(queue)).await;
    }
}

/// The end of the log of an attempt that failed. Empty for a job with secrets, which it may have printed.
async fn last_output(context: &Arc<Context>, message: &Notification) -> String {
    let is_wanted = message.attempt > 0
        && !message.has_secrets
        && !message.cancelled
        && message.event() != NotificationEvent::Preempted;
    let Some(cause) = message.cause.as_ref().filter(|_| is_wanted) else {
        return String::new();
    };
    let file = cause.details.iter().find(|it| it.name == "file");
    let file = file.map(|it| it.value.as_str());
    let tail = logs::tail(
        context,
        &message.resource,
        &message.uid,
        message.attempt,
        file,
    );
    let tail = tokio::time::timeout(OUTPUT_DEADLINE, tail).await;
    tail.ok().flatten().unwrap_or_default()
}

/// Proposes the warnings before time limits, until the leadership is lost.
pub(super) async fn time_limits(context: Arc<Context>) {
    loop {
        let now = context.clock.now();
        let (mut warnings, next) = context.state().time_limit_warnings(&now);
        if warnings.is_empty() {
            // The clock may be corrected during a long wait.
            let wait = next.map_or(Duration::MAX, |at| {
                until(&now, &at).min(Duration::from_secs(60))
            });
            let _ =
                tokio::time::timeout(wait, context.changes.time_limit_warnings.notified()).await;
        } else {
            warnings.truncate(MAX_WARNINGS);
            let command = Kind::WarnOfTimeLimits(WarnOfTimeLimits { warnings });
            if let Err(error) = context.decide(command).await
                && after("time limit warning", &error) == NextStep::End
            {
                return;
            }
        }
        tokio::time::sleep(SCAN_PAUSE).await;
    }
}
