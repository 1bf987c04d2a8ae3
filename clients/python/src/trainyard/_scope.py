"""Fills in the workspace, experiment and cluster that a caller leaves out: from the configuration, or because only one exists.

The methods of `Scope` do no I/O. They yield requests and are sent the responses, so the blocking and the asyncio client share them.
"""

from __future__ import annotations

import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Union

from google.protobuf import json_format

from ._changes import change_request
from ._config import Config
from ._hardware import MAX_CLUSTERS, entries, is_selective, set_clusters
from ._schedulers import Steps
from .v1 import job_pb2, services_pb2

Spec = Union[job_pb2.JobSpec, Mapping[str, Any]]
"""The contents of a job file, as a message or as a dictionary."""

EXPERIMENT = "runs"
"""The default experiment, as for `trainyard run`."""


class Scope:
    """Builds the requests that depend on the default workspace, experiment or cluster."""

    def __init__(self, config: Config) -> None:
        self._config = config

    def create_request(
        self, name: str, spec: Spec, workspace: str | None, experiment: str | None
    ) -> Steps[services_pb2.CreateJobRequest]:
        """Builds the request for `Jobs.create`, and creates the experiment if necessary."""
        request = services_pb2.CreateJobRequest(job_id=name, request_id=str(uuid.uuid4()))
        wanted = request.job.spec
        if isinstance(spec, job_pb2.JobSpec):
            wanted.CopyFrom(spec)
        else:
            wanted.CopyFrom(json_format.ParseDict(dict(spec), job_pb2.JobSpec()))
        request.parent = yield from self._experiment(workspace, experiment, create=True)
        if not wanted.HasField("cluster") and not wanted.clusters:
            set_clusters(wanted, (yield from self._clusters(request.parent, wanted)))
        return request

    def get_request(self, name: str, workspace: str | None, experiment: str | None) -> Steps[services_pb2.GetJobRequest]:
        """Builds the request for `Jobs.get`."""
        if "/" not in name:
            parent = yield from self._experiment(workspace, experiment)
            name = f"{parent}/jobs/{name}"
        return services_pb2.GetJobRequest(name=name)

    def change_request(
        self, action: str, names: Sequence[str], filter: str | None, workspace: str | None, experiment: str | None, **values: Any
    ) -> Steps[services_pb2.ChangeJobsRequest]:
        """Builds the request for `Jobs.change`."""
        is_qualified = names and all("/" in name for name in names)
        parent = "" if is_qualified else (yield from self._experiment(workspace, experiment))
        return change_request(action, names, parent, filter, **values)

    def _workspace(self, name: str | None) -> Steps[str]:
        name = name or self._config.workspace
        if name:
            return name if name.startswith("workspaces/") else f"workspaces/{name}"
        page = yield services_pb2.ListWorkspacesRequest()
        return only("workspace", [workspace.name for workspace in page.workspaces])

    def _experiment(self, workspace: str | None, name: str | None, *, create: bool = False) -> Steps[str]:
        if name and "/" in name:
            return name
        parent = yield from self._workspace(workspace)
        configured = self._config.experiment if workspace in (None, self._config.workspace) else None
        name = name or configured or EXPERIMENT
        if create:
            # An existing experiment is left unchanged.
            yield services_pb2.CreateExperimentRequest(parent=parent, experiment_id=name, request_id=str(uuid.uuid4()))
        return f"{parent}/experiments/{name}"

    def _clusters(self, experiment: str, spec: job_pb2.JobSpec) -> Steps[list[str]]:
        if self._config.cluster:
            return entries(self._config.cluster)
        workspace = experiment.partition("/experiments/")[0]
        page = yield services_pb2.ListClustersRequest(parent=workspace, include_shared=True)
        names = [cluster.name for cluster in page.clusters]
        if not names:
            raise ValueError(f"{workspace} has no cluster; ask an operator to run `trainyard cluster create` or `trainyard cluster share`")
        # A shared cluster is the default only if the workspace owns no cluster.
        owned = [cluster.name for cluster in page.clusters if workspace not in cluster.shared_with]
        return all_clusters(spec, names) or [only("cluster", owned or names)]


def all_clusters(spec: job_pb2.JobSpec, names: list[str]) -> list[str]:
    """Returns all clusters for a job with hardware requirements, which starts in a cluster that meets them. Empty for other jobs."""
    return names if is_selective(spec) and len(names) <= MAX_CLUSTERS else []


def only(what: str, names: list[str]) -> str:
    """Returns the only name. Raises ValueError if there are none or several."""
    if len(names) == 1:
        return names[0]
    if not names:
        raise ValueError(f"no {what} exists yet; create one with `trainyard {what} create`")
    known = ", ".join(name.rpartition("/")[2] for name in names[:8])
    raise ValueError(f"there are several {what}s ({known}); pass `{what}=`, or set a default with `trainyard config set {what} NAME`")
