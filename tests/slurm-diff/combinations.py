"""Seeded random combinations of the resource options of a job and of a step, and the rules for their differences."""

import random
import re
from fnmatch import fnmatchcase

from compare import Allowance, Scenario

# A request has at most one option of each group, with the given probability.
JOB = [
    (0.6, "-N1 -N2 -N2 -N3 -N4"),
    (0.8, "-n1 -n2 -n4 -n6 -n8 --ntasks-per-node=1 --ntasks-per-node=2 --ntasks-per-node=2 --ntasks-per-node=4"),
    (0.5, "-c1 -c2 -c2 -c3 -c4"),
    (0.6, "--gres=gpu:1 --gres=gpu:4 --gpus-per-node=2 --gpus-per-task=1 --gpus-per-task=2 --gpus=4"),
    (0.5, "--mem=1G --mem=6000 --mem=0 --mem-per-cpu=500 --mem-per-cpu=2G"),
    (0.15, "--exclusive"),
]
STEP = [
    (0.3, "-N1 -N1 -N2"),
    (0.8, "-n1 -n1 -n2 -n2 -n4 --ntasks-per-node=1"),
    (0.3, "-c1 -c2"),
    (0.3, "--exact --overlap --exclusive -mcyclic"),
]
STEP_GPUS = (0.4, "--gres=none --gres=gpu:1 --gpus-per-task=1")
# In 22.05, steps inherit --cpus-per-task only through SRUN_CPUS_PER_TASK. Current releases pass it on, as
# https://github.com/TUM-DAML/seml/issues/177 shows. The memory that slurm.conf gives by default counts as none.
BODY = """job {} <<'END'
[ -z "$SLURM_CONF" ] || [ -z "$SLURM_CPUS_PER_TASK" ] || export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
vars NNODES JOB_CPUS_PER_NODE TASKS_PER_NODE CPUS_PER_TASK GPUS_ON_NODE
say memory "$(squeue -h -j $SLURM_JOB_ID -O tres-alloc:99 | grep -o 'mem=[^,]*' | grep -vE '=[0-9]{{1,2}}M' || echo none)"
placed plain
placed step {}
END
"""
LENIENT = "Requests that Slurm refuses"


class Combination(Scenario):
    def __init__(self, name, job, step):
        super().__init__(name, BODY.format(job, step))
        self.job, self.step = job, step

    def rules(self, slurm, messages):
        """Yields keys that may differ, with their row of "What differs". The conditions never depend on what Trainyard did."""
        job, step = (lambda pattern, text=text: re.search(pattern, text) for text in [self.job, self.step])
        if "submission" in slurm:
            if "--gpus-per-task used without" in messages or job("--mem-per-cpu=2G --exclusive"):
                yield "*", LENIENT
            return
        gpus = {task.count(",") for task in slurm.get("plain.gpus", "").split(";")}
        if "," in slurm.get("JOB_CPUS_PER_NODE", "") + slurm.get("TASKS_PER_NODE", "") or len(gpus) > 1:
            yield "*_NODE *.nodes *.gpus" + (" memory" if job("--mem-per-cpu") else ""), "Job size"
        if job("--exclusive") and not job("gpu"):
            yield "*.gpus", "`--exclusive`"
        if job("--mem=0|--mem-per-cpu.*--exclusive"):
            yield "memory", "Reports"
        if job(r"-c\d.*--exclusive") and not job("-n"):
            yield "plain.*" + ("" if step(r"-n|-c\d") else " step.*"), "Tasks of a step"
        if step("--ntasks-per-node") and job("-n"):
            yield "step.*", "Tasks of a step"
        if step("--gpus-per-task") and job("--gpus=|--gpus-per-node"):
            yield "step.gpus", "Tasks of a step"
        if slurm.get("step.count") == "failed":
            if step("-N") and "More processors requested" in messages and slurm["NNODES"] != "[1]":
                yield "step.*", LENIENT
            if job("--gpus") and step("gres|gpu|-N|-n") and re.search(r"Invalid .*\((gres|TRES)\)", messages):
                yield "step.*", LENIENT

    def allow(self, theirs, ours):
        expected, found = theirs["values"], ours["values"]
        keys = {key for key in {**expected, **found} if found.get(key) != expected.get(key)}
        if "submission" not in expected:
            # No row excuses a job or a step that only Slurm runs.
            keys = {key for key in keys if found.get(key, "failed") != "failed"}
        if "-N2" in self.step and expected.get("NNODES") == "[1]" and "step.nodes" in expected.keys() - found.keys():
            self.allowances.append(Allowance("refused", ["step.*"], "the step needs 2 nodes"))
        for patterns, row in self.rules(expected, theirs["messages"]):
            matching = {key for key in keys if any(fnmatchcase(key, pattern) for pattern in patterns.split())}
            if matching:
                self.allowances.append(Allowance("listed", sorted(matching), row))
                keys -= matching


def pick(draw, groups):
    chosen = [options.split() for chance, options in groups if draw() < chance]
    return " ".join(options[int(draw() * len(options))] for options in chosen)


def generate(seed, count):
    for index in range(count):
        # Only random() is stable across Python's releases.
        draw = random.Random(seed * 1_000_000 + index).random
        job = pick(draw, JOB)
        yield Combination(f"random-{seed}-{index}", job, pick(draw, [*STEP, STEP_GPUS] if "gpu" in job else STEP))
