"""Decides which files of a context directory are left out: those that git ignores, adjusted by `.trainyardignore`.

The rules are those of `trainyard run --context`, and a test compares the two.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from ._messages import warn
from ._text import lookalike, pattern_lines

CLASSES = {
    "alnum": "a-zA-Z0-9",
    "alpha": "a-zA-Z",
    "blank": r" \t",
    "digit": "0-9",
    "lower": "a-z",
    "punct": r"!-/:-@\[-`{-~",
    "space": r"\s",
    "upper": "A-Z",
    "xdigit": "0-9a-fA-F",
}
TOKEN = re.compile(r"(?<![^/])\*\*+(?:/|$)|\*+|\\.|\[[!^]?\]?(?:\[:\w+:\]|\\.|[^\]])*\]|.", re.DOTALL)


class Rule(NamedTuple):
    """One line of an ignore file."""

    directory: Path
    pattern: re.Pattern[str]
    is_negated: bool
    is_for_directories: bool
    excludes_tracked: bool

    def matches(self, path: Path, is_directory: bool) -> bool:
        """Whether the pattern matches the path."""
        prefix, text = os.path.join(self.directory, ""), str(path)
        return (
            (is_directory or not self.is_for_directories) and text.startswith(prefix) and bool(self.pattern.fullmatch(text[len(prefix) :]))
        )


def translate(token: str) -> str:
    """Converts a part of a pattern to a regular expression."""
    if token.startswith("**") and token.endswith("/"):
        return "(?:.*/)?"
    if token.startswith("*"):
        return "[^/]*"
    if token == "?":
        return "[^/]"
    if token in ("[", "\\"):
        # As in git, an invalid pattern matches nothing.
        return "(?!)"
    if not token.startswith("["):
        return re.escape(token[-1])
    is_negated = token[1] in "!^"
    members = re.findall(r"\[:\w+:\]|\\.|.", token[1 + is_negated : -1], re.DOTALL)
    inside = "".join(CLASSES.get(it[2:-2], "") if it.startswith("[:") else it if it == "-" else re.escape(it[-1]) for it in members)
    return f"(?!/)[{'^' * is_negated}{inside}]"


def read_rules(file: Path, directory: Path) -> Iterator[Rule]:
    """Yields the rules of an ignore file, whose patterns are relative to `directory`. A missing file has none."""
    for number, line in enumerate(pattern_lines(file), 1):
        line = re.sub(r"(?<!\\) +$", "", line.removesuffix("\r"))
        glob = line.removeprefix("!").removesuffix("/")
        if not glob or line.startswith("#"):
            continue
        if problem := lookalike(line):
            warn(f"context: {file}:{number}: the pattern has {problem}")
        expression = "".join(map(translate, TOKEN.findall(glob.removeprefix("/"))))
        expression = ("" if "/" in glob else "(?:.*/)?") + expression + (".*" if glob.endswith("/**") else "")
        try:
            pattern = re.compile(expression, re.DOTALL)
        except re.error:
            continue
        yield Rule(directory, pattern, line.startswith("!"), line.endswith("/"), file.name == ".trainyardignore")


def git(directory: Path, *arguments: str) -> str | None:
    """Returns the output of a git command, or None if it fails or git is not installed."""
    # Git sets these variables for its hooks, where they may name another repository.
    environment = {name: value for name, value in os.environ.items() if name not in ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE")}
    try:
        # Reading the index must not start a program that the repository's configuration names.
        command = ["git", "-c", "core.fsmonitor=", *arguments]
        return os.fsdecode(subprocess.run(command, cwd=directory, env=environment, capture_output=True, check=True).stdout).rstrip("\n")
    except (OSError, subprocess.CalledProcessError):
        return None


def is_ignored(rules: list[Rule], path: Path, is_directory: bool, *, is_tracked: bool = False) -> bool:
    """Whether the last matching rule excludes the path. Only `.trainyardignore` can exclude a tracked path."""
    for rule in reversed(rules):
        if (rule.is_negated or rule.excludes_tracked or not is_tracked) and rule.matches(path, is_directory):
            return not rule.is_negated
    return False


class Walk:
    """Lists the entries of a context directory that are not ignored."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._tracked: set[Path] = set()

    def paths(self) -> list[Path]:
        """Returns the files, links and directories below the root, sorted."""
        root, rules = self._root, []
        repository = next((it for it in (root, *root.parents) if (it / ".git").exists()), None)
        if repository:
            rules = self._add_repository(repository, root)
            for parent in reversed(root.parents):
                if parent.is_relative_to(repository):
                    rules += read_rules(parent / ".gitignore", parent)
        if not any(is_ignored(rules, it, True) for it in (root, *root.parents)):
            found = sorted(self._visit(root, rules, False))
            # A pattern such as `scratch/*` excludes the content without matching the directory.
            if any(it.is_symlink() or not it.is_dir() for it in found):
                return found
        # Rules from outside exclude the whole directory. Keep those that name particular files, so that a `.env` stays here.
        return sorted(self._visit(root, [rule for rule in rules if rule.is_negated or not rule.matches(root / "any name", True)], False))

    def _add_repository(self, repository: Path, directory: Path) -> list[Rule]:
        """Records the tracked paths below `directory`, and returns the rules of the repository's exclude files."""
        listed = git(directory, "ls-files", "-z")
        if listed is None:
            warn(f"context: `git ls-files` failed in {directory}, so tracked files that match an ignore pattern are left out")
        for name in filter(None, (listed or "").split("\0")):
            self._tracked.update([directory / name, *(directory / name).parents])
        usual = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")) / "git/ignore"
        personal = git(repository, "config", "--path", "core.excludesFile") or usual
        local = git(repository, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude"
        return [*read_rules(repository / personal, repository), *read_rules(repository / local, repository)]

    def _visit(self, directory: Path, rules: list[Rule], only_tracked: bool) -> Iterator[Path]:
        if directory != self._root and (directory / ".git").exists():
            rules = rules + self._add_repository(directory, directory)
        rules = [*rules, *read_rules(directory / ".gitignore", directory), *read_rules(directory / ".trainyardignore", directory)]
        for path in directory.iterdir():
            is_directory = path.is_dir() and not path.is_symlink()
            ignored = only_tracked or is_ignored(rules, path, is_directory)
            is_kept = not ignored or path in self._tracked and not is_ignored(rules, path, is_directory, is_tracked=True)
            if is_kept and path.name != ".git":
                yield path
                if is_directory:
                    yield from self._visit(path, rules, ignored)
