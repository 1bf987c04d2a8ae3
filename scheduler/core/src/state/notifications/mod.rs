//! Subscriptions, and the queues of undelivered notifications.
//!
//! The queues are bounded. When they are full, the longest queue of the user with the most messages
//! makes room, so a destination that is down takes no room from the others: its oldest messages
//! become one summary. Only a queue that is too short for this drops a message.

mod summary;

use std::ops::Bound;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use prost_types::Timestamp;
use trainyard_proto::v1::{NotificationEvent, Subscription};
use trainyard_shared::job::notifications::subscriber;
use trainyard_store::v1::{
    self as store, ArrayNotifications, DeliveryResult, Notification, NotificationQueue,
    NotificationTotals, TimeLimitWarning,
};

use crate::model::levels::{Feature, Level};
use crate::state::State;

pub use summary::summarized_count;

/// Most undelivered messages of one user, and of all users.
const MAX_OF_USER: usize = 1_000;
const MAX_IN_TOTAL: usize = 10_000;

/// The messages of one recipient, by sequence number.
type Queue = OrdMap<u64, Arc<Notification>>;

#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Notifications {
    subscriptions: OrdMap<String, Subscription>,
    queues: OrdMap<String, Queue>,
    /// By UUID.
    pub(crate) arrays: OrdMap<String, ArrayNotifications>,
    /// By job.
    pub(crate) warnings: OrdMap<String, TimeLimitWarning>,
    totals: NotificationTotals,
    /// Whether any job has ever asked for notifications.
    pub(crate) jobs_ask: bool,
    /// Derived: the subscriptions that report more than their user's own jobs.
    wide: OrdSet<String>,
    /// Derived: the number of queued messages, by user and in total.
    pending: OrdMap<String, usize>,
    pending_total: usize,
}

/// The entries whose names belong to the user.
fn of_user<'a, V>(
    map: &'a OrdMap<String, V>,
    user: &str,
) -> impl Iterator<Item = (&'a String, &'a V)> + use<'a, V> {
    // `0` follows `/` in ASCII.
    let (from, to) = (format!("users/{user}/"), format!("users/{user}0"));
    map.range((Bound::Included(from), Bound::Excluded(to)))
}

impl Notifications {
    /// Whether any event can have a recipient.
    pub(crate) fn is_in_use(&self) -> bool {
        self.jobs_ask || !self.subscriptions.is_empty()
    }

    pub(crate) fn subscriptions(&self) -> &OrdMap<String, Subscription> {
        &self.subscriptions
    }

    pub(crate) fn subscriptions_of(
        &self,
        user: &str,
    ) -> impl Iterator<Item = &Subscription> + use<'_> {
        of_user(&self.subscriptions, user).map(|(_, it)| it)
    }

    /// The subscriptions to workspaces and to nodes.
    pub(crate) fn wide(&self) -> impl Iterator<Item = &Subscription> {
        let names = self.wide.iter();
        names.filter_map(|name| self.subscriptions.get(name))
    }

    pub(crate) fn subscribe(&mut self, subscription: Subscription) {
        let name = subscription.name.clone();
        let has_nodes = subscription
            .events()
            .any(|it| it == NotificationEvent::Node);
        if has_nodes || !subscription.workspace.is_empty() {
            self.wide.insert(name.clone());
        }
        self.subscriptions.insert(name, subscription);
    }

    /// Removes a queue with its messages, and the subscription of that name.
    pub(crate) fn unsubscribe(&mut self, name: &str) {
        self.subscriptions.remove(name);
        self.wide.remove(name);
        if let Some(queue) = self.queues.remove(name) {
            self.count(name, 0, queue.len());
        }
        // No later change of a job would remove these.
        if !self.is_in_use() {
            self.arrays.clear();
            self.warnings.clear();
        }
    }

    /// Names of the user's subscriptions and queues.
    pub(crate) fn names_of(&self, user: &str) -> Vec<String> {
        let queues = of_user(&self.queues, user).map(|(name, _)| name.clone());
        let subscriptions = self.subscriptions_of(user).map(|it| it.name.clone());
        queues.chain(subscriptions).collect()
    }

    /// Adds a message to each of these queues.
    pub(crate) fn push(
        &mut self,
        queues: &[String],
        mut message: Notification,
        now: Timestamp,
        level: Level,
    ) {
        message.sequence = self.totals.queued + 1;
        message.time = Some(now);
        let message = Arc::new(message);
        for name in queues {
            self.totals.queued += 1;
            let queue = self.queues.entry(name.clone()).or_default();
            if queue
                .insert(message.sequence, Arc::clone(&message))
                .is_none()
            {
                self.count(name, 1, 0);
            }
            if let Some((queue, sequence)) = self.surplus(subscriber(name))
                && !(level.has(Feature::NOTIFICATION_SUMMARIES) && self.summarize(&queue))
            {
                self.settle(&queue, sequence, DeliveryResult::Dropped, now);
            }
        }
    }

    /// Merges the second and the third message of a queue, if it has them. The first is probably
    /// being sent.
    fn summarize(&mut self, name: &str) -> bool {
        let Some(queue) = self.queues.get_mut(name) else {
            return false;
        };
        let mut oldest = queue.values().skip(1).cloned();
        let (Some(second), Some(third)) = (oldest.next(), oldest.next()) else {
            return false;
        };
        queue.remove(&third.sequence);
        queue.insert(second.sequence, Arc::new(summary::merge(&second, &third)));
        self.count(name, 0, 1);
        true
    }

    /// Merges the later messages of a queue into this one. Those about nodes stay as they are.
    pub(crate) fn summarize_from(&mut self, name: &str, sequence: u64) {
        let Some(queue) = self.queues.get_mut(name) else {
            return;
        };
        let Some(mut merged) = queue.get(&sequence).cloned() else {
            return;
        };
        let later = queue.range((Bound::Excluded(sequence), Bound::Unbounded));
        let later = later.filter(|(_, message)| message.event() != NotificationEvent::Node);
        let later: Vec<_> = later.map(|(_, message)| Arc::clone(message)).collect();
        for message in &later {
            queue.remove(&message.sequence);
            merged = Arc::new(summary::merge(&merged, message));
        }
        queue.insert(sequence, merged);
        self.count(name, 0, later.len());
    }

    /// A message that is still queued.
    pub(crate) fn message(&self, queue: &str, sequence: u64) -> Option<&Notification> {
        Some(self.queues.get(queue)?.get(&sequence)?)
    }

    /// The queue that must make room after a message was added for this user, and its oldest
    /// message.
    fn surplus(&self, user: &str) -> Option<(String, u64)> {
        let user = if *self.pending.get(user)? > MAX_OF_USER {
            user
        } else if self.pending_total > MAX_IN_TOTAL {
            self.pending.iter().max_by_key(|(_, count)| **count)?.0
        } else {
            return None;
        };
        let (name, queue) = of_user(&self.queues, user).max_by_key(|(_, it)| it.len())?;
        Some((name.clone(), *queue.keys().next()?))
    }

    /// Removes a message, if it is still queued.
    pub(crate) fn settle(
        &mut self,
        name: &str,
        sequence: u64,
        how: DeliveryResult,
        now: Timestamp,
    ) {
        let Some(queue) = self.queues.get_mut(name) else {
            return;
        };
        let Some(message) = queue.remove(&sequence) else {
            return;
        };
        if queue.is_empty() {
            self.queues.remove(name);
        }
        self.count(name, 0, 1);
        let count = summarized_count(&message).max(1);
        let (delivered, dropped) = match how {
            DeliveryResult::Delivered => (count, 0),
            DeliveryResult::Dropped | DeliveryResult::Unspecified => (0, count),
            DeliveryResult::Withheld => return,
        };
        self.totals.delivered += delivered;
        self.totals.dropped += dropped;
        if dropped > 0 {
            self.totals.drop_time = Some(now);
        }
        if let Some(subscription) = self.subscriptions.get_mut(name) {
            subscription.delivered_count += delivered;
            subscription.dropped_count += dropped;
        }
    }

    fn count(&mut self, queue: &str, added: usize, removed: usize) {
        let user = subscriber(queue);
        self.pending_total = (self.pending_total + added).saturating_sub(removed);
        let before = self.pending.get(user).copied().unwrap_or(0);
        match (before + added).saturating_sub(removed) {
            0 => self.pending.remove(user),
            count => self.pending.insert(user.to_owned(), count),
        };
    }

    /// `None` if notifications were never used, so that snapshots of earlier feature levels stay
    /// the same.
    pub(crate) fn to_snapshot(&self) -> Option<store::Notifications> {
        let queues = self.queues.iter().map(|(name, queue)| NotificationQueue {
            name: name.clone(),
            messages: queue.values().map(|it| Notification::clone(it)).collect(),
        });
        (*self != Self::default()).then(|| store::Notifications {
            subscriptions: self.subscriptions.values().cloned().collect(),
            queues: queues.collect(),
            arrays: self.arrays.values().cloned().collect(),
            warnings: self.warnings.values().cloned().collect(),
            totals: Some(self.totals),
            jobs_ask: self.jobs_ask,
        })
    }

    pub(crate) fn from_snapshot(stored: store::Notifications) -> Self {
        let (arrays, warnings) = (stored.arrays.into_iter(), stored.warnings.into_iter());
        let mut all = Self {
            arrays: arrays.map(|it| (it.uid.clone(), it)).collect(),
            warnings: warnings.map(|it| (it.job.clone(), it)).collect(),
            totals: stored.totals.unwrap_or_default(),
            jobs_ask: stored.jobs_ask,
            ..Self::default()
        };
        for subscription in stored.subscriptions {
            all.subscribe(subscription);
        }
        for NotificationQueue { name, messages } in stored.queues {
            let messages = messages.into_iter();
            let queue: Queue = messages.map(|it| (it.sequence, Arc::new(it))).collect();
            all.count(&name, queue.len(), 0);
            all.queues.insert(name, queue);
        }
        all
    }
}

impl State {
    /// One subscription.
    pub fn subscription(&self, name: &str) -> Option<Subscription> {
        let stored = self.notifications.subscriptions.get(name)?;
        let pending = self.notifications.queues.get(name).map_or(0, Queue::len);
        Some(Subscription {
            pending_count: u32::try_from(pending).unwrap_or(u32::MAX),
            ..stored.clone()
        })
    }

    /// The subscriptions of a user, or of all users for `-`.
    pub fn subscriptions(&self, user: &str) -> Vec<Subscription> {
        let names = self.notifications.subscriptions.keys();
        let names = names.filter(|name| user == "-" || subscriber(name) == user);
        names.filter_map(|name| self.subscription(name)).collect()
    }

    /// Names of the queues that have messages.
    pub fn notification_queues(&self) -> impl Iterator<Item = &str> {
        self.notifications.queues.keys().map(String::as_str)
    }

    /// The oldest message of a queue.
    pub fn next_notification(&self, queue: &str) -> Option<Arc<Notification>> {
        self.notifications_from(queue, 0).next().cloned()
    }

    /// The messages of a queue from this sequence number on.
    pub fn notifications_from(
        &self,
        queue: &str,
        sequence: u64,
    ) -> impl Iterator<Item = &Arc<Notification>> + use<'_> {
        let queue = self.notifications.queues.get(queue).into_iter();
        queue.flat_map(move |queue| queue.range(sequence..).map(|(_, message)| message))
    }

    /// The counters of all notifications, and the number of undelivered messages.
    pub fn notification_totals(&self) -> (NotificationTotals, usize) {
        (self.notifications.totals, self.notifications.pending_total)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(all: &mut Notifications, queue: &str, count: usize) {
        for _ in 0..count {
            all.push(
                &[queue.to_owned()],
                Notification::default(),
                Timestamp::default(),
                Level::new(13),
            );
        }
    }

    #[test]
    fn before_summaries_full_queues_drop_the_oldest_messages_of_the_longest_queue() {
        let (healthy, down) = ("users/a/subscriptions/up", "users/a/subscriptions/down");
        let mut all = Notifications::default();
        push(&mut all, healthy, 1);
        push(&mut all, down, MAX_OF_USER + 4);
        assert_eq!((all.totals.dropped, all.queues[healthy].len()), (5, 1));
        assert_eq!(all.queues[down].keys().next(), Some(&7));

        push(&mut all, "users/quiet/subscriptions/s", 3);
        for user in 0..12 {
            push(&mut all, &format!("users/u{user}/subscriptions/s"), 900);
        }
        assert_eq!(all.pending_total, MAX_IN_TOTAL);
        assert_eq!(all.totals.queued - all.totals.dropped, MAX_IN_TOTAL as u64);
        assert_eq!((all.pending["quiet"], all.queues[healthy].len()), (3, 1));
        assert!(Notifications::from_snapshot(all.to_snapshot().unwrap()) == all);
    }
}
