"""What a context has of its directory, what it lacks, and the commit that it was taken from."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from itertools import islice, takewhile
from pathlib import Path
from stat import S_ISDIR, S_ISLNK

from ._entries import Entry
from ._ignore import git

MODULES = (".py", ".so")
CONFIGURATIONS = (".yaml", ".yml", ".json", ".toml", ".cfg", ".ini", ".gin")
MAX_ENTRIES = 200
"""Most entries of an ignored directory that are searched for modules."""
MAX_NAMES = 12
HEAD_BYTES = 256 << 10
LFS_POINTER = b"version https://git-lfs."


class Contents:
    """All paths are relative to `root`, which is canonical."""

    def __init__(self, root: Path, included: Mapping[str, Entry]) -> None:
        self.root, self.included = root, included
        prefixes = ["", *(f"{path}/" for path, entry in included.items() if S_ISDIR(entry.mode))]
        paths = (prefix + name for prefix in prefixes for name in children(os.path.join(root, prefix)))
        self._left_out = sorted(Path(path) for path in paths if path not in included)

    def ignored_modules(self) -> list[Path]:
        """Returns what was left out and Python could import."""
        found = (path for path in self._left_out if path.suffix in MODULES or has_modules(self.root / path))
        return [path for path in found if not is_environment(self.root / path.parent)]

    def not_sent(self) -> str:
        """Names what was left out. A directory whose contents are all ignored is named instead of them."""
        filled = {".", *(path.rpartition("/")[0] for path in self.included)}
        paths = {path if str(path.parent) in filled else path.parent for path in self._left_out}
        found = sorted((len(path.parts), not os.path.isdir(self.root / path), path) for path in paths)
        names = [f"{path}{'' if is_file or path.name == '.git' else '/'}" for _, is_file, path in found[:MAX_NAMES]]
        return ", ".join(names) + (f", and {len(found) - MAX_NAMES} more" if len(found) > MAX_NAMES else "")

    def has(self, path: Path) -> bool:
        """Whether the job finds this path in its copy. A link out of the directory counts, because it has its own warning."""
        if self.is_behind_link(path):
            real = Path(os.path.realpath(self.root / path))
            if not os.path.exists(real) or not real.is_relative_to(self.root):
                return os.path.exists(real)
            path = real.relative_to(self.root)
        return path == Path() or str(path) in self.included

    def is_behind_link(self, path: Path) -> bool:
        """Whether the path is a link of the context, or leads through one."""
        return any(above in self.included and S_ISLNK(self.included[above].mode) for above in map(str, (path, *path.parents)))

    def relative(self, text: str) -> Path | None:
        """Returns the relative form of an absolute path in the directory. An environment in the directory does not count."""
        path = Path(re.sub(r"^(~|\$HOME|\$\{HOME\})(?=/)", lambda _: os.path.expanduser("~"), text))
        if not path.is_absolute() or "\0" in text:
            return None
        ancestors = [path, *path.parents]
        inside = list(takewhile(lambda above: Path(os.path.realpath(above)) != self.root, ancestors))
        return None if inside == ancestors or any(map(is_environment, inside)) else normalize(path.relative_to(ancestors[len(inside)]))

    def revision(self) -> tuple[str, bool] | None:
        """Returns the commit, and whether tracked files have changes or the context has an untracked file."""
        commit = git(self.root, "rev-parse", "--verify", "HEAD")
        if commit is None:
            return None
        changes = git(self.root, "--no-optional-locks", "status", "--porcelain", "--untracked-files=no", "--", ".")
        tracked = set((git(self.root, "ls-files", "-z", "--recurse-submodules") or "").split("\0"))
        others = (path for path, entry in self.included.items() if path not in tracked and not S_ISDIR(entry.mode))
        return commit, changes != "" or any(tracked.isdisjoint(map(str, Path(path).parents)) for path in others)

    def placeholders(self) -> Iterator[str]:
        """Yields warnings about submodules and Git LFS files whose content was never fetched."""
        for record in (git(self.root, "ls-files", "-z", "--stage") or "").split("\0"):
            name = record.partition("\t")[2]
            if record.startswith("160000 ") and self.has(Path(name)) and not any(children(self.root / name)):
                remedy = "run `git submodule update --init --recursive`"
                yield f"{name} is a submodule that is not checked out, so it is empty in the context; {remedy}"
        for path, entry in self.included.items():
            if len(LFS_POINTER) <= entry.size < 1024 and head(entry.source, len(LFS_POINTER)) == LFS_POINTER:
                yield f"{path} is a Git LFS pointer, so its content is not in the context; run `git lfs pull`"


def normalize(path: Path) -> Path | None:
    """Removes `..`. Returns None if the path is absolute or leads out of the top directory."""
    path = Path(os.path.normpath(path))
    return None if path.is_absolute() or ".." in path.parts else path


def is_environment(directory: Path) -> bool:
    """Whether it is a virtual or conda environment."""
    return os.path.exists(directory / "pyvenv.cfg") or os.path.exists(directory / "conda-meta")


def has_modules(directory: Path) -> bool:
    """Whether Python could import from it."""
    return any(Path(name).suffix in MODULES for name in islice(children(directory), MAX_ENTRIES))


def children(directory: str | Path) -> Iterator[str]:
    """Yields the names in a directory, or none if it cannot be read."""
    try:
        with os.scandir(directory) as entries:
            yield from (entry.name for entry in entries)
    except (OSError, ValueError):
        return


def is_source(path: Path) -> bool:
    """Whether the file is a script or configuration, as opposed to data."""
    return path.suffix in (".py", ".sh", ".bash", *CONFIGURATIONS) or head(path).startswith(b"#!")


def head(path: str | Path, size: int = HEAD_BYTES) -> bytes:
    """Returns the start of a regular file, or nothing if it cannot be read."""
    # Opening a named pipe would block.
    if not os.path.isfile(path) or not os.access(path, os.R_OK):
        return b""
    with open(path, "rb") as file:
        return file.read(size)
