//! Notifies job watchers, agent sessions and the leader's loops of state changes.
//!
//! A subscription holds a counter, not a queue: after any number of changes, a slow reader wakes
//! once and reads the newest state. Memory does not grow with the number of changes, and publishing
//! never waits for a reader.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, watch};
use trainyard_core::levels::Level;
use trainyard_core::{Change, Revocations};

use crate::meters::Attempts;
use crate::replica::events::Ring;
use crate::rpc::status;

/// Most subscriptions at one time.
const MAX_SUBSCRIPTIONS: usize = 65_536;

/// Hands changes of the state to those who subscribed.
#[derive(Debug, Default)]
pub struct Changes {
    topics: Mutex<Topics>,
    /// Placement may find something to do.
    pub placement: Notify,
    /// A node came, went or changed its state.
    pub nodes: Notify,
    /// An attempt started or ended somewhere: deadlines may have changed.
    pub deadlines: Notify,
    /// A job or a cluster changed: other attempts may have to be polled for progress.
    pub stalls: Notify,
    /// Something in a workspace changed: a deletion may continue.
    pub sweep: Notify,
    /// A job or a workspace changed: retention may find something to remove.
    pub retention: Notify,
    /// A node or a cluster changed: a host may have to be switched on or off.
    pub power: Notify,
    /// A node changed: a rolling reboot may have been requested.
    pub reboots: Notify,
    /// A queue of notifications has a new message, or was removed.
    pub notifications: Notify,
    /// The time of a warning before a time limit may have changed.
    pub time_limit_warnings: Notify,
    /// A job or a node changed, or a node test finished: a test may be due, or its jobs may have to
    /// be deleted.
    pub node_tests: Notify,
    /// The job name prefixes of the node tests that this scheduler is running.
    pub running_tests: watch::Sender<BTreeSet<String>>,
    /// A certificate was revoked, or the trusted authorities changed.
    pub certificates: Notify,
    /// A copy of the revocations for admitting connections. If other schedulers had to wait for a
    /// long command to connect, no leader could be elected meanwhile.
    revocations: RwLock<Revocations>,
    /// Incremented when a certificate is revoked or the authorities change, for any number of
    /// watchers.
    pub trust: watch::Sender<u64>,
    /// The IDs of the trusted authorities, separated by commas, with the issuing one first. Empty
    /// while there is only the original authority.
    pub authorities: watch::Sender<String>,
    /// What happened, for watches.
    pub events: Ring,
    /// Size of the state when it was last written or read as a whole.
    pub state_bytes: AtomicUsize,
    /// Counts the starts and outcomes of attempts since this scheduler started.
    pub attempts: Attempts,
    /// Hashes of the state, which schedulers compare.
    pub digests: super::digest::Digests,
    /// Feature level of the group.
    pub level: watch::Sender<Level>,
    /// Why this member can apply nothing any more.
    pub halted: OnceLock<String>,
}

#[derive(Debug, Default)]
struct Topics {
    jobs: HashMap<String, watch::Sender<u64>>,
    desired: HashMap<String, watch::Sender<u64>>,
}

#[derive(Debug, Clone, Copy)]
enum Kind {
    Job,
    Desired,
}

impl Topics {
    fn of(&mut self, kind: Kind) -> &mut HashMap<String, watch::Sender<u64>> {
        match kind {
            Kind::Job => &mut self.jobs,
            Kind::Desired => &mut self.desired,
        }
    }
}

/// Wakes its holder when the resource changes. Ends by being dropped.
#[derive(Debug)]
pub struct Subscription {
    changes: Arc<Changes>,
    kind: Kind,
    name: String,
    receiver: watch::Receiver<u64>,
}

/// There are too many subscriptions already.
#[derive(Debug, thiserror::Error)]
#[error("this scheduler has reached its limit of {MAX_SUBSCRIPTIONS} watchers; try again later")]
pub struct TooManySubscriptions;

impl From<TooManySubscriptions> for tonic::Status {
    fn from(error: TooManySubscriptions) -> Self {
        status::overloaded(error.to_string(), Duration::from_secs(1))
    }
}

impl Changes {
    /// Wakes the subscribers of these changes. Call after unlocking the state.
    pub fn publish(&self, changes: &[Change]) {
        let mut wake: Vec<&Notify> = Vec::new();
        {
            let topics = self.topics.lock();
            for change in changes {
                match change {
                    Change::Job(name) => {
                        wake.push(&self.stalls);
                        wake.extend([&self.deadlines, &self.sweep, &self.retention]);
                        bump(topics.jobs.get(name));
                    }
                    Change::Desired(name) => bump(topics.desired.get(name)),
                    Change::Node(_) => {
                        wake.extend([&self.nodes, &self.power, &self.sweep, &self.reboots])
                    }
                    Change::Notifications => wake.push(&self.notifications),
                    Change::TimeLimitWarnings => wake.push(&self.time_limit_warnings),
                    Change::Placement => wake.extend([&self.placement, &self.node_tests]),
                    Change::Certificates => {
                        wake.push(&self.certificates);
                        bump(Some(&self.trust));
                    }
                    Change::Workspace(_) => wake.extend([&self.sweep, &self.retention]),
                    Change::Cluster(_) => wake.extend([&self.stalls, &self.sweep, &self.power]),
                    Change::FileServer(_) | Change::Experiment(_) => wake.push(&self.sweep),
                }
            }
        }
        wake.sort_unstable_by_key(|notify| std::ptr::from_ref(*notify));
        wake.dedup_by_key(|notify| std::ptr::from_ref(*notify));
        for notify in wake {
            notify.notify_one();
        }
    }

    /// What was revoked, as of the last change that was applied.
    pub fn revocations(&self) -> Revocations {
        self.revocations.read().clone()
    }

    /// Replaces the revocations. Call before notifying the connections.
    pub fn revoke(&self, revocations: Revocations) {
        *self.revocations.write() = revocations;
    }

    /// Publishes the installation's feature level.
    pub fn at_level(&self, level: Level) {
        self.level.send_if_modified(|known| {
            let risen = *known != level;
            *known = level;
            risen
        });
    }

    /// The whole state was replaced by the one at this revision: wakes everyone.
    pub fn publish_all(&self, revision: u64) {
        {
            let topics = self.topics.lock();
            for sender in topics.jobs.values().chain(topics.desired.values()) {
                bump(Some(sender));
            }
        }
        bump(Some(&self.trust));
        self.events.restart(revision);
        for notify in [
            &self.placement,
            &self.nodes,
            &self.reboots,
            &self.deadlines,
            &self.sweep,
            &self.retention,
            &self.power,
            &self.certificates,
            &self.notifications,
            &self.time_limit_warnings,
            &self.stalls,
            &self.node_tests,
        ] {
            notify.notify_one();
        }
    }

    /// Subscribes to a job by resource name.
    pub fn job(self: &Arc<Self>, name: &str) -> Result<Subscription, TooManySubscriptions> {
        self.subscribe(Kind::Job, name)
    }

    /// Subscribes to a node's desired state, by resource name.
    pub fn desired(self: &Arc<Self>, node: &str) -> Result<Subscription, TooManySubscriptions> {
        self.subscribe(Kind::Desired, node)
    }

    fn subscribe(
        self: &Arc<Self>,
        kind: Kind,
        name: &str,
    ) -> Result<Subscription, TooManySubscriptions> {
        let mut topics = self.topics.lock();
        let receivers = topics.jobs.len() + topics.desired.len();
        let receiver = match topics.of(kind).get(name) {
            Some(sender) => sender.subscribe(),
            None if receivers >= MAX_SUBSCRIPTIONS => return Err(TooManySubscriptions),
            None => {
                let (sender, receiver) = watch::channel(0);
                topics.of(kind).insert(name.to_owned(), sender);
                receiver
            }
        };
        drop(topics);
        Ok(Subscription {
            changes: Arc::clone(self),
            kind,
            name: name.to_owned(),
            receiver,
        })
    }
}

fn bump(sender: Option<&watch::Sender<u64>>) {
    if let Some(sender) = sender {
        sender.send_modify(|count| *count = count.wrapping_add(1));
    }
}

impl Subscription {
    /// Marks all changes so far as seen.
    pub fn catch_up(&mut self) {
        self.receiver.mark_unchanged();
    }

    /// Waits for the next change since the last call (or since the subscription). Changes in
    /// between count once.
    pub async fn changed(&mut self) {
        if self.receiver.changed().await.is_err() {
            // The sender lives as long as a subscription does; should that ever break, wait instead
            // of spinning.
            std::future::pending::<()>().await;
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut topics = self.changes.topics.lock();
        let map = topics.of(self.kind);
        // This subscription is still counted.
        if map.get(&self.name).is_some_and(|s| s.receiver_count() <= 1) {
            map.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[tokio::test]
    async fn changes_are_coalesced_and_never_missed() {
        let changes = Arc::new(Changes::default());
        let mut watcher = changes.job("j").unwrap();
        for _ in 0..1000 {
            changes.publish(&[Change::Job("j".into()), Change::Job("other".into())]);
        }
        watcher.changed().await;
        let quiet = tokio::time::timeout(Duration::from_millis(20), watcher.changed()).await;
        assert!(quiet.is_err(), "one wake-up for all");
        changes.publish_all(1);
        watcher.changed().await;
    }

    #[tokio::test]
    async fn the_last_subscriber_takes_the_topic_along() {
        let changes = Arc::new(Changes::default());
        let first = changes.desired("nodes/n").unwrap();
        let second = changes.desired("nodes/n").unwrap();
        drop(first);
        assert_eq!(changes.topics.lock().desired.len(), 1);
        drop(second);
        assert_eq!(changes.topics.lock().desired.len(), 0);
    }
}
