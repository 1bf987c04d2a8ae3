"""Reads a job file, given as a dictionary or as the path of a JSON or YAML file, as `trainyard job create` does."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, Union

from ._errors import invalid
from ._messages import fill, is_list, is_silent, kind, warn, word
from ._parameters import keep_points
from ._steps import Steps
from ._text import read_text
from .v1 import job_pb2, job_set_pb2, services_pb2

Spec = Union[job_pb2.JobSpec, Mapping[str, Any], str, "os.PathLike[str]"]
"""A job file: its contents as a message or a dictionary, or its path."""

SWEEP, JOBS = "parameterSweep", "jobs"
NO_SWEEP = "a set cannot be a sweep; use replicas, or create one set for each value"
ENTRY_KEYS = {key for it in job_set_pb2.JobSetEntry.DESCRIPTOR.fields for key in (it.name, it.json_name)} - {"spec"}
TOOLKITS = {
    key
    for it in job_pb2.JobSpec.DESCRIPTOR.fields
    if it.name.endswith("_settings") and it.name != "container_settings"
    for key in (it.name, it.json_name)
}
SHORT_KEYS = {"command", "gpus", "nodes", "cpus", "memory", "time", "image", "env", "retries", "eachNode"}
ACCOUNT_PLACEHOLDER, DEFAULT_ACCOUNT = "<AZURE_BATCHAI_STORAGE_ACCOUNT>", "storage"


def read_job_file(source: Spec, workspace: str) -> Steps[services_pb2.JobFile]:
    """Returns the job and its sweep, or the jobs of a set. The schedulers parse a file, and a dictionary with short keys."""
    if isinstance(source, job_pb2.JobSpec):
        return services_pb2.JobFile(spec=source)
    if isinstance(source, (str, os.PathLike)) or has_short_keys(keys := keys_of(source)):
        if isinstance(source, (str, os.PathLike)):
            name, text = os.fsencode(source).decode(errors="replace"), read_text(Path(source), "spec")
        else:
            name, text = "spec", json.dumps(keys, indent=1, default=as_json)
        file: services_pb2.JobFile = yield services_pb2.ReadJobFileRequest(parent=workspace, file_name=name, text=text)
        for warning in file.warnings:
            warn(warning)
    elif JOBS in keys and not TOOLKITS & keys.keys():
        file = services_pb2.JobFile(jobs=entries_of(keys))
    else:
        spec, sweep = job_of(source)
        file = services_pb2.JobFile(spec=spec, sweep=sweep)
    for spec in [entry.spec for entry in file.jobs] or [file.spec]:
        fill_account(spec)
    return file


def has_short_keys(keys: Mapping[str, Any]) -> bool:
    """Returns whether the job, or an entry of its set, has a key that is named after a flag."""
    jobs = [keys, *keys[JOBS]] if is_list(keys.get(JOBS)) else [keys]
    return any(isinstance(job, Mapping) and SHORT_KEYS & job.keys() for job in jobs)


def as_json(value: Any) -> Any:
    """Converts a value that JSON lacks."""
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}s"
    if isinstance(value, datetime):
        return value.astimezone().isoformat()
    return dict(value) if isinstance(value, Mapping) else list(value) if is_list(value) else word(value, "spec")


def fill_account(spec: job_pb2.JobSpec) -> None:
    """Replaces Batch AI's placeholder for the storage account."""
    account = os.environ.get("AZURE_BATCHAI_STORAGE_ACCOUNT") or DEFAULT_ACCOUNT
    for share in spec.mount_volumes.azure_file_shares:
        share.account_name = share.account_name.replace(ACCOUNT_PLACEHOLDER, account)
        share.azure_file_url = share.azure_file_url.replace(ACCOUNT_PLACEHOLDER, account)
    for container in spec.mount_volumes.azure_blob_file_systems:
        container.account_name = container.account_name.replace(ACCOUNT_PLACEHOLDER, account)


def keys_of(values: object) -> dict[str, Any]:
    """Accepts the bare keys of a job, Batch AI's `properties` envelope, or a job as `trainyard job show` prints it."""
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
    return without_remarks(unique([*keys.items(), *inner.items()]))


def without_remarks(keys: Mapping[str, Any]) -> dict[str, Any]:
    """Removes the keys that are ignored without a warning."""
    return {key: value for key, value in keys.items() if not is_silent(key)}


def job_of(values: object) -> tuple[job_pb2.JobSpec, job_pb2.ParameterSweep | None]:
    """Converts the dictionary of a single job or a sweep."""
    keys = keys_of(values)
    spec, sweep = job_pb2.JobSpec(), None
    if (parameters := keys.pop(SWEEP, None)) is not None:
        sweep = job_pb2.ParameterSweep()
        fill(sweep, parameters, SWEEP)
        for parameter, written in zip(sweep.parameters, parameters.get("parameters") or []):
            if "." in f"{written.get('start')}{written.get('end')}":
                # Programs write the ends of a range of seeds as 1.0 and 5.0, so only a fraction among the values proves the type.
                keep_points(parameter, needs_fraction=True)
    fill_job(spec, keys)
    return spec, sweep


def entries_of(keys: Mapping[str, Any]) -> list[job_set_pb2.JobSetEntry]:
    """Converts the dictionary of a set. Each entry has the keys of a job beside its own."""
    for key in keys:
        if key != JOBS:
            raise invalid(key, NO_SWEEP if key == SWEEP else "cannot stand beside `jobs`; move it into the entries")
    if not is_list(keys[JOBS]):
        raise invalid(JOBS, f"expected a list, found {kind(keys[JOBS])}")
    entries = []
    for index, item in enumerate(keys[JOBS]):
        path, entry = f"{JOBS}[{index}]", job_set_pb2.JobSetEntry()
        if not isinstance(item, Mapping):
            raise invalid(path, f"expected an object, found {kind(item)}")
        if SWEEP in item:
            raise invalid(f"{path}.{SWEEP}", NO_SWEEP)
        fill(entry, {key: value for key, value in item.items() if key in ENTRY_KEYS}, path)
        fill_job(entry.spec, {key: value for key, value in without_remarks(item).items() if key not in ENTRY_KEYS}, path)
        entries.append(entry)
    return entries


def fill_job(spec: job_pb2.JobSpec, keys: Mapping[str, Any], path: str = "") -> None:
    """Sets the fields of a job, which has one node by default."""
    fill(spec, keys, path)
    if keys.get("nodeCount") is None and keys.get("node_count") is None:
        spec.node_count = 1


def unique(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Builds a dictionary, and refuses a key that appears twice."""
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise invalid(key, "the key appears twice; keep one of the two")
        values[key] = value
    return values
