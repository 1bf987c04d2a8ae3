"""Reads formatted Rust source and the output of the built programs.

Patterns can miss an item, so their callers compare the result with a second, looser search or with a program's own output.
"""

import functools
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path

STRING = r'"(?:[^"\\]|\\[\s\S])*"'
COMMENT = r"(?:^ *//.*\n)*"


class SourceError(Exception):
    """The source lacks a description, or has a form that the generator does not understand."""


@functools.cache
def read(path: Path) -> str:
    """Returns a Rust file without its module of tests."""
    if not path.is_file():
        raise SourceError(f"{path} does not exist; if it has moved, update tests/manual")
    return re.split(r"(?m)^#\[cfg\(test\)\]\n(?:pub\S* )?mod \w+ \{", path.read_text("utf-8"))[0]


def files(*directories: str) -> list[Path]:
    """Returns the Rust files below the directories, except tests."""
    paths = (path for directory in directories for path in Path(directory).rglob("*.rs"))
    return sorted(path for path in paths if "tests" not in path.with_suffix("").parts)


def find(pattern: str, text: str, what: str) -> re.Match[str]:
    found = re.search(pattern, text, re.MULTILINE)
    if not found:
        raise SourceError(f"cannot find {what}")
    return found


def require_same(what: str, found: Iterable[str], expected: Iterable[str]) -> None:
    if different := set(found) ^ set(expected):
        raise SourceError(f"{what}: {', '.join(sorted(different))}")


def comment(lines: str) -> str:
    """Joins the comments among the lines."""
    return " ".join(re.findall(r"(?m)^ *//[/!]? (.*)", lines))


def described(text: str, name: str) -> str:
    if not text.strip():
        raise SourceError(f"{name} needs a comment")
    return text


def string(literal: str) -> str:
    """Returns the value of a string literal."""
    return re.sub(r"\\\n\s*|\\(.)", lambda escape: "\n" if escape[1] == "n" else escape[1] or "", literal[1:-1])


def variants(path: Path, name: str) -> dict[str, str]:
    """Returns the comment of each variant of an enum."""
    body = find(rf"enum {name} \{{\n((?s:.*?))^\}}", read(path), f"enum {name} in {path}")[1]
    return {variant: described(comment(lines), variant) for lines, variant in re.findall(rf"(?m)({COMMENT})^    (\w+)", body)}


def output(program: Path, *arguments: str) -> str:
    """Runs a program without the caller's environment and terminal, which would change its help."""
    if not program.exists():
        raise SourceError(f"{program} is missing; run: cargo build")
    result = subprocess.run([program, *arguments], env={}, stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8", timeout=60)
    if result.returncode:
        raise SourceError(f"{program.name} {' '.join(arguments)} failed: {result.stderr}")
    return result.stdout
