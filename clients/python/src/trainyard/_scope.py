"""Finds workspace, experiment and cluster of calls that name none: as configured, or because there is only one."""

from __future__ import annotations

import uuid

from ._config import Config
from ._hardware import MAX_CLUSTERS, entries, is_selective
from ._schedulers import Schedulers
from .v1 import job_pb2, services_pb2

EXPERIMENT = "runs"
"""Experiment of jobs for which nobody has named one, as for `trainyard run`."""


class Usual:
    """What the configuration says."""

    def __init__(self, config: Config) -> None:
        self._config = config

    def named(self, workspace: str | None) -> str | None:
        """Resource name of a workspace, if one is named."""
        name = workspace or self._config.workspace
        return name and (name if name.startswith("workspaces/") else f"workspaces/{name}")

    def experiment_of(self, workspace: str | None, name: str | None) -> str:
        """The last part of an experiment's name."""
        usual = self._config.experiment if workspace in (None, self._config.workspace) else None
        return name or usual or EXPERIMENT

    @staticmethod
    def only_cluster(workspace: str, page: services_pb2.ListClustersResponse) -> str:
        """The only cluster of a workspace or, if it has none, the only one that is shared with it."""
        own = [cluster.name for cluster in page.clusters if workspace not in cluster.shared_with]
        if not page.clusters:
            raise ValueError(f"there is no cluster yet for {workspace}; an operator runs `trainyard cluster create` or `trainyard cluster share`")
        return only("cluster", own or [cluster.name for cluster in page.clusters])


class Scope(Usual):
    """See the module."""

    def __init__(self, schedulers: Schedulers, config: Config) -> None:
        super().__init__(config)
        self._schedulers = schedulers

    def workspace(self, name: str | None) -> str:
        """Resource name of a workspace."""
        known = self.named(name)
        if known:
            return known
        page = self._schedulers.call(services_pb2.ListWorkspacesRequest())
        return only("workspace", [workspace.name for workspace in page.workspaces])

    def experiment(self, workspace: str | None, name: str | None, *, make: bool = True) -> str:
        """Resource name of an experiment, which is made if it is not there."""
        if name and "/" in name:
            return name
        parent = self.workspace(workspace)
        name = self.experiment_of(workspace, name)
        if make:
            self._schedulers.call(experiment_in(parent, name))
        return f"{parent}/experiments/{name}"

    def clusters(self, parent: str, spec: job_pb2.JobSpec) -> list[str]:
        """The clusters for a job of this experiment."""
        if self._config.cluster:
            return entries(self._config.cluster)
        workspace = parent.partition("/experiments/")[0]
        page = self._schedulers.call(services_pb2.ListClustersRequest(parent=workspace, include_shared=True))
        return all_clusters(spec, [cluster.name for cluster in page.clusters]) or [self.only_cluster(workspace, page)]


def all_clusters(spec: job_pb2.JobSpec, names: list[str]) -> list[str]:
    """All clusters for a job with hardware requirements, which starts in one that meets them. Empty for other jobs."""
    return names if is_selective(spec) and len(names) <= MAX_CLUSTERS else []


def experiment_in(parent: str, name: str) -> services_pb2.CreateExperimentRequest:
    """Asks for an experiment; one that exists is left as it is."""
    return services_pb2.CreateExperimentRequest(parent=parent, experiment_id=name, request_id=str(uuid.uuid4()))


def only(what: str, names: list[str]) -> str:
    """The only one there is."""
    if len(names) == 1:
        return names[0]
    if not names:
        raise ValueError(f"there is no {what} yet; `trainyard {what} create` makes one")
    known = ", ".join(name.rpartition("/")[2] for name in names[:8])
    raise ValueError(f"which {what}? There are {known}; name one, or run `trainyard config set {what} NAME`")
