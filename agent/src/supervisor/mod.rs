//! Carries out the actions of [`reconcile`]. Owns the runners, the recovered attempts and the
//! retained logs.
//!
//! One loop is woken by the session, by the runners' progress and by the expiry of the lease; it
//! never waits for the work itself. When it returns, tasks keep running under their shims, and the
//! next agent reattaches to them.

mod ended;
mod reclaim;
pub mod reconcile;
mod retention;
mod saved_view;
mod short_disk;

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{debug, info, warn};
use trainyard_proto::v1::{
    Assignment, AttemptNodePhase, AttemptNodeStatus, Desired, ObservedAttempt,
};

use crate::attempt::record::Found;
use crate::attempt::registry::Registry;
use crate::attempt::{self, Attempt};
use crate::layout::AttemptKey;
use crate::node::host::Host;
use crate::node::nfs_server::Exports;
use crate::node::setup::Setup;
use crate::observed::AttemptFiles;
use crate::os::clock;
use crate::storage::removed::Removed;
use crate::storage::volumes::remote::cache;
use crate::supervisor::reconcile::{Action, Held, Holding, Node, Reason, reconcile};
use ended::EndedAttempts;
pub use retention::Limits;
pub(crate) use retention::spooled_bytes;
use retention::{Ended, Trigger};
use saved_view::SavedView;

/// What a session tells the supervisor.
#[derive(Debug)]
pub enum Event {
    /// A session was accepted. Views of earlier sessions no longer count.
    Welcomed,
    /// A desired view.
    Desired(Box<Desired>),
    /// The session is over; another is being sought.
    Closed,
    /// The host shuts down: stop all attempts, and start no more.
    Leave,
}

/// Runs attempts.
pub struct Supervisor {
    host: Arc<Host>,
    registry: Registry,
    slots: BTreeMap<AttemptKey, Slot>,
    ended: EndedAttempts,
    desired: Option<Box<Desired>>,
    saved: Option<SavedView>,
    /// Revision of the newest view of this session.
    revision: u64,
    keep: Limits,
    /// An assignment waits for the next lease.
    waits_for_lease: bool,
    setup: Setup,
    exports: Exports,
    /// Removals that may still be under way.
    removals: Vec<JoinHandle<()>>,
    /// The unused caches were removed since the disk became full and the last attempt finished.
    cleared_caches: bool,
    is_disk_full: bool,
    /// Set while room is made on a disk that is short of space.
    stage: Option<short_disk::Stage>,
    /// When to check for that again.
    next_check: Instant,
    /// See [`Event::Leave`].
    is_leaving: bool,
}

/// An attempt that the node holds.
struct Slot {
    job: String,
    epoch: u64,
    state: State,
}

enum State {
    Found(Box<Found>),
    Active {
        attempt: Attempt,
        fenced: bool,
        ending: bool,
    },
    Cleaned,
}

impl Slot {
    fn held(&self) -> Held {
        let holding = match &self.state {
            State::Found(_) => Holding::Found,
            State::Active { fenced, ending, .. } => Holding::Active {
                fenced: *fenced,
                ending: *ending,
            },
            State::Cleaned => Holding::Cleaned,
        };
        Held {
            job: self.job.clone(),
            epoch: self.epoch,
            holding,
        }
    }
}

impl Supervisor {
    /// Takes stock of what was found on the disk.
    #[must_use]
    pub fn new(
        host: Arc<Host>,
        registry: Registry,
        mut found: Vec<Found>,
        keep: Limits,
        setup: Setup,
        exports: Exports,
    ) -> Supervisor {
        let mut supervisor = Supervisor {
            saved: SavedView::of(&host.dirs.data),
            host,
            registry,
            slots: BTreeMap::new(),
            ended: EndedAttempts::default(),
            desired: None,
            revision: 0,
            keep,
            waits_for_lease: false,
            setup,
            exports,
            removals: Vec::new(),
            cleared_caches: false,
            is_disk_full: false,
            stage: None,
            next_check: Instant::now(),
            is_leaving: false,
        };
        // Of the attempts that have the same scratch directory, the last one counts its files.
        found.sort_by_key(|found| found.assignment.epoch);
        for found in found {
            let key = AttemptKey::of(&found.assignment);
            let cleaned = found.is_cleaned();
            let (assignment, progress) = (&found.assignment, &found.progress);
            attempt::show(&supervisor.host, assignment, Some(progress), !cleaned);
            if cleaned {
                supervisor.retain(key, found.assignment.epoch);
            } else {
                attempt::register(&supervisor.host, &found.assignment);
                let slot = Slot {
                    job: found.assignment.job.clone(),
                    epoch: found.assignment.epoch,
                    state: State::Found(Box::new(found)),
                };
                supervisor.slots.insert(key, slot);
            }
        }
        supervisor.drop_surplus(Trigger::End);
        supervisor.remove_blocks(cache::remove_earlier);
        supervisor
    }

    /// Runs until `stop` is ready. Returns the events, since the session ends when they are
    /// dropped.
    pub async fn run(
        mut self,
        mut events: mpsc::Receiver<Event>,
        mut deadline: watch::Receiver<u64>,
        on_ready: impl FnOnce(),
        stop: impl Future<Output = ()>,
    ) -> mpsc::Receiver<Event> {
        let mut shortage = self.host.disk.shortage();
        let mut progress = self.host.observed.changes();
        let mut kept_changes = self.host.kept.changes.subscribe();
        let mut on_ready = Some(on_ready);
        tokio::pin!(stop);
        if let Some(saved) = self.saved.as_ref().and_then(SavedView::read) {
            let lease = *deadline.borrow();
            self.act(lease, |node| reconcile::resume(&saved, node));
        }
        loop {
            let lease = *deadline.borrow_and_update();
            let woken = tokio::select! {
                biased;
                () = &mut stop => return events,
                event = events.recv() => match event {
                    Some(Event::Welcomed) => {
                        // A new leader's view counts from its own beginning.
                        self.revision = 0;
                        // The node may have been lost meanwhile, and what waited for a lease may
                        // have run elsewhere.
                        self.desired = None;
                        self.registry.metrics.set_connected(true);
                        false
                    }
                    Some(Event::Desired(desired)) => {
                        // The first view says that the node is registered.
                        if let Some(on_ready) = on_ready.take() {
                            on_ready();
                        }
                        self.take(desired)
                    }
                    Some(Event::Closed) => {
                        self.registry.metrics.set_connected(false);
                        false
                    }
                    Some(Event::Leave) => {
                        self.is_leaving = true;
                        true
                    }
                    // The session ends with the runtime only.
                    None => return events,
                },
                _ = progress.changed() => self.note_cleaned(),
                _ = deadline.changed() => self.waits_for_lease,
                () = until(lease), if self.must_watch() => true,
                _ = kept_changes.changed() => {
                    self.apply_kept_changes();
                    false
                }
                _ = shortage.changed() => {
                    let lacking = *shortage.borrow_and_update();
                    self.reclaim(lacking);
                    false
                }
                () = tokio::time::sleep_until(self.next_check) => {
                    self.make_room();
                    false
                }
            };
            if woken {
                self.reconcile(*deadline.borrow());
            }
        }
    }

    /// Whether the end of the lease would concern a running attempt.
    fn must_watch(&self) -> bool {
        self.slots.values().any(|slot| match slot.state {
            State::Active { fenced, .. } => !fenced,
            State::Found(_) | State::Cleaned => false,
        })
    }

    fn take(&mut self, mut desired: Box<Desired>) -> bool {
        if desired.revision < self.revision {
            debug!(
                revision = desired.revision,
                newest = self.revision,
                "ignoring an outdated view"
            );
            return false;
        }
        self.revision = desired.revision;
        self.setup.tell(desired.setup.as_ref());
        self.exports.tell(&desired.exports);
        let orders = desired.hardware_orders.unwrap_or_default();
        self.host.driver.tell(orders);
        if let Some(saved) = &self.saved {
            let earlier = self.desired.take().or_else(|| saved.read().map(Box::new));
            saved_view::keep_credentials(&mut desired, &earlier.unwrap_or_default());
            saved.write(&desired);
        }
        self.desired = Some(desired);
        true
    }

    /// Looks which runners are done. Returns whether any is.
    fn note_cleaned(&mut self) -> bool {
        let mut any = false;
        for (key, slot) in &mut self.slots {
            let cleaned = self.host.observed.phase(key) == Some(AttemptNodePhase::Cleaned);
            if matches!(slot.state, State::Active { .. }) && cleaned {
                slot.state = State::Cleaned;
                any = true;
            }
        }
        any
    }

    fn reconcile(&mut self, lease_deadline_ns: u64) {
        self.waits_for_lease = false;
        let desired = self.is_leaving.then(Box::default).or(self.desired.take());
        self.act(lease_deadline_ns, |node| {
            reconcile(desired.as_deref(), node)
        });
        self.desired = desired;
    }

    fn act<'a>(
        &mut self,
        lease_deadline_ns: u64,
        decide: impl FnOnce(Node<'_>) -> Vec<Action<'a>>,
    ) {
        let held = self
            .slots
            .iter()
            .map(|(key, slot)| (key.clone(), slot.held()))
            .collect();
        let node = Node {
            held: &held,
            ended: self.ended.epochs(),
            now_ns: clock::boottime_ns(),
            lease_deadline_ns,
        };
        for action in decide(node) {
            self.carry_out(action);
        }
    }

    fn carry_out(&mut self, action: Action<'_>) {
        match action {
            Action::Start(assignment) => self.begin(assignment),
            Action::Adopt(assignment) => self.adopt(assignment),
            Action::Tell(assignment) => self.tell(assignment),
            Action::Fence(key) => self.fence(&key),
            Action::End(key) => self.end(&key),
            Action::ReportCleaned(assignment) => self.report_cleaned(assignment),
            Action::Forget(key) => self.forget(key),
            Action::Ignore(assignment, reason) => {
                self.waits_for_lease |= reason == Reason::NoLease;
                debug!(
                    job = assignment.job,
                    attempt = assignment.attempt,
                    ?reason,
                    "assignment ignored"
                );
            }
        }
    }

    fn begin(&mut self, assignment: &Assignment) {
        info!(
            job = assignment.job,
            attempt = assignment.attempt,
            epoch = assignment.epoch,
            "starting attempt"
        );
        // Its logs are in use again, if the node was in this attempt before.
        self.ended.remove(&AttemptKey::of(assignment));
        let attempt = Attempt::begin(&self.host, &self.registry, assignment.clone(), None);
        self.activate(assignment, attempt);
        // Only now is it known which files the attempt uses.
        self.drop_surplus(Trigger::Begin);
        self.make_room();
    }

    fn adopt(&mut self, assignment: &Assignment) {
        let key = AttemptKey::of(assignment);
        let Some(slot) = self.slots.remove(&key) else {
            return;
        };
        let State::Found(found) = slot.state else {
            self.slots.insert(key, slot);
            return;
        };
        info!(
            job = assignment.job,
            attempt = assignment.attempt,
            "resuming attempt"
        );
        let attempt = Attempt::begin(
            &self.host,
            &self.registry,
            assignment.clone(),
            Some(found.progress),
        );
        self.activate(assignment, attempt);
        self.tell(assignment);
    }

    fn activate(&mut self, assignment: &Assignment, attempt: Attempt) {
        let slot = Slot {
            job: assignment.job.clone(),
            epoch: assignment.epoch,
            state: State::Active {
                attempt,
                fenced: false,
                ending: false,
            },
        };
        self.slots.insert(AttemptKey::of(assignment), slot);
    }

    fn tell(&mut self, assignment: &Assignment) {
        let key = AttemptKey::of(assignment);
        if let Some(Slot {
            state: State::Active {
                attempt, ending, ..
            },
            ..
        }) = self.slots.get_mut(&key)
        {
            use trainyard_proto::v1::AttemptPhase;
            attempt.tell(assignment);
            if matches!(assignment.phase(), AttemptPhase::Stop | AttemptPhase::Ended) {
                attempt.stop();
                *ending = true;
            }
        }
    }

    fn fence(&mut self, key: &AttemptKey) {
        if let Some(Slot {
            job,
            state: State::Active {
                attempt, fenced, ..
            },
            ..
        }) = self.slots.get_mut(key)
        {
            warn!(%job, attempt = key.attempt, "the lease has expired: killing the tasks");
            attempt.fence();
            *fenced = true;
        }
    }

    fn end(&mut self, key: &AttemptKey) {
        let Some(slot) = self.slots.remove(key) else {
            return;
        };
        let Slot { job, epoch, state } = slot;
        let state = match state {
            State::Found(found) => {
                info!(%job, attempt = key.attempt, "stopping a leftover attempt");
                let Found {
                    assignment,
                    progress,
                    ..
                } = *found;
                let attempt =
                    Attempt::begin(&self.host, &self.registry, assignment, Some(progress));
                attempt.stop();
                State::Active {
                    attempt,
                    fenced: false,
                    ending: true,
                }
            }
            State::Active {
                attempt, fenced, ..
            } => {
                info!(%job, attempt = key.attempt, "stopping an attempt that is no longer assigned");
                attempt.stop();
                State::Active {
                    attempt,
                    fenced,
                    ending: true,
                }
            }
            State::Cleaned => State::Cleaned,
        };
        self.slots.insert(key.clone(), Slot { job, epoch, state });
    }

    fn report_cleaned(&mut self, assignment: &Assignment) {
        let key = AttemptKey::of(assignment);
        self.ended.remove(&key);
        if !self.host.observed.report_again(&key, assignment.epoch) {
            let mut status = AttemptNodeStatus::default();
            status.set_phase(AttemptNodePhase::Cleaned);
            let observed = ObservedAttempt {
                job: assignment.job.clone(),
                uid: assignment.uid.clone(),
                attempt: assignment.attempt,
                epoch: assignment.epoch,
                status: Some(status),
            };
            let files = AttemptFiles {
                spool: self.host.dirs.spool_dir(&key.uid, key.attempt),
                ..AttemptFiles::default()
            };
            self.host.observed.put(observed, true, files);
        }
        let slot = Slot {
            job: assignment.job.clone(),
            epoch: assignment.epoch,
            state: State::Cleaned,
        };
        self.slots.insert(key, slot);
    }

    fn forget(&mut self, key: AttemptKey) {
        if let Some(slot) = self.slots.remove(&key) {
            info!(job = slot.job, attempt = key.attempt, "attempt finished");
            self.host.observed.retain(&key);
            self.cleared_caches = false;
            self.retain(key, slot.epoch);
            self.apply_kept_changes();
            self.drop_surplus(Trigger::End);
        }
    }

    fn retain(&mut self, key: AttemptKey, epoch: u64) {
        let spool = self.host.dirs.spool_dir(&key.uid, key.attempt);
        let scratch = self.host.scratch_of(&key);
        let removed = Removed::read(&self.host.dirs.state_dir(&key.uid, key.attempt));
        let (mut left_bytes, mut is_unchanged) = (None, false);
        self.host.observed.set_files(&key, |files| {
            // The record of an attempt still names a working directory that was removed since.
            left_bytes = removed.left_bytes.or(files.left_bytes);
            // A job that continues this one may have created the directory again.
            left_bytes = left_bytes.filter(|_| scratch.exists() && removed.scratch.is_none());
            (files.left_bytes, files.removed.left_bytes) = (left_bytes, removed.left_bytes);
            is_unchanged = files.is_left_unchanged;
            files.removed.logs = removed.logs;
            if let Some(sentence) = removed.scratch.filter(|_| left_bytes.is_none()) {
                files.forget_left(&scratch, sentence);
            }
        });
        if scratch != self.host.dirs.scratch_dir(&key.uid, key.attempt)
            && (left_bytes.is_some() || !scratch.exists())
        {
            self.stop_counting_others(&key, &scratch);
        }
        let ended = Ended {
            log_bytes: retention::spooled_bytes(&spool),
            left_bytes,
            is_unchanged,
            key,
            epoch,
        };
        self.ended.insert(ended);
    }
}

/// Returns when `CLOCK_BOOTTIME` has passed `deadline_ns`. Timers do not count the time a host is
/// suspended, so a long wait is cut into pieces.
async fn until(deadline_ns: u64) {
    loop {
        let now = clock::boottime_ns();
        if now >= deadline_ns {
            return;
        }
        let left = Duration::from_nanos(deadline_ns - now);
        tokio::time::sleep(left.min(Duration::from_secs(5)) + Duration::from_millis(1)).await;
    }
}
