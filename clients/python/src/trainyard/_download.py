"""Downloads files of a job. A file gets its final name only when it is complete.

Small files travel in batches. A file that a batch does not deliver whole is copied alone, which can resume, wait and try again.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import re
import time
import uuid
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from stat import S_ISREG
from typing import NamedTuple

from ._archive import LOG_NAME
from ._concurrent import AT_ONCE, in_order
from ._errors import NotFoundError, TrainyardError, error_of, invalid
from ._logs import stream_checked
from ._messages import warn
from ._selection import DELETED, Entry, Selection, Version, failure_of, is_fatal, select
from ._status import JobStatus
from ._steps import Pause, Steps
from .v1 import services_pb2

PATIENCE_S, PAUSE_S = 5.0, 0.5
"""How long a changing file is tried. It is tried at least twice."""
BATCH_FILES, BATCH_NAME_BYTES = 10_000, 512 << 10
MAX_BATCHED_BYTES = 16 << 20
"""Larger files travel alone, so that their copies can resume in the middle."""
COMPARED_BYTES = 4096
"""Files up to this size are never skipped. Variants of a configuration file often have one size, and get one time from a checkout."""
MARK = "user.trainyard.source"
"""The extended attribute that records which version of which file a copy is."""
MAX_NAMED = 20


class Check(NamedTuple):
    """What is kept of a `FileCheck`."""

    is_being_written: bool = False
    is_log: bool = False
    is_verified: bool = False


def download(
    job: JobStatus, path: str | os.PathLike[str], to: str | os.PathLike[str], directory: str | None, attempt: int, ignore_times: bool
) -> Steps[list[Path]]:
    """See `Job.download`."""
    places = [(job, [directory] if directory else result_directories(job))]
    return (yield from download_first(places, path, to, attempt, ignore_times))


def download_first(
    places: Sequence[tuple[JobStatus, list[str]]],
    path: str | os.PathLike[str],
    to: str | os.PathLike[str],
    attempt: int,
    ignore_times: bool,
    *,
    is_separate: bool = False,
) -> Steps[list[Path]]:
    """Copies the matches of the first directory that has any. A place is a job and the IDs of its directories.

    `is_separate` says that the jobs share no directory, so that the matches of a second job would be left out.
    """
    pattern = [part for part in os.fspath(path).split("/") if part not in ("", ".")]
    wanted = f"file {'/'.join(pattern)}" if pattern else "files"
    misses: dict[str, Selection | NotFoundError] = {}

    def search(job: JobStatus, directories: list[str]) -> Steps[Selection | None]:
        for directory in directories:
            try:
                selection = yield from select(job, directory, pattern, attempt)
            except NotFoundError as error:
                misses.setdefault(directory, error)
                continue
            for text in selection.warnings:
                warn(text)
            if selection.entries or selection.failures or selection.deleted:
                return selection
            misses.setdefault(directory, selection)
        return None

    found = [first] if (first := (yield from search(*places[0]))) else []
    for start in range(1, len(places), AT_ONCE):
        if len(found) < (2 if is_separate else 1):
            found += filter(None, (yield from in_order(search(*place) for place in places[start : start + AT_ONCE])))
    if not found:
        problems = []
        for miss in misses.values():
            problems.append((yield from explain_miss(miss, wanted)) if isinstance(miss, Selection) else str(miss))
        raise NotFoundError("; ".join(dict.fromkeys(problems)), code="NOT_FOUND")
    if is_separate and found[1:]:
        jobs = f"{found[0].job.id} and {found[1].job.id}"
        raise invalid("path", f"without a storage, {jobs} each have their own {wanted}; download from each job")
    return (yield from Download(found[0], Path(to).expanduser()).run(ignore_times))


def explain_miss(empty: Selection, wanted: str) -> Steps[str]:
    """Says whether the files or their whole directory are missing. This costs a request, so it is done only for an error message."""
    try:
        if empty.lacks_top:
            yield from empty.check_directory()
    except NotFoundError as error:
        return str(error)
    return f"{empty.job.name} has no {wanted} in the directory {empty.directory}"


class Download:
    """The copy of a selection. Files are identified by their relative paths."""

    def __init__(self, found: Selection, to: Path) -> None:
        self._found, self._to, self._job = found, to, found.job.name
        self._files = sorted((path for path, entry in found.entries.items() if not entry.is_directory), key=lambda path: path.split("/"))
        self._pending = dict.fromkeys(self._files)
        """An ordered set of the files that have no result yet."""
        self._checks: dict[str, Check] = {}
        """The files that the destination has."""
        self._failures = dict(found.failures)
        self._flaws = [f"{path} {DELETED}" for path in found.deleted]

    def run(self, ignore_times: bool) -> Steps[list[Path]]:
        """Copies all files that can be read, and returns the copies."""
        found = self._found
        try:
            self._prepare(ignore_times)
            has_transfers = bool(self._pending)
            for node, paths in list(self._batches()) if found.is_batched else []:
                while paths and len(rest := (yield from self._copy_batch(node, paths))) < len(paths):
                    paths = rest
            for path in list(self._pending):
                yield from self._copy_alone(path)
        except OSError as error:
            cause = f"{error.filename2 or error.filename or self._to}: {error.strerror or error}"
            raise OSError(error.errno, f"{self._job}: {cause}; {self._missing()}") from error
        except TrainyardError as error:
            error.args = (f"{error}; {self._missing()}",)
            raise
        if has_transfers and not self._failures and not self._flaws and not self._is_one_whole_file():
            self._compare((yield from select(found.job, found.directory, found.pattern, found.attempt, is_batched=found.is_batched)))
        more = [f"and {len(self._flaws) - MAX_NAMED} more"] if self._flaws[MAX_NAMED:] else []
        flaws = [*self._flaws[:MAX_NAMED], *more, "download again when the writing has finished"] if self._flaws else []
        if self._failures:
            code = next(iter(self._failures.values())).code
            raise error_of(code, f"{self._job}: {'; '.join([self._missing(), *flaws])}")
        if flaws:
            raise TrainyardError(f"{self._job}: {'; '.join(flaws)}", code="DATA_LOSS")
        return [self._to / local_name(path) for path in self._files if path in self._checks]

    def _target(self, path: str) -> str:
        return os.path.join(self._to, local_name(path))

    def _mark(self, path: str) -> bytes:
        source = f"{self._job}/{self._found.directory}/{path} {self._found.entries[path].changed_ns}"
        return hashlib.sha256(source.encode()).digest()[:16]

    def _prepare(self, ignore_times: bool) -> None:
        """Creates the directories, and skips the files that the destination already has."""
        entries = self._found.entries
        for directory in {path if entry.is_directory else path.rpartition("/")[0] for path, entry in entries.items()}:
            os.makedirs(self._target(directory), exist_ok=True)
        for path in [] if ignore_times else self._files:
            if is_unchanged(entries[path], self._target(path)) and allows_mark(self._target(path), self._mark(path)):
                del self._pending[path]
                self._checks[path] = Check()

    def _batches(self) -> Iterator[tuple[str, list[str]]]:
        """Yields the node and the files of each request."""
        by_node: dict[str, list[str]] = {}
        for path in self._pending:
            if (entry := self._found.entries[path]).version.size <= MAX_BATCHED_BYTES:
                by_node.setdefault(entry.node, []).append(path)
        for node, paths in by_node.items():
            start = size = 0
            for index, length in enumerate(len(path.encode()) for path in paths):
                if index - start == BATCH_FILES or size + length > BATCH_NAME_BYTES:
                    yield node, paths[start:index]
                    start, size = index, 0
                size += length
            yield node, paths[start:]

    def _copy_batch(self, node: str, paths: list[str]) -> Steps[list[str]]:
        """Returns the files that the stream did not reach. Those with a flaw stay pending too."""
        stream = self._found.request(services_pb2.ReadFiles(files=paths), node=node)
        rest = dict.fromkeys(paths)
        partial, current = None, -1
        try:
            while (batch := (yield stream)) is not None:
                for piece in batch.pieces:
                    path = paths[piece.index]
                    if not partial or piece.index != current:
                        if partial:
                            partial.discard()
                        partial, current, digest = Partial(self._target(path)), piece.index, hashlib.sha256()
                    partial.file.write(data := piece.data)
                    digest.update(data)
                    if piece.HasField("check"):
                        rest.pop(path, None)
                        if is_whole(piece.check) and digest.digest() == piece.check.sha256:
                            partial.publish(Version.of(partial.file.tell(), piece.attributes), self._mark(path))
                            self._record(path, piece.check)
                for failure in batch.failures:
                    rest.pop(failure.name, None)
                    self._fail(failure.name, failure_of(failure))
                for text in batch.warnings:
                    warn(f"{self._job}: {text}")
        except TrainyardError:
            # If the cause lasts, the copy of a single file reports it.
            pass
        finally:
            if partial:
                partial.discard()
        return list(rest)

    def _copy_alone(self, path: str) -> Steps[None]:
        found, (below, _, name) = self._found, path.rpartition("/")
        request = services_pb2.StreamLogsRequest(
            name=self._job, output_directory_id=found.directory, directory=below, file=name, attempt=found.attempt
        )
        try:
            check, flaw = yield from copy(request, found.entries[path].version, self._mark(path), self._target(path))
        except TrainyardError as error:
            if is_fatal(error):
                raise
            self._fail(path, error)
            return
        self._record(path, check)
        self._flaws += [f"{path} {flaw}"] if flaw else []

    def _record(self, path: str, check: services_pb2.FileCheck) -> None:
        self._pending.pop(path, None)
        self._checks[path] = Check(check.is_being_written, check.is_log, bool(check.sha256))

    def _fail(self, path: str, error: TrainyardError) -> None:
        self._pending.pop(path, None)
        if error.code == "NOT_FOUND" or error.reason == "NO_FILE":
            self._flaws.append(f"{path} {DELETED}")
        else:
            self._failures[path] = error

    def _missing(self) -> str:
        """Says what the destination lacks."""
        names = [f"{path} ({error})" for path, error in islice(self._failures.items(), MAX_NAMED)]
        names += islice(self._pending, MAX_NAMED - len(names))
        more = len(self._failures) + len(self._pending) - len(names)
        return f"not copied: {', '.join(names)}{f', and {more} more' if more else ''}; fix the cause and download again to get the rest"

    def _is_one_whole_file(self) -> bool:
        """Whether a single file was named and verified, so that a second listing could tell nothing new."""
        check = self._checks.get("/".join(self._found.pattern))
        return check is not None and len(self._found.entries) == 1 and check.is_verified and not check.is_being_written

    def _compare(self, after: Selection) -> None:
        """Warns about what changed meanwhile. Each file may be whole, and yet the shards of a checkpoint may be of different steps."""
        # A directory that is being removed looks complete in a listing, although it already lacks files.
        for path in self._found.deleted_in(after):
            self._flaws.append(f"{path} may be incomplete, because it was deleted or renamed during the copy")
        for path, now in ((path, entry.version) for path, entry in after.entries.items() if not entry.is_directory):
            if path not in self._checks:
                warn(f"{self._job}: {path} was created during the copy and is not part of it; copy the changed directory again")
                continue
            old, check = self._found.entries[path].version, self._checks[path]
            if check.is_being_written:
                warn(f"{self._job}: {path} is still being written; the copy has what was written so far")
            elif not (old == now or check.is_log and now.size > old.size or len(self._checks) == 1 and check.is_verified):
                warn(f"{self._job}: {path} changed during the copy, so the copied files may not belong together; copy them again")


class Partial:
    """A local file that is being written, under a temporary name beside its target."""

    def __init__(self, target: str) -> None:
        self.target = target
        self.file = open(os.path.join(os.path.dirname(target), f".{uuid.uuid4().hex}.trainyard-part"), "wb")
        self._is_published = False

    def publish(self, version: Version, mark: bytes) -> None:
        """Gives the file its final name, with its permissions and modification time."""
        self.file.close()
        if hasattr(os, "setxattr"):
            with contextlib.suppress(OSError):
                os.setxattr(self.file.name, MARK, mark)
        # Some file systems store neither.
        with contextlib.suppress(PermissionError):
            os.chmod(self.file.name, version.mode)
            os.utime(self.file.name, ns=(version.modified_ns, version.modified_ns))
        os.replace(self.file.name, self.target)
        self._is_published = True

    def discard(self) -> None:
        """Removes the file unless it has been published."""
        if not self._is_published:
            # On a full disk, closing fails too.
            with contextlib.suppress(OSError):
                self.file.close()
            Path(self.file.name).unlink(missing_ok=True)


def is_unchanged(source: Entry, target: str) -> bool:
    """Whether the local file has the source's content. The status change times reveal a program that restores the modification time."""
    try:
        status = os.lstat(target)
    except OSError:
        return False
    is_same = S_ISREG(status.st_mode) and source.version == (status.st_size, status.st_mode & 0o777, status.st_mtime_ns)
    return is_same and source.version.size > COMPARED_BYTES and 0 < source.changed_ns < status.st_ctime_ns


def allows_mark(target: str, mark: bytes) -> bool:
    """Whether the local file has this mark, or cannot have any."""
    try:
        return not hasattr(os, "getxattr") or os.getxattr(target, MARK) == mark
    except OSError as error:
        return error.errno == errno.ENOTSUP


def is_whole(check: services_pb2.FileCheck) -> bool:
    """Whether the bytes that were read are a useful version of the file."""
    return not check.is_changed and (check.is_log or not check.is_being_written)


def result_directories(job: JobStatus) -> list[str]:
    """The IDs of the directories in which a job's results may be: its output directories, and then its working directory."""
    ids = [directory.id for directory in job.message.spec.output_directories]
    if job.message.spec.output_storage and "output" not in map(str.lower, ids):
        ids.append("output")
    return list(dict.fromkeys([*ids, "workdir"]))


def local_name(name: str) -> str:
    """Restores the bytes of a name that are not UTF-8, which the protocol writes as U+FFFD and two hexadecimal digits."""
    return os.fsdecode(re.sub(b"\xef\xbf\xbd([89A-F][0-9A-F])", lambda it: bytes([int(it[1], 16)]), name.encode()))


def fetch(request: services_pb2.StreamLogsRequest, partial: Partial) -> Steps[services_pb2.FileCheck]:
    """Downloads a file once, and returns what happened to it meanwhile."""
    if partial.file.tell():
        partial.file.seek(0)
        partial.file.truncate()
    check = yield from stream_checked(request, partial.file.write)
    return check or services_pb2.FileCheck(is_log=bool(LOG_NAME.search(request.file)))


def copy(request: services_pb2.StreamLogsRequest, version: Version, mark: bytes, target: str) -> Steps[tuple[services_pb2.FileCheck, str]]:
    """Copies one file. Also returns why it is not whole."""
    partial = Partial(target)
    try:
        deadline, has_time = time.monotonic() + PATIENCE_S, True
        check = yield from fetch(request, partial)
        while has_time and not is_whole(check):
            yield Pause(PAUSE_S)
            check = yield from fetch(request, partial)
            has_time = time.monotonic() < deadline
        if check.is_changed:
            return check, "changed while it was copied, so the copy was discarded"
        flaw = ""
        if not is_whole(check):
            partial.target += ".incomplete"
            flaw = f"is still being written and may change; what it has so far is in {Path(partial.target)}"
        partial.publish(version, mark)
        return check, flaw
    finally:
        partial.discard()
