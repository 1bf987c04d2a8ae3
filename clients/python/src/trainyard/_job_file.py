"""Reads a job file, given as a dictionary or as the path of a JSON or YAML file, as `trainyard job create` does."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Union

import yaml

from ._errors import InvalidArgumentError, invalid
from ._messages import Number, fill, kind, meant, warn
from ._parameters import keep_points
from ._text import lookalikes, read_text
from .v1 import job_pb2

Spec = Union[job_pb2.JobSpec, Mapping[str, Any], str, "os.PathLike[str]"]
"""A job file: its contents as a message or a dictionary, or its path."""

SWEEP = "parameterSweep"
ACCOUNT_PLACEHOLDER, DEFAULT_ACCOUNT = "<AZURE_BATCHAI_STORAGE_ACCOUNT>", "storage"
YAML_NUMBER = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")


def read_job_file(source: Spec) -> tuple[job_pb2.JobSpec, job_pb2.ParameterSweep | None]:
    """Returns the job, and the sweep if there is one."""
    if isinstance(source, job_pb2.JobSpec):
        return job_pb2.JobSpec.FromString(source.SerializeToString()), None
    if not isinstance(source, (str, os.PathLike)):
        return job_of(source)
    text = read_text(Path(source), "spec")
    hints, place = lookalikes(text), ""
    try:
        values = load(Path(source), text)
        place = f"{os.fspath(source)}: "
        job = job_of(values)
    except InvalidArgumentError as error:
        error.args = ("; ".join([f"{place}{error}", *hints[:1]]),)
        raise
    for hint in hints:
        warn(place + hint)
    return job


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
    account = os.environ.get("AZURE_BATCHAI_STORAGE_ACCOUNT") or DEFAULT_ACCOUNT
    for share in spec.mount_volumes.azure_file_shares:
        share.account_name = share.account_name.replace(ACCOUNT_PLACEHOLDER, account)
        share.azure_file_url = share.azure_file_url.replace(ACCOUNT_PLACEHOLDER, account)
    for container in spec.mount_volumes.azure_blob_file_systems:
        container.account_name = container.account_name.replace(ACCOUNT_PLACEHOLDER, account)
    return spec, sweep


def load(path: Path, text: str) -> Any:
    """Parses a file. Its extension determines the format, or else its first character."""
    suffix = path.suffix.lower()
    if not text.strip():
        raise invalid(str(path), "the file is empty")
    try:
        if suffix == ".json" or suffix not in (".yaml", ".yml") and text.lstrip().startswith("{"):
            return json.loads(text, parse_float=Number, parse_int=Number, object_pairs_hook=unique)
        return from_yaml(yaml.compose(text, YamlLoader), [100_000])
    except json.JSONDecodeError as error:
        raise invalid(f"{path}:{error.lineno}:{error.colno}", f"not valid JSON: {error.msg}") from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        problem = "indent with spaces, not with tabs" if r"'\t'" in str(error.problem) else error.problem
        raise invalid(f"{path}:{mark.line + 1}:{mark.column + 1}" if mark else str(path), f"not valid YAML: {problem}") from None
    except yaml.YAMLError:
        raise invalid(str(path), "not valid YAML: it contains a control character") from None
    except RecursionError:
        raise invalid(str(path), "the values are nested too deeply") from None


class YamlLoader(yaml.BaseLoader):
    """Tags unquoted scalars as `plain`. PyYAML's own types are those of YAML 1.1, in which `no` is false and `1:30:00` is a number."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._spaced = re.sub(r"(?m)[^ \t\n].*|^[ \t]+$", lambda found: found[0].replace("\t", " "), text) + "\0"

    def peek(self, index: int = 0) -> str:
        """Shows the scanner a space for each tab that is not indentation, which it would refuse. Values keep their tabs."""
        return self._spaced[self.index + index]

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
        values = unique((str(key.value), from_yaml(value, budget)) for key, value in node.value)
        for key, value in node.value:
            if key.value == "value" and isinstance(values["value"], int) and (read := str(values["value"]).lower()) != value.value:
                warn(f"line {value.start_mark.line + 1}: {value.value} is read as {read}; to keep it as it is, put it in quotes")
        merged = values.pop("<<") if any((key.value, key.tag) == ("<<", "plain") for key, _ in node.value) else []
        for source in merged if isinstance(merged, list) else [merged]:
            if not isinstance(source, dict):
                raise invalid("<<", "a merge key takes an object or a list of objects; write `<<: *name` or `<<: [*a, *b]`")
            values = {**source, **values}
        return values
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
