"""Reads scenarios, and decides whether the differences between two observations are allowed.

A scenario is a `### NAME` section of `scenarios/*.sh` that starts on idle nodes and records values with `programs/words.sh`. Empty
values and timeouts fail. A key must differ exactly if one of these lines names it:

- `#: refused KEY...: PATTERN` or `#: warned KEY...: PATTERN`: Trainyard gave a matching error or warning.
- `#: listed KEY...: SUBJECT`: "What differs" in docs/user/slurm.md has that row.

`combinations.py` derives these lines for random options. The nightly run uses seed 1, because with others Slurm occasionally hangs or
refuses a valid step.
"""

import re
from dataclasses import dataclass, field
from fnmatch import fnmatchcase

from sites import HERE

KINDS = ["same", "refused", "warned", "listed"]


@dataclass
class Allowance:
    kind: str
    keys: list
    detail: str


@dataclass
class Scenario:
    name: str
    body: str
    allowances: list = field(default_factory=list)


def parse(text):
    for block in re.split(r"^### ", text, flags=re.MULTILINE)[1:]:
        name, *lines = block.strip().splitlines()
        scenario = Scenario(name, "".join(f"{line}\n" for line in lines if not line.startswith(("#: ", "# "))))
        for line in lines:
            if line.startswith("#: "):
                head, detail = line[3:].split(": ", 1)
                kind, *keys = head.split()
                scenario.allowances.append(Allowance(kind, keys, detail))
        yield scenario


def documented_rows():
    section = (HERE.parents[1] / "docs/user/slurm.md").read_text().split("## What differs\n")[1].split("\n## ")[0]
    return re.findall(r"^\| (.+?) \|", section, re.MULTILINE)[1:]


def is_justified(allowance, keys, ours):
    values = [ours["values"].get(key) for key in keys]
    if allowance.kind == "refused":
        return set(values) <= {"failed", None} and re.search(f"error: .*{allowance.detail}", ours["messages"])
    # No row or warning excuses a failure of something that works in Slurm, unless the scenario names the very key.
    if {"failed", None} & set(values) and not set(keys) <= set(allowance.keys):
        return False
    if allowance.kind == "warned":
        return re.search(f"warning: .*{allowance.detail}", ours["messages"])
    return allowance.kind == "listed" and allowance.detail in documented_rows()


def judge(scenario, theirs, ours):
    """Returns the weakest kind of agreement in the scenario, and its problems."""
    problems = [f"{system}: {fault}" for system, seen in [("Slurm", theirs), ("Trainyard", ours)] for fault in seen["faults"]]
    expected, found = theirs["values"], ours["values"]
    differing = [key for key in {**expected, **found} if expected.get(key) != found.get(key)]
    for allowance in scenario.allowances:
        for pattern in allowance.keys:
            keys = [key for key in differing if fnmatchcase(key, pattern)]
            if not keys:
                problems.append(f"{pattern} does not differ; remove its allowance")
            elif is_justified(allowance, keys, ours):
                differing = [key for key in differing if key not in keys]
            else:
                problems.append(f"{pattern} is not {allowance.kind} as: {allowance.detail}")
    problems += [f"{key}: Slurm {expected.get(key)!r}, Trainyard {found.get(key)!r}" for key in differing]
    return max((allowance.kind for allowance in scenario.allowances), key=KINDS.index, default="same"), problems
