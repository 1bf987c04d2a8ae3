//! Slurm's side of the goodput benchmark, with its own remedies: requeueing, a health check, and scaled timeouts.

use std::os::unix::process::CommandExt;
use std::time::Duration;

use super::hosts::{self, Hosts, node_name};
use super::workload::{Job, Kind, NODES, Workload};
use crate::daemon::wait_until;
use crate::error::Result;
use crate::place::free_addresses;
use crate::rig::RigArgs;
use crate::slurm::{Slurm, find_program, port_of};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running Slurm with its hosts.
pub(super) struct Peer {
    pub(super) hosts: Hosts,
    slurm: Slurm,
}

impl Peer {
    /// Call it from the main thread.
    pub(super) async fn start(rig_args: &RigArgs, workload: &Workload) -> Result<Self> {
        let mut hosts = Hosts::new(rig_args.run_dir()?)?;
        let slurm =
            Slurm::start_controller(rig_args.run_dir()?, &settings(&hosts, workload)?).await?;
        // Like NHC, it drains a node that fails the check and resumes one that passes.
        let (root, file) = (hosts.root().display(), slurm.settings().display());
        let health = format!(
            "#!/bin/sh\nexport PATH=/usr/bin:/bin SLURM_CONF={file}\nnode=$SLURMD_NODENAME\n\
             if ! {root}/check; then scontrol update nodename=$node state=drain reason=check\n\
             elif sinfo -h -n $node -o %T | grep -q drain; then scontrol update nodename=$node state=resume; fi\n"
        );
        hosts::write(&hosts.root().join("health"), &health, 0o755)?;
        for node in 0..NODES {
            hosts.boot(vec![
                find_program("slurmd")?.into(),
                "-Df".into(),
                slurm.settings().into(),
                "-N".into(),
                node_name(node).into(),
            ])?;
        }
        let are_idle = async || {
            let states = slurm.ask("sinfo", &["-hN", "-o", "%T"])?;
            Ok(states.lines().filter(|it| *it == "idle").count() == NODES)
        };
        wait_until(
            "Slurm's nodes are idle",
            START_TIMEOUT,
            hosts.daemons(),
            are_idle,
        )
        .await?;
        Ok(Self { hosts, slurm })
    }

    /// Slurm counts time limits in whole minutes, so `timeout` enforces the scaled one. A trainer is then requeued.
    pub(super) fn submit(&self, workload: &Workload, job: &Job) -> Result<()> {
        let (limit, line) = (
            workload.seconds(job.limit()),
            self.hosts.command_line(workload, job),
        );
        let (requeue, end) = match job.kind {
            Kind::Idle => ("--no-requeue", "; true"),
            _ => ("--requeue", ""),
        };
        let script = format!("timeout {limit} {line}{end}");
        let output = format!("{}/work/{}.out", self.hosts.root().display(), job.name);
        let options = [
            "--exclusive",
            requeue,
            "-J",
            &job.name,
            "-o",
            &output,
            "--wrap",
            &script,
        ];
        // The system accounts daemon, bin and sys stand for the users.
        let account = job.user as u32 + 1;
        hosts::run(
            self.slurm
                .command("sbatch", &options)
                .uid(account)
                .gid(account),
        )
    }

    /// Trainers that have failed for good.
    pub(super) fn innocent_failures(&self) -> Result<usize> {
        let failed = ["-h", "-t", "FAILED,NODE_FAIL,TIMEOUT,CANCELLED", "-o", "%j"];
        let names = self.slurm.ask("squeue", &failed)?;
        Ok(names.lines().filter(|it| it.starts_with("train")).count())
    }
}

fn settings(hosts: &Hosts, workload: &Workload) -> Result<String> {
    let root = hosts.root().display();
    // slurmctld checks at its start that the program exists.
    hosts::write(&hosts.root().join("health"), "#!/bin/sh\n", 0o755)?;
    let mut text = format!(
        "SlurmdSpoolDir={root}/%n/disk/spool\n\
         SlurmdPidFile={root}/%n/slurmd.pid\n\
         SlurmdTimeout={}\n\
         HealthCheckProgram={root}/health\n\
         HealthCheckInterval={}\n\
         HealthCheckNodeState=ANY\n\
         ReturnToService=2\n\
         JobRequeue=1\n\
         RequeueExit=1-255\n\
         KillWait=1\n\
         MinJobAge=100000\n",
        workload.node_timeout_s(),
        workload.health_interval_s(),
    );
    for (node, address) in free_addresses(NODES)?.iter().enumerate() {
        let (name, port) = (node_name(node), port_of(address));
        text += &format!("NodeName={name} NodeAddr=127.0.0.1 Port={port} CPUs=1 State=UNKNOWN\n");
    }
    Ok(text)
}
