"""Edits one line of a project, and times its submission until the job's first instruction, against rsync and sbatch over ssh."""

import os
import time
from collections.abc import Callable
from typing import NamedTuple

from used_site import files
from used_site.site import INSIDE, Failure, Site, until

from . import slurm_site
from .link import Workstation
from .measure import USER, Report, middle, ratio

CHECKSUM = "find main.sh src -type f | LC_ALL=C sort | xargs cat | cksum"
# The pause keeps the checksum from competing with a client that has not exited yet.
JOB = """#!/bin/bash
started=$EPOCHREALTIME
version={version}
sleep 0.2
echo $started $version $({checksum}) >$1/$version.new
mv $1/$version.new $1/$version
"""


class Submission(NamedTuple):
    # Both count from the start of the client: until the job's first instruction, and until the client has exited.
    seconds: float
    submitted_seconds: float
    bytes_sent: int


def edit_and_submit(workstation: Workstation, command: str, phase: float) -> Submission:
    version = os.urandom(8).hex()
    (workstation.home / "project/main.sh").write_text(JOB.format(version=version, checksum=CHECKSUM))
    expected = workstation.run(USER, f"cd project; {CHECKSUM}; sync -f .").split()
    before = workstation.bytes_sent()
    # rsync misses an edit that keeps the size within the same second.
    time.sleep(1 - time.time() % 1 + phase)
    start, end = map(float, workstation.run(USER, f"cd project; s=$EPOCHREALTIME; {command} >&2; echo $s $EPOCHREALTIME").split())
    sign = workstation.directory / "storage" / version
    until(sign.exists, "the job has run the edited file")
    started, *seen = sign.read_text().split()
    if seen != [version, *expected]:
        raise Failure(f"the files of the job differ from the project after `{command}`")
    return Submission(float(started) - start, end - start, workstation.bytes_sent() - before)


def series(workstation: Workstation, command: str, wait: Callable[[], object], repeats: int) -> Submission:
    """Returns the medians, without a first submission that may send everything.

    Even at its fastest, Slurm starts batch jobs once a second. The submissions are spread evenly over that second.
    """
    results = []
    for number in range(repeats + 1):
        results.append(edit_and_submit(workstation, command, number % repeats / repeats))
        wait()
    seconds, submitted, sent = zip(*results[1:])
    return Submission(middle(seconds), middle(submitted), round(middle(sent)))


def through_slurm(workstation: Workstation, host: str, repeats: int) -> Submission:
    storage = workstation.directory / "storage"
    command = f"rsync -a ./ {host}:{storage}/project/; ssh {host} sbatch -G 1 -D {storage}/project {storage}/project/main.sh {storage}"
    return series(workstation, command, lambda: until(lambda: not workstation.run(USER, "ssh shared squeue -h"), "Slurm is idle"), repeats)


def compare(site: Site, workstation: Workstation, count: int, repeats: int) -> Report:
    def wait() -> None:
        site.run(USER, "trainyard job wait -e runs edit")

    files.sources(workstation.home / "project/src", count)
    files.write(workstation.home / "project/main.sh", b"")
    with slurm_site.running(site, workstation):
        peers = {"peer": through_slurm(workstation, "login", repeats), "best_peer": through_slurm(workstation, "shared", repeats)}
    job = f"bash main.sh {INSIDE}/storage"
    commands = {
        "command": f"trainyard run -d -n edit --new -g 1 --context . -- '{job}'",
        "python": workstation.python(f"client.run('{job}', name='edit', if_exists='new', gpus=1, context='.')"),
    }
    report: Report = {name: peer._asdict() for name, peer in peers.items()}
    for name, command in commands.items():
        own = series(workstation, command, wait, repeats)
        ratios = {"ratio": ratio(own.seconds, peers["peer"].seconds), "best_ratio": ratio(own.seconds, peers["best_peer"].seconds)}
        report[name] = own._asdict() | ratios
    return report
