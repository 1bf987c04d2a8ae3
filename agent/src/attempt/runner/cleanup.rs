//! Cleans up an attempt: stops its tasks, unmounts its volumes and removes its directories.
//!
//! Cleanup is retried until only the logs remain. Until then the node accepts no other jobs and
//! reports the reason. Only what the attempt's record names is stopped, unmounted and removed. A
//! foreign mount in the attempt's directories is kept, together with its parent directories, and is
//! reported in the log.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::warn;
use trainyard_proto::v1::AttemptNodePhase;
use trainyard_shared::text::plural;

use super::Runner;
use super::ends::Verdict;
use super::stuck;
use crate::attempt::ending::Origin;
use crate::attempt::monitor::Report;
use crate::attempt::problem::Problem;
use crate::attempt::{remote_run, traces};
use crate::isolation::paths::UserPath;
use crate::launch::{self, Purpose, TaskPlan};
use crate::node::disk;
use crate::observed::Directory;
use crate::os::removal::remove_tree;
use crate::os::user::Credentials;
use crate::process::log_gaps;
use crate::process::shim::{self, Leftover};
use crate::storage::volumes::remote::uploads;
use crate::storage::volumes::{self, Interrupted, Unmounted};
use crate::storage::workdir;

/// Pauses between tries of something that does not end: a task in an uninterruptible call, a busy
/// mount.
const RETRY_MIN: Duration = Duration::from_millis(200);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// Pause before pending writes are discarded again: killed processes may start further writes
/// before they exit.
const GIVE_UP_PAUSE: Duration = Duration::from_secs(1);

impl Runner {
    /// Ends what runs, unmounts and removes; returns when the node is clean.
    pub(super) async fn clean_up(&mut self) {
        let started = Instant::now();
        self.begin_step(traces::Step::CleanUp);
        // The job's other nodes were not told to stop, and must not continue as after a success.
        if self.host.observed.is_frozen()
            && self.goal.borrow().assignment.phase() == trainyard_proto::v1::AttemptPhase::Run
        {
            self.tasks.monitor.abandon("its host shut down");
        }
        self.reopen_steps().await;
        self.registry.remote.close(&self.key);
        self.orders = None;
        self.end_tasks().await;
        self.finish_steps(started.into()).await;
        self.socket = None;
        while let Some(report) = self.tasks.try_next() {
            self.evaluate(&[], report).await;
        }
        self.end_background().await;
        self.unreachable.clear();
        self.say_killed();
        self.holding = None;
        self.look_for_broken_gpus().await;
        self.say_gpu_fault();
        self.say_disk_full().await;
        self.forget_unwritten_files();
        let (host, key) = (Arc::clone(&self.host), self.key.clone());
        let job = self.assignment.job.clone();
        stuck::processes(&host, &key, &job, self.outlast()).await;
        if self.layout.is_none() {
            // Stopped before the first step, or resumed only to be ended.
            self.use_first_layout();
        }
        self.note_oom_kills();
        self.finish_metrics().await;
        self.remove_recorder_pipes().await;
        self.run_epilog().await;
        self.log_bucket_notes();
        self.log.line("unmounting and cleaning up");
        if self.host.boot_id == self.progress.boot_id
            && let Err(error) = self.log.finish().await
        {
            self.log.line(&format!(
                "the rest of this log cannot be copied to the share: {error}"
            ));
        }
        stuck::reported(&host, &key, &job, self.finish_uploads()).await;
        stuck::reported(&host, &key, &job, self.remove_all()).await;
        self.wait_for_space().await;
        self.log
            .line(&format!("cleaned in {} ms", started.elapsed().as_millis()));
        let left = self.progress.left.clone();
        let job_root = self.host.scratch_of(&self.key);
        if let Some(left) = &left {
            self.log.line(&format!(
                "kept from the working directory: {}; list the files with `job file list -d {}`, or find them on this node in {}",
                left.describe(),
                workdir::ID,
                job_root.display()
            ));
        }
        let mut directories = self.progress.directories.iter();
        if directories
            .any(|directory| directory.id == "stdouterr" && is_in_scratch(directory, &job_root))
        {
            let spool = self.host.dirs.spool_dir(&self.key.uid, self.key.attempt);
            let _ = tokio::task::spawn_blocking(move || log_gaps::give_up_moved(&spool)).await;
        }
        keep_directories(&mut self.progress.directories, &job_root, left.is_some());
        let directories = self.progress.directories.clone();
        self.host.observed.set_files(&self.key, |files| {
            files.alive = false;
            files.uses.clear();
            files.directories = directories;
            files.left_files = left.as_ref().map_or(0, |left| left.files);
            files.is_left_unchanged = left.as_ref().is_some_and(|left| left.is_unchanged);
            files.left_bytes = left.map(|left| left.bytes);
        });
        self.credit_subtasks();
        self.warn_of_incomplete_output();
        self.report_bucket_errors();
        // Before the schedulers can give the CPUs to another job.
        self.reservation = None;
        self.set_phase(AttemptNodePhase::Cleaned);
    }

    /// The host's `/dev/shm` has them if the attempt had none of its own.
    async fn remove_recorder_pipes(&self) {
        let mut spec = self.assignment.spec.iter();
        if self.progress.private.shm && spec.all(|spec| spec.container_settings.is_none()) {
            return;
        }
        let key = self.key.clone();
        let directory = std::path::Path::new(launch::flight_recorder::PIPE_DIRECTORY);
        let remove =
            move || launch::flight_recorder::remove_pipes(directory, &key.uid, key.attempt);
        let _ = tokio::task::spawn_blocking(remove).await;
    }

    /// Repeats the removal until it succeeds.
    async fn remove_all(&mut self) {
        let mut pause = RETRY_MIN;
        while let Err(message) = self.remove(false).await {
            self.log
                .line(&format!("cleanup is not finished: {message}"));
            // The job must not wait for a repair. The node's condition keeps other jobs away.
            if disk::probe(&self.host).await {
                let _ = self.remove(true).await;
                break;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_MAX);
        }
    }

    /// A GPU that failed the job must not get the next one: it is held until the driver was asked.
    async fn look_for_broken_gpus(&self) {
        if !super::gpus::held(&self.assignment).is_empty() && self.has_failures() {
            self.host.driver.check_after_failure().await;
        }
    }

    async fn end_tasks(&mut self) {
        if self.goal.borrow().fence {
            // The job may be running elsewhere.
            self.buckets().iter().for_each(|(_, daemon)| daemon.kill());
        }
        self.take_over_the_rest().await;
        if self.goal.borrow().fence || self.is_slurm_job_finished() {
            self.tasks.kill();
        } else {
            self.note_stop_cause();
            self.tasks.stop();
        }
        if self.tasks.len() == 0 {
            return;
        }
        self.log.line(&format!(
            "stopping {}",
            plural::count(self.tasks.len() as u64, "task")
        ));
        let plans = self.plans();
        let mut cut_short = std::pin::pin!(crate::attempt::interrupt::until_grace_is_cut(
            self.goal.clone()
        ));
        let mut is_killed = false;
        while self.tasks.len() > 0 {
            let report = tokio::select! {
                report = self.tasks.next() => report,
                () = &mut cut_short, if !is_killed => {
                    is_killed = true;
                    self.tasks.kill();
                    continue;
                }
            };
            // Other nodes may have failed because a rank failed here, and have reported first.
            let failed_here = matches!(&report, Report::Ended(ended)
                if ended.end.as_ref().is_ok_and(|record| record.failed_ms.is_some()));
            if let Verdict::Exited {
                exit_code,
                problem: Some(problem),
                ..
            } = self.evaluate(&plans, report).await
                && failed_here
                && self.progress.status.errors.is_empty()
            {
                let status = &mut self.progress.status;
                status.exit_code = Some(exit_code);
                status.failure_time = Some((problem.time.seconds, problem.time.nanos));
                status.errors.push((&problem.error).into());
            }
        }
    }

    /// Stops naming the logs of tasks that never started: on the share, files of those names are
    /// other attempts'.
    fn forget_unwritten_files(&mut self) {
        if self.progress.launched && (self.resumed || self.tasks.had_any()) {
            return;
        }
        let spool = self.host.dirs.spool_dir(&self.key.uid, self.key.attempt);
        self.progress
            .status
            .files
            .retain(|name| spool.join(name).exists());
    }

    /// Adds the tasks that did not end in time to what is reported.
    fn say_killed(&mut self) {
        for killed in std::mem::take(&mut self.killed) {
            let problem = Problem::tasks_killed(&self.assignment, &killed);
            self.log.line(&problem.error.message);
            self.progress.status.errors.push((&problem.error).into());
        }
    }

    /// Adopts the tasks of earlier agents that this runner has not adopted yet.
    pub(super) async fn take_over_the_rest(&mut self) {
        if !self.resumed || self.progress.boot_id != self.host.boot_id {
            return;
        }
        let dir = self.host.dirs.state_dir(&self.key.uid, self.key.attempt);
        let Ok(tasks) = std::fs::read_dir(dir.join("tasks")) else {
            return;
        };
        let plans = self.plans();
        for task in tasks.flatten() {
            let name = task.file_name().to_string_lossy().into_owned();
            if self.tasks.steps.is_some() && name.starts_with(launch::slurm::STEP_PREFIX) {
                continue;
            }
            // Mount commands outlast the tasks.
            if self.tasks.contains(&name) || name.starts_with(super::mounts::TASK_PREFIX) {
                continue;
            }
            let plan = plans.iter().find(|plan| plan.name == name);
            let (origin, purpose) = match plan {
                Some(plan) => (Origin::Launcher, plan.purpose),
                None if remote_run::is_task_name(&name) => (Origin::Command, Purpose::Remote),
                None => (Origin::Exec, Purpose::Exec),
            };
            match self.tasks.monitor.adopt(origin, &name).await {
                Ok(Some(task)) => self.tasks.adopt(purpose, task),
                Ok(None) => {}
                Err(error) => self.log.line(&format!("task {name}: {error}")),
            }
        }
    }

    /// The plans of this node's tasks, for their purposes and the names of their files.
    pub(super) fn plans(&self) -> Vec<TaskPlan> {
        let Some(layout) = &self.layout else {
            return Vec::new();
        };
        let mut plans: Vec<TaskPlan> = launch::preparation(&self.assignment, layout)
            .into_iter()
            .collect();
        plans.extend(launch::preview_tasks(&self.assignment, layout, &self.facts));
        plans
    }

    /// Waits for processes that SIGKILL has not ended yet, as in an uninterruptible call to a hung
    /// file server. After the time that a mount has to answer, what they write there is given up.
    async fn outlast(&mut self) {
        let left = std::mem::take(&mut self.left);
        let started = Instant::now();
        let given_up = started + self.host.helper.deadline();
        let mut pause = RETRY_MIN;
        let mut said = false;
        let mut last = String::new();
        while left.iter().any(Leftover::is_alive) {
            let pids: Vec<i32> = left.iter().map(|process| process.pid).collect();
            if !std::mem::replace(&mut said, true) {
                self.log.line(&format!(
                    "processes {pids:?} were killed but are stuck in the kernel, often on a file server; waiting for them to exit"
                ));
            }
            // Not past the moment at which their writes are given up.
            let until = given_up.saturating_duration_since(Instant::now());
            let rest = if until.is_zero() {
                pause
            } else {
                pause.min(until)
            };
            tokio::time::sleep(rest).await;
            pause = (pause * 2).min(RETRY_MAX);
            // Giving up would also end the uploads to an object store.
            if Instant::now() >= given_up
                && started.elapsed() >= self.upload_wait()
                && left.iter().any(Leftover::is_alive)
            {
                let (outcome, again) = self.give_up_writes(pids).await;
                if outcome != last {
                    self.log.line(&outcome);
                    warn!(job = self.assignment.job, "{outcome}");
                }
                last = outcome;
                if again {
                    pause = GIVE_UP_PAUSE;
                }
            }
        }
    }

    /// Gives up what hanging processes of this attempt write to volumes that it alone has. Returns
    /// what came of it, and whether more of it helps.
    async fn give_up_writes(&self, pids: Vec<i32>) -> (String, bool) {
        let Some(layout) = &self.layout else {
            return ("the job's processes are still stuck".to_owned(), false);
        };
        let (host, mut shared, mut done) = (&self.host, Vec::new(), Vec::new());
        let own = layout.volumes.clone();
        let cluster = layout.cluster_mounts(&self.assignment);
        for mount in own.iter().chain(&cluster) {
            let what = volumes::describe(mount);
            if host
                .cluster_mounts
                .is_used_besides(&mount.target, &self.key)
            {
                shared.push(what);
                continue;
            }
            let (helper, record) = (&host.helper, &host.mounted);
            match volumes::interrupt(helper, record, &mount.target, pids.clone()).await {
                Ok(Interrupted::Absent) => {}
                Ok(Interrupted::Done) => done.push(what),
                Ok(Interrupted::Shared) => shared.push(what),
                Err(error) => shared.push(format!("{what} ({error})")),
            }
        }
        let outcome = match (done.join(", "), shared.join(", ")) {
            (done, shared) if done.is_empty() && shared.is_empty() => String::new(),
            (done, shared) if shared.is_empty() => {
                format!("; discarding their pending writes to {done}")
            }
            (_, shared) => {
                format!(
                    "; they are waiting for the server of {shared}, which other processes on this node may also write to"
                )
            }
        };
        (
            format!("the job's processes are still stuck{outcome}"),
            !done.is_empty(),
        )
    }

    /// Unmounts and removes everything but the logs. What is done already is done again without
    /// harm. `skips`: a step that fails does not stop the others.
    async fn remove(&mut self, skips: bool) -> Result<(), String> {
        let step = |result: Result<(), String>| if skips { Ok(()) } else { result };
        if let Some(layout) = self.layout.clone() {
            // First of all: it holds the mounts.
            step(self.discard_container(&layout).await)?;
            let user = &layout.user.credentials;
            let mut targets = self.host.mounted.targets();
            targets.retain(|target| target.starts_with(&layout.job_mounts));
            let has_daemons = targets
                .iter()
                .any(|target| self.host.mounted.daemon(target).exists());
            for target in targets.iter().rev() {
                step(self.unmount(target, user).await)?;
            }
            if has_daemons {
                self.remove_daemon_groups(&layout).await;
            }
            self.end_mount_commands(&layout).await;
            layout.remove_host_links();
            for mount in layout.cluster_mounts(&self.assignment).iter().rev() {
                step(self.release(&mount.target, user).await)?;
            }
            let prepared_ms = self.progress.prepared_ms;
            let prepared_ms = prepared_ms.filter(|_| !self.progress.has_earlier_files);
            let tidied = workdir::tidy(
                &self.host.helper,
                &self.host.trash,
                &layout,
                user,
                prepared_ms,
            )
            .await;
            match tidied {
                Ok(left) => {
                    self.tell_left(&left.mounted);
                    self.progress.left = (left.files > 0).then_some(left);
                }
                // It counts as kept, so that it is removed later.
                Err(_) if skips => self.progress.left = Some(workdir::KeptFiles::default()),
                Err(error) => return Err(error.to_string()),
            }
        }
        self.host.unlink_temp(&self.key.uid, self.key.attempt);
        let state_dir = self.host.dirs.state_dir(&self.key.uid, self.key.attempt);
        if self.progress.private.shm || self.progress.private.tmp {
            let released =
                workdir::remove_private_dirs(&self.host.helper, &self.host.trash, &state_dir).await;
            step(released.map_err(|error| error.to_string()))?;
        }
        let _ = remove_tree(&state_dir.join(launch::slurm::TRUNCATED));
        if launch::slurm::settings_of(&self.assignment).is_some() {
            let _ = std::fs::remove_file(state_dir.join(launch::slurm::CLAIMED_KILLS));
        }
        let tasks = state_dir.join("tasks");
        shim::remove_groups(&tasks);
        self.remove_steps();
        // It is made before the container, so there may be no task that has recorded it.
        if let Some(filter) = self.layout.as_ref().and_then(|it| self.gpu_bound(it)) {
            let _ = std::fs::remove_dir(filter.group);
        }
        let left = remove_tree(&tasks).map_err(|error| error.to_string())?;
        self.tell_left(&left);
        Ok(())
    }

    /// Logs foreign mounts in the attempt's directories, which are not removed.
    fn tell_left(&mut self, left: &[PathBuf]) {
        for mounted in left {
            let line = format!(
                "{} was not removed because it contains a mount that does not belong to the job; unmount it and remove the directory",
                mounted.display()
            );
            self.log.line(&line);
            warn!(job = self.assignment.job, "{line}");
        }
    }

    async fn release(&mut self, target: &Path, user: &Credentials) -> Result<(), String> {
        let host = Arc::clone(&self.host);
        let turn = host.cluster_mounts.turn(target).await;
        let result = if host.cluster_mounts.release(target, &self.key) {
            // A shared mount of an object store may still have files of the jobs before this one.
            let _ = uploads::finish(&host.mounted.daemon(target), uploads::Files::All, || {
                RETRY_MAX
            })
            .await;
            self.unmount(target, user).await
        } else {
            Ok(())
        };
        drop(turn);
        result
    }

    async fn unmount(&mut self, target: &Path, user: &Credentials) -> Result<(), String> {
        let started = Instant::now();
        let (helper, record) = (&self.host.helper, &self.host.mounted);
        let outcome = volumes::unmount(helper, record, target, Some(user)).await;
        let how = match outcome.map_err(|error| error.to_string())? {
            Unmounted::Absent => return Ok(()),
            Unmounted::Kept(other) => {
                self.tell_left(&[other]);
                return Ok(());
            }
            Unmounted::Clean => "",
            Unmounted::Lazy => " lazily, because it was busy or hung",
            Unmounted::Unanswered => " although its server is not responding",
        };
        self.log.line(&format!(
            "unmounted {}{how} in {} ms",
            target.display(),
            started.elapsed().as_millis()
        ));
        Ok(())
    }
}

fn is_in_scratch(directory: &Directory, job_root: &Path) -> bool {
    directory.path.starts_with(job_root) && directory.lasting.as_ref() == Some(&directory.path)
}

/// Directories in the working directory stay readable while it is kept, unless they were on a
/// volume.
fn keep_directories(directories: &mut Vec<Directory>, job_root: &Path, kept: bool) {
    let scratch = UserPath::from(job_root);
    if !kept {
        directories.retain(|directory| directory.path != scratch);
        for directory in directories
            .iter_mut()
            .filter(|d| is_in_scratch(d, job_root))
        {
            directory.lasting = None;
        }
    } else if !directories.iter().any(|d| d.path == scratch) {
        // It failed before its directories were known.
        directories.push(Directory {
            id: workdir::ID.to_owned(),
            path: job_root.into(),
            seen_as: None,
            lasting: Some(job_root.into()),
            mount: None,
        });
    }
}
