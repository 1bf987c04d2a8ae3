//! Carries out the decisions of [`super::decide`], one step at a time.
//!
//! A changed order interrupts every wait. It does not interrupt the start of the task, so no task
//! is started without being tracked.

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tracing::{info, warn};
use trainyard_proto::v1::{NodeSetupOrder, NodeSetupPhase, volume};
use trainyard_shared::job::error_code::ErrorCode;

use super::decide::{Decision, decide};
use super::plan::{Plan, Run, is_mounted};
use super::record::{Progress, Record, problem};
use super::{Goal, mounts};
use crate::files::execution_log::ExecutionLog;
use crate::files::job::JobFiles;
use crate::layout::{AttemptKey, MountPoint};
use crate::node::host::Host;
use crate::observed::problem::Problem;
use crate::os::clock;
use crate::os::removal::remove_tree;
use crate::process::shim::Handle;
use crate::storage::volumes::{self, Unmounted};

/// Pauses between tries of a mount that failed.
const MOUNT_RETRY_MIN: Duration = Duration::from_secs(5);
const MOUNT_RETRY_MAX: Duration = Duration::from_secs(60);
/// Pauses between tries of something that does not end: a busy mount, a process that hangs in the
/// kernel.
pub(super) const CLEAN_RETRY_MIN: Duration = Duration::from_millis(200);
pub(super) const CLEAN_RETRY_MAX: Duration = Duration::from_secs(30);
/// Why a step did not complete.
pub(super) enum Interrupt {
    /// The order changed.
    Superseded,
    Failed(Box<Problem>),
}

impl From<Problem> for Interrupt {
    fn from(problem: Problem) -> Interrupt {
        Interrupt::Failed(Box::new(problem))
    }
}

pub(super) type Step<T> = Result<T, Interrupt>;

pub(super) struct Reconciler {
    pub(super) host: Arc<Host>,
    goal: watch::Receiver<Goal>,
    pub(super) record: Option<Record>,
    log: Option<ExecutionLog>,
    /// The task that this agent started or adopted.
    pub(super) running: Option<Handle>,
    pub(super) share: Arc<JobFiles>,
    mount_pause: Duration,
}

impl Reconciler {
    pub(super) fn new(
        host: Arc<Host>,
        goal: watch::Receiver<Goal>,
        record: Option<Record>,
    ) -> Reconciler {
        let credentials = host.facts.task_user.credentials.clone();
        let share = Arc::new(JobFiles::new(host.share.clone(), credentials));
        let reconciler = Reconciler {
            host,
            goal,
            record,
            log: None,
            running: None,
            share,
            mount_pause: MOUNT_RETRY_MIN,
        };
        if let Some(record) = &reconciler.record {
            reconciler.register(&mounts(&reconciler.host, record), &record.order);
        }
        reconciler.show();
        reconciler
    }

    pub(super) async fn run(mut self) {
        loop {
            let goal = self.goal.borrow_and_update().clone();
            let held = self.record.as_ref().map(Record::held);
            match decide(goal.wanted(), held.as_ref(), &self.host.boot_id) {
                Decision::Rest => {
                    let host = Arc::clone(&self.host);
                    tokio::select! {
                        changed = self.goal.changed() => if changed.is_err() {
                            return;
                        },
                        stale = host.cluster_mounts.next_stale() => self.mount_anew(&stale).await,
                    }
                }
                Decision::Begin | Decision::Again => {
                    if let Goal::Order(order) = goal {
                        self.begin(&order).await;
                    }
                }
                Decision::Continue => {
                    if let (Goal::Order(order), Some(record)) = (&goal, &mut self.record) {
                        // What was found on the disk has no secrets.
                        record.order.clone_from(order);
                    }
                    let walked = self.walk().await;
                    self.conclude(walked).await;
                }
                Decision::RetryMounts => self.retry_mounts().await,
                Decision::Remove => self.remove().await,
            }
        }
    }

    /// Ends what an earlier order left running and notes the new one.
    async fn begin(&mut self, order: &NodeSetupOrder) {
        self.end_task().await;
        let mut run = 0;
        if let Some(old) = self.record.take() {
            run = old.progress.run;
            let wanted = Plan::new(&self.host, order, 1).map(|plan| plan.mounts);
            let wanted = wanted.unwrap_or_default();
            for mount in mounts(&self.host, &old).iter().rev() {
                if !wanted.contains(mount)
                    && let Err(error) = self.release(mount, &old.order).await
                {
                    warn!(target = %mount.target.display(), error, "cannot unmount an old volume");
                }
            }
            let _ = remove_tree(Run::new(&self.host, run).dir());
        }
        info!(
            cluster = order.cluster,
            epoch = order.epoch,
            "setting up the node"
        );
        let mut progress = Progress {
            epoch: order.epoch,
            boot_id: self.host.boot_id.clone(),
            run: run + 1,
            ..Progress::default()
        };
        progress.set_phase(NodeSetupPhase::Preparing);
        let record = Record {
            order: order.clone(),
            progress,
        };
        self.mount_pause = MOUNT_RETRY_MIN;
        self.log = None;
        self.register(&mounts(&self.host, &record), order);
        let stored = record.store(&self.host.dirs.setup());
        self.record = Some(record);
        if let Err(error) = stored {
            // Without a record a restarted agent would do it again, which a setup task must bear
            // anyway.
            warn!(%error, "cannot save the setup record");
        }
        self.show();
    }

    fn register(&self, mounts: &[MountPoint], order: &NodeSetupOrder) {
        for mount in mounts {
            self.host
                .cluster_mounts
                .register(&mount.target, &key(order));
        }
    }

    async fn walk(&mut self) -> Step<()> {
        let Some(record) = &self.record else {
            return Ok(());
        };
        let order = record.order.clone();
        let (run, resumed) = (record.progress.run, record.progress.started);
        let plan = Plan::new(&self.host, &order, run).map_err(|error| {
            problem(
                ErrorCode::NodeSetupFailed,
                self.on_node(&error.to_string()),
                [],
            )
        })?;
        self.open_log(&order, run);
        if !resumed && !order.shortcoming.is_empty() {
            return Err(problem(
                ErrorCode::NodeSetupFailed,
                self.on_node(&order.shortcoming),
                [],
            )
            .into());
        }
        if plan.task.is_some() && !self.host.facts.root_user.credentials.is_root() {
            let message = format!(
                "a setup task must run as root, but the agent runs as `{}`; run the agent as root, or remove the setup task from the cluster",
                self.host.facts.root_user.name
            );
            return Err(self.task_failed(&message, None, String::new()).into());
        }
        if !resumed {
            self.mount(&plan.mounts).await?;
        }
        let Some(task) = plan.task else {
            return Ok(());
        };
        if !resumed {
            self.create_directories(&task).await?;
        }
        let (share, path) = (Arc::clone(&self.share), &task.logs);
        let begun = self
            .record
            .as_ref()
            .is_some_and(|r| r.progress.log_on_share);
        if let (Some(log), Some(_)) = (&mut self.log, &task.directory) {
            log.publish(&share, path, run, begun);
        }
        let end = self.run_task(&task, resumed).await?;
        self.judge(&task, end).await?;
        for mount in plan.mounts.iter().filter(|mount| !is_mounted(mount, false)) {
            if let Err(error) = self.release(mount, &order).await {
                warn!(target = %mount.target.display(), error, "cannot unmount the setup task's object store");
            }
        }
        Ok(())
    }

    async fn mount(&mut self, mounts: &[MountPoint]) -> Step<()> {
        for mount in mounts {
            let started = Instant::now();
            let what = format!("{} at {}", volumes::describe(mount), mount.target.display());
            let (host, mut point) = (Arc::clone(&self.host), mount.clone());
            // The record has no credentials, and a file server may have moved to another port.
            if let Goal::Order(order) = &*self.goal.borrow()
                && matches!(
                    point.volume.source,
                    Some(volume::Source::Remote(_) | volume::Source::Nfs(_))
                )
                && let Some(newest) = order
                    .volumes
                    .iter()
                    .find(|it| it.relative_mount_path == mount.volume.relative_mount_path)
            {
                point.volume.clone_from(newest);
            }
            let mounting = async move {
                let _turn = host.cluster_mounts.turn(&point.target).await;
                // As root, like the setup task: the volumes are the cluster's, not a job's.
                let user = &host.facts.root_user.credentials;
                volumes::mount(&host.helper, &host.mounted, &point, user).await
            };
            match self.interruptible(mounting).await? {
                Ok(()) => self.line(&format!(
                    "mounted {what} in {} ms",
                    started.elapsed().as_millis()
                )),
                Err(error) => {
                    self.line(&format!("mounting {what} failed: {error}"));
                    let mut failed = problem(error.code(), self.on_node(&error.to_string()), []);
                    let details = error.details().into_iter().map(|d| (d.name, d.value));
                    failed.details = std::iter::once(("node".to_owned(), self.node_name()))
                        .chain(details)
                        .collect();
                    return Err(failed.into());
                }
            }
        }
        Ok(())
    }

    /// Notes how the walk ended.
    async fn conclude(&mut self, walked: Step<()>) {
        let failed = match walked {
            Ok(()) => None,
            Err(Interrupt::Failed(problem)) => Some(*problem),
            Err(Interrupt::Superseded) => return,
        };
        let phase = match &failed {
            None => {
                self.line("the node is set up");
                NodeSetupPhase::Ready
            }
            Some(problem) => {
                self.line(&format!("failed: {}: {}", problem.code, problem.message));
                warn!(code = problem.code, "the setup failed: {}", problem.message);
                NodeSetupPhase::Failed
            }
        };
        self.close_log().await;
        let now = clock::wall();
        self.change(|progress| {
            progress.set_phase(phase);
            progress.errors = failed.into_iter().collect();
            progress.end_time = Some((now.seconds, now.nanos));
        });
        self.show();
    }

    /// Mounts a volume again whose handle is stale. If that fails, it is as if it had never worked:
    /// it is tried on.
    async fn mount_anew(&mut self, target: &Path) {
        let all = self
            .record
            .as_ref()
            .map(|record| mounts(&self.host, record));
        let mut points = all.unwrap_or_default();
        points.retain(|point| point.target == target);
        if points.is_empty() {
            // Of a cluster that the node has left, where a job still runs: another look would find
            // the same, again and again.
            return;
        }
        if let Err(Interrupt::Failed(problem)) = self.mount(&points).await {
            self.mount_pause = MOUNT_RETRY_MIN;
            self.change(|progress| {
                progress.set_phase(NodeSetupPhase::Failed);
                progress.errors = vec![*problem];
            });
            self.show();
        }
        self.host.cluster_mounts.mark_suspect();
    }

    /// Waits, then tries the mounts; the rest of the set-up follows when they work.
    async fn retry_mounts(&mut self) {
        let pause = self.mount_pause;
        if self.interruptible(tokio::time::sleep(pause)).await.is_err() {
            return;
        }
        self.mount_pause = (pause * 2).min(MOUNT_RETRY_MAX);
        let Some(record) = &self.record else { return };
        let (order, run) = (record.order.clone(), record.progress.run);
        let wanted = mounts(&self.host, record);
        self.open_log(&order, run);
        match self.mount(&wanted).await {
            Ok(()) => {
                self.change(|progress| {
                    progress.set_phase(NodeSetupPhase::Preparing);
                    progress.errors.clear();
                    progress.end_time = None;
                });
                self.show();
            }
            Err(Interrupt::Failed(problem)) => {
                self.change(|progress| progress.errors = vec![*problem]);
                self.show();
            }
            Err(Interrupt::Superseded) => {}
        }
    }

    /// Takes everything away; returns when nothing is left.
    async fn remove(&mut self) {
        self.change(|progress| progress.set_phase(NodeSetupPhase::Removing));
        self.show();
        self.end_task().await;
        self.close_log().await;
        self.log = None;
        let Some(record) = self.record.clone() else {
            return;
        };
        info!(cluster = record.order.cluster, "removing the node's setup");
        let mut pause = CLEAN_RETRY_MIN;
        for mount in mounts(&self.host, &record).iter().rev() {
            while let Err(error) = self.release(mount, &record.order).await {
                warn!(target = %mount.target.display(), error, "not unmounted yet");
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(CLEAN_RETRY_MAX);
            }
        }
        super::remove(&self.host).await;
        self.record = None;
        self.show();
    }

    /// Unmounts a volume unless an attempt still uses it, which then unmounts it.
    async fn release(&self, mount: &MountPoint, order: &NodeSetupOrder) -> Result<(), String> {
        let mounts = &self.host.cluster_mounts;
        let _turn = mounts.turn(&mount.target).await;
        if !mounts.release(&mount.target, &key(order)) {
            return Ok(());
        }
        let (helper, record) = (&self.host.helper, &self.host.mounted);
        match volumes::unmount(helper, record, &mount.target, None).await {
            Ok(Unmounted::Kept(other)) => {
                let (target, other) = (mount.target.display(), other.display());
                warn!(%target, %other, "a volume was not unmounted, because it contains a mount that the agent did not create");
                Ok(())
            }
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Ready when the order is no longer the one that is being carried out.
    pub(super) fn superseded(&self) -> impl Future<Output = ()> + use<> {
        let mut goal = self.goal.clone();
        let held = self.record.as_ref().map(Record::held);
        let boot_id = self.host.boot_id.clone();
        async move {
            let changed = goal
                .wait_for(|goal| {
                    let decision = decide(goal.wanted(), held.as_ref(), &boot_id);
                    matches!(
                        decision,
                        Decision::Begin | Decision::Again | Decision::Remove
                    )
                })
                .await
                .map(drop);
            if changed.is_err() {
                // The agent is stopping; the task continues without it.
                std::future::pending::<()>().await;
            }
        }
    }

    pub(super) async fn interruptible<T>(&self, work: impl Future<Output = T>) -> Step<T> {
        tokio::select! {
            biased;
            () = self.superseded() => Err(Interrupt::Superseded),
            value = work => Ok(value),
        }
    }

    fn open_log(&mut self, order: &NodeSetupOrder, run: u32) {
        if self.log.is_some() {
            return;
        }
        let spool = Run::new(&self.host, run).spool();
        let name = format!("execution-{}.log", self.host.node);
        let mut log = ExecutionLog::open(&spool, name);
        log.line(&format!(
            "setup of {} for {}, epoch {}, run {run}",
            self.node_name(),
            order.cluster,
            order.epoch
        ));
        self.log = Some(log);
    }

    /// Brings the last lines of the log to the share.
    async fn close_log(&mut self) {
        if let Some(log) = &mut self.log {
            if let Err(error) = log.finish().await {
                log.line(&format!(
                    "the rest of this log cannot be copied to the share: {error}"
                ));
            }
            let on_share = log.is_on_share();
            self.change(|progress| progress.log_on_share |= on_share);
        }
    }

    pub(super) fn line(&mut self, text: &str) {
        if let Some(log) = &mut self.log {
            log.line(text);
        }
    }

    /// Stores the progress before it is reported, so that a restart never takes a report back.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Progress)) {
        let Some(record) = &mut self.record else {
            return;
        };
        change(&mut record.progress);
        if let Err(error) = record.store_progress(&self.host.dirs.setup()) {
            warn!(%error, "cannot save the setup's progress");
        }
    }

    fn show(&self) {
        let observed = self.record.as_ref().map(Record::observed);
        self.host.observed.set_setup(observed);
    }

    pub(super) fn node_name(&self) -> String {
        format!("nodes/{}", self.host.node)
    }

    pub(super) fn on_node(&self, message: &str) -> String {
        format!("{}: {message}", self.node_name())
    }
}

/// How the set-up counts among the users of a volume: attempts are numbered from 1.
fn key(order: &NodeSetupOrder) -> AttemptKey {
    AttemptKey::new(&order.cluster_uid, 0)
}
