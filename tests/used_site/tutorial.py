"""Types the tutorial into a terminal on a site, and compares what appears with what the page prints.

The rules are those of tests/e2e/tests/it/documented/first_pages.rs. A user runs every section but the last, which needs the administrator.
"""

import re
from pathlib import Path
from typing import NamedTuple

from .site import ADMIN, Failure, Site

PAGE = Path(__file__).resolve().parents[2] / "docs/user/tutorial.md"
NEXT, FAILED = "NEXT BLOCK", "COMMAND FAILED"
# The page has the names of `trainyard dev`.
NAMES = {"workspaces/default/": "workspaces/lab/", "default/default": "lab/debug", "contributor:default": "contributor:lab"}


class Step(NamedTuple):
    commands: str
    printed: list[str]


def steps(page: str) -> list[Step]:
    found: list[Step] = []
    for language, text in re.findall(r"^```(\w*)\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        for old, new in NAMES.items():
            text = text.replace(old, new)
        if language == "sh":
            found.append(Step(text, []))
        else:
            found[-1].printed.extend(line for line in text.splitlines() if line != "...")
    return found


def on_terminal(written: str) -> list[str]:
    """The lines that remain visible, without colours."""
    lines = re.sub(r"\x1b\[[^A-Za-z]*[A-Za-z]", "", written).split("\n")
    return [line.rstrip("\r").rpartition("\r")[2].rstrip() for line in lines]


def is_printed(line: str, printed: str) -> bool:
    if not printed.endswith("..."):
        return line == printed
    start = printed.removesuffix("...").split()
    return line.split()[: len(start)] == start


def differences(shown: list[str], printed: list[str]) -> list[str]:
    """The printed lines must appear in order, and nothing may fail or warn unless the page shows it."""
    remaining = iter(shown)
    found = [f"missing, or too early: {line}" for line in printed if not any(is_printed(seen, line) for seen in remaining)][:1]
    found += [f"unexpected {seen}" for seen in shown if seen.startswith("warning:") and not any(is_printed(seen, line) for line in printed)]
    failed, expected = sum(FAILED in line for line in shown), sum(line.startswith("error:") or " failed " in line for line in printed)
    return found + ([f"{failed} commands failed instead of {expected}"] if failed != expected else [])


def type_in(site: Site, user: str, preparation: str, typed: list[Step]) -> int:
    """Returns the number of blocks that differ from the page."""
    script = f"stty rows 24 cols 80\ntrap 'echo {FAILED}' ERR\n" + "".join(f"{step.commands}echo {NEXT}\n" for step in typed)
    site.run(user, f"cat >typed.sh; trainyard config set cluster debug; {preparation}", script)
    # Read from a file, because a pipe in text mode would turn carriage returns into line breaks.
    site.attempt(user, f"timeout 600 script --quiet --command 'bash -l ~/typed.sh' /dev/null >/tmp/{user}.terminal")
    terminal = "\n".join(on_terminal((site.directory / f"tmp/{user}.terminal").read_bytes().decode(errors="replace")))
    outputs = terminal.split(f"{NEXT}\n")
    if len(outputs) != len(typed) + 1:
        raise Failure(f"the tutorial did not finish:\n{terminal}")
    wrong = 0
    for step, output in zip(typed, outputs):
        found = differences(output.splitlines(), step.printed)
        print("FAILED" if found else "passed", step.commands.splitlines()[0], flush=True)
        if found:
            print(output, *found, sep="\n", flush=True)
            wrong += 1
    return wrong


def check(site: Site) -> int:
    for_users, _, for_administrators = PAGE.read_text().rpartition("\n## ")
    if not steps(for_users) or not steps(for_administrators):
        raise Failure(f"{PAGE} lacks the expected blocks of commands")
    wrong = type_in(site, "ann", "", steps(for_users))
    wrong += type_in(site, ADMIN, "trainyard config set experiment digits", steps(for_administrators))
    return 1 if wrong else 0
