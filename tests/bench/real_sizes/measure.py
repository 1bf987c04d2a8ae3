"""Times commands on a site, and reads the memory and CPU time of its processes."""

import json
import os
import shlex
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from used_site.site import NODES, Site

Report = dict[str, Any]
USER = "ann"
SAMPLE_SECONDS = 0.05


class Timing(NamedTuple):
    seconds: float
    peak_mib: float


def timed(site: Site, command: str) -> Timing:
    """The clock runs inside the site, so entering its namespaces does not count. The memory is that of the largest process."""
    script = f"start=$EPOCHREALTIME; /usr/bin/time -f %M -o /tmp/peak-$UID bash -ec {shlex.quote(command)} >/dev/null"
    start, end, kib = site.run(USER, f"{script}; echo $start $EPOCHREALTIME $(</tmp/peak-$UID)").split()
    return Timing(round(float(end) - float(start), 4), round(int(kib) / 1024, 1))


def ratio(value: float, reference: float) -> float:
    return round(value / reference, 2)


def middle(seconds: Iterable[float]) -> float:
    return round(median(seconds), 4)


@dataclass(frozen=True)
class Process:
    pid: int
    parent: int
    program: str
    # Includes the children that it has reaped.
    cpu_seconds: float
    resident_mib: float


def processes(site: Site) -> dict[int, Process]:
    """The site's processes, under the IDs that they have there."""
    found, top = {}, f"/proc/{site.init}/root/proc"
    for pid in filter(str.isdigit, os.listdir(top)):
        try:
            program = os.path.basename(os.readlink(f"{top}/{pid}/exe")).removesuffix(" (deleted)")
            stat = Path(top, pid, "stat").read_text().rpartition(")")[2].split()
        except OSError:
            continue
        cpu_seconds = sum(map(int, stat[11:15])) / os.sysconf("SC_CLK_TCK")
        found[int(pid)] = Process(int(pid), int(stat[1]), program, cpu_seconds, int(stat[21]) * os.sysconf("SC_PAGE_SIZE") / 2**20)
    return found


def daemons(site: Site) -> dict[str, int]:
    return dict(json.loads((site.directory / "pids.json").read_text()))


class MemoryWatch:
    """Samples the resident memory of the largest helper, agent and scheduler. It can miss a helper that lives for less than a sample."""

    def __init__(self, site: Site) -> None:
        self.site, self.done, self.thread = site, threading.Event(), threading.Thread(target=self.watch)
        self.peaks = {"helper_peak_mib": 0.0, "agent_peak_mib": 0.0, "scheduler_peak_mib": 0.0}

    def watch(self) -> None:
        pids = daemons(self.site)
        agents = {pids[node] for node in NODES}
        while not self.done.is_set():
            for process in processes(self.site).values():
                if process.program == "trainyard-scheduler":
                    key = "scheduler_peak_mib"
                elif process.pid in agents:
                    key = "agent_peak_mib"
                elif process.program == "trainyard-agent" and process.pid not in pids.values():
                    key = "helper_peak_mib"
                else:
                    continue
                self.peaks[key] = max(self.peaks[key], round(process.resident_mib, 1))
            self.done.wait(SAMPLE_SECONDS)

    def __enter__(self) -> "MemoryWatch":
        self.thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.done.set()
        self.thread.join()
