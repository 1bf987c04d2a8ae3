"""Times how long GPUs are idle between a job that has filled its $TMPDIR and the next job, against a job without files."""

import os
import shutil
import time
from collections.abc import Callable
from typing import NamedTuple

from used_site import files
from used_site.site import Failure, Site, until

from .link import Workstation
from .measure import USER, Report, middle

# Both jobs need all GPUs of the same node.
FLAGS, ARGUMENTS = "-g 4 --exclude node-2", "gpus=4, exclude='node-2'"
FIRST = """
set -e
signs=$PWD
mkdir $TMPDIR/data; cd $TMPDIR/data
for ((left = $1; left > 0; left -= 1000)); do mkdir $left; (cd $left; seq $((left < 1000 ? left : 1000)) | xargs touch); done
sync -f .
echo $(pwd -P) $(find . -type f | wc -l) >$signs/new; mv $signs/new $signs/filled
until [ -e $signs/go ]; do sleep 0.05; done
echo $EPOCHREALTIME $TRAINYARD_NODE >$signs/end
"""
SIGNS = "/srv/storage/signs"
SECOND = f"echo $EPOCHREALTIME $TRAINYARD_NODE >{SIGNS}/new; mv {SIGNS}/new {SIGNS}/begin"
PATIENCE_SECONDS = 900


class HandOver(NamedTuple):
    # Both count from the last instruction of the first job.
    seconds: float
    deleted_seconds: float


def hand_over(site: Site, submit: Callable[[str, str], object], count: int) -> HandOver:
    signs = site.directory / "storage/signs"
    files.make_directory(signs)
    files.write(signs / "first.sh", FIRST.encode())
    submit("first", f"cd {SIGNS}; exec bash first.sh {count}")
    until((signs / "filled").exists, "the first job has written its files", PATIENCE_SECONDS)
    path, written = (signs / "filled").read_text().split()
    submit("second", SECOND)
    # The agent may rename the directory before deleting it.
    directory = os.open(f"/proc/{site.init}/root{path}", os.O_PATH)
    try:
        (signs / "go").touch()
        until(lambda: os.fstat(directory).st_nlink == 0, "the temporary files are deleted", PATIENCE_SECONDS)
        deleted = time.time()
    finally:
        os.close(directory)
    until((signs / "begin").exists, "the second job has started")
    site.run(USER, "trainyard job wait -e runs first; trainyard job wait -e runs second")
    (end, node), (begin, next_node) = ((signs / name).read_text().split() for name in ("end", "begin"))
    if int(written) != count or node != next_node or float(begin) < float(end):
        raise Failure(f"the first job wrote {written} of {count} files until {end} on {node}; the second started at {begin} on {next_node}")
    shutil.rmtree(signs)
    return HandOver(float(begin) - float(end), deleted - float(end))


def compare(site: Site, workstation: Workstation, count: int, repeats: int) -> Report:
    """The job with files runs once for each client, because writing them takes long."""

    def command(name: str, job: str) -> None:
        workstation.run(USER, f"trainyard run -d -n {name} --new {FLAGS} -- '{job}'")

    def python(name: str, job: str) -> None:
        workstation.run(USER, workstation.python(f"client.run({job!r}, name={name!r}, if_exists='new', {ARGUMENTS})"))

    report = {}
    for submit in command, python:
        without = middle(hand_over(site, submit, 0).seconds for _ in range(repeats))
        full = hand_over(site, submit, count)
        figures = {**full._asdict(), "reference_seconds": without, "extra_seconds": full.seconds - without}
        report[submit.__name__] = {key: round(value, 4) for key, value in figures.items()}
    return report
