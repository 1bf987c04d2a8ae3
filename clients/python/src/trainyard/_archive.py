"""Packs a context directory into a tar archive. Unchanged files always give the same bytes, so they are uploaded only once."""

from __future__ import annotations

import hashlib
import io
import os
import pkgutil
import re
import stat
import tarfile
import tempfile
import time
from pathlib import Path
from typing import IO, Callable, NamedTuple

from ._contents import Contents
from ._errors import invalid
from ._ignore import Walk
from ._messages import warn
from ._redirect import IMPORT_HOOK

MAX_BYTES = 1 << 30
TRIES, PAUSE_S = 3, 0.5
SETTLE_S = 0.25
"""A file must stay unchanged for this long, because a program that saves it may pause."""
LOG_NAME = re.compile(r"\.(log|out|err|txt|csv|tsv|jsonl|ndjson|wandb)(\.(attempt-)?\d+)?$|\.tfevents\.")
DIRECTORY_TIME = 946_684_800
"""Modification time of directories: the year 2000. The real time changes whenever an ignored file is created."""
Say = Callable[[str], None]
"""Takes a warning."""


class Archive(NamedTuple):
    """An archive in an unnamed temporary file, which the caller closes."""

    file: IO[bytes]
    size: int
    digest: bytes
    """SHA-256."""
    contents: Contents
    revision: tuple[str, bool] | None
    has_hook: bool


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

    def is_like(self, later: Entry | None) -> bool:
        """Whether a later listing shows no change."""
        return later is not None and (self.size, self.status.st_ctime_ns) == (later.size, later.status.st_ctime_ns)


def pack(directory: Path, secret_files: list[Path], *, needs_hook: bool = False) -> Archive:
    """Packs what is not ignored, except for the files that contain the job's secrets. Packs again if files change meanwhile."""
    if not directory.is_dir():
        raise invalid("context", f"{directory} is not a directory")
    root, file = directory.resolve(), tempfile.TemporaryFile()
    try:
        for tries_left in reversed(range(TRIES)):
            warnings: list[str] = []
            listed = entries_of(root, warnings.append, is_linked=False)
            # With the files of secrets, which have their own warning.
            contents = Contents(root, {entry.below: entry.status for entry in listed})
            entries = [entry for entry in listed if not is_secret(entry, secret_files, warnings.append)]
            check_size(root, entries)
            has_hook = needs_hook and any(path.suffix == ".py" for path in contents.included)
            offsets = write(file, entries, hook_files(contents) if has_hook else {}, warnings.append)
            revision, changed = contents.revision(), changes(root, listed, file, offsets)
            if not changed or not tries_left:
                break
            time.sleep(PAUSE_S)
        remedy = "submit the job when the writing has finished, or add the file to .trainyardignore"
        for path, is_torn in changed.items():
            if is_torn:
                raise invalid("context", f"{path} changed while it was copied; {remedy}")
            warnings.append(f"{path} is changing, so the context may not have all of it; {remedy}")
        for text in [*warnings, *contents.placeholders()]:
            warn(f"context: {text}")
        file.seek(0)
        digest = hashlib.sha256()
        while block := file.read(1 << 20):
            digest.update(block)
        return Archive(file, file.tell(), digest.digest(), contents, revision, has_hook)
    except BaseException as error:
        file.close()
        if isinstance(error, OSError):
            raise invalid("context", f"{error.filename or root}: {error.strerror or error}") from None
        raise


def write(file: IO[bytes], entries: list[Entry], extra: dict[str, bytes], say: Say) -> dict[Path, int]:
    """Writes the archive. Returns the offset of each file's data, or -1 if the file has shrunk or is gone."""
    file.seek(0)
    file.truncate()
    offsets = {}
    with tarfile.open(fileobj=file, mode="w", format=tarfile.GNU_FORMAT) as archive:
        for entry in entries:
            try:
                add(archive, entry, say)
                offsets[entry.below] = file.tell() - entry.size - -entry.size % tarfile.BLOCKSIZE
            except OSError as error:
                # tarfile reports an early end without an error number.
                if error.errno and not isinstance(error, FileNotFoundError):
                    raise
                offsets[entry.below] = -1
        for name, data in extra.items():
            header = tarfile.TarInfo(name)
            header.size, header.mtime = len(data), DIRECTORY_TIME
            archive.addfile(header, io.BytesIO(data))
    return offsets


def hook_files(contents: Contents) -> dict[str, bytes]:
    """Returns the files that make Python import from the context."""
    modules = b"\n".join(map(os.fsencode, contents.ignored_modules()))
    source = pkgutil.get_data("trainyard", "_sitecustomize.py") or b""
    return {f"{IMPORT_HOOK}/sitecustomize.py": source, f"{IMPORT_HOOK}/left-out": modules}


def changes(root: Path, listed: list[Entry], file: IO[bytes], offsets: dict[Path, int]) -> dict[Path, bool]:
    """Lists the directory again. Returns the files that have changed, and whether the copy of each is torn. A log may grow."""
    age = min((abs(time.time() - entry.status.st_mtime) for entry in listed), default=SETTLE_S)
    time.sleep(max(SETTLE_S - age, 0))
    later = {entry.below: entry for entry in entries_of(root, lambda _: None, is_linked=False)}
    changed = {}
    for entry in listed:
        now, offset = later.pop(entry.below, None), offsets.get(entry.below)
        if offset is not None and not stat.S_ISDIR(entry.status.st_mode) and (offset < 0 or not entry.is_like(now)):
            is_torn = offset < 0 or now is not None and entry.size > 0 and not starts_with_copy(entry, file, offset)
            if is_torn or not (now and now.size > entry.size and LOG_NAME.search(entry.below.name)):
                changed[entry.below] = is_torn
    return {**changed, **{path: False for path, entry in later.items() if not stat.S_ISDIR(entry.status.st_mode)}}


def starts_with_copy(entry: Entry, file: IO[bytes], offset: int) -> bool:
    """Whether the file still has the bytes that were packed."""
    file.seek(offset)
    with entry.source.open("rb") as source:
        sizes = (min(1 << 20, entry.size - done) for done in range(0, entry.size, 1 << 20))
        return all(source.read(size) == file.read(size) for size in sizes)


def is_secret(entry: Entry, secret_files: list[Path], say: Say) -> bool:
    """Whether the entry is one of these files, under any name. Warns if it is."""
    found = any(entry.source.exists() and it.exists() and entry.source.samefile(it) for it in secret_files)
    if found:
        say(f"{entry.below} is not uploaded, because it contains secrets; the job gets them as environment variables")
    return found


def entries_of(root: Path, say: Say, *, is_linked: bool) -> list[Entry]:
    """Lists a directory, and adapts its links so that they work in the copy. `is_linked`: a link of the context leads to this directory."""
    found = [Entry(path.relative_to(root), path, path.lstat()) for path in Walk(root).paths() if os.path.lexists(path)]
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
            content = [] if is_kept else content_of(entry, real, say)
            if content and (size := sum(it.size for it in content)) <= room:
                say(f"{entry.source} links to {target}, which is outside the directory; its content is sent instead")
                entries += content
                room -= size
                continue
            problem = "is outside the directory; only the link is sent"
        if problem:
            say(f"{entry.source} links to {target}, which {problem}")
        entries.append(entry._replace(target=target))
    return entries


def content_of(link: Entry, real: Path, say: Say) -> list[Entry]:
    """Returns the entries that replace a link to `real`. Empty if they cannot be read."""
    try:
        inside = entries_of(real, say, is_linked=True) if real.is_dir() else []
        return [Entry(link.below, real, real.stat()), *(it._replace(below=link.below / it.below) for it in inside)]
    except OSError:
        return []


def check_size(root: Path, entries: list[Entry]) -> None:
    """Refuses a context that is too large, and names its largest files."""
    total = sum(it.size for it in entries)
    if total > MAX_BYTES:
        largest = ", ".join(f"{it.below} ({it.size // 10**6} MB)" for it in sorted(entries, key=lambda it: -it.size)[:3])
        raise invalid(
            "context",
            f"{root} contains {total // 10**6} MB, but the limit is {MAX_BYTES // 10**6} MB; the largest files are {largest}. "
            "Add the files that the job does not need to .trainyardignore, and upload data with `trainyard file put`",
        )


def add(archive: tarfile.TarFile, entry: Entry, say: Say) -> None:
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
        say(f"{entry.source} is skipped, because it is a device, socket or pipe")
