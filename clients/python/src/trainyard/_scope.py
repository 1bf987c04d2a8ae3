"""Fills in the workspace and experiment that a caller leaves out: from the configuration, or because only one exists."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any

from ._changes import Changes, change_request
from ._config import Config
from ._errors import InvalidArgumentError, PermissionDeniedError
from ._messages import warn
from ._operations import send_change
from ._options import spelled_out
from ._steps import Steps
from .v1 import job_pb2, services_pb2

EXPERIMENT = "runs"
"""The default experiment, as for `trainyard run`."""


class Scope:
    """The operations that depend on the default workspace or experiment."""

    def __init__(self, config: Config) -> None:
        self._config = config

    def job(self, name: str, workspace: str | None, experiment: str | None) -> Steps[str]:
        """Returns the resource name of a job or set."""
        if "/" not in name:
            name = yield from self._find(name, (yield from self.experiment(workspace, experiment)), workspace or experiment)
        return spelled_out(name, "workspaces", "experiments", "jobs")

    def change(
        self, action: str, names: Sequence[str], filter: str | None, workspace: str | None, experiment: str | None, **values: Any
    ) -> Steps[Changes]:
        """See `Jobs.change`."""
        is_qualified = names and all("/" in name for name in names)
        parent = "" if is_qualified else (yield from self.experiment(workspace, experiment))
        found = []
        for name in names:
            found.append(name if "/" in name else (yield from self._find(name, parent, workspace or experiment, action == "delete")))
        return (yield from send_change(change_request(action, found, parent, filter, **values)))

    def name_dependencies(self, spec: job_pb2.JobSpec, parent: str, chosen: str | None) -> Steps[None]:
        """Inside a job, points each short name in `dependsOn` at the experiment in which `job` would find it."""
        for dependency in spec.depends_on if self._calling_job(parent, chosen) else []:
            if "/" not in (name := dependency.job.id):
                experiment = (yield from self._find(name, parent, chosen)).rpartition("/jobs/")[0]
                dependency.job.id = name if experiment == parent else f"{experiment}/jobs/{name}"

    def _calling_job(self, parent: str, chosen: str | None) -> str:
        """Returns the job that this program runs in, unless the call or the configuration has chosen an experiment or another workspace."""
        job = os.environ.get("TRAINYARD_JOB", "")
        is_own_workspace = job.partition("/experiments/")[0] == parent.partition("/experiments/")[0]
        return job if is_own_workspace and not (chosen or self._config.experiment) else ""

    def _find(self, name: str, parent: str, chosen: str | None, only_own: bool = False) -> Steps[str]:
        """Returns the resource name that a short name refers to. Unless a scope was `chosen`, the calling job's experiment comes first."""
        calling_job = self._calling_job(parent, chosen)
        try:
            found = yield services_pb2.FindJobRequest(parent=parent, job_id=name, calling_job=calling_job, only_own=only_own)
        except (InvalidArgumentError, PermissionDeniedError):
            # The next request reports the same error.
            found = services_pb2.FindJobResponse()
        for text in found.warnings:
            warn(text)
        return str(found.names[0]) if found.names else f"{parent}/jobs/{name}"

    def experiment(self, workspace: str | None, name: str | None) -> Steps[str]:
        """Returns the resource name of an experiment."""
        if name and "/" in name:
            return spelled_out(name, "workspaces", "experiments")
        parent = yield from self._workspace(workspace)
        configured = self._config.experiment if workspace in (None, self._config.workspace) else None
        return f"{parent}/experiments/{name or configured or EXPERIMENT}"

    def _workspace(self, name: str | None) -> Steps[str]:
        name = name or self._config.workspace
        if name:
            return name if name.startswith("workspaces/") else f"workspaces/{name}"
        page = yield services_pb2.ListWorkspacesRequest()
        return only("workspace", [workspace.name for workspace in page.workspaces])


def only(what: str, names: list[str]) -> str:
    """Returns the only name. Raises an error if there are none or several."""
    if len(names) == 1:
        return names[0]
    if not names:
        raise InvalidArgumentError(f"no {what} exists yet; create one with `trainyard {what} create`")
    known = ", ".join(name.rpartition("/")[2] for name in names[:8])
    raise InvalidArgumentError(
        f"there are several {what}s ({known}); pass `{what}=`, or set a default with `trainyard config set {what} NAME`"
    )
