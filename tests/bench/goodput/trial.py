"""One trial of `trainyard-bench goodput`: one incident on a new site. Prints the jobs' journal as JSON, which the caller scores."""

import argparse
import json
import os
import random
import shutil
import signal
import socket
import sys
import time
from pathlib import Path

import hosts
from hosts import NODES, SITE, USERS, Disturbed
from systems import Slurm, Trainyard
from trainer import START_UP, STEP, SURVIVOR_SAVE

PATH = f"{SITE}/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# Seconds after the start of an incident at which an operator is assumed to step in.
HORIZON = 45 * 60
# An incident is over when one attempt has done this many steps after it.
STEADY_STEPS = 12
# Enough for a node that fails every job until the horizon.
JOBS = HORIZON // START_UP + 3
# The shortest and the longest duration, in minutes, of the incidents that end unaided.
MINUTES = {"storage_outage": (10, 20), "scheduler_outage": (10, 20), "silent_work": (32, 40), "silent_wait": (6, 20)}


def journal() -> list[tuple[float, str, str, str]]:
    lines = map(str.split, (SITE / "journal").read_text().splitlines())
    return [(float(at), attempt, event, value) for at, attempt, event, value in lines]


def is_steady(since: float) -> bool:
    attempts = [attempt for at, attempt, event, _ in journal() if at > since and event == "work"]
    return bool(attempts) and attempts.count(attempts[-1]) > STEADY_STEPS


class Trial:
    def __init__(self, args: argparse.Namespace) -> None:
        self.kind, self.lag = args.kind, 0.0
        draw = random.Random(f"{args.kind} {args.seed}")
        # Any five consecutive seeds cover the checkpoint interval evenly. The fault comes in the middle of a step.
        self.delay = STEP * (24 + args.seed % 5 * 12 + draw.randrange(12) + 0.5)
        self.duration = 60 * draw.randint(*MINUTES.get(args.kind, (0, 0)))
        self.rank = args.seed % 2
        self.users = draw.choices(list(USERS), k=JOBS)
        configured = not args.column.endswith("_default")
        own = args.column.startswith("own")
        grace = 10 + SURVIVOR_SAVE * args.survivors_save
        silence = 15 if args.survivors_save else 30
        self.flags = "--survivors-save" * args.survivors_save
        self.system = Trainyard(configured, grace, args.stall_minutes) if own else Slurm(configured, grace, args.watchdog_minutes, silence)
        if self.kind == "storage_outage":
            self.file_server = hosts.serve_share()
        if self.kind == "full_disk":
            # Other users' files, so that the job's own are a small part of the full disk.
            for node in NODES:
                hosts.shell(f"fallocate -l 64M {SITE}/{node}/disk/other")
        self.system.install()
        self.scheduler = self.system.start_scheduler()
        self.hosts = {node: self.system.boot(node) for node in NODES}
        self.system.open_queue()

    def sleep(self, seconds: float) -> None:
        """Also measures how late this machine wakes a process."""
        end = time.monotonic() + seconds
        while (now := time.monotonic()) < end:
            pause = min(2, end - now)
            time.sleep(pause)
            self.lag = max(self.lag, time.monotonic() - now - pause)

    def queue_trainers(self) -> None:
        for number, user in enumerate(self.users):
            self.system.submit(f"train-{number}", user, f"/usr/bin/python3 -S {SITE}/bin/trainer.py train-{number} {self.flags}")

    def strike(self, host: hosts.Host) -> None:
        """Starts the incident, and waits for its end if it has a duration."""
        if self.kind == "dead_host":
            host.cut_power()
        elif self.kind == "bad_node":
            (host.dir / "broken").touch()
        elif self.kind == "bad_gpu":
            hosts.append(host.dir / "driver", "lost 3\n")
        elif self.kind == "full_disk":
            host.fill_disk()
        elif self.kind == "storage_outage":
            self.file_server.send_signal(signal.SIGSTOP)
            self.sleep(self.duration)
            self.file_server.send_signal(signal.SIGCONT)
        elif self.kind == "scheduler_outage":
            self.scheduler.kill()
            self.sleep(self.duration)
            self.scheduler = self.system.start_scheduler()
        else:
            # The server for which the ranks wait in `silent_wait`.
            with socket.create_server(("", 9000)) as server:
                (SITE / "order").write_text(f"{self.kind} {self.duration} {self.rank}")
                self.sleep(self.duration + STEP / 2)
                server.settimeout(60)
                for _ in range(2 if self.kind == "silent_wait" else 0):
                    server.accept()[0].close()

    def run(self) -> dict[str, object]:
        if self.kind == "idle_holder":
            self.system.submit("holder", self.users[0], "sleep 8h")
            begin = struck = time.monotonic()
            self.queue_trainers()
        else:
            self.queue_trainers()
            hosts.wait_until("a job trains", lambda: len(journal()) > 1)
            (_, first, _, nodes), (begin, *_) = journal()[:2]
            self.sleep(begin + self.delay - time.monotonic())
            struck, (last_step, attempt, *_) = time.monotonic(), journal()[-1]
            if attempt != first or struck - last_step > 2 * STEP or struck - begin > self.delay + STEP:
                raise Disturbed("the first job did not run on time until the incident")
            host = self.hosts[nodes.split(",")[self.rank]]
            self.strike(host)
        while not (recovered := is_steady(struck + self.duration)) and time.monotonic() < struck + HORIZON:
            self.sleep(STEP)
            if self.kind == "full_disk":
                host.fill_disk()
        events = journal()
        working = {name for at, name, event, _ in events if at > struck + 3 * STEP and event == "work"}
        if self.kind not in (*MINUTES, "idle_holder") and first in working:
            raise Disturbed("the fault did not reach the job on time")
        failed, interruptions = self.system.outcome()
        return {
            "begin": begin,
            "struck": struck,
            "end": events[-1][0] if recovered else struck + HORIZON,
            "recovered": recovered,
            "journal": events,
            "innocent_failures": len(set(failed) - {"holder"}),
            "interruptions": interruptions,
            "lag_s": round(self.lag, 1),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in "kind", "column":
        parser.add_argument(name)
    for name in "seed", "speed", "stall_minutes", "watchdog_minutes":
        parser.add_argument(name, type=int)
    parser.add_argument("logs", type=Path)
    parser.add_argument("programs", type=Path, nargs="+")
    parser.add_argument("--survivors-save", action="store_true")
    args = parser.parse_args()
    tools = ["gcc", "ip"] + ["bindfs"] * (args.kind == "storage_outage") + ["slurmd", "munged"] * args.column.startswith("peer")
    if missing := [tool for tool in tools if not shutil.which(tool, path=PATH)]:
        sys.exit(f"cannot find {', '.join(missing)}; `trainyard-bench goodput --help` lists the packages to install")
    again = [sys.executable, "-B", *sys.argv]
    environment = {"PATH": PATH, "HOME": str(SITE)}
    # The program starts itself again twice: in its namespaces, and then with the fast clock.
    stage = os.environ.get("TRIAL_STAGE")
    if not stage:
        # A time namespace sets the uptime to about zero, so that clock.c cannot take a scaled uptime for a date.
        uptime = int(time.monotonic()) - 60
        namespaces = f"--net --uts --ipc --pid --mount-proc --time --monotonic=-{uptime} --boottime=-{uptime}"
        # Slurm closes every possible descriptor before it starts a program, and the fast clock magnifies that time.
        words = f"nice -n -15 prlimit --nofile=1024 setpriv --pdeathsig KILL unshare --kill-child {namespaces}".split()
        os.execvpe(words[0], words + again, environment | {"TRIAL_STAGE": "create"})
    if stage == "create":
        os.umask(0o022)
        hosts.create(args.programs, args.speed)
        os.execve(again[0], again, environment | {"TRIAL_STAGE": "run"})
    try:
        print(json.dumps(Trial(args).run()))
    except Disturbed as error:
        print(json.dumps({"disturbed": str(error)}))
    finally:
        shutil.copy(SITE / "journal", SITE / "logs")
        shutil.copytree(SITE / "logs", args.logs, dirs_exist_ok=True)


if __name__ == "__main__":
    main()
