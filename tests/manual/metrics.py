"""The Prometheus metrics, from the calls that write them. A comment above a call adds to its help, and names its labels."""

import re
from collections.abc import Iterator
from pathlib import Path

from markup import Page
from source import COMMENT, STRING, SourceError, comment, files, find, read, require_same, string

NAME = r'"((?:trainyard|process|grpc_server)_[a-z0-9_]+)"'
CALL = re.compile(rf"(?m)({COMMENT})^.*\b(gauge|counter|histogram)\(\s*{NAME},\s*({STRING})")
# What follows the help of a metric without labels: its only value.
UNLABELLED = re.compile(r",?\s*\)\s*\.(is\(|times\(&\[\],)|,\s*\w")
GOODPUT = Path("scheduler/server/src/http/goodput.rs")
# Each section with its exporter, and a pattern for `FILE:ITEM`, where the item is the function or type that writes a metric.
SECTIONS = {
    "Site metrics": ("the leader", r"scheduler/.*(:(site|peers|problems|clusters|workspaces|Attempts|Notifier)|goodput.rs:write)"),
    "Scheduler metrics": ("every scheduler", r"scheduler/.*:(page|replication|disk|certificates|Calls|Requests)"),
    "Agent metrics": ("every agent", r"agent/.*"),
    "Process metrics": ("every scheduler and agent", r"shared/.*"),
}


def metrics(path: Path) -> Iterator[tuple[str, str, str, str]]:
    """Yields the enclosing item, name, type and description of each metric of a file."""
    text = read(path)
    for call in CALL.finditer(text):
        lines, kind, name, literal = call.groups()
        if not UNLABELLED.match(text, call.end()) and "Labels: " not in lines:
            raise SourceError(f"{path}: {name} needs a comment such as: // Labels: `state`.")
        item = re.findall(r"(?m)^(?:pub\S* )?(?:async )?(?:fn|impl) (\w+)", text[: call.start()])[-1]
        yield item, name, kind, f"{string(literal)} {comment(lines)}"
    if path == GOODPUT:
        lines, literal = find(rf"({COMMENT})^ *let help = format!\(({STRING})", text, f"the help in {path}").groups()
        for name, label in re.findall(rf'{NAME},\s*"(\w+)"', text):
            yield "write", name, "gauge", f"{string(literal).format(label=label)} Labels: `{label}`, `use`. {comment(lines)}"


def page() -> Page:
    see_also = "[Monitoring](../../admin/monitoring.md) and [the limits on series](../request-limits.md#metrics)"
    result = Page("Prometheus metrics", "the code that exports them", see_also)
    rows: dict[str, list[list[str]]] = {title: [] for title in SECTIONS}
    for path in files("agent/src", "scheduler", "shared/runtime/src"):
        if not (names := re.findall(NAME, read(path))):
            continue
        found = list(metrics(path))
        require_same(f"metrics in {path} that cannot be read", (metric[1] for metric in found), names)
        for item, name, kind, text in found:
            titles = [title for title, (_, pattern) in SECTIONS.items() if re.fullmatch(pattern, f"{path}:{item}")]
            if not titles:
                raise SourceError(f"add {path}:{item} to SECTIONS in tests/manual/metrics.py")
            rows[titles[0]].append([f"`{name}`", kind, text])
    for title, (exporter, _) in SECTIONS.items():
        result.heading(2, title)
        result.paragraph(f"Exported by {exporter}.")
        result.table(["Metric", "Type", "Meaning"], sorted(rows[title]))
    return result
