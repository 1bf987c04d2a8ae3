"""The four columns: Trainyard and Slurm, each with its defaults or configured. Every setting of the comparison is in this file."""

import json
import subprocess
from dataclasses import dataclass
from pathlib import Path

from hosts import ADDRESSES, NODES, SITE, USERS, Host, append, shell, start, wait_until

IDLE_MINUTES = 30
RETRIES = 3
# How long a BMC takes to confirm that a host is off.
POWER_OFF_SECONDS = 10


@dataclass
class Trainyard:
    configured: bool
    grace_seconds: int
    stall_minutes: int

    def install(self) -> None:
        names = [f"--node {node}" for node in NODES] + [f"--client bench-{user}" for user in USERS]
        shell(f"trainyard-scheduler init --out {SITE}/own --member 1={ADDRESSES['head']}:7400 {' '.join(names)}")
        if self.configured:
            fence = ["/bin/sh", "-c", f"/sbin/ip link set $0 nomaster; sleep {POWER_OFF_SECONDS}"]
            append(SITE / "own/members/1/scheduler.toml", f"\n[power]\nfence_command = {json.dumps(fence)}\n")

    def start_scheduler(self) -> subprocess.Popen:
        return start("scheduler", "trainyard-scheduler", "run", "--config", f"{SITE}/own/members/1/scheduler.toml")

    def boot(self, node: str) -> Host:
        return Host(node, f"trainyard-agent run --config {SITE}/own/nodes/{node}/agent.toml --data-dir {SITE}/node/disk/agent")

    def call(self, words: str, user: str = "ann") -> str:
        return shell(f"TRAINYARD_WORKSPACE=lab trainyard --config {SITE}/own/clients/bench-{user}/config.toml {words}")

    def open_queue(self) -> None:
        wait_until("the nodes are ready", lambda: self.call("node list || true").count(" ready") == len(NODES))
        self.call("workspace create -n lab")
        self.call(f"cluster create -n gpu --target {len(NODES)}")
        if self.configured:
            self.call(f"cluster update -n gpu --stall-timeout {self.stall_minutes}m --idle-timeout {IDLE_MINUTES}m")

    def submit(self, name: str, user: str, command: str) -> None:
        options = f"--max-retries {RETRIES} --stop-grace-time {self.grace_seconds}s" if self.configured else ""
        self.call(f"run -d -n {name} -N 2 --each-node --time 8h --directory {SITE}/share {options} -- {command}", user)

    def outcome(self) -> tuple[list[str], list[str]]:
        """The jobs that have failed for good, and why attempts ended."""
        text = self.call("job list -e runs -o json")
        (SITE / "logs/jobs.json").write_text(text)
        jobs = {job["name"].rsplit("/", 1)[-1]: job for job in json.loads(text)}
        errors = [(name, attempt.get("errors")) for name, job in jobs.items() for attempt in job.get("attempts", [])]
        failed = [name for name, job in jobs.items() if job["executionState"] == "failed"]
        return failed, [f"{name}: {error[0]['code']}" for name, error in errors if error]


SLURM_REQUIRED = f"""\
ClusterName=bench
SlurmctldHost=head
SlurmUser=root
StateSaveLocation={SITE}/state
SlurmdSpoolDir={SITE}/node/disk/spool
SlurmdPidFile={SITE}/node/slurmd.pid
ProctrackType=proctrack/linuxproc
MinJobAge=86400
NodeName={",".join(NODES)}
PartitionName=gpu Nodes=ALL Default=YES
"""

SLURM_CONFIGURED = f"""\
HealthCheckProgram={SITE}/bin/health.bash
HealthCheckInterval=60
Epilog={SITE}/bin/health.bash
KillOnBadExit=1
RequeueExit=99
AuthInfo=cred_expire=30
SchedulerParameters=batch_sched_delay=0,sched_interval=5
"""


@dataclass
class Slurm:
    configured: bool
    grace_seconds: int
    watchdog_minutes: int
    silent_seconds: int

    def install(self) -> None:
        shell(f"mount --mkdir -t tmpfs -o mode=755 slurm /etc/slurm; mkdir {SITE}/state; mungekey -k /run/munge/key")
        settings = f"{SLURM_CONFIGURED}KillWait={self.grace_seconds}\nSlurmdTimeout={self.silent_seconds}\n" if self.configured else ""
        Path("/etc/slurm/slurm.conf").write_text(SLURM_REQUIRED + settings)
        Path("/etc/slurm/cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        start("munge", "munged", "-Ff", "--key-file=/run/munge/key", "--seed-file=/run/munge/seed")
        wait_until("munge listens", Path("/run/munge/munge.socket.2").exists)

    def start_scheduler(self) -> subprocess.Popen:
        return start("scheduler", "slurmctld", "-D")

    def boot(self, node: str) -> Host:
        return Host(node, "slurmd -D")

    def open_queue(self) -> None:
        wait_until("the nodes are idle", lambda: shell("sinfo -hN -o %T || true").split() == ["idle"] * len(NODES))

    def submit(self, name: str, user: str, command: str) -> None:
        log, script = f"{SITE}/share/{name}.out", f"srun {command}"
        if self.configured:
            watchdog = f"watchdog.bash {log} {self.watchdog_minutes} {IDLE_MINUTES}"
            blame = f'grep -m1 "^srun: error: .* Exited" {log} >>{SITE}/failures'
            script = f"{watchdog} & {script} || {{ {blame}; exit $((SLURM_RESTART_COUNT < {RETRIES} ? 99 : 1)); }}"
        script = f"export MASTER_ADDR=$SLURMD_NODENAME MASTER_PORT=$((20000 + SLURM_JOB_ID)); {script}"
        shell(f"sbatch -J {name} -N 2 --exclusive -t 8:00:00 -D {SITE}/share -o {log} --wrap '{script}'", user)

    def outcome(self) -> tuple[list[str], list[str]]:
        return shell("squeue -h -t FAILED,NODE_FAIL,TIMEOUT,CANCELLED -o %j").split(), []
