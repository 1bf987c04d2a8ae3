"""Packs a context directory into a tar archive. Unchanged files always give the same bytes, so they are uploaded only once."""

from __future__ import annotations

import contextlib
import os
import pkgutil
import re
import stat
import tarfile
import tempfile
import time
from pathlib import Path
from typing import IO, NamedTuple

from ._contents import Contents
from ._entries import MAX_BYTES, Entry, Say, entries_of
from ._errors import invalid
from ._messages import warn
from ._pieces import describe
from ._redirect import IMPORT_HOOK
from .v1 import inside_pb2

BUFFER_BYTES = 1 << 20
TRIES, PAUSE_S = 3, 0.5
SETTLE_S = 0.25
"""A file must stay unchanged for this long, because a program that saves it may pause."""
LOG_NAME = re.compile(r"\.(log|out|err|txt|csv|tsv|jsonl|ndjson|wandb)(\.(attempt-)?\d+)?$|\.tfevents\.")
DIRECTORY_TIME = 946_684_800
"""Modification time of directories: the year 2000. The real time changes whenever an ignored file is created."""


class Archive(NamedTuple):
    """An archive in an unnamed temporary file, which the caller closes."""

    file: IO[bytes]
    write: inside_pb2.StorageWrite
    """Its size and checksums."""
    contents: Contents
    revision: tuple[str, bool] | None
    has_hook: bool


def pack(directory: Path, secret_files: list[Path], *, needs_hook: bool = False) -> Archive:
    """Packs what is not ignored, except for the files that contain the job's secrets. Packs again if files change meanwhile."""
    if not directory.is_dir():
        raise invalid("context", f"{directory} is not a directory")
    root, file = directory.resolve(), tempfile.TemporaryFile(buffering=BUFFER_BYTES)
    try:
        for tries_left in reversed(range(TRIES)):
            warnings: list[str] = []
            listed = entries_of(root, warnings.append, is_linked=False)
            # With the files of secrets, which have their own warning.
            contents = Contents(root, {entry.below: entry for entry in listed})
            entries = without_secrets(listed, secret_files, warnings.append)
            check_size(root, entries)
            has_hook = needs_hook and any(Path(path).suffix == ".py" for path in contents.included)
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
        return Archive(file, describe(file), contents, revision, has_hook)
    except BaseException as error:
        file.close()
        if isinstance(error, OSError):
            raise invalid("context", f"{error.filename or root}: {error.strerror or error}") from None
        raise


def write(file: IO[bytes], entries: list[Entry], extra: dict[str, bytes], say: Say) -> dict[str, int]:
    """Writes the archive as `tarfile` would. Returns the offset of each file's data, or -1 if the file has shrunk or is gone."""
    file.seek(0)
    file.truncate()
    offsets = {entry.below: add(file, entry, say) for entry in entries}
    for name, data in extra.items():
        file.write(header(name, 0o644, len(data), DIRECTORY_TIME) + data + bytes(-len(data) % tarfile.BLOCKSIZE))
    file.write(bytes(2 * tarfile.BLOCKSIZE))
    file.write(bytes(-file.tell() % tarfile.RECORDSIZE))
    return offsets


def hook_files(contents: Contents) -> dict[str, bytes]:
    """Returns the files that make Python import from the context."""
    modules = b"\n".join(map(os.fsencode, contents.ignored_modules()))
    source = pkgutil.get_data("trainyard", "_sitecustomize.py") or b""
    return {f"{IMPORT_HOOK}/sitecustomize.py": source, f"{IMPORT_HOOK}/left-out": modules}


def changes(root: Path, listed: list[Entry], file: IO[bytes], offsets: dict[str, int]) -> dict[str, bool]:
    """Lists the directory again. Returns the files that have changed, and whether the copy of each is torn. A log may grow."""
    age = min((abs(time.time() - entry.modified) for entry in listed), default=SETTLE_S)
    time.sleep(max(SETTLE_S - age, 0))
    later = {entry.below: entry for entry in entries_of(root, lambda _: None, is_linked=False)}
    changed = {}
    for entry in listed:
        now, offset = later.pop(entry.below, None), offsets.get(entry.below)
        if offset is not None and not stat.S_ISDIR(entry.mode) and (offset < 0 or not entry.is_like(now)):
            is_torn = offset < 0 or now is not None and entry.size > 0 and not starts_with_copy(entry, file, offset)
            if is_torn or not (now and now.size > entry.size and LOG_NAME.search(os.path.basename(entry.below))):
                changed[entry.below] = is_torn
    return {**changed, **{path: False for path, entry in later.items() if not stat.S_ISDIR(entry.mode)}}


def starts_with_copy(entry: Entry, file: IO[bytes], offset: int) -> bool:
    """Whether the file still has the bytes that were packed."""
    file.seek(offset)
    with open(entry.source, "rb") as source:
        sizes = (min(1 << 20, entry.size - done) for done in range(0, entry.size, 1 << 20))
        return all(source.read(size) == file.read(size) for size in sizes)


def without_secrets(entries: list[Entry], secret_files: list[Path], say: Say) -> list[Entry]:
    """Leaves out these files under any name, with a warning."""
    secrets, kept = set(map(identity, secret_files)) - {None}, []
    for entry in entries:
        if secrets and identity(entry.source) in secrets:
            say(f"{entry.below} is not uploaded, because it contains secrets; the job gets them as environment variables")
        else:
            kept.append(entry)
    return kept


def identity(path: str | Path) -> tuple[int, int] | None:
    """Returns the device and the inode of the file that the path leads to, if any."""
    with contextlib.suppress(OSError):
        status = os.stat(path)
        return status.st_dev, status.st_ino
    return None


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


def add(file: IO[bytes], entry: Entry, say: Say) -> int:
    """Adds one entry. Returns its value in the result of `write`."""
    # `tar` warns about times up to 0.
    modified = max(int(entry.modified), 1)
    if entry.target:
        file.write(header(entry.below, entry.mode, 0, modified, tarfile.SYMTYPE, entry.target))
    elif stat.S_ISDIR(entry.mode):
        file.write(header(entry.below, entry.mode, 0, DIRECTORY_TIME, tarfile.DIRTYPE))
    elif stat.S_ISREG(entry.mode):
        file.write(header(entry.below, entry.mode, entry.size, modified))
        return add_content(file, entry)
    else:
        say(f"{entry.source} is skipped, because it is a device, socket or pipe")
    return 0


def add_content(file: IO[bytes], entry: Entry) -> int:
    """Copies the listed number of bytes, and pads them. See `add`."""
    offset, rest = file.tell(), entry.size
    try:
        with open(entry.source, "rb", buffering=0) as source:
            while rest and (data := source.read(min(rest, BUFFER_BYTES))):
                rest -= file.write(data)
    except FileNotFoundError:
        return -1
    file.write(bytes(-entry.size % tarfile.BLOCKSIZE))
    return -1 if rest else offset


def header(name: str, mode: int, size: int, modified: int, kind: bytes = tarfile.REGTYPE, target: str = "") -> bytes:
    """Returns the blocks that precede an entry's content."""
    info = tarfile.TarInfo(name)
    info.mode, info.size, info.mtime, info.type, info.linkname = mode & 0o777, size, modified, kind, target
    return info.tobuf(tarfile.GNU_FORMAT)
