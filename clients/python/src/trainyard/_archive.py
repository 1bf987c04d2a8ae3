"""Packs a context directory into a tar archive. Unchanged files always give the same bytes, so they are uploaded only once."""

from __future__ import annotations

import hashlib
import os
import stat
import tarfile
import tempfile
from pathlib import Path
from typing import IO, NamedTuple

from ._errors import invalid
from ._ignore import Walk
from ._messages import warn

MAX_BYTES = 1 << 30
DIRECTORY_TIME = 946_684_800
"""Modification time of directories: the year 2000. The real time changes whenever an ignored file is created."""


class Archive(NamedTuple):
    """An archive in an unnamed temporary file, which the caller closes."""

    file: IO[bytes]
    size: int
    digest: bytes
    """SHA-256."""


class Entry(NamedTuple):
    """A file, directory or symbolic link."""

    below: Path
    """The path in the archive."""
    source: Path
    status: os.stat_result
    target: str = ""
    """The target, if it is a link."""

    @property
    def size(self) -> int:
        """The size, or 0 unless it is a regular file."""
        return self.status.st_size if stat.S_ISREG(self.status.st_mode) else 0


def pack(directory: Path, secret_files: list[Path]) -> Archive:
    """Packs what is not ignored, except for the files that contain the job's secrets."""
    if not directory.is_dir():
        raise invalid("context", f"{directory} is not a directory")
    root, file = directory.resolve(), tempfile.TemporaryFile()
    try:
        entries = [it for it in entries_of(root, is_linked=False) if not is_secret(it, secret_files)]
        check_size(root, entries)
        with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as archive:
            for entry in entries:
                add(archive, entry)
        file.seek(0)
        digest = hashlib.sha256()
        while block := file.read(1 << 20):
            digest.update(block)
        return Archive(file, file.tell(), digest.digest())
    except BaseException as error:
        file.close()
        if isinstance(error, OSError):
            raise invalid("context", f"{error.filename or root}: {error.strerror or error}") from None
        raise


def is_secret(entry: Entry, secret_files: list[Path]) -> bool:
    """Whether the entry is one of these files, under any name. Warns if it is."""
    found = any(entry.source.exists() and it.exists() and entry.source.samefile(it) for it in secret_files)
    if found:
        warn(f"context: {entry.below} is not uploaded, because it contains secrets; the job gets them as environment variables")
    return found


def entries_of(root: Path, *, is_linked: bool) -> list[Entry]:
    """Lists a directory, and adapts its links so that they work in the copy. `is_linked`: a link of the context leads to this directory."""
    found = [Entry(path.relative_to(root), path, path.lstat()) for path in Walk(root).paths()]
    included, room = {root, *(it.source for it in found)}, MAX_BYTES - sum(it.size for it in found)
    entries = []
    for entry in found:
        if not stat.S_ISLNK(entry.status.st_mode):
            entries.append(entry)
            continue
        target, real, problem = os.readlink(entry.source), Path(os.path.realpath(entry.source)), ""
        is_inside = entry.source.exists() and real.is_relative_to(root)
        if is_inside and real not in included:
            problem = "is excluded from the copy"
        elif not os.path.isabs(target) and os.path.normpath(entry.below.parent / target).split(os.sep)[0] != "..":
            pass
        elif is_inside:
            target = os.path.relpath(real, entry.source.parent)
        elif not entry.source.exists():
            problem = "does not exist; only the link is sent"
        else:
            # An absolute link may work on the nodes. A parent directory contains the link itself.
            is_kept = os.path.isabs(target) or root.is_relative_to(real) or is_linked and not real.is_file()
            content = [] if is_kept else content_of(entry, real)
            if content and (size := sum(it.size for it in content)) <= room:
                warn(f"context: {entry.source} links to {target}, which is outside the directory; its content is sent instead")
                entries += content
                room -= size
                continue
            problem = "is outside the directory; only the link is sent"
        if problem:
            warn(f"context: {entry.source} links to {target}, which {problem}")
        entries.append(entry._replace(target=target))
    return entries


def content_of(link: Entry, real: Path) -> list[Entry]:
    """Returns the entries that replace a link to `real`. Empty if they cannot be read."""
    try:
        inside = entries_of(real, is_linked=True) if real.is_dir() else []
        return [Entry(link.below, real, real.stat()), *(it._replace(below=link.below / it.below) for it in inside)]
    except OSError:
        return []


def check_size(root: Path, entries: list[Entry]) -> None:
    """Refuses a context that is too large, and names its largest files."""
    total = sum(it.size for it in entries)
    if total > MAX_BYTES:
        largest = ", ".join(f"{it.below} ({it.size >> 20} MiB)" for it in sorted(entries, key=lambda it: -it.size)[:3])
        raise invalid(
            "context",
            f"{root} contains {total >> 20} MiB, but the limit is 1 GiB; the largest files are {largest}. Add the files that the job "
            "does not need to .trainyardignore, and upload data with `trainyard file put`",
        )


def add(archive: tarfile.TarFile, entry: Entry) -> None:
    """Adds one entry."""
    header = tarfile.TarInfo(entry.below.as_posix())
    # `tar` warns about times up to 0.
    header.mtime, header.mode, header.size = max(int(entry.status.st_mtime), 1), entry.status.st_mode & 0o777, entry.size
    if entry.target:
        header.type, header.linkname = tarfile.SYMTYPE, entry.target
        archive.addfile(header)
    elif stat.S_ISDIR(entry.status.st_mode):
        header.type, header.mtime = tarfile.DIRTYPE, DIRECTORY_TIME
        archive.addfile(header)
    elif stat.S_ISREG(entry.status.st_mode):
        with entry.source.open("rb") as content:
            archive.addfile(header, content)
    else:
        warn(f"context: {entry.source} is skipped, because it is a device, socket or pipe")
