"""The settings, from the doc comments of the structs that serde reads. A field whose type is such a struct is a table."""

import re
from pathlib import Path
from typing import NamedTuple

from markup import Page
from source import SourceError, comment, described, files, read, require_same

FILES = [("Scheduler", "scheduler.toml", "File"), ("Agent", "agent.toml", "Settings"), ("Client", "config.toml", "ConfigFile")]
PREAMBLE = r"(?:^ *(?://|#\[).*\n)*"
FIELD = re.compile(rf"(?m)({PREAMBLE})^    (?:pub\S* )?(\w+): (.*),\n")


class Struct(NamedTuple):
    path: Path
    comment: str
    body: str


def read_structs() -> dict[str, Struct]:
    structs = {}
    for path in files("agent/src", "scheduler/server/src/config", "shared/runtime/src"):
        for preamble, name, body in re.findall(rf"(?m)({PREAMBLE})^(?:pub\S* )?struct (\w+) \{{\n((?s:.*?))^\}}", read(path)):
            if "deny_unknown_fields" in preamble:
                if name in structs or FIELD.sub("", body).strip() or re.search(r"serde\(.*(rename|flatten|alias)", preamble + body):
                    raise SourceError(f"{path}: {name} needs a unique name and plain fields of one line each")
                structs[name] = Struct(path, comment(preamble), body)
            elif "Deserialize" in preamble and "try_from" not in preamble and "config" in path.parts:
                raise SourceError(f"{path}: {name} needs deny_unknown_fields")
    return structs


def describe(result: Page, owner: str, name: str, structs: dict[str, Struct]) -> list[str]:
    """Adds the settings of a struct and of its tables, and returns the names of all these structs."""
    path, _, body = structs[name]
    renamed = {new: old for old, new in re.findall(r"\b([A-Z]\w+) as ([A-Z]\w+)", read(path))}
    rows, tables, used = [], [], [name]
    for preamble, key, kind in FIELD.findall(body):
        if "serde(skip)" in preamble:
            continue
        inner = re.findall(r"\w+", kind)[-1]
        inner = renamed.get(inner, inner)
        if inner in structs:
            tables.append((f"[[{key}]]" if "Vec<" in kind else f"[{key}]", inner))
        else:
            rows.append([f"`{key}`", described(comment(preamble), f"{path}: {name}::{key}")])
    result.table(["Setting", "Description"], sorted(rows) if tables else rows)
    for header, inner in tables:
        result.heading(3, f"{owner} `{header}`")
        result.paragraph(described(structs[inner].comment, inner))
        used += describe(result, owner, inner, structs)
    return used


def page() -> Page:
    result = Page("Settings", "the doc comments of the settings", "[Configuration](../configuration.md)")
    structs, used = read_structs(), []
    for owner, file, root in FILES:
        result.heading(2, f"{owner} settings")
        result.paragraph(f"File: `{file}`")
        used += describe(result, owner, root, structs)
    require_same("tables of settings that belong to no file", used, structs)
    return result
