"""The metrics that a job has printed, and their names."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

from ._direction import is_among, normalized
from .v1 import job_pb2

LOSSES = "loss logloss mlogloss".split()
NOT_IN_A_LOSS = """
    best min lowest prev previous weight scale coef coeff factor lambda threshold every interval steps param target lr version
    duration elapsed eta fps ms remaining runtime sec second seconds secs speed throughput time timestamp took
""".split()


class Metric(float):
    """The last value of a metric, which may be NaN, with its extremes over all attempts."""

    lowest: float
    """The lowest finite value, or the last value if none was finite or no pass over the data has finished."""
    highest: float
    """The highest finite value, or the last value if none was finite or no pass over the data has finished."""
    _has_range: bool

    def __new__(cls, last: float, lowest: float, highest: float) -> Metric:
        metric = super().__new__(cls, last)
        metric.lowest, metric.highest = (lowest, highest) if lowest <= highest else (last, last)
        metric._has_range = lowest <= highest
        return metric

    def __reduce__(self) -> tuple[Any, ...]:
        return Metric, (self.last, *((self.lowest, self.highest) if self._has_range else (math.inf, -math.inf)))

    @property
    def last(self) -> float:
        """The last value, as a plain float."""
        return float(self)


class Metrics(dict[str, Metric]):
    """Metrics by name. A lookup also accepts another spelling, such as the tag `train/loss` of a metric that is printed as `loss`."""

    def __missing__(self, wanted: str) -> Metric:
        if (name := find(wanted, self)) is None:
            raise KeyError(wanted)
        return self[name]


def find(wanted: str, names: Iterable[str]) -> str | None:
    """Returns the name, or the same name in another spelling."""
    known = list(names)
    same = [name for name in (wanted, wanted.removeprefix("train/")) if name in known]
    same += [name for name in known if name.lower() == wanted.lower() or normalized(name) == normalized(wanted)]
    return same[0] if same else None


def resolve(wanted: str, names: list[str]) -> str | None:
    """Returns the name that a user means: the same name in any spelling, or the only name that ends with it."""
    longer = [name for name in names if normalized(name).endswith("_" + normalized(wanted))]
    return find(wanted, names) or (longer[0] if len(longer) == 1 else None)


def is_loss(name: str) -> bool:
    """Whether the name is that of a current loss, and not of a setting or of the best loss so far."""
    words = normalized(name).split("_")
    return any(is_among(word, LOSSES) for word in words) and not any(is_among(word, NOT_IN_A_LOSS) for word in words)


def metrics_of(job: job_pb2.Job) -> dict[str, Metric]:
    """Combines the attempts of a job. Within an attempt, the first node that printed a metric counts, or on which a loss diverged."""
    series: dict[str, list[job_pb2.PrintedMetric]] = {}
    for attempt in job.attempts:
        if any(error.code == "TrialEnded" for error in attempt.errors):
            continue  # The files of a stopped trial are gone.
        printed = [it for node in reversed(attempt.nodes) for it in node.status.metrics]
        diverged = [it for it in printed if not math.isfinite(it.last) and it.lowest <= it.highest and is_loss(it.name)]
        for name, metric in {it.name: it for it in printed + diverged}.items():
            series.setdefault(name, []).append(metric)
    metrics = Metrics()
    for name, found in series.items():
        last = math.nan if found[-1].last_is_nan else found[-1].last
        metrics[name] = Metric(last, min(it.lowest for it in found), max(it.highest for it in found))
    return metrics
