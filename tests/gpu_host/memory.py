"""Checks that a GPU's memory passes cleanly from job to job, and that a user's mistake costs only their own job."""

from __future__ import annotations

import os
import signal
import time

from . import threads
from .site import Job, Site, numbers, until

HANDOVER_MAX_S = 1


def handover(site: Site) -> None:
    """A job with 70% of the memory and a forked worker is killed, and the next takes as much within 1 s."""
    first = site.submit("killed", "$PYTHON driver.py hold 70 600")
    printed = first.wait_for("holding")
    pid, worker = (int(numbers(word, printed)[0]) for word in ("pid", "worker"))
    following = site.submit("following", "$PYTHON driver.py hold 70 0")
    site.record("holding")
    first.record_threads()
    seen: list[str] = []
    with site.card() as card:
        full_bytes, killed = card.used_bytes(), time.time()

        def is_released() -> bool:
            seen.append(f"{threads.states(pid) or '-'}/{threads.states(worker) or '-'}")
            return card.used_bytes() < full_bytes / 2

        os.kill(pid, signal.SIGKILL)
        until("the driver has released the memory", is_released, 0.002)
        released = time.time()
    attempts = following.succeed()["attempts"]
    handover_s = numbers("started", following.stdout())[0] - released
    site.figures.update(release_s=round(released - killed, 3), handover_s=round(handover_s, 3), states=" ".join(dict.fromkeys(seen)))
    site.expect(len(attempts) == 1, f"the next job needed {len(attempts)} attempts")
    site.expect(handover_s > 0, "the next job started before the memory was free")
    site.expect(site.is_rehearsal or handover_s < HANDOVER_MAX_S, f"the next job started {handover_s:.2f} s after the memory was free")
    site.expect_healthy_node()


def expect_users_fault(site: Site, job: Job, hint: str) -> None:
    causes, errors = [attempt.get("cause") for attempt in job.wait()["attempts"]], job.errors()
    site.figures[job.name] = errors
    site.expect(causes == ["user"], f"the attempts of {job.name} ended by the causes {causes}")
    site.expect(hint in errors, f"the error of {job.name} does not say `{hint}`")
    site.expect_healthy_node()
    site.submit(f"after-{job.name}", "$PYTHON driver.py kernel 0").succeed()


def faults(site: Site) -> None:
    """An illegal address and a failed assertion are the user's faults, with their Xids, and the next job runs."""
    try:
        os.close(os.open("/dev/kmsg", os.O_RDONLY))
    except OSError as error:
        site.lacks.append(f"the kernel's log, which has the Xids: {error}")
    for name, command, hint in [("address", "driver.py fault", "invalid address"), ("assertion", "mistake.py index", "out of range")]:
        job = site.submit(name, f"$PYTHON {command}")
        expect_users_fault(site, job, hint)
        has_xid = any(f"Xid {xid} of GPU 0" in job.errors() for xid in (13, 31, 43))
        site.expect(has_xid or site.lacks, f"the error of {name} names no Xid")


def exhaustion(site: Site) -> None:
    """Running out of GPU memory is the user's fault, with a hint, and the next job runs."""
    expect_users_fault(site, site.submit("out-of-memory", "$PYTHON mistake.py memory"), "smaller batch size")


def occupied(site: Site) -> None:
    """A process outside Trainyard with 20% of the memory is named, and a job waits until it exits."""
    foreign = site.spawn("foreign.txt", "driver.py", "hold", "20", "600")
    until("the process has its memory", lambda: "holding" in (site.directory / "foreign.txt").read_text())
    site.record("occupied")
    # The agent trusts what it saw in the last five seconds.
    time.sleep(5.5)
    job = site.submit("waiting", "$PYTHON driver.py hold 85 0")
    message = until("the node has the condition GpuOccupied", lambda: site.conditions().get("GpuOccupied"))
    site.expect(f"PID {foreign.pid}" in message, f"the condition does not name process {foreign.pid}: {message}")
    time.sleep(2)
    site.expect(job.state() == "queued", f"the job is {job.state()} while the GPU is occupied")
    os.killpg(foreign.pid, signal.SIGKILL)
    freed = time.time()
    job.succeed()
    site.figures["started_after_s"] = round(numbers("started", job.stdout())[0] - freed, 1)
    site.expect_healthy_node()
