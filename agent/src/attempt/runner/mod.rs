//! Runs the steps of an attempt until it ends; [`cleanup`] does the rest.
//!
//! A goal to stop or fence interrupts every wait. It does not interrupt the start of a task, so the
//! runner knows every task that was started.

pub(super) mod account;
mod allocation;
mod background;
mod binding;
mod cause;
mod cleanup;
pub(crate) mod container;
mod container_faults;
mod continuation;
pub(crate) mod disk;
mod earlier_attempts;
mod ends;
mod event;
mod exec_tasks;
pub(super) mod gpus;
mod hardware;
mod hooks;
pub(super) mod idle_gpus;
mod image;
mod inputs;
mod job_steps;
mod login_path;
mod memory;
pub(crate) mod mounts;
mod output;
mod output_reset;
mod peers;
mod prepare;
mod processes;
mod readiness;
mod requests;
mod running;
mod script_start;
mod signals;
mod slurm;
mod standby;
mod storage;
mod stuck;
mod task_options;
pub(super) mod timing;
mod uploads;

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use trainyard_proto::v1::{Assignment, AttemptNodePhase, BatchAiError};
use trainyard_shared::job::mask::Mask;

use super::ending::{End, Ending};
use super::metrics::Collection;
use super::monitor::Monitor;
use super::problem::{Killed, Problem, node_name};
use super::tasks::Tasks;
use crate::attempt::goal::Goal;
use crate::attempt::interrupt::{Interrupt, Step};
use crate::attempt::record::{self, Progress};
use crate::attempt::registry::Registry;
use crate::attempt::remote_run::socket::RunSocket;
use crate::attempt::remote_run::{RunnerRequest, Stage};
use crate::attempt::traces;
use crate::container::steps::{StepContainers, Versions};
use crate::files::execution_log::ExecutionLog;
use crate::files::job::JobFiles;
use crate::isolation::Isolation;
use crate::isolation::container::Container;
use crate::launch::{self, TaskPlan};
use crate::layout::{AttemptKey, Layout, LayoutError, NodeFacts, last_segment};
use crate::node::binding::Reservation;
use crate::node::disk::Space;
use crate::node::host::Host;
use crate::node::inventory::driver::Holding;
use crate::node::inventory::filter::JobGpus;
use crate::os::controllers::Controllers;
use crate::os::user::TaskUser;
use crate::os::{clock, delegation};
use crate::process::shim::{Leftover, SignalFile};

/// A running `job exec` command.
#[derive(Debug)]
pub(super) struct ExecRecord {
    pub(super) user: String,
    pub(super) ended: tokio::sync::oneshot::Sender<End>,
}

/// Runs one attempt on this node.
pub(super) struct Runner {
    pub(super) host: Arc<Host>,
    pub(super) registry: Registry,
    pub(super) key: AttemptKey,
    pub(super) goal: watch::Receiver<Goal>,
    pub(super) assignment: Arc<Assignment>,
    pub(super) progress: Progress,
    pub(super) resumed: bool,
    pub(super) log: ExecutionLog,
    pub(super) tasks: Tasks,
    pub(super) share: Arc<JobFiles>,
    /// The layout of the first assignment.
    first_layout: Result<Arc<Layout>, LayoutError>,
    /// The layout in use, once a step needs it.
    pub(super) layout: Option<Arc<Layout>>,
    /// The facts of the host, or of the job's container.
    pub(super) facts: NodeFacts,
    /// The containers of the steps of a Slurm job, from the launch on.
    pub(super) containers: StepContainers,
    /// The versions of their images.
    step_images: Arc<Versions>,
    /// Whether steps may have left something to remove.
    pub(super) had_steps: bool,
    /// How the latest subtask ended here.
    pub(super) last_subtask: Option<Ending>,
    /// Lines about subtasks in the execution log.
    pub(super) logged_subtasks: u32,
    /// The nodes that do not respond, by index: how many steps and commands wait for each, and the
    /// warning.
    pub(super) unreachable: BTreeMap<u32, (usize, BatchAiError)>,
    /// Processes of ended tasks that SIGKILL has not ended.
    pub(super) left: Vec<Leftover>,
    /// Tasks that did not end in time.
    pub(super) killed: Vec<Killed>,
    /// A task exited after it had received the warning signal, and that is not reported yet.
    pub(super) warned: bool,
    /// The script of a Slurm job, until the attempt is reported as running.
    script_start: Option<script_start::ScriptStart>,
    /// Keeps the ports of the tasks from others until the launch.
    pub(super) held_ports: Vec<std::net::TcpListener>,
    /// Requests for commands and steps, until the cleanup.
    pub(super) orders: Option<mpsc::Receiver<Box<RunnerRequest>>>,
    /// The `job exec` commands, by task name.
    pub(super) visits: BTreeMap<String, ExecRecord>,
    /// Accepts the requests of the job's processes on this node.
    pub(super) socket: Option<RunSocket>,
    /// What this runner last wrote to the signal file.
    pub(super) signals: SignalFile,
    /// The last notice about idle GPUs in the execution log.
    pub(super) idle_notice: String,
    /// Collects metrics from the launch until the clean-up.
    pub(super) metrics: Option<Collection>,
    /// Marks the processes on its GPUs as those of a job, until its tasks have ended.
    pub(super) holding: Option<Holding>,
    /// Its share of the NUMA nodes that it is bound to.
    pub(super) reservation: Option<Arc<Reservation>>,
}

impl Runner {
    pub(super) fn new(
        host: Arc<Host>,
        registry: Registry,
        key: AttemptKey,
        goal: watch::Receiver<Goal>,
        found: Option<Progress>,
    ) -> Runner {
        let assignment = Arc::clone(&goal.borrow().assignment);
        let spool = host.dirs.spool_dir(&key.uid, key.attempt);
        let mut log = ExecutionLog::open(&spool, log_name(&assignment));
        log.mask = goal.borrow().mask.clone();
        let resumed = found.is_some();
        let mut progress = found.unwrap_or_else(|| Progress {
            boot_id: host.boot_id.clone(),
            begun_ns: Some(clock::boottime_ns()),
            adjustable: true,
            has_secrets: !log.mask.is_empty(),
            user: host.facts.user_of(&assignment).ok(),
            private: host.facts.isolation.private,
            cgroup_base: host.controllers.as_ref().and_then(Controllers::base),
            free: Space::of(&host.dirs.jobs()).map(|space| space.free),
            ..Progress::default()
        });
        if !resumed {
            gpus::grant(&host, &assignment, &mut progress);
        }
        let mut facts = facts_of(&host, &progress);
        facts.site.login_path.clone_from(&progress.login_path);
        let credentials = task_user(&facts, &assignment).credentials;
        let share = Arc::new(JobFiles::new(host.share.clone(), credentials));
        let first_layout = Layout::new(&host.dirs, &assignment, &facts).map(Arc::new);
        // An attempt without a usable layout fails before it mounts anything.
        if let Ok(layout) = &first_layout {
            register_mounts(&host, &assignment, layout);
        }
        let binding = progress.binding.as_ref();
        let reservation = binding.map(|binding| host.bindings.reserve(&assignment, binding));
        let tasks = host.dirs.state_dir(&key.uid, key.attempt).join("tasks");
        let monitor = Monitor::new(
            host.helper.program().clone(),
            tasks,
            registry.remote.watcher.clone(),
            registry.metrics.clone(),
        );
        let step_images = Arc::new(Versions::default());
        step_images
            .own
            .lock()
            .clone_from(&progress.status.step_images);
        Runner {
            step_images,
            reservation,
            host,
            registry,
            key,
            goal,
            assignment,
            progress,
            resumed,
            log,
            tasks: Tasks::new(monitor),
            share,
            first_layout,
            layout: None,
            facts,
            containers: StepContainers::default(),
            had_steps: false,
            last_subtask: None,
            logged_subtasks: 0,
            unreachable: BTreeMap::new(),
            left: Vec::new(),
            killed: Vec::new(),
            warned: false,
            script_start: None,
            held_ports: Vec::new(),
            orders: None,
            visits: BTreeMap::new(),
            socket: None,
            signals: SignalFile::default(),
            idle_notice: String::new(),
            metrics: None,
            holding: None,
        }
    }

    /// Runs the attempt to its end. Everything but the wait for its tasks is boxed, because a
    /// future keeps the size of its largest step while the job runs.
    pub(super) async fn run(mut self: Box<Self>) {
        let gpus = gpus::held(&self.assignment);
        if !self.progress.launched && !self.progress.prepared {
            Box::pin(self.host.driver.check_before_start(gpus)).await;
        }
        self.holding = self.host.driver.hold(&self.key, gpus);
        // An attempt that was recovered only to be stopped runs no further step.
        let ended = self.goal.borrow().stop;
        let walked = if ended { Ok(()) } else { self.walk().await };
        match walked {
            Ok(()) => {}
            Err(Interrupt::Stop) => {}
            Err(Interrupt::Fence) => {
                self.tasks.kill();
                let why = "the node was cut off from the schedulers for longer than its lease, so it killed its tasks";
                let problem = Problem::node_lost(&self.assignment, why);
                self.fail(problem);
            }
            Err(Interrupt::Failed(mut problem)) => {
                // The failure of a program has been looked at when it exited.
                if problem.exit_code.is_none() {
                    Box::pin(self.blame_container(&mut problem)).await;
                    Box::pin(self.blame_disk(&mut problem, 0)).await;
                }
                self.fail(*problem);
                self.tasks.stop();
            }
        }
        self.held_ports.clear();
        self.until_stop().await;
        self.log_idle_notice();
        Box::pin(self.clean_up()).await;
    }

    async fn walk(&mut self) -> Step<()> {
        // Tasks that an earlier agent launched may have exited in time, which `collect` finds out.
        let (launched, time_limit) = (self.progress.launched, self.watch_time_limit());
        let layout = tokio::select! {
            biased;
            layout = Box::pin(self.up_to_the_launch()) => layout?,
            never = Box::pin(time_limit), if !launched => match never {},
        };
        let Some(layout) = layout else {
            return Ok(());
        };
        self.discount_wait();
        let time_limit = self.watch_time_limit();
        let plans = tokio::select! {
            biased;
            plans = Box::pin(self.launch(&layout)) => plans?,
            never = Box::pin(time_limit), if !launched => match never {},
        };
        self.collect(&plans).await
    }

    /// Prepares the node and waits for the others. `None` if the tasks ended under an earlier
    /// agent.
    async fn up_to_the_launch(&mut self) -> Step<Option<Arc<Layout>>> {
        let dir = self.host.dirs.state_dir(&self.key.uid, self.key.attempt);
        if self.resumed {
            self.log.line("agent restarted; resuming");
            if self.progress.boot_id != self.host.boot_id {
                let why = "the host was restarted while the job was running";
                return Err(Problem::node_lost(&self.assignment, why).into());
            }
            let phase = self.progress.status.to_proto().phase();
            match phase {
                AttemptNodePhase::Failed => return Ok(None),
                AttemptNodePhase::Exited => {
                    self.attend_again().await;
                    return Ok(None);
                }
                _ if !self.progress.launched => self.check_current()?,
                _ => {}
            }
        } else {
            // Before the record, because an attempt that is resumed does not do this.
            let cleared = self.clear_scratch().await;
            record::begin(&dir, &self.assignment)
                .map_err(|error| Problem::node(&self.assignment, "its state directory", &error))?;
            cleared?;
            self.log.line(&format!(
                "attempt {} of {} on {}, epoch {}",
                self.key.attempt,
                self.assignment.job,
                node_name(&self.assignment),
                self.assignment.epoch
            ));
            self.bind();
            let restored = delegation::restore(self.host.controllers.as_ref()).await;
            restored.map_err(|error| {
                Problem::node(&self.assignment, "the systemd scope for jobs", &error)
            })?;
        }
        self.check_complete()?;
        self.check_gpus()?;
        self.log_gpu_notes();
        self.check_address().await?;
        self.check_infiniband().await?;
        let layout = self.first_layout.clone();
        let layout = layout.map_err(|error| Problem::layout(&self.assignment, &error))?;
        self.layout = Some(Arc::clone(&layout));
        self.name_foreseen_files(&layout);
        if !self.progress.launched && !self.progress.prepared {
            self.set_phase(AttemptNodePhase::Preparing);
        }
        self.begin_step(traces::Step::Mount);
        self.open_to_preparation(&layout, Stage::Mounting);
        self.admit(&layout).await?;
        self.make_ready(&layout).await?;
        self.prepare_slurm(&layout).await?;
        let layout = self.contain(layout).await?;
        let layout = self.add_login_path(layout).await?;
        self.open_to_preparation(&layout, Stage::Preparing);
        self.prepare(&layout).await?;
        self.barrier().await?;
        let layout = self.add_set_ports(layout)?;
        self.begin_step(traces::Step::Run);
        Ok(Some(layout))
    }

    /// The ports of a set are known only after the barrier.
    fn add_set_ports(&mut self, layout: Arc<Layout>) -> Step<Arc<Layout>> {
        if self.assignment.peers.is_empty() {
            return Ok(layout);
        }
        let layout = Layout::new(&self.host.dirs, &self.assignment, &self.facts)
            .map_err(|error| Problem::layout(&self.assignment, &error))?;
        Ok(Arc::clone(self.layout.insert(Arc::new(layout))))
    }

    /// Reports the names of the logs early, so that readers can wait for them.
    fn name_foreseen_files(&mut self, layout: &Layout) {
        let preparation = launch::preparation(&self.assignment, layout);
        let tasks = launch::preview_tasks(&self.assignment, layout, &self.facts);
        self.name_files(preparation.iter().chain(&tasks));
    }

    /// Tasks that run already do not need what the schedulers cannot give now.
    pub(super) fn check_complete(&self) -> Step<()> {
        let shortcoming = &self.assignment.shortcoming;
        if shortcoming.is_empty() || self.progress.launched {
            return Ok(());
        }
        Err(Problem::launch(&self.assignment, shortcoming.clone()).into())
    }

    /// Gives up an attempt that [is outdated](Progress::is_outdated), so that its job is queued
    /// again.
    pub(super) fn check_current(&self) -> Step<()> {
        if self.progress.is_outdated {
            let why = "the agent was upgraded before it had started the job's tasks";
            return Err(Problem::node_lost(&self.assignment, why).into());
        }
        Ok(())
    }

    /// For an attempt that runs no further step.
    pub(super) fn use_first_layout(&mut self) {
        self.layout = self.first_layout.clone().ok();
    }

    /// After a restart of the agent, serves the requests of other nodes again.
    async fn attend_again(&mut self) {
        self.record_usage();
        self.use_first_layout();
        if let Some(layout) = self.layout.clone() {
            // The previous release may have created fewer directories.
            if let Err(error) = layout.create_local_dirs() {
                self.log.line(&error.to_string());
            }
            self.open_to_nodes(&layout).await;
            self.take_over_the_rest().await;
        }
    }

    /// Sets which files this node writes into the stdouterr directory: its log, then those of the
    /// tasks.
    pub(super) fn name_files<'p>(&mut self, tasks: impl Iterator<Item = &'p TaskPlan>) {
        let log = self.log.name().to_owned();
        self.progress.status.files = std::iter::once(log).chain(launch::files(tasks)).collect();
    }

    pub(super) fn mask(&self) -> Mask {
        self.goal.borrow().mask.clone()
    }

    /// Hides the job's secrets in its errors, which can name expanded paths and arguments.
    fn mask_errors(&mut self) {
        let (mask, status) = (self.mask(), &mut self.progress.status);
        let failures = status.subtasks.failures.iter_mut();
        let of_subtasks = failures.filter_map(|failure| Some(&mut failure.error.as_mut()?.message));
        for message in status
            .errors
            .iter_mut()
            .map(|error| &mut error.message)
            .chain(of_subtasks)
        {
            *message = mask.text(message).into_owned();
        }
    }

    pub(super) fn fail(&mut self, mut problem: Problem) {
        self.add_refusal(&mut problem);
        self.log.line(&format!(
            "failed: {}: {}",
            problem.error.code, problem.error.message
        ));
        let status = &mut self.progress.status;
        if status.errors.is_empty() {
            status.failure_time = Some((problem.time.seconds, problem.time.nanos));
            status.exit_code = problem.exit_code;
        }
        status.errors.push((&problem.error).into());
        self.set_phase(AttemptNodePhase::Failed);
    }

    /// Starts a span, if the job is traced.
    pub(super) fn begin_step(&mut self, step: traces::Step) {
        traces::enter(
            &self.host.traces,
            &self.assignment,
            &mut self.progress,
            step,
        );
    }

    /// Stores the progress before it is reported, so that a restart never takes a report back.
    pub(super) fn set_phase(&mut self, phase: AttemptNodePhase) {
        use AttemptNodePhase::{Cleaned, Exited, Failed};
        if matches!(phase, Exited | Failed) {
            self.report_warned_exit();
        }
        if matches!(phase, Exited | Failed | Cleaned) && self.progress.status.run_time.is_none() {
            self.count_run_time(None);
        }
        let status = &mut self.progress.status;
        status.phase = phase.as_str_name().to_owned();
        let peak = self.registry.metrics.peak_memory(&self.key);
        status.peak_memory_bytes = status.peak_memory_bytes.max(peak);
        self.note_oom_kills();
        self.mask_errors();
        traces::reach(
            &self.host.traces,
            &self.assignment,
            &mut self.progress,
            phase,
        );
        self.report();
    }

    /// Stores the status and then reports it.
    pub(super) fn report(&mut self) {
        self.note_metrics();
        self.note_usage();
        if let Some(user) = &self.progress.user {
            self.progress.status.account.clone_from(&user.name);
        }
        self.store();
        let mut status = self.progress.status.to_proto();
        status.subtasks = self.reported_subtasks();
        self.host.observed.set_status(&self.key, &status);
    }

    pub(super) fn store(&mut self) {
        self.mask_errors();
        self.progress.log_on_share |= self.log.is_on_share();
        let dir = self.host.dirs.state_dir(&self.key.uid, self.key.attempt);
        if let Err(error) = record::store(&dir, &self.progress) {
            tracing::warn!(dir = %dir.display(), %error, "cannot save the attempt's progress");
        }
    }
}

/// Name of the execution log, also for a job that has no usable layout.
fn log_name(assignment: &Assignment) -> String {
    if assignment.nodes.len() > 1 {
        let node = node_name(assignment);
        format!("execution-{}.log", last_segment(&node))
    } else {
        "execution.log".to_owned()
    }
}

/// The node's facts with the attempt's original user, and with its container if that is running.
fn facts_of(host: &Host, progress: &Progress) -> NodeFacts {
    let mut facts = NodeFacts {
        isolation: Isolation {
            private: progress.private,
            ..host.facts.isolation
        },
        attempt_user: progress.user.clone(),
        filtered_gpus: (progress.gpus.as_ref().map(JobGpus::indexes))
            .or_else(|| progress.gpu_access.order.clone()),
        ..host.facts.clone()
    };
    if let Some(new) = &*host.new_address.borrow() {
        facts.interface.clone_from(&new.interface);
    }
    let nccl = std::fs::read_to_string("/etc/nccl.conf").unwrap_or_default();
    facts.site.has_nccl_interface = nccl
        .lines()
        .any(|line| line.starts_with("NCCL_SOCKET_IFNAME="));
    let inside = progress
        .container
        .filter(Container::is_running)
        .and_then(|container| facts.inside(&container).ok());
    inside.unwrap_or(facts)
}

pub(super) fn register_mounts(host: &Host, assignment: &Assignment, layout: &Layout) {
    let key = AttemptKey::of(assignment);
    for mount in layout.cluster_mounts(assignment) {
        host.cluster_mounts.register(&mount.target, &key);
    }
}

pub(super) fn task_user(facts: &NodeFacts, assignment: &Assignment) -> TaskUser {
    // An attempt whose user this node does not allow fails before it touches anything.
    let user = facts.user_of(assignment);
    user.unwrap_or_else(|_| facts.task_user.clone())
}
