"""Checks that a training run survives what a scheduler does to it."""

from __future__ import annotations

import json
import time

from .site import Site, numbers, until

STEPS = 1_500


def preemption(site: Site) -> None:
    """A transformer that is submitted with `run --context` is preempted, resumes, and learns its task."""
    site.output("cluster", "update", "default", "--preempt", "--minimum-run-time=1s")
    job = site.submit("transformer", f"$PYTHON train.py --workers=2 --steps={STEPS}", "--priority=low")
    job.wait_for("step 100 ")
    site.submit("urgent", "$PYTHON driver.py hold 70 0", "--priority=high").succeed()
    outcomes = [attempt["outcome"] for attempt in job.succeed()["attempts"]]
    site.expect(outcomes == ["preempted", "succeeded"], f"the attempts ended as {outcomes}")
    before, after = job.stdout("--attempt=1"), job.stdout("--attempt=2")
    site.expect(numbers("step", before + after) == list(range(1, STEPS + 1)), "a step was lost or repeated")
    results = job.results()
    accuracy = json.loads((results / "result.json").read_text())["accuracy"]
    site.figures.update(saved_at_step=numbers("saved", before), steps=STEPS, accuracy=round(accuracy, 4))
    site.expect(accuracy > 0.99 and (results / "model.pt").stat().st_size > 0, "the downloaded model has not learned its task")


def agent_restart(site: Site) -> None:
    """A job keeps training while its agent is killed and started again, and its GPU does not count as occupied."""
    done = site.work / "restart-done"
    # More memory than makes a GPU count as occupied.
    job = site.submit("restart", f"$PYTHON driver.py hold 20 600 & $PYTHON train.py --until={done}")
    job.wait_for("holding")
    job.wait_for("step 20 ")
    session = site.node()["sessionEpoch"]
    site.restart_agent()
    until("the new agent has registered", lambda: site.node()["sessionEpoch"] != session)
    steps, seen, end = len(numbers("step", job.stdout())), {}, time.monotonic() + 12
    while time.monotonic() < end:
        seen.update(site.conditions())
        time.sleep(0.3)
    done.touch()
    attempts = job.succeed()["attempts"]
    site.expect(not seen, f"the node had the conditions {seen}")
    site.expect(len(attempts) == 1 and len(numbers("step", job.stdout())) > steps, "the job has not continued")
