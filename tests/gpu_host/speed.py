"""Measures what Trainyard adds to a training step and to the start of a job. A rehearsal judges none of these times."""

from __future__ import annotations

import json
import os
import signal
import statistics
import time
from pathlib import Path

from .site import Failure, Site, numbers, until

STEP_RATIO_MAX = 1.01
START_MAX_S = 0.2
WARM_UP_STEPS = 20
STARTS = 5
# The agent queries the driver before a job unless it did so within five seconds.
REST_S = 5.2


def overhead(site: Site) -> None:
    """A step takes within 1% of its time without Trainyard, and the first kernel comes within 0.2 s of a bare script's."""
    steps(site)
    starts(site)


def durations_ms(results: Path, start: float = 0, end: float = float("inf")) -> list[float]:
    ends = json.loads((results / "result.json").read_text())["ends"][WARM_UP_STEPS:]
    return [(later - earlier) * 1000 for earlier, later in zip(ends, ends[1:]) if start <= earlier and later <= end]


def train_bare(site: Site, name: str) -> list[float]:
    results, log = site.work / name, site.directory / f"{name}.txt"
    results.mkdir()
    process = site.spawn(log.name, "train.py", "--large", f"--until={results}/done", TRAINYARD_OUTPUT=str(results))
    until("the bare script trains", lambda: process.poll() is not None or f"step {WARM_UP_STEPS} " in log.read_text())
    time.sleep(5)
    (results / "done").touch()
    if process.wait() != 0:
        raise Failure(f"the bare script failed: {log.read_text()[-500:]}")
    return durations_ms(results)


def steps(site: Site) -> None:
    # Before and after the job, because a GPU slows down as it gets warm.
    bare, done = train_bare(site, "before"), site.work / "speed-done"
    job = site.submit("steps", f"$PYTHON train.py --large --until={done}")
    job.wait_for(f"step {WARM_UP_STEPS} ")
    # Two samples of the agent fall into this time.
    time.sleep(21)
    os.kill(site.agent_pid(), signal.SIGSTOP)
    try:
        stopped = time.time()
        time.sleep(4)
        resumed = time.time()
    finally:
        os.kill(site.agent_pid(), signal.SIGCONT)
    done.touch()
    job.succeed()
    results = job.results()
    bare += train_bare(site, "after")
    times = {"bare": bare, "job": durations_ms(results, end=stopped), "agent_stopped": durations_ms(results, stopped, resumed)}
    site.save("steps.json", times)
    means = {name: statistics.mean(values) for name, values in times.items()}
    for name, values in times.items():
        site.figures[f"step_ms_{name}"] = f"mean {means[name]:.3f}, longest {max(values):.1f}, of {len(values)}"
    if not site.is_rehearsal:
        for name in "bare", "agent_stopped":
            ratio = means["job"] / means[name]
            site.expect(ratio <= STEP_RATIO_MAX, f"a step of the job takes {ratio:.3f} times as long as one of `{name}`")
        # A query that stalled the GPU would show in both of the agent's samples.
        site.expect(sorted(times["job"])[-2] < 1.5 * means["job"], "the job's steps have repeated spikes")


def starts(site: Site) -> None:
    bare, in_job = [], []
    for _ in range(STARTS):
        rested, started = time.monotonic() + REST_S, time.time()
        site.spawn("start.txt", "driver.py", "kernel", "0").wait()
        bare.append(numbers("finished", (site.directory / "start.txt").read_text())[-1] - started)
        time.sleep(max(0, rested - time.monotonic()))
        started = time.time()
        printed = site.output("run", "--gpus=1", "--no-venv", "--", site.python, "driver.py", "kernel", "0")
        in_job.append(numbers("finished", printed)[0] - started)
    added_s = statistics.median(in_job) - statistics.median(bare)
    site.figures.update(first_kernel_s_bare=[round(s, 3) for s in bare], first_kernel_s_job=[round(s, 3) for s in in_job])
    site.figures["first_kernel_added_s"] = round(added_s, 3)
    site.expect(site.is_rehearsal or added_s <= START_MAX_S, f"the first kernel comes {added_s:.2f} s later than a bare script's")
