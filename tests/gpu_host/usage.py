"""Checks the GPU time that Trainyard reports for a job."""

from __future__ import annotations

import statistics
import time

from .hangs import TORCHRUN
from .site import Json, Site

TOLERANCE_POINTS = 10


def points(job: Json) -> list[Json]:
    return list(job["attempts"][-1]["usage"]["curve"]["points"])


def idle(site: Site) -> None:
    """A job that sleeps is idle, with and without a CUDA context."""
    for name, command in [("sleep", "echo holding; sleep 22"), ("context", "$PYTHON driver.py hold 0 22")]:
        job = site.submit(name, command)
        job.wait_for("holding")
        time.sleep(3)
        site.record(name)
        goodput = job.succeed()["attempts"][0]["usage"]["goodput"]
        site.figures[f"{name}_gpu_s"] = seconds = {kind.removesuffix("GpuHours"): round(hours * 3600, 1) for kind, hours in goodput.items()}
        site.expect(seconds.get("idle", 0) > 15 and not seconds.get("productive"), f"the job {name} is not idle")


def two_ranks(site: Site) -> None:
    """Two ranks train with torchrun, DDP and data loaders; the loss is found, and the load is the driver's."""
    done = site.work / "ddp-done"
    job = site.submit("ddp", f"{TORCHRUN} train.py --large --workers=2 --until={done}", "--each-node")
    job.wait_for("step 5 ")
    job.record_threads()
    site.record("training")
    loads = []
    with site.card() as card:
        for _ in range(44):
            loads.append(card.rates()["gpu"])
            time.sleep(0.5)
    done.touch()
    finished = job.succeed()
    # The last two samples fall into the time that was measured here.
    reported = statistics.mean(point["gpuPercent"] for point in points(finished)[-2:])
    measured = statistics.mean(loads)
    site.figures.update(reported_percent=round(reported), measured_percent=round(measured))
    site.expect(measured > 0 and abs(reported - measured) <= TOLERANCE_POINTS, "the reported load is not the driver's")
    metrics = {metric["name"]: metric for metric in finished["attempts"][0]["nodes"][0]["status"].get("metrics", [])}
    last_loss = float(job.stdout().rpartition(" loss ")[2].split()[0])
    site.expect(abs(metrics.get("loss", {}).get("last", 0) - last_loss) < 1e-5 and "loss" in metrics, f"the metrics are {metrics}")
