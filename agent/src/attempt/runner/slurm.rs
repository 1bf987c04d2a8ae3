//! What the runner does for a Slurm job beyond its plan: host names, commands, the script's copy,
//! and the specifications of its tasks.

use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use trainyard_proto::v1::{Assignment, StopCause};
use trainyard_shared::job::heterogeneous::has_script;
use trainyard_shared::job::mask::Mask;
use trainyard_shared::job::secret_values::in_environment;

use super::Runner;
use super::signals;
use crate::attempt::interrupt::{Step, interruptible};
use crate::attempt::problem::{Problem, node_name};
use crate::attempt::steps::note_script;
use crate::launch::slurm::{self, Job, StepTask, components, hosts, settings_of};
use crate::layout::{Layout, last_segment};
use crate::os::file::replace;
use crate::os::{clock, network};
use crate::process::shim::TaskSpec;

/// Longest wait for the addresses of nodes that are known by a host name.
const RESOLVE_MAX: Duration = Duration::from_secs(10);
/// How long an output file may take for each of its last chunks. No other copy of them follows.
const LAST_OUTPUT_MS: u64 = 30_000;

impl Runner {
    /// Provides the Slurm commands and the job's `/etc/hosts`. A job can do much without either, so
    /// a failure is only logged.
    pub(super) async fn prepare_slurm(&mut self, layout: &Layout) -> Step<()> {
        if settings_of(&self.assignment).is_none() || self.progress.prepared {
            return Ok(());
        }
        let (tools, assignment) = (self.host.facts.tools.clone(), self.assignment.clone());
        let hosts = self.has_own_hosts().then(|| layout.hosts_path());
        let work = tokio::task::spawn_blocking(move || {
            let commands = tools.map_or(Ok(()), |tools| tools.install_slurm());
            let hosts = hosts.map_or(Ok(()), |path| {
                replace(&path, hosts_text(&assignment).as_bytes())?;
                std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644))
            });
            [("the Slurm commands", commands), ("/etc/hosts", hosts)]
        });
        let work = tokio::time::timeout(RESOLVE_MAX, work);
        let Ok(Ok(results)) = interruptible(&mut self.goal, work).await? else {
            self.log
                .line("the addresses of the job's nodes were not resolved in time");
            return Ok(());
        };
        for (what, result) in results {
            if let Err(error) = result {
                self.log
                    .line(&format!("cannot provide {what} to the job: {error}"));
            }
        }
        Ok(())
    }

    /// Whether tasks get a mount namespace with the job's own `/etc/hosts`.
    fn has_own_hosts(&self) -> bool {
        let private = self.progress.private;
        private.shm || private.tmp || self.facts.isolation.shares_mounts
    }

    pub(super) fn slurm_job<'a>(&'a self, layout: &'a Layout) -> Job<'a> {
        let times = self.start_and_deadline();
        let is_host_name = || hosts::short(&hostname()) == hosts::short(&layout.node);
        Job {
            assignment: &self.assignment,
            layout,
            facts: &self.facts,
            by_address: !self.has_own_hosts() && !is_host_name(),
            times,
        }
    }

    /// Adds to the script's specification what its plan lacks, and writes its copy. Does nothing
    /// for other tasks.
    pub(super) fn complete_slurm_spec(&self, layout: &Layout, spec: &mut TaskSpec) -> Step<()> {
        let settings = settings_of(&self.assignment).filter(|_| spec.name == slurm::SCRIPT);
        let Some(settings) = settings else {
            return Ok(());
        };
        if settings.script.is_empty() {
            let message = "the schedulers no longer have the job's script; submit the job again";
            return Err(Problem::launch(&self.assignment, message.to_owned()).into());
        }
        let written = layout
            .write_script(&settings.script)
            .and_then(|()| note_script(&layout.state_dir, &settings.script));
        written.map_err(|error| Problem::node(&self.assignment, "the job's script", &error))?;
        let (task, env) = self.slurm_job(layout).script(settings);
        (spec.slurm, spec.env) = (Some(Box::new(task)), env);
        spec.copy_deadline_ms = LAST_OUTPUT_MS;
        if spec.stderr.spool == spec.stdout.spool {
            spec.stderr.share = None;
        }
        let applied = self.apply_job_container(spec);
        applied.map_err(|why| Problem::launch(&self.assignment, why).into())
    }

    /// What the shim of a step's task gets.
    pub(super) fn step_spec(&mut self, layout: &Layout, step: &StepTask<'_>) -> TaskSpec {
        self.forward_signals();
        let (plan, task) = self.slurm_job(layout).step(step);
        if task.files.stderr.is_some() {
            // Without it the task fails with a message.
            let _ = std::fs::create_dir(layout.state_dir.join(slurm::TRUNCATED));
        }
        let mut spec = plan.spec(layout, &self.host.confinement, &self.spec_options(layout));
        self.name_devices(&mut spec.env);
        if task.files.logs.iter().any(Option::is_some) {
            let own = Mask::from_iter(in_environment(&task.environment));
            spec.masked = self.mask().log_values().chain(own.log_values()).collect();
        }
        let constraints = self.assignment.spec.iter().flat_map(|it| &it.constraints);
        let mut stop_signals = constraints.map(|it| &it.stop_signal);
        TaskSpec {
            slurm: Some(Box::new(task)),
            binding: self.progress.binding.clone(),
            detaches: false,
            stop_signal: stop_signals.find_map(|it| trainyard_shared::text::signals::number(it)),
            warning: signals::warning(&self.goal.borrow().assignment, self.limit_start_ns()),
            signal_file: Some(self.signal_path()),
            copy_deadline_ms: LAST_OUTPUT_MS,
            ..spec
        }
    }

    /// Whether the script has exited or the allocation was finished, so that the remaining steps
    /// get no grace period.
    pub(super) fn is_slurm_job_finished(&self) -> bool {
        self.goal.borrow().assignment.stop_cause() == StopCause::Finished
    }

    /// Tells the script's shim what to write to the error file when it is stopped.
    pub(super) fn note_stop_cause(&mut self) {
        let has_script = settings_of(&self.assignment).is_some_and(has_script);
        if !has_script || self.assignment.node_index != 0 {
            return;
        }
        let cause = match self.goal.borrow().assignment.stop_cause() {
            StopCause::Finished => return,
            StopCause::Unspecified => "",
            StopCause::TimeLimit => " DUE TO TIME LIMIT",
            StopCause::Requeue => " DUE TO JOB REQUEUE",
            StopCause::Preemption => " DUE TO PREEMPTION",
            StopCause::NodeLost => " DUE TO NODE FAILURE",
        };
        let (job, node) = (self.assignment.number, node_name(&self.assignment));
        let (node, time) = (last_segment(&node), clock::rfc3339(&clock::wall()));
        self.signals.stop_notice =
            format!("trainyard: error: *** JOB {job} ON {node} CANCELLED AT {time}{cause} ***\n");
        // The job stops with or without the notice.
        let _ = self.signals.write(&self.signal_path());
    }
}

fn hostname() -> String {
    let name = nix::unistd::gethostname().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

/// May wait for the resolver.
fn hosts_text(assignment: &Assignment) -> String {
    let mut own = None;
    let mut nodes = Vec::new();
    for (index, node) in (0..).zip(&assignment.nodes) {
        let Ok(mut address) = resolve(&node.address) else {
            continue;
        };
        if index == assignment.node_index {
            if address.is_loopback() && node.address.parse::<IpAddr>().is_err() {
                // The host maps its own name to a loopback address.
                let agents = assignment.endpoints.iter();
                let agents = agents.map(|it| &it.agent_address);
                let others = components(assignment).map(|(_, other)| &other.agent_address);
                let agents: Vec<String> = agents.chain(others).cloned().collect();
                address = network::address_towards(&agents).unwrap_or(address);
            }
            own = Some(address);
        }
        nodes.push((last_segment(&node.node).to_owned(), address));
    }
    for (peer, component) in components(assignment) {
        for (node, address) in component.nodes.iter().zip(&peer.hosts) {
            let name = last_segment(node);
            if nodes.iter().all(|(known, _)| known != name) {
                nodes.extend(resolve(address).map(|address| (name.to_owned(), address)));
            }
        }
    }
    let host_file = std::fs::read("/etc/hosts").unwrap_or_default();
    hosts::with_nodes(
        &String::from_utf8_lossy(&host_file),
        &nodes,
        &hostname(),
        own,
    )
}

fn resolve(address: &str) -> io::Result<IpAddr> {
    let found = (address, 0).to_socket_addrs()?.map(|socket| socket.ip());
    let best = found.min_by_key(|ip| (ip.is_loopback(), ip.is_ipv6()));
    best.ok_or_else(|| io::ErrorKind::NotFound.into())
}
