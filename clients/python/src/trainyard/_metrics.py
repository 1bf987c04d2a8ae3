"""The metrics that a job has printed, and the ranking of jobs by one of them."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any

from .v1 import job_pb2

LOWER_IS_BETTER = re.compile(r"loss|err|perplexity|ppl|mae|mse|time|latency|(?<![a-z])(wer|cer|nll|bpc|bpb|fid|mape|crossentropy)(?![a-z])")
LOSS = re.compile(r"^(?!.*(?<![a-z])(best|min|lowest|prev|previous)(?![a-z])).*(?<![a-z])loss(?![a-z]|.(scale|weight))")


class Metric(float):
    """The last value of a metric, which may be NaN, with its extremes over all attempts."""

    lowest: float
    """The lowest finite value, or the last value if none was finite."""
    highest: float
    """The highest finite value, or the last value if none was finite."""

    def __new__(cls, last: float, lowest: float, highest: float) -> Metric:
        metric = super().__new__(cls, last)
        metric.lowest, metric.highest = (lowest, highest) if lowest <= highest else (last, last)
        return metric

    def __reduce__(self) -> tuple[Any, ...]:
        return Metric, (self.last, self.lowest, self.highest)

    @property
    def last(self) -> float:
        """The last value, as a plain float."""
        return float(self)


def metrics_of(job: job_pb2.Job) -> dict[str, Metric]:
    """Combines the attempts of a job. Within an attempt, the first node that printed a metric counts."""
    series: dict[str, list[job_pb2.PrintedMetric]] = {}
    for attempt in job.attempts:
        for name, metric in {it.name: it for node in reversed(attempt.nodes) for it in node.status.metrics}.items():
            series.setdefault(name, []).append(metric)
    return {
        name: Metric(math.nan if found[-1].last_is_nan else found[-1].last, min(it.lowest for it in found), max(it.highest for it in found))
        for name, found in series.items()
    }


def rank(metrics: Mapping[str, Metric], name: str, direction: str) -> tuple[bool, float]:
    """Returns a sort key that puts the best job first, and jobs that have diverged last. `direction` is `min`, `max` or empty."""
    is_least = direction == "min" or not direction and bool(LOWER_IS_BETTER.search(name.lower()))
    best = metrics[name].lowest if is_least else -metrics[name].highest
    has_diverged = any(not math.isfinite(value) for other, value in metrics.items() if other == name or LOSS.search(other.lower()))
    return has_diverged, best if math.isfinite(best) else math.inf
