"""Ranks jobs by a metric, in the order of `trainyard experiment show --best`."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple, TypeVar

from ._direction import is_lower_better
from ._errors import invalid
from ._messages import warn
from ._metrics import find, is_loss, resolve
from ._status import JobStatus

J = TypeVar("J", bound=JobStatus)


class Score(NamedTuple):
    """A sort key that puts the best job first."""

    has_diverged: bool
    has_no_value: bool
    is_unfinished: bool
    value: float
    tie: tuple[bool, int, int]


def score(job: JobStatus, name: str, is_least: bool) -> Score:
    """The job must have the metric."""
    metrics = job.metrics
    metric = metrics[name]
    value = metric.lowest if is_least else -metric.highest
    return Score(
        has_diverged=not math.isfinite(metric) or any(not math.isfinite(last) and is_loss(other) for other, last in metrics.items()),
        has_no_value=not math.isfinite(value),
        is_unfinished=math.isfinite(metric) and not metric._has_range,
        value=value if math.isfinite(value) else 0,
        tie=(job.state != "succeeded", job.message.creation_time.ToNanoseconds(), job.message.array.index),
    )


def best(jobs: Iterable[J], metric: str) -> J:
    """Returns the job with the best value of `NAME`, `NAME:min` or `NAME:max`. Jobs that have diverged rank last.

    Refuses a `NAME` that does not tell the direction. Warns if the best job has diverged, has failed, or is in an unfinished pass.
    """
    wanted, _, chosen = metric.rpartition(":") if ":" in metric else (metric, "", "")
    if chosen not in ("", "min", "max"):
        raise invalid("metric", f"{chosen!r} is neither min nor max; use NAME, NAME:min or NAME:max")
    jobs = [job for job in jobs if not job.continued_by]
    names = list(dict.fromkeys(name for job in jobs for name in job.metrics))
    name = resolve(wanted, names)
    if name is None:
        raise invalid("metric", f"no job has printed {wanted}; the available metrics are: {', '.join(names) or 'none'}")
    is_least = chosen == "min" if chosen else is_lower_better(name)
    if is_least is None:
        raise invalid("metric", f"the name {name} does not tell whether lower or higher is better; pass '{name}:min' or '{name}:max'")
    scored = [(score(job, name, is_least), job) for job in jobs if find(name, job.metrics)]
    found, winner = min(scored, key=lambda entry: entry[0])
    if found.has_diverged:
        warn(f"all jobs that printed {name} have diverged")
    elif found.is_unfinished:
        warn(f"the best job, {winner.short_name}, has not finished a pass over its data")
    elif winner.state == "failed":
        warn(f"the best job, {winner.short_name}, failed or was cancelled")
    return winner
