"""Hardware requirements and clusters of a job."""

from __future__ import annotations

import re
from collections.abc import Sequence

from .v1 import job_pb2


def entries(value: str | Sequence[str]) -> list[str]:
    """Splits a comma-separated string, or copies a list. Commas in brackets, as in `gpu[1,3]`, are not separators."""
    return re.split(r",(?![^\[]*\])", value) if isinstance(value, str) else [str(it) for it in value]


def set_clusters(spec: job_pb2.JobSpec, names: Sequence[str]) -> None:
    """Sets the clusters of a job, in order of preference."""
    spec.ClearField("clusters")
    if names:
        spec.cluster.id = names[0]
    if len(names) > 1:
        spec.clusters.extend(type(spec.cluster)(id=name) for name in names)


def require(
    spec: job_pb2.JobSpec,
    gpu_model: str | Sequence[str],
    gpu_memory_gb: int,
    labels: str | Sequence[str],
    exclude: str | Sequence[str],
) -> None:
    """Adds hardware requirements to a job."""
    if gpu_memory_gb:
        spec.resources_per_node.gpu_memory_gb = gpu_memory_gb
    if gpu_model:
        spec.node_selector.gpu_models[:] = entries(gpu_model)
    if labels:
        spec.node_selector.labels[:] = entries(labels)
    if exclude:
        spec.node_selector.exclude_nodes.extend(entries(exclude))
