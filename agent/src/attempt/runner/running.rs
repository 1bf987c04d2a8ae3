//! Launches the tasks on this node, and waits for those whose ends decide the result.
//! [`super::ends`] evaluates each end.
//!
//! Starting a task is never cancelled midway, so the runner knows every task that was started.

use std::time::{Duration, Instant};

use tokio::sync::watch;
use trainyard_proto::v1::AttemptNodePhase;
use trainyard_shared::job::encrypted_variables::is_credential;
use trainyard_shared::text::signals;

use super::allocation::{self, Hold};
use super::ends::Verdict;
use super::event::{self, Event};
use super::script_start::{self, ScriptStart};
use super::{Runner, memory};
use crate::attempt::ending::Origin;
use crate::attempt::goal::Goal;
use crate::attempt::interrupt::{Step, interruptible, took};
use crate::attempt::problem::Problem;
use crate::attempt::remote_run::RunnerRequest;
use crate::launch::{self, Purpose, TaskPlan};
use crate::layout::environment::on_one_line;
use crate::layout::{Layout, Mpi, NodeFacts, caller};
use crate::os::file::replace;
use crate::os::removal::remove_tree;

/// How long workers may run after the master has exited.
const FOLLOWERS_GRACE: Duration = Duration::from_secs(10);
/// How long a worker's failure waits for news of the master's exit, which is often its cause.
const MASTER_NEWS_MAX: Duration = Duration::from_secs(3);
/// Most bytes of an answer to `mpirun --version`.
const VERSION_MAX: usize = 4_096;

impl Runner {
    /// Starts the tasks of this node, or finds them running. Returns their plans without variables,
    /// which are large, and which the end of a task does not need.
    pub(super) async fn launch(&mut self, layout: &Layout) -> Step<Vec<TaskPlan>> {
        let mut facts = self.launch_facts();
        facts.mpi = self.which_mpi(layout).await?;
        let mut plan = launch::plan(&self.assignment, layout, &facts)
            .map_err(|error| Problem::plan(&self.assignment, &error))?;
        // Named before on the assumption of a port; from here on by what is launched.
        let preparation = launch::preparation(&self.assignment, layout);
        self.name_files(preparation.iter().chain(&plan.tasks));
        if !self.progress.launched {
            self.preflight(layout, &plan.preflight).await?;
            self.progress.launched = true;
            self.store();
        }
        self.held_ports.clear();
        self.open_to_nodes(layout).await;
        let started = Instant::now();
        let mut outcome = Ok(());
        // A job ends with its only task.
        let lingers = plan.tasks.len() > 1 || self.assignment.nodes.len() > 1;
        for task in &plan.tasks {
            outcome = self.start_task(layout, task, lingers).await;
            if outcome.is_err() {
                break;
            }
        }
        // Also of a task that could not be started.
        self.show_environment(layout, plan.tasks.first());
        outcome?;
        let is_held = self.holds_allocation() || self.only_runs_steps();
        if is_held || !plan.tasks.is_empty() && self.script_start.is_none() {
            self.set_phase(AttemptNodePhase::Running);
        }
        if !plan.tasks.is_empty() {
            let names: Vec<&str> = plan.tasks.iter().map(|task| task.name.as_str()).collect();
            self.log.line(&format!(
                "launched {} in {}",
                names.join(", "),
                took(started)
            ));
        }
        plan.tasks.iter_mut().for_each(|task| task.env.clear());
        Ok(plan.tasks)
    }

    /// What the plan of the tasks depends on, as far as it is known by now.
    pub(super) fn launch_facts(&self) -> NodeFacts {
        let mut facts = self.facts.clone();
        if facts.image.is_none() {
            facts.default_python = launch::default_python(&facts.path);
        }
        facts.rendezvous_port =
            u16::try_from(self.progress.status.rendezvous_port).unwrap_or_default();
        facts.mpi = self.progress.mpi.as_deref().and_then(Mpi::named);
        facts
    }

    /// Starts a task, or adopts it if an earlier agent started it.
    pub(super) async fn start(&mut self, layout: &Layout, plan: &TaskPlan) -> Step<()> {
        // The other tasks before the launch are the agent's own questions, which have no logs.
        let is_preparation = !self.progress.launched && !plan.stdout.is_empty();
        self.start_task(layout, plan, is_preparation).await
    }

    /// `lingers`: the task's background processes run until the job ends.
    async fn start_task(&mut self, layout: &Layout, plan: &TaskPlan, lingers: bool) -> Step<()> {
        let dir = layout.task_dir(&plan.name);
        let origin = match plan.purpose {
            Purpose::Work | Purpose::Follower | Purpose::Service => Origin::Launcher,
            Purpose::Remote => Origin::Command,
            Purpose::Exec => Origin::Exec,
        };
        if self.resumed && dir.exists() {
            let adopted = self
                .tasks
                .monitor
                .adopt(origin, &plan.name)
                .await
                .map_err(|error| {
                    Problem::launch(&self.assignment, format!("task {}: {error}", plan.name))
                })?;
            if let Some(task) = adopted {
                self.tasks.adopt(plan.purpose, task);
                self.log.line(&format!("task {}: reattached", plan.name));
                return Ok(());
            }
            remove_tree(&dir)
                .map_err(|error| Problem::node(&self.assignment, "the state of a task", &error))?;
        }
        self.check_current()?;
        self.forward_signals();
        let options = self.spec_options(layout);
        let mut spec = plan.spec(layout, &self.host.confinement, &options);
        self.complete_slurm_spec(layout, &mut spec)?;
        spec.lingers = lingers && spec.slurm.is_none();
        self.name_devices(&mut spec.env);
        spec.binding.clone_from(&self.progress.binding);
        let job = self.assignment.spec.as_ref();
        launch::flight_recorder::add(job, layout, &mut spec.env);
        // For launchers, which would otherwise kill their ranks after 30 seconds.
        let grace = spec.stop_grace_ms.div_ceil(1_000);
        spec.env
            .insert("TRAINYARD_STOP_GRACE_SECONDS".to_owned(), grace.to_string());
        let deadline = self.start_and_deadline().map(|(_, end)| end.to_string());
        (spec.env).extend(deadline.map(|end| ("TRAINYARD_DEADLINE".to_owned(), end)));
        if grace > 30 {
            let timeout = spec.env.entry("TORCH_ELASTIC_SHUTDOWN_TIMEOUT".to_owned());
            timeout.or_insert(grace.to_string());
        }
        if let Some(constraints) = job.and_then(|job| job.constraints.as_ref()) {
            spec.stop_signal = signals::number(&constraints.stop_signal);
        }
        if spec.stop_signal.is_none() && self.progress.launched {
            spec.stop_signal = job.and_then(|job| launch::default_stop_signal(job, plan.purpose));
        }
        spec.warning =
            super::signals::warning(&self.goal.borrow().assignment, self.limit_start_ns());
        spec.signal_file = Some(self.signal_path());
        spec.has_ranks = job.is_some_and(|job| job.torchrun_settings.is_some())
            && matches!(plan.purpose, Purpose::Work | Purpose::Follower);
        match self.tasks.monitor.spawn(origin, &spec, Vec::new()).await {
            Ok(task) => {
                if let Some((shim_pid, pid)) = task.pids().filter(|_| spec.slurm.is_some()) {
                    self.script_start = Some(ScriptStart::new(shim_pid, pid));
                }
                self.tasks.add(plan.purpose, task);
                Ok(())
            }
            Err(ended) => {
                let (name, why) = (&plan.name, ended.message());
                self.log
                    .line(&format!("task {name} cannot be started: {why}"));
                let problem = ended.problem(&self.assignment, "");
                problem.map_or(Ok(()), |problem| Err(problem.into()))
            }
        }
    }

    /// Leaves the variables of the node's first task where `job show --env` finds them. Without
    /// secrets and the submitter's variables.
    fn show_environment(&mut self, layout: &Layout, first: Option<&TaskPlan>) {
        let common = || layout.task_environment(&[]);
        let mut variables = first.map_or_else(common, |task| task.env.clone());
        self.name_devices(&mut variables);
        let spec = self.assignment.spec.as_ref();
        launch::flight_recorder::add(spec, layout, &mut variables);
        for (name, _) in spec.into_iter().flat_map(caller::inherited) {
            variables.remove(name);
        }
        let own = spec
            .into_iter()
            .flat_map(|spec| &spec.environment_variables);
        for variable in own.filter(|variable| is_credential(variable)) {
            variables.remove(&variable.name);
        }
        let is_secret = |name: &str| spec.is_some_and(|s| s.secrets.iter().any(|x| x.name == name));
        let text: String = variables
            .iter()
            .filter(|(name, _)| !is_secret(name))
            .map(|(name, value)| {
                format!(
                    "{}={}\n",
                    on_one_line(name),
                    on_one_line(&self.mask().text(value))
                )
            })
            .collect();
        let path = layout.spool(&layout.environment_file());
        if let Err(error) = replace(&path, text.as_bytes()) {
            self.log.line(&format!("{}: {error}", path.display()));
        }
    }

    /// Asks the job's own `mpirun` who wrote it, where the launch depends on that.
    async fn which_mpi(&mut self, layout: &Layout) -> Step<Option<Mpi>> {
        let known = self.progress.mpi.as_deref().and_then(Mpi::named);
        let question = launch::mpi::question(&self.assignment, layout);
        let Some(question) = question.filter(|_| known.is_none()) else {
            return Ok(known);
        };
        self.start(layout, &question).await?;
        let ended = self.interruptible_end().await?;
        let exit_code = ended.end.map_or(-1, |record| record.exit_code);
        let dir = layout.task_dir(&question.name);
        let said = std::fs::read(dir.join(launch::PRIVATE_STDOUT)).unwrap_or_default();
        let said = String::from_utf8_lossy(&said[..said.len().min(VERSION_MAX)]).into_owned();
        let mpi = launch::mpi::answered(&question, exit_code, &said)
            .map_err(|error| Problem::plan(&self.assignment, &error))?;
        self.log.line(&format!("mpirun is from {}", mpi.name()));
        self.progress.mpi = Some(mpi.name().to_owned());
        self.store();
        Ok(Some(mpi))
    }

    /// Waits for the tasks whose ends count. The first that fails ends the others and is the cause.
    pub(super) async fn collect(&mut self, plans: &[TaskPlan]) -> Step<()> {
        let mut views = self.goal.clone();
        let mut dismissal = None;
        let mut dismissed = false;
        let mut interrupted = false;
        let mut time_limit = Box::pin(self.watch_time_limit());
        let mut container_exit = Box::pin(self.watch_containers());
        let mut readiness = Box::pin(self.watch_readiness());
        let mut bucket_failure = Box::pin(self.watch_buckets());
        self.start_metrics();
        let mut hold = self.holds_allocation().then(Hold::new);
        let is_held = hold.is_some() || self.only_runs_steps();
        while self.tasks.any(Purpose::Work) || self.tasks.any(Purpose::Follower) || is_held {
            if hold
                .as_mut()
                .is_some_and(|it| it.has_expired(self.registry.metrics.is_connected()))
            {
                return self.finish_allocation(None);
            }
            if self.script_start.take_if(|it| it.is_running()).is_some() {
                self.set_phase(AttemptNodePhase::Running);
            }
            let master_ended = views.borrow_and_update().assignment.master_ended;
            self.forward_signals();
            self.log_idle_notice();
            self.share_step_images();
            // On the master's node the master is the only work beside followers.
            let alone = !self.tasks.any(Purpose::Work);
            if alone
                && !is_held
                && dismissal.is_none()
                && (master_ended || self.assignment.node_index == 0)
            {
                dismissal = Some(tokio::time::Instant::now() + FOLLOWERS_GRACE);
            }
            let event = async {
                tokio::select! {
                    // An exit counts before the time limit.
                    biased;
                    event = event::next(&mut self.tasks, &mut self.orders) => event,
                    Ok(()) = views.changed() => Event::GoalChanged,
                    () = self.host.driver.until_failure(super::gpus::held(&self.assignment)) => Event::GoalChanged,
                    () = until(dismissal), if !dismissed => Event::FollowersOverdue,
                    () = &mut container_exit => Event::ContainerExited,
                    // The event ends this loop, so the finished watch is not polled.
                    () = &mut bucket_failure => Event::GoalChanged,
                    never = &mut time_limit => match never {},
                    is_ready = &mut readiness => Event::Readiness(is_ready),
                    () = self.step_images.changed.notified() => Event::GoalChanged,
                    () = super::signals::allocation_check() => Event::GoalChanged,
                    () = script_start::next_check(self.script_start) => Event::GoalChanged,
                    () = tokio::time::sleep(memory::CHECK_EVERY) => Event::MemoryCheck,
                    () = tokio::time::sleep(allocation::CHECK_EVERY), if hold.is_some() => Event::GoalChanged,
                }
            };
            match interruptible(&mut self.goal, event).await? {
                Event::GoalChanged | Event::MemoryCheck => {
                    self.check_running_gpus()?;
                    self.check_buckets()?;
                    if self.note_oom_kills() {
                        self.report();
                    }
                }
                Event::Ordered(RunnerRequest::Hold { exit_code, answer }) if hold.is_some() => {
                    hold = Some(Hold::new());
                    // The result is stored before the client receives it.
                    let finished = exit_code.map(|code| self.finish_allocation(Some(code)));
                    let _ = answer.send(self.hold_response());
                    if let Some(result) = finished {
                        return result;
                    }
                }
                Event::Readiness(is_ready) => {
                    self.note_readiness(is_ready)?;
                    readiness.set(self.watch_readiness());
                }
                Event::Ordered(order) => Box::pin(self.carry_out(order)).await,
                Event::ContainerExited => return Err(Box::pin(self.container_lost()).await.into()),
                Event::FollowersOverdue => {
                    self.log.line(
                        "the master has finished; stopping the workers that are still running",
                    );
                    self.tasks
                        .stop_if(|_, purpose| purpose == Purpose::Follower);
                    dismissed = true;
                }
                Event::Reported(report) => {
                    let (name, exit_code, problem) =
                        match Box::pin(self.evaluate(plans, report)).await {
                            Verdict::Continue => continue,
                            Verdict::Fail(problem) => return Err(problem.into()),
                            Verdict::Exited {
                                name,
                                exit_code,
                                problem,
                            } => (name, exit_code, problem),
                        };
                    if self.is_interrupted(problem.is_some()) {
                        interrupted = true;
                        continue;
                    }
                    let purpose = self.tasks.purpose(&name);
                    if name == launch::slurm::SCRIPT {
                        // Steps do not outlast their script.
                        self.tasks.kill();
                        return self.exited(Some(exit_code), problem);
                    }
                    let Some(problem) = problem else { continue };
                    if purpose == Some(Purpose::Follower) {
                        // The master of this node has ended well, or its failure would have come
                        // first.
                        let master_here = self.assignment.node_index == 0;
                        let over = dismissed || (master_here && !self.tasks.any(Purpose::Work));
                        if over || self.hears_of_the_masters_end(&mut views).await? {
                            continue;
                        }
                    }
                    if self.tasks.any_of_the_job() {
                        self.log.line("stopping the other tasks on this node");
                        return Err(problem.into());
                    }
                    return self.exited(Some(exit_code), Some(problem));
                }
            }
        }
        if interrupted {
            return self.await_requeue().await;
        }
        // A node without tasks reports no exit status, so that its loss still counts against the
        // job.
        self.exited(self.tasks.had_work().then_some(0), None)
    }

    /// Whether the scheduler tells within a moment that the master has ended.
    async fn hears_of_the_masters_end(&mut self, views: &mut watch::Receiver<Goal>) -> Step<bool> {
        let told = views.wait_for(|goal| goal.assignment.master_ended);
        let told = async { tokio::time::timeout(MASTER_NEWS_MAX, told).await.is_ok() };
        interruptible(&mut self.goal, told).await
    }

    pub(super) fn exited(&mut self, exit_code: Option<i32>, problem: Option<Problem>) -> Step<()> {
        match problem {
            // Not the task's own doing: no exit status of the job.
            Some(problem) if problem.exit_code.is_none() => return Err(problem.into()),
            Some(problem) => {
                self.progress.status.errors = vec![(&problem.error).into()];
                self.progress.status.failure_time =
                    Some((problem.time.seconds, problem.time.nanos));
            }
            None => self.check_was_ready()?,
        }
        self.progress.status.exit_code = exit_code;
        self.set_phase(AttemptNodePhase::Exited);
        Ok(())
    }
}

async fn until(time: Option<tokio::time::Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time).await,
        None => std::future::pending().await,
    }
}
