"""Error codes, the reasons of failed requests, and node conditions.

Conditions have no central table. A module's header describes each in a paragraph: "Condition `Name` (warning): CAUSE Fix: REMEDY".
"""

import re
from pathlib import Path

from markup import Page
from source import COMMENT, comment, described, files, find, read, require_same, variants

CODES = Path("shared/src/job/error_code.rs")
REASONS = [Path("shared/src/rpc/reason.rs"), Path("scheduler/server/src/rpc/status.rs")]
REFUSALS = Path("scheduler/core/src/model/outcome.rs")
REFUSAL_NAMES = Path("scheduler/core/src/rules/access/audit.rs")
# Strings in the files that deal with conditions, which only look like the name of one.
NOT_CONDITIONS = {"GPUs", "RebootFailed"}


def reasons() -> dict[str, str]:
    kinds = variants(REFUSALS, "RefusalKind")
    names = dict(re.findall(r'RefusalKind::(\w+) => (?:"|\S+::)(\w+)', read(REFUSAL_NAMES)))
    require_same(f"refusals without a reason in {REFUSAL_NAMES}", names, kinds)
    found = {names[kind]: text for kind, text in kinds.items()}
    for path in REASONS:
        for lines, name in re.findall(rf'(?m)({COMMENT})^.*const \w+: &str =\s+"([A-Z_]+)"', read(path)):
            found[name] = described(comment(lines), name)
    return found


def error_page() -> Page:
    page = Page("Error codes", f"{CODES} and {REASONS[0]}", "[BatchAiError](resources.md#batchaierror)")
    body = find(r"^error_codes! \{\n((?s:.*?))^\}", read(CODES), f"the codes in {CODES}")[1]
    parts, listed = re.split(r"(?m)^    // (.*)\n", body), []
    for title, group in zip(parts[1::2], parts[2::2]):
        found = re.findall(rf"(?m)({COMMENT})^    (\w+),", group)
        page.heading(2, title)
        page.table(["Code", "Cause"], [[f"`{name}`", described(comment(lines), name)] for lines, name in found])
        listed += [name for _, name in found]
    require_same("codes that need their own line in a group", listed, re.findall(r"\w+", re.sub(r"//.*", "", body)))
    page.heading(2, "Refused requests")
    page.table(["Reason in `google.rpc.ErrorInfo`", "Meaning"], [[f"`{name}`", text] for name, text in sorted(reasons().items())])
    return page


def condition_page() -> Page:
    see_also = "[the severities](resources.md#nodeconditionseverity) and [Troubleshooting](../../admin/troubleshooting.md)"
    page = Page("Node conditions", "the headers of the modules that report them", see_also)
    found, named = [], set()
    for path in files("agent/src", "scheduler/core/src", "scheduler/server/src", "shared/src/health"):
        text = read(path)
        for lines in re.findall(r"(?m)^//! Condition `.*\n(?://! .*\n)*", text):
            parts = find(r"`(\w+)` \((error|warning)\): (.+) Fix: (.+)", comment(lines), f"a condition's severity and fix in {path}")
            found.append(parts.groups())
        if "health" in path.parts or re.search(r"NodeCondition|\bcondition::|set_conditions", text):
            named.update(re.findall(r'"((?:[A-Z][a-z0-9]*)+[A-Z][a-z]+)"', text))
            named.update(re.findall(r'\b(?:error|warning)\(\s*"([A-Z]\w+)"', text))
    documented = (condition[0] for condition in found)
    require_same("conditions that are only described or only used (see tests/manual/codes.py)", documented, named - NOT_CONDITIONS)
    for title, wanted in [("Errors", "error"), ("Warnings", "warning")]:
        page.heading(2, title)
        rows = [[f"`{name}`", cause, fix] for name, severity, cause, fix in sorted(found) if severity == wanted]
        page.table(["Condition", "Cause", "Fix"], rows)
    return page
