"""Requests that change existing jobs, and their results."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from signal import Signals

from ._errors import invalid
from ._messages import fill
from ._units import Duration, filter_in_utc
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
    time_limit: Duration | None = None,
    max_retries: int | None = None,
    priority: str | None = None,
    cluster: str | None = None,
    stall_timeout: Duration | None = None,
    signal: str | Signals | None = None,
    keep_context: bool = False,
) -> services_pb2.ChangeJobsRequest:
    """Builds a request that changes the named jobs and arrays, or the jobs of `parent` that match the filter."""
    if bool(names) == (filter is not None):
        raise invalid("filter", "pass either names or a filter")
    full_names = [name if "/" in name else f"{parent}/jobs/{name}" for name in names]
    change = services_pb2.JobChange()
    keys = {"action": action, "maxWallClockTime": time_limit, "maxRetryCount": max_retries, "schedulingPriority": priority}
    fill(change, {**keys, "cluster": cluster, "stallTimeout": 0 if stall_timeout == "none" else stall_timeout})
    if signal is not None:
        change.signal = signal.name if isinstance(signal, Signals) else "SIG" + signal.upper().removeprefix("SIG")
    filter = filter and filter_in_utc(filter)
    request = services_pb2.ChangeJobsRequest(names=full_names, parent="" if names else parent, filter=filter, change=change)
    request.remove_contexts = change.action == services_pb2.JOB_ACTION_DELETE and not keep_context
    return request


def changes_of(answer: services_pb2.ChangeJobsResponse) -> Changes:
    """Converts a response to its result, and logs what became of the contexts of deleted jobs."""
    contexts, log = answer.contexts, logging.getLogger("trainyard")
    if contexts.jobs:
        log.info("context: removed %s of %s", counted(contexts.removed_files, "unchanged file"), counted(contexts.jobs, "job"))
    if contexts.pending_jobs:
        log.info("context: the unchanged files of %s are still being removed", counted(contexts.pending_jobs, "job"))
    for reason in contexts.reasons:
        log.warning("context: %s", reason)
    if contexts.kept_jobs > len(contexts.reasons):
        log.warning("context: the files of %s stay too", counted(contexts.kept_jobs - len(contexts.reasons), "more job"))
    return Changes(answer.changed, list(answer.jobs), [Skipped(it.count, it.reason, it.refused) for it in answer.skipped])


def counted(count: int, noun: str) -> str:
    """Returns text such as `1 job` or `2 jobs`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
