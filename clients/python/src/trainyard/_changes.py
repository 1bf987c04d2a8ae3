"""Requests that change existing jobs, and their results."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass
from signal import Signals

from ._environment import inherit, read_secret
from ._errors import FailedPreconditionError, invalid
from ._messages import fill
from ._options import PathLike, Secrets, add_secrets
from ._units import Duration, filter_in_utc
from .v1 import job_pb2, services_pb2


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
    max_running: int | None = None,
    reason: str | None = None,
    hold: bool = False,
    signal: str | Signals | None = None,
    keep_context: bool = False,
    files: bool = False,
    secrets: Secrets | None = None,
    registry_password_file: PathLike | None = None,
    with_dependents: bool = False,
) -> services_pb2.ChangeJobsRequest:
    """Builds a request that changes the named jobs and arrays, or the jobs of `parent` that match the filter."""
    if bool(names) == (filter is not None):
        raise invalid("filter", "pass either names or a filter")
    full_names = [name if "/" in name else f"{parent}/jobs/{name}" for name in names]
    change = services_pb2.JobChange()
    keys = {"action": action, "maxWallClockTime": time_limit, "maxRetryCount": max_retries, "schedulingPriority": priority}
    fill(change, {**keys, "cluster": cluster, "stallTimeout": 0 if stall_timeout == "none" else stall_timeout})
    fill(change, {"maxRunningJobs": max_running, "reason": reason, "hold": hold})
    if signal is not None:
        change.signal = signal.name if isinstance(signal, Signals) else "SIG" + signal.upper().removeprefix("SIG")
    filter = filter and filter_in_utc(filter)
    request = services_pb2.ChangeJobsRequest(names=full_names, parent="" if names else parent, filter=filter, change=change)
    request.remove_contexts = change.action == services_pb2.JOB_ACTION_DELETE and not keep_context
    request.remove_files, request.with_dependents = files, with_dependents
    if secrets or registry_password_file:
        spec = job_pb2.JobSpec()
        add_secrets(spec, {"secrets": secrets})
        inherit(spec)
        request.secrets.variables.extend(spec.secrets)
        request.secrets.caller_environment.extend(spec.caller_environment)
        request.secrets.registry_password = read_secret(registry_password_file, "registry_password_file") if registry_password_file else ""
    return request


def changes_of(answer: services_pb2.ChangeJobsResponse) -> Changes:
    """Converts a response to its result, and logs its warnings and what became of the files of deleted jobs."""
    contexts, log = answer.contexts, logging.getLogger("trainyard")
    if contexts.jobs:
        log.info("context: removed %s of %s", counted(contexts.removed_files, "unchanged file"), counted(contexts.jobs, "job"))
    if contexts.pending_jobs:
        log.info("context: the unchanged files of %s are still being removed", counted(contexts.pending_jobs, "job"))
    for reason in contexts.reasons:
        log.warning("context: %s", reason)
    if contexts.kept_jobs > len(contexts.reasons):
        log.warning("context: the files of %s stay too", counted(contexts.kept_jobs - len(contexts.reasons), "more job"))
    if answer.HasField("files"):
        log.info("removed %s (%s)", counted(answer.files.files, "file"), counted(answer.files.bytes, "byte"))
    if answer.files.pending_jobs:
        log.info("the files of %s are still being removed", counted(answer.files.pending_jobs, "job"))
    for warning in (*answer.files.reasons, *answer.warnings):
        log.warning("%s", warning)
    if answer.files.failed_jobs:
        jobs, reasons = counted(answer.files.failed_jobs, "deleted job"), "; ".join(answer.files.reasons)
        raise FailedPreconditionError(f"files of {jobs} could not be removed: {reasons}", code="FAILED_PRECONDITION")
    return Changes(answer.changed, list(answer.jobs), [Skipped(it.count, it.reason, it.refused) for it in answer.skipped])


def counted(count: int, noun: str) -> str:
    """Returns text such as `1 job` or `2 jobs`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"
