"""The `trainyard dev` of a run, and what the checks do with it: start jobs and other processes, wait, and note what they find."""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from subprocess import DEVNULL
from typing import Any, TypeVar

from . import nvml, threads

Json = dict[str, Any]
T = TypeVar("T")

NODE = "node-1"
# They describe the host's set-up, and do not affect its jobs here.
HARMLESS_CONDITIONS = {"GpuPersistenceOff", "ContainersLackGpus"}


class Failure(Exception):
    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.waits: list[str] = []


def until(what: str, find: Callable[[], T | None], pause_s: float = 0.2) -> T:
    """The check's deadline ends the wait."""
    try:
        while not (found := find()):
            time.sleep(pause_s)
        return found
    except Failure as failure:
        failure.waits.append(f"it was waiting until {what}")
        raise


def numbers(word: str, text: str) -> list[float]:
    """The number after this word in each line that starts with it."""
    return [float(number) for number in re.findall(rf"^{word} ([\d.]+)", text, re.MULTILINE)]


class Site:
    def __init__(self, work: Path, out: Path, programs: Path, python: str, driver: Path | None, is_rehearsal: bool) -> None:
        self.work, self.out, self.programs, self.python, self.is_rehearsal = work, out, programs, python, is_rehearsal
        self.data, self.context = work / "site", work / "jobs"
        self.nvml_path = str((driver or Path()) / "libnvidia-ml.so.1")
        # The caller's variables could name a real site, or select another GPU.
        self.variables = {name: value for name, value in os.environ.items() if not name.startswith(("TRAINYARD_", "CUDA_VISIBLE"))}
        self.variables.update(TRAINYARD_CONFIG=f"{self.data}/clients/admin/config.toml", CUDA_DEVICE_ORDER="PCI_BUS_ID")
        if driver:
            self.variables["LD_LIBRARY_PATH"] = ":".join(filter(None, [str(driver), os.environ.get("LD_LIBRARY_PATH")]))
        if is_rehearsal:
            self.variables["GPU_HOST_REHEARSAL"] = "1"
        self.daemons: list[subprocess.Popen[bytes]] = []
        self.versions: Json = {}
        self.introduction = ""
        self.begin("start")

    def begin(self, check: str) -> None:
        self.directory = self.out / check
        self.directory.mkdir(exist_ok=True)
        self.jobs: list[Job] = []
        self.processes: list[subprocess.Popen[bytes]] = []
        self.wrong: list[str] = []
        self.lacks: list[str] = []
        self.figures: Json = {}

    def expect(self, is_right: object, otherwise: str) -> None:
        """Fails the check, but lets it continue."""
        if not is_right:
            self.wrong.append(otherwise)

    def save(self, name: str, value: object) -> None:
        (self.directory / name).write_text(value if isinstance(value, str) else json.dumps(value, indent=1))

    def start(self) -> None:
        shutil.copytree(Path(__file__).parent / "jobs", self.context, ignore=shutil.ignore_patterns("__pycache__"))
        for path in [self.context, *self.context.iterdir()]:
            path.chmod(0o755)
        try:
            answers = self.record("empty")
        except OSError as error:
            raise Failure(f"NVIDIA's driver does not respond ({error}); if the host has one, name its directory with --driver") from None
        if answers["GetComputeRunningProcesses_v3"]["value"]:
            raise Failure("a process is using the first GPU; run this when the GPU is free")
        with socket.create_server(("127.0.0.1", 0)) as unused:
            port = unused.getsockname()[1]
        log = self.work / "dev.log"
        dev = self.start_daemon(log, "trainyard", "dev", "--schedulers=1", "--no-http", f"--port={port - 1}", f"--data={self.data}")
        until("`trainyard dev` is ready", lambda: dev.poll() is not None or "\nready\n" in log.read_text())
        self.introduction = log.read_text()
        if dev.poll() is not None:
            raise Failure(f"`trainyard dev` does not start: {self.introduction}")
        # The first job creates the workspace and the cluster, and brings PyTorch into the page cache.
        code = f"import torch; assert torch.cuda.is_available() != {self.is_rehearsal}, 'wrong build'; print(torch.__version__)"
        first = self.command("run", "--gpus=1", "--no-venv", "--", self.python, "-c", code)
        if first.returncode != 0:
            wanted = "the CPU" if self.is_rehearsal else "CUDA"
            raise Failure(f"a job cannot use PyTorch for {wanted} with {self.python}; name another with --python:\n{first.stderr}")
        self.versions = {
            "gpu": answers["GetName"]["value"],
            "driver": answers["SystemGetDriverVersion"]["value"],
            "pytorch": first.stdout.strip(),
            "trainyard": self.output("--version").split(maxsplit=1)[1].strip(),
        }
        # Jobs must compete for one GPU.
        for gpu in self.node()["inventory"]["gpus"]:
            if gpu["uuid"] != answers["GetUUID"]["value"]:
                self.output("node", "drain", "-n", NODE, "--gpu", gpu["uuid"], "--reason", "tests/gpu-host uses one GPU")

    def start_daemon(self, log: Path, program: str, *words: str) -> subprocess.Popen[bytes]:
        self.daemons.append(self.start_process(log, [str(self.programs / program), *words], self.variables))
        return self.daemons[-1]

    def start_process(self, log: Path, words: list[str], variables: dict[str, str]) -> subprocess.Popen[bytes]:
        """In its own session, so that Ctrl-C reaches only this script, which then stops everything in order."""
        with log.open("ab") as file:
            return subprocess.Popen(words, cwd=self.context, env=variables, stdin=DEVNULL, stdout=file, stderr=file, start_new_session=True)

    def agent_pid(self) -> int:
        return self.daemons[-1].pid if len(self.daemons) > 1 else int((self.data / f"pids/agent-{NODE}.pid").read_text())

    def restart_agent(self) -> None:
        pid = self.agent_pid()
        words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")[1:-1]
        # A pidfd is readable only when the last thread has exited, and so has released the lock on the data directory.
        with open(os.pidfd_open(pid), "rb") as process:
            os.kill(pid, signal.SIGKILL)
            until("the agent has exited", lambda: select.select([process], [], [], 0)[0])
        self.start_daemon(self.data / f"logs/agent-{NODE}.log", "trainyard-agent", *words)

    def stop(self) -> None:
        for daemon in reversed(self.daemons):
            daemon.terminate()
            try:
                daemon.wait(40)
            except subprocess.TimeoutExpired:
                daemon.kill()

    def save_logs(self) -> None:
        if (self.data / "logs").is_dir():
            shutil.copytree(self.data / "logs", self.out / "logs", dirs_exist_ok=True)

    def clean_up(self) -> None:
        """Frees the GPU for the next check, and keeps the records and logs of this one's jobs."""
        for process in self.processes:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        for job in self.jobs:
            if not job.has_ended():
                self.save(f"{job.name}.txt", self.output("job", "show", job.name) + self.output("job", "explain", job.name))
                self.output("job", "cancel", job.name, "--no-wait")
        for job in self.jobs:
            self.save(f"{job.name}.json", job.wait())
            self.command("job", "file", "get", "-n", job.name, "--to", str(self.directory / job.name))

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        command = [str(self.programs / "trainyard"), *words]
        return subprocess.run(command, cwd=self.context, env=self.variables, stdin=DEVNULL, capture_output=True, text=True, check=False)

    def output(self, *words: str) -> str:
        done = self.command(*words)
        if done.returncode != 0:
            raise Failure(f"`trainyard {' '.join(words)}` exits with {done.returncode}: {done.stderr.strip()}")
        return done.stdout

    def node(self) -> Json:
        return dict(json.loads(self.output("node", "show", "-n", NODE, "-o", "json")))

    def conditions(self) -> dict[str, str]:
        found = self.node().get("conditions", [])
        return {condition["name"]: condition["message"] for condition in found if condition["name"] not in HARMLESS_CONDITIONS}

    def expect_healthy_node(self) -> None:
        state, conditions = self.node()["state"], self.conditions()
        self.expect(state == "ready" and not conditions, f"the node is {state}, with the conditions {conditions}")

    def submit(self, name: str, command: str, *flags: str) -> Job:
        """Runs a shell command with one GPU in a copy of the directory `jobs`. $PYTHON is the interpreter."""
        rehearsal = ["--env=GPU_HOST_REHEARSAL"] if self.is_rehearsal else []
        common = ["--detach", "--gpus=1", "--no-venv", f"--context={self.context}", f"--env=PYTHON={self.python}", *rehearsal]
        self.output("run", f"--name={name}", *common, *flags, "--", command)
        self.jobs.append(Job(self, name))
        return self.jobs[-1]

    def spawn(self, log: str, *words: str, **variables: str) -> subprocess.Popen[bytes]:
        """Starts a script of the directory `jobs` without Trainyard."""
        self.processes.append(self.start_process(self.directory / log, [self.python, "-B", *words], {**self.variables, **variables}))
        return self.processes[-1]

    def card(self) -> contextlib.AbstractContextManager[nvml.Card]:
        return nvml.card(self.nvml_path)

    def record(self, moment: str) -> nvml.Answers:
        with self.card() as card:
            answers = card.answers()
        self.save(f"nvml-{moment}.json", answers)
        return answers


class Job:
    def __init__(self, site: Site, name: str) -> None:
        self.site, self.name = site, name

    def show(self) -> Json:
        return dict(json.loads(self.site.output("job", "show", self.name, "-o", "json")))

    def state(self) -> str:
        return str(self.show()["executionState"])

    def has_ended(self) -> bool:
        return self.state() in ("succeeded", "failed")

    def wait(self) -> Json:
        until(f"the job {self.name} has ended", self.has_ended, 0.3)
        return self.show()

    def errors(self) -> str:
        return " ".join(f"{error['code']}: {error['message']}" for error in self.show().get("executionInfo", {}).get("errors", []))

    def succeed(self) -> Json:
        job = self.wait()
        if job["executionState"] != "succeeded":
            raise Failure(f"the job {self.name} failed: {self.errors()}")
        return job

    def stdout(self, *flags: str) -> str:
        return self.site.command("job", "logs", self.name, *flags).stdout

    def wait_for(self, text: str) -> str:
        """Its output, once that contains the text."""

        def find() -> str | None:
            has_ended, printed = self.has_ended(), self.stdout()
            if has_ended and text not in printed:
                raise Failure(f"the job {self.name} ended early: {self.errors()}")
            return printed if text in printed else None

        return until(f"the job {self.name} prints `{text}`", find)

    def results(self) -> Path:
        """Downloads its output directory."""
        to = self.site.work / f"results-{self.name}"
        self.site.output("job", "file", "get", "-n", self.name, "-d", "output", "--to", str(to))
        return to

    def record_threads(self) -> None:
        pids = map(int, numbers("pid", self.stdout()))
        self.site.save(f"threads-{self.name}.json", {pid: threads.describe(pid) for pid in pids})
