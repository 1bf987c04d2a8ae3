"""Lists what goes into the archive of a context. Paths are strings, because `Path` costs more than reading a small file."""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path
from typing import Callable, NamedTuple

from ._ignore import Walk

MAX_BYTES = 1 << 30
Say = Callable[[str], None]
"""Takes a warning."""


class Entry(NamedTuple):
    """A file, directory or symbolic link."""

    below: str
    """The path in the archive."""
    source: str
    mode: int
    size: int
    """0 unless it is a regular file."""
    modified: float
    changed_ns: int
    target: str = ""
    """The target, if it is a link."""

    def is_like(self, later: Entry | None) -> bool:
        """Whether a later listing shows no change."""
        return later is not None and self.size == later.size and self.changed_ns == later.changed_ns


def entry_of(below: str, source: str) -> Entry:
    """Reads the status of `source`, without following a link."""
    status = os.lstat(source)
    return Entry(below, source, status.st_mode, status.st_size if stat.S_ISREG(status.st_mode) else 0, status.st_mtime, status.st_ctime_ns)


def entries_of(root: Path, say: Say, *, is_linked: bool) -> list[Entry]:
    """Lists a directory, and adapts its links so that they work in the copy. `is_linked`: a link of the context leads to this directory."""
    found, start = [], len(os.path.join(root, ""))
    for path in Walk(root).paths():
        try:
            found.append(entry_of(path[start:], path))
        except (FileNotFoundError, NotADirectoryError):
            continue
    included, room = {str(root), *(it.source for it in found)}, MAX_BYTES - sum(it.size for it in found)
    entries = []
    for entry in found:
        if not stat.S_ISLNK(entry.mode):
            entries.append(entry)
            continue
        link = Path(entry.source)
        target, real, problem = os.readlink(link), Path(os.path.realpath(link)), ""
        is_inside = link.exists() and real.is_relative_to(root)
        if is_inside and str(real) not in included:
            problem = "is excluded from the copy"
        elif not os.path.isabs(target) and os.path.normpath(Path(entry.below).parent / target).split(os.sep)[0] != "..":
            pass
        elif is_inside:
            target = os.path.relpath(real, link.parent)
        elif not link.exists():
            problem = "does not exist; only the link is sent"
        else:
            # An absolute link may work on the nodes. A parent directory contains the link itself.
            is_kept = os.path.isabs(target) or root.is_relative_to(real) or is_linked and not real.is_file()
            content = [] if is_kept else content_of(entry, real, say)
            if content and (size := sum(it.size for it in content)) <= room:
                say(f"{link} links to {target}, which is outside the directory; its content is sent instead")
                entries += content
                room -= size
                continue
            problem = "is outside the directory; only the link is sent"
        if problem:
            say(f"{link} links to {target}, which {problem}")
        entries.append(entry._replace(target=target))
    return entries


def content_of(link: Entry, real: Path, say: Say) -> list[Entry]:
    """Returns the entries that replace a link to `real`. Empty if they cannot be read."""
    with contextlib.suppress(OSError):
        inside = entries_of(real, say, is_linked=True) if real.is_dir() else []
        return [entry_of(link.below, str(real)), *(it._replace(below=f"{link.below}/{it.below}") for it in inside)]
    return []
