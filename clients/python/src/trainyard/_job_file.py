"""Reads a job file, given as a dictionary or as the path of a JSON or YAML file, as `trainyard job create` does."""

from __future__ import annotations

import codecs
import json
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Union

import yaml

from ._errors import InvalidArgumentError, invalid
from ._messages import Number, fill, kind, meant
from .v1 import job_pb2

Spec = Union[job_pb2.JobSpec, Mapping[str, Any], str, "os.PathLike[str]"]
"""A job file: its contents as a message or a dictionary, or its path."""

MAX_BYTES = 1 << 20
SWEEP = "parameterSweep"
ACCOUNT_PLACEHOLDER, DEFAULT_ACCOUNT = "<AZURE_BATCHAI_STORAGE_ACCOUNT>", "storage"
YAML_NUMBER = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")


def read_job_file(source: Spec) -> tuple[job_pb2.JobSpec, job_pb2.ParameterSweep | None]:
    """Returns the job, and the sweep if there is one."""
    if isinstance(source, job_pb2.JobSpec):
        return job_pb2.JobSpec.FromString(source.SerializeToString()), None
    if not isinstance(source, (str, os.PathLike)):
        return job_of(source)
    values = load(Path(source))
    try:
        return job_of(values)
    except InvalidArgumentError as error:
        error.args = (f"{os.fspath(source)}: {error}",)
        raise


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
    keys.pop("$schema", None)
    spec, sweep = job_pb2.JobSpec(), None
    if (parameters := keys.pop(SWEEP, None)) is not None:
        sweep = job_pb2.ParameterSweep()
        fill(sweep, parameters, SWEEP)
    fill(spec, keys)
    # A misspelled key must not make the job run on one node.
    if not any(value is not None and meant(key, ["nodeCount"]) for key, value in keys.items()):
        spec.node_count = 1
    account = os.environ.get("AZURE_BATCHAI_STORAGE_ACCOUNT") or DEFAULT_ACCOUNT
    for share in spec.mount_volumes.azure_file_shares:
        share.account_name = share.account_name.replace(ACCOUNT_PLACEHOLDER, account)
        share.azure_file_url = share.azure_file_url.replace(ACCOUNT_PLACEHOLDER, account)
    for container in spec.mount_volumes.azure_blob_file_systems:
        container.account_name = container.account_name.replace(ACCOUNT_PLACEHOLDER, account)
    return spec, sweep


def read_text(path: Path, key: str) -> str:
    """Reads a small text file in UTF-8, or in UTF-16 with a byte order mark. `key` is the argument to name in errors."""
    try:
        with path.expanduser().open("rb") as file:
            data = file.read(MAX_BYTES + 1)
        if len(data) <= MAX_BYTES:
            return data.decode("utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
        problem = "it is larger than 1 MiB"
    except OSError as error:
        problem = str(error.strerror)
    except UnicodeError:
        problem = "it is not valid UTF-8"
    raise invalid(key, f"cannot read {path}: {problem}")


def load(path: Path) -> Any:
    """Parses a file. Its extension determines the format, or else its first character."""
    text, suffix = read_text(path, "spec"), path.suffix.lower()
    try:
        if suffix == ".json" or suffix not in (".yaml", ".yml") and text.lstrip().startswith("{"):
            return json.loads(text, parse_float=Number, parse_int=Number, object_pairs_hook=unique)
        return from_yaml(yaml.compose(text, YamlLoader), [100_000])
    except json.JSONDecodeError as error:
        raise invalid(f"{path}:{error.lineno}:{error.colno}", f"not valid JSON: {error.msg}") from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        raise invalid(f"{path}:{mark.line + 1}:{mark.column + 1}" if mark else str(path), f"not valid YAML: {error.problem}") from None
    except yaml.YAMLError:
        raise invalid(str(path), "not valid YAML: it contains a control character") from None
    except RecursionError:
        raise invalid(str(path), "the values are nested too deeply") from None


class YamlLoader(yaml.BaseLoader):
    """Tags unquoted scalars as `plain`. PyYAML's own types are those of YAML 1.1, in which `no` is false and `1:30:00` is a number."""

    def resolve(self, kind: Any, value: Any, implicit: Any) -> Any:
        return "plain" if kind is yaml.ScalarNode and implicit[0] else ""


def from_yaml(node: Any, budget: list[int]) -> Any:
    """Converts a node by the rules of YAML 1.2. `budget` holds the number of values left, which bounds the expansion of aliases."""
    budget[0] -= 1
    if budget[0] < 0:
        raise invalid("spec", "the file has too many values")
    if isinstance(node, yaml.SequenceNode):
        return [from_yaml(item, budget) for item in node.value]
    if isinstance(node, yaml.MappingNode):
        return unique((str(key.value), from_yaml(value, budget)) for key, value in node.value)
    if node is None:
        return None
    text = node.value
    if not node.tag or node.tag.endswith(":str"):
        return text
    if text in ("", "~", "null", "Null", "NULL"):
        return None
    if text in ("true", "True", "TRUE", "false", "False", "FALSE"):
        return text.lower() == "true"
    if re.fullmatch("0x[0-9a-fA-F]+|0o[0-7]+", text):
        return int(text, 0)
    return Number(text) if YAML_NUMBER.fullmatch(text) else text


def unique(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Builds a dictionary, and refuses a key that appears twice."""
    values: dict[str, Any] = {}
    for key, value in pairs:
        if key in values:
            raise invalid(key, "the key appears twice; keep one of the two")
        values[key] = value
    return values
