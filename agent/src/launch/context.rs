//! The input of every launcher, and the planning steps that several toolkits share.

use trainyard_proto::v1::Assignment;

use super::error::LaunchError;
use super::mpi::Ranks;
use super::preflight::Preflight;
use super::shell;
use super::task_plan::{Purpose, TaskPlan};
use crate::isolation::paths::UserPath;
use crate::layout::environment::{Environment, expand, for_shell};
use crate::layout::{Layout, NodeFacts};
use crate::os::network::host_port;

/// The input of every launcher.
pub(super) struct Context<'a> {
    pub(super) assignment: &'a Assignment,
    pub(super) layout: &'a Layout,
    pub(super) facts: &'a NodeFacts,
}

impl Context<'_> {
    /// Host and port where the tasks meet.
    pub(super) fn rendezvous(&self) -> Result<(String, u16), LaunchError> {
        let port = match self.assignment.rendezvous_port {
            0 => self.facts.rendezvous_port,
            port => u16::try_from(port).unwrap_or(0),
        };
        let master = self
            .assignment
            .nodes
            .first()
            .map(|node| node.address.clone())
            .unwrap_or_default();
        if port == 0 || master.is_empty() {
            return Err(LaunchError::new(
                "rendezvousPort",
                "the tasks need a rendezvous port on the first node, but the assignment has none",
            ));
        }
        Ok((master, port))
    }

    /// Address of a node, and the first port that was free there.
    pub(super) fn port_of(&self, index: usize) -> Result<(String, u16), LaunchError> {
        if self.assignment.nodes.len() == 1 {
            return self.rendezvous();
        }
        let address = self
            .assignment
            .nodes
            .get(index)
            .map(|node| node.address.clone());
        let port = self
            .assignment
            .endpoints
            .get(index)
            .and_then(|endpoint| u16::try_from(endpoint.port).ok());
        match (address, port) {
            (Some(address), Some(port)) if port > 0 => Ok((address, port)),
            _ => Err(LaunchError::new(
                "endpoints",
                "the tasks need ports on every node, but the assignment has none",
            )),
        }
    }

    /// Variables of the successor of Batch AI that name the meeting point.
    pub(super) fn master_variable(&self) -> Option<(&'static str, String)> {
        let (master, port) = self.rendezvous().ok()?;
        Some(("AZ_BATCH_MASTER_NODE", host_port(&master, port)))
    }

    /// Address of this node.
    pub(super) fn address(&self) -> String {
        let own = self.assignment.nodes.get(self.layout.node_index);
        own.map(|node| node.address.clone()).unwrap_or_default()
    }

    pub(super) fn gpus(&self) -> &[u32] {
        &self.layout.gpus
    }

    /// A task with the common parts filled in; `suffix` makes the file names.
    pub(super) fn task(
        &self,
        name: String,
        command: String,
        suffix: &str,
        env: Environment,
    ) -> TaskPlan {
        TaskPlan {
            name,
            argv: shell::bash(command),
            env,
            cwd: self.layout.work_dir.clone(),
            purpose: Purpose::Work,
            stdout: format!("stdout{suffix}.txt"),
            stderr: format!("stderr{suffix}.txt"),
            input: false,
        }
    }

    /// A Python script in every rank of `mpirun`: names are expanded on each rank's own node.
    pub(super) fn python_ranks(
        &self,
        key: &str,
        script: &str,
        interpreter: &str,
        arguments: &str,
        count: u32,
    ) -> Result<Ranks, LaunchError> {
        let env = self.layout.task_environment(&[]);
        let python = self.python(key, script, interpreter, &env)?;
        let interpreter = match interpreter.trim() {
            "" => python.interpreter.as_str(),
            written => written,
        };
        let words = [interpreter, script].map(for_shell).join(" ");
        Ok(Ranks {
            count,
            command: format!("{words} {}", shell::arguments(arguments))
                .trim_end()
                .to_owned(),
            preflight: python.preflight(&env, self.layout),
        })
    }

    /// Runs a toolkit's own program in every rank, with a file as its first argument.
    pub(super) fn program_ranks(
        &self,
        field: &str,
        program: &str,
        option: &str,
        file: &str,
        arguments: &str,
        count: u32,
    ) -> Result<Ranks, LaunchError> {
        let env = self.layout.task_environment(&[]);
        let path = expand(file, &env);
        if path.trim().is_empty() {
            let message = format!("`{file}` is empty after variable expansion; specify the file");
            return Err(LaunchError::new(field, message));
        }
        let command = format!(
            "{program} {option}{} {}",
            for_shell(file),
            shell::arguments(arguments)
        );
        Ok(Ranks {
            count,
            command: command.trim_end().to_owned(),
            preflight: Preflight {
                files: vec![(field.to_owned(), UserPath::from(path))],
                programs: vec![(field.to_owned(), program.to_owned())],
                shm_bytes: None,
                path: env.get("PATH").cloned().unwrap_or_default(),
                cwd: self.layout.work_dir.clone(),
                directory: None,
            },
        })
    }

    /// Interpreter and script of a Python toolkit, expanded for a task.
    pub(super) fn python<'s>(
        &self,
        key: &'s str,
        script: &str,
        interpreter: &str,
        env: &Environment,
    ) -> Result<Python<'s>, LaunchError> {
        let field = format!("{key}.pythonScriptFilePath");
        let expanded = expand(script, env);
        if expanded.trim().is_empty() {
            return Err(LaunchError::new(
                &field,
                format!("`{script}` is empty after variable expansion; specify the script"),
            ));
        }
        let chosen = expand(interpreter, env);
        let interpreter = if chosen.trim().is_empty() {
            self.facts.default_python.clone()
        } else {
            chosen
        };
        Ok(Python {
            key,
            script: expanded,
            interpreter,
        })
    }
}

/// Interpreter and script.
pub(super) struct Python<'a> {
    key: &'a str,
    pub(super) script: String,
    pub(super) interpreter: String,
}

impl Python<'_> {
    pub(super) fn preflight(&self, env: &Environment, layout: &Layout) -> Preflight {
        Preflight {
            files: vec![(
                format!("{}.pythonScriptFilePath", self.key),
                UserPath::from(&self.script),
            )],
            programs: vec![(
                format!("{}.pythonInterpreterPath", self.key),
                self.interpreter.clone(),
            )],
            shm_bytes: None,
            path: env.get("PATH").cloned().unwrap_or_default(),
            cwd: layout.work_dir.clone(),
            directory: None,
        }
    }
}
