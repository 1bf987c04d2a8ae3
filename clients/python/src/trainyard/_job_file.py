"""Reads a job file, given as a dictionary or as the path of a JSON or YAML file, as `trainyard job create` does."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Union

from ._errors import invalid
from ._messages import fill, kind, meant, warn
from ._parameters import keep_points
from ._steps import Steps
from ._text import read_text
from .v1 import job_pb2, services_pb2

Spec = Union[job_pb2.JobSpec, Mapping[str, Any], str, "os.PathLike[str]"]
"""A job file: its contents as a message or a dictionary, or its path."""

SWEEP = "parameterSweep"
ACCOUNT_PLACEHOLDER, DEFAULT_ACCOUNT = "<AZURE_BATCHAI_STORAGE_ACCOUNT>", "storage"


def read_job_file(source: Spec, workspace: str) -> Steps[tuple[job_pb2.JobSpec, job_pb2.ParameterSweep | None]]:
    """Returns the job, and the sweep if there is one. The schedulers parse a file."""
    if isinstance(source, job_pb2.JobSpec):
        return job_pb2.JobSpec.FromString(source.SerializeToString()), None
    if isinstance(source, (str, os.PathLike)):
        name, text = os.fsencode(source).decode(errors="replace"), read_text(Path(source), "spec")
        file = yield services_pb2.ReadJobFileRequest(parent=workspace, file_name=name, text=text)
        for warning in file.warnings:
            warn(warning)
        spec, sweep = file.spec, file.sweep if file.HasField("sweep") else None
    else:
        spec, sweep = job_of(source)
    account = os.environ.get("AZURE_BATCHAI_STORAGE_ACCOUNT") or DEFAULT_ACCOUNT
    for share in spec.mount_volumes.azure_file_shares:
        share.account_name = share.account_name.replace(ACCOUNT_PLACEHOLDER, account)
        share.azure_file_url = share.azure_file_url.replace(ACCOUNT_PLACEHOLDER, account)
    for container in spec.mount_volumes.azure_blob_file_systems:
        container.account_name = container.account_name.replace(ACCOUNT_PLACEHOLDER, account)
    return spec, sweep


def job_of(values: object) -> tuple[job_pb2.JobSpec, job_pb2.ParameterSweep | None]:
    """Converts the bare keys of a job, Batch AI's `properties` envelope, or a job as `trainyard job show` prints it."""
    if not isinstance(values, Mapping):
        raise invalid("spec", f"expected the keys of a job file or its path, found {kind(values)}")
    keys = dict(values)
    holder = "spec" if "spec" in keys and "properties" not in keys else "properties"
    inner = keys.pop(holder, None)
    inner = {} if inner is None else inner
    if not isinstance(inner, Mapping):
        raise invalid(holder, f"expected an object, found {kind(inner)}")
    if holder == "spec":
        for field in job_pb2.Job.DESCRIPTOR.fields:
            keys.pop(field.json_name, None)
    keys = unique([*keys.items(), *inner.items()])
    keys = {key: value for key, value in keys.items() if key != "$schema" and not str(key).startswith("x-")}
    spec, sweep = job_pb2.JobSpec(), None
    if (parameters := keys.pop(SWEEP, None)) is not None:
        sweep = job_pb2.ParameterSweep()
        fill(sweep, parameters, SWEEP)
        for parameter, written in zip(sweep.parameters, parameters.get("parameters") or []):
            if "." in f"{written.get('start')}{written.get('end')}":
                # Programs write the ends of a range of seeds as 1.0 and 5.0, so only a fraction among the values proves the type.
                keep_points(parameter, needs_fraction=True)
    fill(spec, keys)
    # A misspelled key must not make the job run on one node.
    if not any(value is not None and meant(key, ["nodeCount"]) for key, value in keys.items()):
        spec.node_count = 1
    return spec, sweep


def unique(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Builds a dictionary, and refuses a key that appears twice."""
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise invalid(key, "the key appears twice; keep one of the two")
        values[key] = value
    return values
