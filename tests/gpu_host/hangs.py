"""Checks that hangs are stopped, and that silent work is not."""

from __future__ import annotations

import shutil
import time

from .site import Job, Site, numbers

TORCHRUN = "$PYTHON -m torch.distributed.run --nproc_per_node=2 --master_port=$MASTER_PORT"
# A GPU or its memory is at work from this utilisation.
BUSY_PERCENT = 5


def expect_stall(site: Site, job: Job) -> None:
    job.wait_for("hanging")
    started = time.monotonic()
    time.sleep(4)
    site.figures["load"] = site.record("hanging")["GetUtilizationRates"]["value"]
    job.record_threads()
    job.wait()
    site.figures["stopped_after_s"] = round(time.monotonic() - started, 1)
    errors = job.errors()
    site.expect("JobStalled" in errors and "rank 1 on node-1, in load_batch" in errors, f"the stuck rank is not named: {errors}")
    site.expect_healthy_node()


def after_steps(site: Site) -> None:
    """A hang in NCCL after five steps is stopped, with the stuck rank's name and the flight recorder's dumps."""
    job = site.submit("hang", f"{TORCHRUN} hang.py 5", "--each-node", "--stall-timeout=20s")
    expect_stall(site, job)
    load = site.figures["load"]
    site.expect(load["gpu"] > 90 and load["memory"] < BUSY_PERCENT, f"a GPU that waits in NCCL shows the load {load}")
    files = site.output("job", "file", "list", job.name)
    # PyTorch writes dumps only for NCCL.
    site.expect(site.is_rehearsal or files.count("flight-recorder-1-rank-") == 2, f"a rank has left no dump: {files}")
    time.sleep(2)
    load = site.record("afterwards")["GetUtilizationRates"]["value"]
    site.expect(load["gpu"] < BUSY_PERCENT, f"after the job, the GPU shows the load {load}")


def first_collective(site: Site) -> None:
    """A hang in the first collective is stopped, although NCCL has new threads and a Python thread keeps measuring."""
    ranks = "for rank in 0 1; do RANK=$rank WORLD_SIZE=2 $PYTHON hang.py 0 monitor & done; wait"
    expect_stall(site, site.submit("first-collective", ranks, "--each-node", "--stall-timeout=15s"))


def long_kernel(site: Site) -> None:
    """One kernel of 45 s survives a stall timeout of 15 s."""
    job = site.submit("long-kernel", "$PYTHON driver.py kernel 45", "--stall-timeout=15s")
    pid = numbers("pid", job.wait_for("launched"))[0]
    time.sleep(5)
    answers = site.record("computing")
    job.record_threads()
    site.figures["load"] = answers["GetUtilizationRates"]["value"]
    samples = answers["GetProcessUtilization"]
    if samples["code"] != 0:
        site.lacks.append(f"utilisation by process: NVML gives error {samples['code']}")
    elif not any(sample["pid"] == pid for sample in samples["value"]):
        site.lacks.append(f"the job's process ID {pid:.0f} in the driver's samples: {samples['value']}")
    job.succeed()


def compilation(site: Site) -> None:
    """`torch.compile` works under the job's account, and survives a stall timeout of 15 s."""
    if not shutil.which("gcc") or site.versions["pytorch"].startswith("1."):
        site.lacks.append("gcc and PyTorch 2, which torch.compile needs")
        return
    job = site.submit("compile", "$PYTHON train.py --compile --steps=20", "--stall-timeout=15s")
    job.succeed()
    site.expect(len(numbers("step", job.stdout())) == 20, "the job has not run its 20 steps")
