"""Requests that change existing jobs, and their results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from signal import Signals

from .v1 import services_pb2


@dataclass(frozen=True)
class Skipped:
    """Jobs that were skipped for the same reason."""

    count: int
    reason: str
    """Why the first of these jobs was skipped."""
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
    """Builds a request that changes the named jobs and arrays, or the jobs of `parent` that match the filter."""
    if bool(names) == (filter is not None):
        raise ValueError("pass either names or a filter")
    full_names = [name if "/" in name else f"{parent}/jobs/{name}" for name in names]
    change = services_pb2.JobChange(
        action=f"JOB_ACTION_{action.upper()}",
        max_retry_count=max_retries,
        scheduling_priority=None if priority is None else f"SCHEDULING_PRIORITY_{priority.upper()}",
        cluster=cluster,
    )
    if time_limit is not None:
        change.max_wall_clock_time.FromTimedelta(time_limit if isinstance(time_limit, timedelta) else timedelta(seconds=time_limit))
    if signal is not None:
        change.signal = signal.name if isinstance(signal, Signals) else "SIG" + signal.upper().removeprefix("SIG")
    return services_pb2.ChangeJobsRequest(names=full_names, parent="" if names else parent, filter=filter, change=change)


def changes_of(answer: services_pb2.ChangeJobsResponse) -> Changes:
    """Converts a response to its result."""
    return Changes(answer.changed, list(answer.jobs), [Skipped(it.count, it.reason, it.refused) for it in answer.skipped])
