"""Decides which files of a context directory are left out: those that git ignores, adjusted by `.trainyardignore`.

The rules are those of `trainyard run --context`, and a test compares the two.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Iterator
from operator import attrgetter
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

    pattern: re.Pattern[str]
    is_for_names: bool
    """Whether the pattern is for the last component of a path, instead of the path below the ignore file's directory."""
    is_negated: bool
    is_for_directories: bool

    def matches(self, below: str, is_directory: bool) -> bool:
        """Whether the pattern matches the relative path."""
        text = below.rpartition("/")[2] if self.is_for_names else below
        return (is_directory or not self.is_for_directories) and bool(self.pattern.fullmatch(text))


class IgnoreFile:
    """The rules of one ignore file, whose patterns are relative to `directory`."""

    def __init__(self, directory: Path, rules: Iterable[Rule], *, excludes_tracked: bool = False) -> None:
        self._directory, self._prefix = directory, os.path.join(directory, "")
        self._rules, self._excludes_tracked = list(rules), excludes_tracked
        # Most paths match no rule, which two expressions tell much faster than a loop.
        self._names = any_of(rule for rule in self._rules if rule.is_for_names)
        self._paths = any_of(rule for rule in self._rules if not rule.is_for_names)

    def last_match(self, path: str, is_directory: bool, is_tracked: bool) -> Rule | None:
        """Returns the rule that decides about an absolute path. Only `.trainyardignore` can exclude a tracked path."""
        below = path[len(self._prefix) :]
        if path.startswith(self._prefix) and (self._names.fullmatch(below.rpartition("/")[2]) or self._paths.fullmatch(below)):
            for rule in reversed(self._rules):
                if (rule.is_negated or self._excludes_tracked or not is_tracked) and rule.matches(below, is_directory):
                    return rule
        return None

    def without_excluding(self, directory: Path) -> IgnoreFile:
        """Returns a copy without the rules that exclude a directory below the file's own."""
        below = str(directory)[len(self._prefix) :]
        kept = (rule for rule in self._rules if rule.is_negated or not rule.matches(below, True))
        return IgnoreFile(self._directory, kept, excludes_tracked=self._excludes_tracked)


def any_of(rules: Iterable[Rule]) -> re.Pattern[str]:
    """Returns one expression that matches what any of the rules matches."""
    return re.compile("|".join(rule.pattern.pattern for rule in rules) or "(?!)", re.DOTALL)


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


def read_ignore_file(file: str | Path, directory: Path) -> list[IgnoreFile]:
    """Returns the file, or nothing if it is missing."""
    if not os.path.isfile(file):
        return []
    return [IgnoreFile(directory, read_rules(Path(file)), excludes_tracked=os.path.basename(file) == ".trainyardignore")]


def read_rules(file: Path) -> Iterator[Rule]:
    """Yields the rules of an ignore file."""
    for number, line in enumerate(pattern_lines(file), 1):
        line = re.sub(r"(?<!\\) +$", "", line.removesuffix("\r"))
        glob = line.removeprefix("!").removesuffix("/")
        if not glob or line.startswith("#"):
            continue
        if problem := lookalike(line):
            warn(f"context: {file}:{number}: the pattern has {problem}")
        expression = "".join(map(translate, TOKEN.findall(glob.removeprefix("/")))) + (".*" if glob.endswith("/**") else "")
        try:
            pattern = re.compile(expression, re.DOTALL)
        except re.error:
            continue
        yield Rule(pattern, "/" not in glob, line.startswith("!"), line.endswith("/"))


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


def is_ignored(files: list[IgnoreFile], path: str, is_directory: bool, *, is_tracked: bool = False) -> bool:
    """Whether the last matching rule excludes the path."""
    for file in reversed(files):
        if rule := file.last_match(path, is_directory, is_tracked):
            return not rule.is_negated
    return False


class Walk:
    """Lists the entries of a context directory that are not ignored."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._tracked: set[str] = set()

    def paths(self) -> list[str]:
        """Returns the absolute paths of the files, links and directories below the root, sorted by their components."""
        root, files = self._root, []
        repository = next((it for it in (root, *root.parents) if (it / ".git").exists()), None)
        if repository:
            files = self._add_repository(repository, root)
            for parent in reversed(root.parents):
                if parent.is_relative_to(repository):
                    files += read_ignore_file(parent / ".gitignore", parent)
        if not any(is_ignored(files, str(it), True) for it in (root, *root.parents)):
            found = list(self._visit(root, files, False))
            # A pattern such as `scratch/*` excludes the content without matching the directory.
            if any(os.path.islink(it) or not os.path.isdir(it) for it in found):
                return found
        # Rules from outside exclude the whole directory. Keep those that name particular files, so that a `.env` stays here.
        return list(self._visit(root, [file.without_excluding(root / "any name") for file in files], False))

    def _add_repository(self, repository: Path, directory: Path) -> list[IgnoreFile]:
        """Records the tracked paths below `directory`, and returns the repository's exclude files."""
        listed, prefix = git(directory, "ls-files", "-z"), os.path.join(directory, "")
        if listed is None:
            warn(f"context: `git ls-files` failed in {directory}, so tracked files that match an ignore pattern are left out")
        for name in filter(None, (listed or "").split("\0")):
            path = prefix + name.rstrip("/")
            while path and path not in self._tracked:
                self._tracked.add(path)
                path = path.rpartition("/")[0]
        usual = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")) / "git/ignore"
        personal = git(repository, "config", "--path", "core.excludesFile") or usual
        local = git(repository, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude"
        return read_ignore_file(repository / personal, repository) + read_ignore_file(repository / local, repository)

    def _visit(self, directory: Path, files: list[IgnoreFile], only_tracked: bool) -> Iterator[str]:
        if os.path.exists(f"{directory}/.git") and directory != self._root:
            files = files + self._add_repository(directory, directory)
        for name in ".gitignore", ".trainyardignore":
            files = files + read_ignore_file(os.path.join(directory, name), directory)
        for entry in sorted(os.scandir(directory), key=attrgetter("name")):
            path, is_directory = entry.path, entry.is_dir(follow_symlinks=False)
            ignored = only_tracked or is_ignored(files, path, is_directory)
            is_kept = not ignored or path in self._tracked and not is_ignored(files, path, is_directory, is_tracked=True)
            if is_kept and entry.name != ".git":
                yield path
                if is_directory:
                    yield from self._visit(Path(path), files, ignored)
