//! Runs `job exec` commands in a running attempt. Each command is an additional process of the job
//! with its own shim.
//!
//! Such a command never affects the job's result and never delays its end: it gets a short grace
//! period and is then killed. What it detaches runs until then. The log records the user and the
//! result, but not the arguments, which may be secret.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{ExecRecord, Runner};
use crate::attempt::ending::{End, Origin};
use crate::attempt::exec::command::{ExecCommand, GRACE_MS, RunningCommand};
use crate::launch::{self, Purpose, SpecOptions, TaskPlan};
use crate::layout::Layout;
use crate::os::removal::remove_tree;

/// Most concurrent `job exec` commands of one attempt on one node.
const ENTRIES_MAX: usize = 32;

impl Runner {
    /// Starts a `job exec` command.
    pub(super) async fn enter(&mut self, entry: ExecCommand) -> Result<RunningCommand, String> {
        if self.tasks.count(Purpose::Exec) >= ENTRIES_MAX {
            return Err(format!(
                "{ENTRIES_MAX} commands are already running in this job; stop one of them first"
            ));
        }
        let Some((layout, tasks)) = self.seen_from_inside() else {
            return Err("the job is stopping".to_owned());
        };
        let ExecCommand {
            name,
            user,
            command,
            rank,
            streams,
        } = entry;
        let file = rank.map(|rank| format!("stdout-{rank}.txt"));
        let of_rank = tasks
            .iter()
            .find(|plan| Some(&plan.stdout) == file.as_ref());
        let task = of_rank.or(tasks.first());
        let program = launch::program_of(&command);
        let plan = launch::visit(&layout, name.clone(), command, task);
        let options = SpecOptions {
            stop_grace_ms: GRACE_MS,
            ..self.spec_options(&layout)
        };
        let mut spec = plan.spec(&layout, &self.host.confinement, &options);
        self.name_devices(&mut spec.env);
        spec.binding.clone_from(&self.progress.binding);
        self.apply_job_container(&mut spec)?;
        streams.lead(&mut spec);
        spec.lingers = true;
        let spawned = self.tasks.monitor.spawn(Origin::Exec, &spec, Vec::new());
        let task = spawned.await.map_err(|ended| {
            let _ = remove_tree(&spec.dir);
            ended.message().to_owned()
        })?;
        let control = task.control().ok_or("the command has exited")?.for_exec();
        self.log
            .line(&format!("{user} runs {program} in the job ({name})"));
        let (sender, ended) = oneshot::channel();
        let entered = RunningCommand {
            control,
            pids: task.pids(),
            dir: spec.dir,
            ended,
        };
        self.tasks.add(Purpose::Exec, task);
        self.visits.insert(
            name,
            ExecRecord {
                user,
                ended: sender,
            },
        );
        Ok(entered)
    }

    /// The layout for a new process of the job. `None`: the attempt is at its end.
    ///
    /// The record on disk has neither secrets nor ports, so a restarted agent uses the latest
    /// assignment.
    pub(super) fn layout_with_secrets(&self) -> Option<Arc<Layout>> {
        let layout = self.layout.clone()?;
        if !self.resumed {
            return Some(layout);
        }
        let told = Arc::clone(&self.goal.borrow().assignment);
        Some(Layout::new(&self.host.dirs, &told, &self.facts).map_or(layout, Arc::new))
    }

    /// The job as its processes know it, and the tasks of this node.
    fn seen_from_inside(&self) -> Option<(Arc<Layout>, Vec<TaskPlan>)> {
        let layout = self.layout_with_secrets()?;
        let mut told = Arc::clone(&self.assignment);
        if self.resumed {
            told = Arc::clone(&self.goal.borrow().assignment);
        }
        let facts = self.launch_facts();
        let plan = launch::plan(&told, &layout, &facts)
            .or_else(|_| launch::plan(&self.assignment, &layout, &facts));
        let tasks = plan.map(|plan| plan.tasks).unwrap_or_default();
        Some((layout, tasks))
    }

    /// Tells the user of a command how it ended, unless the agent has restarted since.
    pub(super) fn visit_ended(&mut self, name: &str, end: End) {
        let Some(ExecRecord { user, ended }) = self.visits.remove(name) else {
            return;
        };
        let how = match &end {
            Ok(record) => format!("exited with status {}", record.exit_code),
            Err(lost) => lost.to_string(),
        };
        self.log.line(&format!("{name} of {user}: {how}"));
        if self.tasks.with_background().all(|task| task != name) {
            self.remove_visit(name);
        }
        // The client may have disconnected.
        let _ = ended.send(end);
    }

    /// Removes the directory of a command of which nothing is left. Scripts may run thousands.
    pub(super) fn remove_visit(&self, name: &str) {
        let state = self.host.dirs.state_dir(&self.key.uid, self.key.attempt);
        let _ = remove_tree(&state.join("tasks").join(name));
    }
}
