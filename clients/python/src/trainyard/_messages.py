"""Converts the values of a job file to a message, guided by the protocol's descriptors. The schedulers check what the values mean.

Errors name the key and never show a string, which may be a secret.
"""

from __future__ import annotations

import difflib
import numbers
import os
import re
import sys
import warnings
from collections.abc import Iterable, Mapping
from typing import Any

from google.protobuf.descriptor import FieldDescriptor

from ._errors import invalid
from ._text import lookalike
from ._units import duration, moment

SHORT_FORMS = {"ResourceId": ["id"], "JobDependency": ["job"], "JobContext": ["directory"], "StorageMount": ["storage", "path"]}
"""The keys that a string stands for."""
IGNORED = {
    "AzureFileShareReference.credentials": "ignored: storage is bound by the workspace and needs no key",
    "AzureBlobFileSystemReference.credentials": "ignored: storage is bound by the workspace and needs no key",
}
LEGACY = {
    "JobSpec": """
        id name type apiVersion location tags priority toolType experimentName creationTime provisioningState executionState executionInfo
        provisioningStateTransitionTime executionStateTransitionTime jobOutputDirectoryPathSegment
    """.split(),
    "OutputDirectory": ["createNew", "type"],
    "ResourcesPerNode": ["cpusLeftPerGpu", "memoryGBLeftPerGpu", "chargedGpus"],
}
"""Batch AI's own keys and output-only keys, by their message, as in `shared/src/file/notes.rs`."""


def is_silent(key: object) -> bool:
    """Whether a key is ignored without a warning."""
    return key == "$schema" or str(key).startswith("x-")


def warn(text: str) -> None:
    """Issues a warning that points to the first caller outside this package."""
    level, frame = 1, sys._getframe()
    while frame.f_back and frame.f_globals.get("__package__") == __package__:
        level, frame = level + 1, frame.f_back
    warnings.warn(text, stacklevel=level)


def word(value: object, key: str) -> str:
    """Converts a string, a path or a number to a string."""
    if isinstance(value, (bytes, os.PathLike)):
        value = os.fsdecode(value)
    # A boolean of NumPy, or a tensor with one value.
    if not isinstance(value, (str, numbers.Number)) and getattr(value, "shape", None) == () and hasattr(value, "item"):
        value = value.item()
    if not isinstance(value, (str, numbers.Number)):
        raise invalid(key, f"expected a string, a number or a path, found {kind(value)}")
    # `str` of an enum with string values would give the member's name.
    text = str.__str__(value) if isinstance(value, str) else str(value)
    try:
        text.encode()
    except UnicodeError:
        raise invalid(key, "not valid UTF-8") from None
    return text


def kind(value: object) -> str:
    """Describes the type of a value."""
    known = {str: "a string", int: "a number", float: "a number", bool: "a boolean", list: "a list", dict: "an object"}
    return "null" if value is None else known.get(type(value), type(value).__name__)


def is_list(value: object) -> bool:
    """Whether a value is a collection of values, such as a list, a range or an array."""
    return isinstance(value, Iterable) and not isinstance(value, (str, bytes, Mapping))


def meant(key: object, names: Iterable[str]) -> str | None:
    """Returns the name that a misspelled key probably stands for."""
    by_lower_case = {name.lower(): name for name in names}
    close = difflib.get_close_matches(str(key).lower(), by_lower_case, n=1, cutoff=0.75)
    return by_lower_case[close[0]] if close else None


def split_refresh(text: str, path: str) -> tuple[str, dict[str, Any]]:
    """Splits `/PATH:refreshSeconds=N`, the end of a mount's short form."""
    start, found, seconds = text.partition(":refreshSeconds=")
    if "refreshSeconds=" in start:
        raise invalid(path, "put a colon before the option, as in STORAGE:/PATH:refreshSeconds=3600")
    return start, {"refreshSeconds": int(seconds) if seconds.isdecimal() else seconds} if found else {}


def fill(message: Any, values: object, path: str = "") -> None:
    """Sets the fields of `message` from a dictionary. Keys may also be the protocol's field names, such as `node_count`."""
    if isinstance(values, (str, os.PathLike)) and (keys := SHORT_FORMS.get(message.DESCRIPTOR.name)):
        text, more = word(values, path), dict[str, Any]()
        if message.DESCRIPTOR.name == "StorageMount":
            text, more = split_refresh(text, path)
        values = {**dict(zip(keys, text.split(":", len(keys) - 1))), **more}
    if not isinstance(values, Mapping):
        raise invalid(path, f"expected an object, found {kind(values)}")
    message.SetInParent()
    descriptor = message.DESCRIPTOR
    fields = {field.json_name: field for field in descriptor.fields}
    for key, value in values.items():
        at = f"{path}.{key}" if path else str(key)
        field = fields.get(key) or descriptor.fields_by_name.get(str(key))
        if is_silent(key):
            continue
        if key == "comment" and (field is None or descriptor.name == "JobSpec"):
            # Job files use this key for remarks of any form.
            warn(f"{at}: a remark; ignored")
        elif field is None and (key == "resourceGroup" or key in LEGACY.get(descriptor.name, ())):
            warn(f"{at}: ignored" + ("; write schedulingPriority: low, normal or high" if key == "priority" else ""))
        elif field is None:
            if found := lookalike(str(key)):
                raise invalid(at, f"the key has {found}")
            other = meant(key, fields)
            remedy = f"did you mean {other}?" if other else "remove it, or start its name with x- to keep it in the file"
            raise invalid(at, f"unknown key; {remedy}")
        elif f"{descriptor.name}.{key}" in IGNORED:
            warn(f"{at}: {IGNORED[f'{descriptor.name}.{key}']}")
        elif value is not None:
            chosen = field.containing_oneof and message.WhichOneof(field.containing_oneof.name)
            if chosen and chosen != field.name:
                raise invalid(at, f"excludes {descriptor.fields_by_name[chosen].json_name}; keep one of the two")
            set_field(message, field, value, at)


def set_field(message: Any, field: Any, value: Any, path: str) -> None:
    """Sets one field. The items of a list are appended."""
    # protobuf 7 has only the first attribute, and protobuf 4 only the second.
    is_repeated = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
    target = getattr(message, field.name)
    if is_repeated and not is_list(value):
        raise invalid(path, f"expected a list, found {kind(value)}")
    for index, item in enumerate(value if is_repeated else [value]):
        at = f"{path}[{index}]" if is_repeated else path
        if field.message_type and field.message_type.full_name == "google.protobuf.Duration":
            target.FromTimedelta(duration(item, at))
        elif field.message_type and field.message_type.full_name == "google.protobuf.Timestamp":
            target.FromDatetime(moment(item, at))
            if isinstance(item, str) and not re.search("[-+Zz]", item.strip()[len("2031-05-17") :]):
                warn(f"{at}: read as UTC; add Z to confirm, or your offset, as in 2031-05-17T22:00:00+02:00")
        elif field.message_type:
            fill(target.add() if is_repeated else target, item, at)
        else:
            converted = scalar(field, item, at)
            try:
                if is_repeated:
                    target.append(converted)
                else:
                    setattr(message, field.name, converted)
            except (ValueError, TypeError, OverflowError):
                raise invalid(at, "the number is out of range") from None


def scalar(field: Any, value: Any, path: str) -> Any:
    """Converts a value to the type of a field."""
    if field.enum_type:
        prefix = re.sub("(?<=.)(?=[A-Z])", "_", field.enum_type.name).upper() + "_"
        for known in field.enum_type.values:
            if word(value, path).upper() in (known.name, known.name.removeprefix(prefix), str(known.number)):
                return known.number
        names = [known.name.removeprefix(prefix).lower() for known in field.enum_type.values if known.number]
        raise invalid(path, f"unknown value; write one of {', '.join(names)}")
    if field.type == FieldDescriptor.TYPE_STRING:
        return str(value).lower() if isinstance(value, bool) else word(value, path)
    if field.type == FieldDescriptor.TYPE_BYTES:
        return word(value, path).encode()
    if field.type == FieldDescriptor.TYPE_BOOL:
        if not isinstance(value, bool):
            raise invalid(path, f"expected true or false, found {kind(value)}")
        return value
    is_whole = field.type not in (FieldDescriptor.TYPE_DOUBLE, FieldDescriptor.TYPE_FLOAT)
    try:
        if is_whole and re.fullmatch("[-+]?[0-9]+", str(value)):
            return int(value)
        number = float(value)
        if not isinstance(value, bool) and (number.is_integer() or not is_whole):
            return int(number) if is_whole else number
    except (TypeError, ValueError):
        pass
    raise invalid(path, "expected a whole number" if is_whole else "expected a number")
