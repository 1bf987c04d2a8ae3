//! Delivers the queued notifications, and reports the attempts that are near their time limits.
//!
//! Each queue has its own task, so a slow destination delays no other. A message leaves its queue
//! only after its destination has accepted it, so the next leader may send it again, with the same
//! ID. Messages beyond their user's hourly limit wait, and are sent as one summary.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::task::{AbortHandle, JoinSet};
use trainyard_core::access::Need;
use trainyard_core::summarized_count;
use trainyard_proto::v1::{Job, NotificationChannel as Channel, NotificationEvent, Role};
use trainyard_runtime::daemon::spawn::boxed;
use trainyard_shared::job::encrypted_variables::is_encrypted;
use trainyard_shared::job::notifications::subscriber;
use trainyard_shared::job::{inherited, secret_values};
use trainyard_shared::rpc::redact;
use trainyard_store::v1::command::Kind;
use trainyard_store::v1::{
    DeliveryResult, Notification, SettleNotification, SummarizeNotifications, WarnOfTimeLimits,
};

use super::retry::{NextStep, after, decide, until};
use crate::agents::logs;
use crate::auth;
use crate::context::Context;
use crate::external::notifications::content::Content;
use crate::external::notifications::failure::{Failure, Scope};
use crate::external::notifications::rate::Counter;
use crate::external::notifications::retries::Retries;
use crate::external::notifications::{Destination, OnDrop};

/// The first and the longest pause between two attempts to deliver a message.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(300);
/// Seconds after which a message whose delivery fails is dropped.
const MAX_AGE_S: i64 = 3 * 86_400;
/// How often a queue whose messages were refused is checked for a new one.
const NEW_MESSAGE_POLL: Duration = Duration::from_millis(250);
/// How often a queue beyond its user's limit is checked for a due summary.
const SUMMARY_POLL: Duration = Duration::from_secs(1);
/// How long a message waits for the job's last lines.
const OUTPUT_DEADLINE: Duration = Duration::from_secs(3);
/// Changes that come closer together than this are handled together. Also the pause after a failed
/// proposal.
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

/// Delivers the messages of one queue, round after round, until it is empty.
async fn drain(context: Arc<Context>, queue: String) {
    let notifier = &context.notifier;
    let _clear = OnDrop(|| notifier.set_error(&queue, None));
    let subscription = context.state().subscription(&queue);
    let mut delivery = Delivery {
        context: &context,
        queue: &queue,
        channel: subscription.map_or(Channel::Email, |known| known.channel()),
        counted: BTreeSet::new(),
        limited_since: None,
        retries: Retries::default(),
        pause: FIRST_PAUSE,
    };
    while context.state().next_notification(&queue).is_some() {
        match delivery.round().await {
            ControlFlow::Break(()) => return,
            ControlFlow::Continue(Some(failure)) => delivery.wait_after(&failure).await,
            ControlFlow::Continue(None) if delivery.limited_since.is_some() => {
                tokio::time::sleep(SUMMARY_POLL).await;
            }
            ControlFlow::Continue(None) => {}
        }
    }
}

/// The state of the task that delivers one queue.
struct Delivery<'a> {
    context: &'a Arc<Context>,
    queue: &'a str,
    channel: Channel,
    /// The queued messages that count against the user's limit already, so that a retry does not
    /// count again.
    counted: BTreeSet<u64>,
    /// Since when messages wait for a summary.
    limited_since: Option<Instant>,
    retries: Retries,
    /// The next pause between two rounds.
    pause: Duration,
}

impl Delivery<'_> {
    /// Sends the messages that are due. Continues with the last failure of a message that stays
    /// queued; breaks when the leadership is lost.
    async fn round(&mut self) -> ControlFlow<(), Option<Failure>> {
        let (context, queue) = (self.context, self.queue);
        self.summarize_if_due().await?;
        let queued: BTreeSet<u64> = (context.state().notifications_from(queue, 0))
            .map(|message| message.sequence)
            .collect();
        self.counted.retain(|sequence| queued.contains(sequence));
        self.retries.start_round(&queued);
        let (mut from, mut last_failure) = (0, None);
        while let Some(message) = self.next_due(from) {
            from = message.sequence + 1;
            let is_new = self.needs_count(&message);
            if is_new && !self.count(&message) {
                continue;
            }
            let result = match send(context, queue, &message).await {
                Ok(result) => result,
                Err(failure) if self.gives_up(&message, &failure) => DeliveryResult::Dropped,
                Err(failure) if failure.scope == Scope::All => {
                    return ControlFlow::Continue(Some(failure));
                }
                Err(failure) => {
                    last_failure = Some(failure);
                    continue;
                }
            };
            if result == DeliveryResult::Delivered {
                self.retries.accept(message.sequence);
                self.pause = FIRST_PAUSE;
            }
            if is_new && result == DeliveryResult::Withheld {
                let counter = Counter::Messages(self.channel);
                (context.notifier.rates()).give_back(subscriber(queue), counter);
            }
            self.counted.remove(&message.sequence);
            if last_failure.is_none() {
                context.notifier.set_error(queue, None);
            }
            settle(context, queue, &message, result).await?;
        }
        ControlFlow::Continue(last_failure)
    }

    /// Alerts about nodes are never limited: only operators get them, and they must not wait behind
    /// messages about jobs.
    fn needs_count(&self, message: &Notification) -> bool {
        message.event() != NotificationEvent::Node && !self.counted.contains(&message.sequence)
    }

    fn waits_for_summary(&self, message: &Notification) -> bool {
        self.limited_since.is_some() && self.needs_count(message)
    }

    /// Counts a message against its user's limit. Returns whether it may be sent.
    fn count(&mut self, message: &Notification) -> bool {
        let (context, now) = (self.context, Instant::now());
        let limit = context.config.notifications.hourly_limit(self.channel);
        let counter = Counter::Messages(self.channel);
        let taken = (context.notifier.rates()).take(subscriber(self.queue), counter, limit, now);
        if taken.is_err() {
            self.limited_since = Some(now);
            return false;
        }
        self.counted.insert(message.sequence);
        true
    }

    /// Merges the messages that wait for a summary, once it is due. Breaks when the leadership is
    /// lost.
    async fn summarize_if_due(&mut self) -> ControlFlow<()> {
        let (context, queue) = (self.context, self.queue);
        let is_due = |since| {
            let mut rates = context.notifier.rates();
            rates.take_summary(subscriber(queue), self.channel, since, Instant::now())
        };
        if !self.limited_since.is_some_and(is_due) {
            return ControlFlow::Continue(());
        }
        self.limited_since = None;
        let first = (context.state().notifications_from(queue, 0))
            .find(|message| self.needs_count(message))
            .map(|message| message.sequence);
        let Some(sequence) = first else {
            return ControlFlow::Continue(());
        };
        self.counted.insert(sequence);
        let queue = queue.to_owned();
        let command = SummarizeNotifications { queue, sequence };
        commit(context, Kind::SummarizeNotifications(command)).await
    }

    fn next_due(&self, from: u64) -> Option<Arc<Notification>> {
        let state = self.context.state();
        let mut messages = state.notifications_from(self.queue, from);
        messages
            .find(|message| {
                self.retries.is_due(message.sequence) && !self.waits_for_summary(message)
            })
            .cloned()
    }

    /// Records a failure, and returns whether the message is dropped.
    fn gives_up(&mut self, message: &Notification, failure: &Failure) -> bool {
        let (queue, error, notifier) = (self.queue, &failure.reason, &self.context.notifier);
        let age_s = self.context.clock.now().seconds - message.time.unwrap_or_default().seconds;
        if self.retries.fail(message.sequence, failure.scope) || age_s > MAX_AGE_S {
            tracing::warn!(queue, error, message.resource, "a notification was dropped");
            return true;
        }
        if notifier.error(queue).as_ref() != Some(error) {
            tracing::warn!(queue, error, "a notification was not delivered; retrying");
        }
        notifier.set_error(queue, Some(error));
        false
    }

    /// Pauses until the next round. A successful test message ends the pause, and so does a new
    /// message unless the destination is down.
    async fn wait_after(&mut self, failure: &Failure) {
        let wait = (failure.retry_after.unwrap_or_default()).clamp(self.pause, LONGEST_PAUSE);
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
        let has_new = || {
            let state = self.context.state();
            let mut messages = state.notifications_from(self.queue, 0);
            messages.any(|message| {
                !self.retries.is_refused(message.sequence) && !self.waits_for_summary(message)
            })
        };
        let new_message = async {
            while !has_new() {
                tokio::time::sleep(NEW_MESSAGE_POLL).await;
            }
        };
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = self.context.notifier.recovery_of(self.queue) => {}
            () = new_message, if failure.scope != Scope::All => {}
        }
    }
}

/// Removes a message from its queue. Breaks when the leadership is lost.
async fn settle(
    context: &Context,
    queue: &str,
    message: &Notification,
    result: DeliveryResult,
) -> ControlFlow<()> {
    let command = Kind::SettleNotification(SettleNotification {
        queue: queue.to_owned(),
        sequence: message.sequence,
        result: result.into(),
        summarized: summarized_count(message),
    });
    commit(context, command).await
}

/// Proposes a command until it is applied. Breaks when the leadership is lost.
async fn commit(context: &Context, command: Kind) -> ControlFlow<()> {
    let decided = decide(context, "notification", command, GATHER).await;
    decided.map_or(ControlFlow::Break(()), |_| ControlFlow::Continue(()))
}

/// Tries once to deliver what the recipient may read of a message.
async fn send(
    context: &Arc<Context>,
    queue: &str,
    message: &Notification,
) -> Result<DeliveryResult, Failure> {
    let user = subscriber(queue);
    let has_lapsed = {
        let (state, present) = (context.state(), auth::present(context));
        let subscription = state.subscription(queue);
        subscription.is_some_and(|own| state.check_subscription_source(&own, &present).is_err())
    };
    if has_lapsed {
        return Ok(DeliveryResult::Withheld);
    }
    let has_role =
        |role, name: &str| auth::authorize(context, user, Need::Role(role), name).is_ok();
    let can_read = |name: &str| has_role(Role::Reader, name);
    let is_allowed = |event, name: &str| match event {
        NotificationEvent::Node => has_role(Role::Operator, ""),
        // It has only a count.
        _ if name == "workspaces/-" => true,
        _ => can_read(name),
    };
    let mut facts = message.clone();
    (facts.summarized).retain(|kind| is_allowed(kind.event(), &kind.workspace));
    let name = (message.array.as_ref()).map_or(&message.resource, |array| &array.name);
    if facts.summarized.is_empty()
        && !(message.summarized.is_empty() && is_allowed(message.event(), name))
    {
        return Ok(DeliveryResult::Withheld);
    }
    if let Some(cause) = &mut facts.cause {
        redact::in_message(cause, &can_read);
    }
    let content = Content::new(queue, facts, &last_output(context, message).await);
    let destination = Destination::of(&context.state(), &context.secrets, queue)?;
    let now = context.clock.now();
    context.notifier.send(&destination, &content, &now).await?;
    Ok(DeliveryResult::Delivered)
}

/// The end of the log of an attempt that failed. Empty for a job with secrets, which it may have
/// printed.
async fn last_output(context: &Arc<Context>, message: &Notification) -> String {
    let is_wanted = message.attempt > 0
        && !message.has_secrets
        && !may_have_inherited_secrets(context, &message.resource)
        && !message.cancelled
        && message.event() != NotificationEvent::Preempted;
    let Some(cause) = message.cause.as_ref().filter(|_| is_wanted) else {
        return String::new();
    };
    let tail = logs::tail(
        context,
        &message.resource,
        &message.uid,
        message.attempt,
        cause,
    );
    let tail = tokio::time::timeout(OUTPUT_DEADLINE, tail).await;
    tail.ok().flatten().unwrap_or_default()
}

/// Whether the job's variables, inherited environment or script have credentials, or can no longer
/// be checked.
fn may_have_inherited_secrets(context: &Context, name: &str) -> bool {
    let state = context.state();
    let inherits = |job: &Job| job.spec.iter().any(inherited::has_environment);
    let job = state.job(name);
    let specs = job.iter().flat_map(|job| &job.spec);
    if (specs.flat_map(|spec| &spec.environment_variables)).any(is_encrypted) {
        return true;
    }
    if job.is_some_and(|job| !inherits(&job)) {
        return false;
    }
    let sealed = state.sealed_secrets(name);
    let values = sealed.and_then(|sealed| context.secrets.open(sealed).ok());
    values.is_none_or(|values| {
        let of_script = secret_values::assignments(&values.script);
        secret_values::in_environment(values.environment.iter().chain(&of_script))
            .next()
            .is_some()
    })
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
