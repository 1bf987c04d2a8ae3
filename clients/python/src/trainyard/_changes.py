"""Requests and results of changes of existing jobs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from signal import Signals

from .v1 import job_pb2, services_pb2


@dataclass(frozen=True)
class Skipped:
    """Jobs that were skipped for the same reason."""

    count: int
    reason: str
    """One sentence about the first of them."""
    refused: bool
    """False if the action does not apply to jobs in their state."""


@dataclass(frozen=True)
class Changes:
    """The result of `Jobs.change`."""

    changed: int
    names: list[str]
    """Resource names of the changed jobs."""
    skipped: list[Skipped]


def change_request(
    action: str,
    names: Sequence[str],
    parent: str = "",
    filter: str | None = None,
    *,
    time_limit: float | timedelta | None = None,
    max_retries: int | None = None,
    priority: str | None = None,
    cluster: str | None = None,
    signal: str | Signals | None = None,
) -> services_pb2.ChangeJobsRequest:
    """Asks for a change of the named jobs and arrays, or of the jobs of `parent` that match the filter."""
    if bool(names) == (filter is not None):
        raise ValueError("pass either names or a filter")
    full_names = [name if "/" in name else f"{parent}/jobs/{name}" for name in names]
    request = services_pb2.ChangeJobsRequest(names=full_names, parent="" if names else parent, filter=filter)
    change = request.change
    change.action = services_pb2.JobAction.Value(f"JOB_ACTION_{action.upper()}")
    if time_limit is not None:
        change.max_wall_clock_time.FromTimedelta(time_limit if isinstance(time_limit, timedelta) else timedelta(seconds=time_limit))
    if max_retries is not None:
        change.max_retry_count = max_retries
    if priority is not None:
        change.scheduling_priority = job_pb2.SchedulingPriority.Value(f"SCHEDULING_PRIORITY_{priority.upper()}")
    if cluster is not None:
        change.cluster = cluster
    if signal is not None:
        change.signal = signal.name if isinstance(signal, Signals) else "SIG" + signal.upper().removeprefix("SIG")
    return request


def changes_of(answer: services_pb2.ChangeJobsResponse) -> Changes:
    """The result in an answer."""
    return Changes(answer.changed, list(answer.jobs), [Skipped(it.count, it.reason, it.refused) for it in answer.skipped])
