"""Reads a job's files and output."""

from __future__ import annotations

import codecs
import hashlib
import re
from dataclasses import dataclass
from typing import Callable

from ._errors import NotFoundError, TrainyardError
from ._messages import warn
from ._status import JobStatus
from ._steps import Emit, Next, Pause, Steps
from .v1 import services_pb2

LOGS = "stdouterr"
LOG_NAME = re.compile(r"std(?P<stream>out|err)(?:-(?P<source>.+))?\.txt")
POLL_S = 0.5
MAX_LINE = 1 << 16
"""Longest incomplete line that is held back while several files are merged."""


@dataclass(frozen=True)
class File:
    """A file that a job wrote."""

    name: str
    """The file name, without its directory."""
    size: int
    """The size in bytes."""
    is_directory: bool
    node: str
    """The node that has the file."""


def listing(job: JobStatus, directory: str, below: str, attempt: int) -> Steps[services_pb2.ListJobFilesResponse]:
    """Lists a directory of a job, joining all pages."""
    request = services_pb2.ListJobFilesRequest(name=job.name, output_directory_id=directory, directory=below, attempt=attempt)
    joined = services_pb2.ListJobFilesResponse()
    while True:
        page = yield request
        joined.MergeFrom(page)
        if not page.continue_after:
            return joined
        request.after = page.continue_after


def files(job: JobStatus, directory: str, below: str, attempt: int) -> Steps[list[File]]:
    """See `Job.files`."""
    if not attempt and not job._attempt_number():
        yield from job._refresh()
        if not job._attempt_number():
            return []
    try:
        answer = yield from listing(job, directory, below, attempt)
    except NotFoundError:
        return []
    for text in dict.fromkeys(answer.warnings):
        warn(f"{job.name}: {text}")
    return [File(f.name, f.size_bytes, f.is_directory, f.node) for f in answer.files]


def stream_file(request: services_pb2.StreamLogsRequest, consume: Callable[[bytes], object]) -> Steps[services_pb2.FileCheck | None]:
    """Passes a file's bytes to `consume`, and emits what it returns. Advances the request, so that a broken stream resumes.

    Returns what happened to the file meanwhile, if the request has `verify` and the node tells.
    """
    stream, check, is_copy = Next(request), None, False
    digest = hashlib.sha256() if request.verify else None
    while (chunk := (yield stream)) is not None:
        if chunk.after_gap:
            request.offset, digest = max(request.offset, chunk.offset), None
        if chunk.offset > request.offset:
            raise TrainyardError(f"{chunk.file} of {request.name} has no bytes from {request.offset} to {chunk.offset}", code="DATA_LOSS")
        # A resumed stream may start before the requested offset.
        data = chunk.data[request.offset - chunk.offset :]
        request.attempt, request.file = request.attempt or chunk.attempt, request.file or chunk.file
        request.offset += len(data)
        is_copy = chunk.may_be_incomplete
        if digest:
            digest.update(data)
        if chunk.HasField("check"):
            check = chunk.check
            check.is_changed |= digest is not None and digest.digest() != check.sha256
        if data and (value := consume(data)):
            yield Emit(value)
    if is_copy:
        warn(f"{request.name}: read {request.file} from the share, which may lack the end; a node is lost or does not respond")
    return check


def stream_checked(request: services_pb2.StreamLogsRequest, consume: Callable[[bytes], object]) -> Steps[services_pb2.FileCheck | None]:
    """As `stream_file`, from the first byte and with `verify`."""
    request.offset, request.verify = 0, True
    return (yield from stream_file(request, consume))


def read(job: JobStatus, file: str, follow: bool, attempt: int, directory: str) -> Steps[None]:
    """See `Job.read`."""
    below, _, file = file.rpartition("/")
    request = services_pb2.StreamLogsRequest(
        name=job.name, file=file, follow=follow, attempt=attempt, output_directory_id=directory, directory=below
    )
    if follow or directory == "stdouterr":
        yield from stream_file(request, bytes)
    elif check := (yield from stream_checked(request, bytes)):
        if check.is_changed:
            warn(f"{job.name}: {file} changed while it was read, so the bytes may be of several versions; read it again")
        elif check.is_being_written and not check.is_log:
            warn(f"{job.name}: {file} is still being written; read it again when the writing has finished")


class Log:
    """One log file, and how far it has been read. With a `prefix`, only whole lines are emitted, so that files can be merged."""

    def __init__(self, job: JobStatus, file: str, attempt: int, *, follow: bool = False, prefix: str | None = None) -> None:
        self.request = services_pb2.StreamLogsRequest(name=job.name, file=file, attempt=attempt, follow=follow)
        self._decoder = codecs.getincrementaldecoder("utf-8")("replace")
        self._prefix = prefix
        self._pending = ""

    def read(self) -> Steps[TrainyardError | None]:
        """Emits the new text. Returns the error if the file does not exist."""
        try:
            yield from stream_file(self.request, self._text)
        except TrainyardError as error:
            if not isinstance(error, NotFoundError) and error.reason != "NO_FILE":
                raise
            return error
        return None

    def finish(self) -> Steps[None]:
        """Emits what was held back."""
        if text := self._text(b"", final=True):
            yield Emit(text)

    def _text(self, data: bytes, *, final: bool = False) -> str:
        text = self._pending + self._decoder.decode(data, final)
        if self._prefix is None:
            return text
        *lines, self._pending = text.split("\n")
        if self._pending and (final or len(self._pending) > MAX_LINE):
            lines.append(self._pending)
            self._pending = ""
        return "".join(f"{self._prefix}{line}\n" for line in lines)


def logs(job: JobStatus, file: str, follow: bool, attempt: int, stderr: bool | None, all_ranks: bool) -> Steps[None]:
    """See `Job.logs`."""
    yield from job._refresh()
    yield from logs_of_fetched(job, file, follow, attempt, stderr, all_ranks)


def logs_of_fetched(job: JobStatus, file: str, follow: bool, attempt: int, stderr: bool | None, all_ranks: bool) -> Steps[None]:
    """As `logs`, for a job that has just been fetched or listed."""
    number = attempt or max(job._attempt_number(), 1)
    while True:
        while follow and not job.has_ended and job._attempt_number() < number:
            yield Pause(POLL_S / 2)
            yield from job._refresh()
        if not attempt and job._attempt_number() < number:
            # The job is still queued, or finished while it was.
            return
        if not file and (stderr or all_ranks):
            yield from merged(job, number, follow, stdout=True, stderr=stderr is not False, all_ranks=all_ranks)
        else:
            yield from single(job, file, number, follow)
        while follow and not job._has_attempt_ended(number):
            yield Pause(POLL_S / 10)
            yield from job._refresh()
        if attempt or not follow or job.has_ended and job._attempt_number() <= number:
            break
        number += 1
    is_cancelled = job.message.ended_by or job._was_stopped_with_set()
    has_failed = job.state == "failed" and not is_cancelled and number == job._attempt_number()
    if has_failed and stderr is None and not file and not all_ranks:
        yield from merged(job, number, False, stdout=False, stderr=True, all_ranks=True)


def single(job: JobStatus, file: str, attempt: int, follow: bool) -> Steps[None]:
    """Emits one file of one attempt."""
    log = Log(job, file, attempt, follow=follow)
    while (missing := (yield from log.read())) and follow and not job._has_attempt_ended(attempt):
        yield Pause(POLL_S / 2)
        yield from job._refresh()

    if missing and job.state == "succeeded" and not file:
        # The log was written, and the error says what has become of it.
        warn(str(missing))
    yield from log.finish()


def merged(job: JobStatus, attempt: int, follow: bool, *, stdout: bool, stderr: bool, all_ranks: bool) -> Steps[None]:
    """Emits several files of one attempt, line by line. Polls their sizes, which needs no stream for each rank."""
    known: dict[str, Log] = {}
    first = None
    while True:
        is_last = not follow or job._has_attempt_ended(attempt)
        found = [(match, file) for file in (yield from files(job, LOGS, "", attempt)) if (match := LOG_NAME.fullmatch(file.name))]
        found.sort(key=lambda entry: order(entry[0]))
        tasks = list(dict.fromkeys(match["source"] or "" for match, _ in found if not is_preparation(match)))
        if first is None and tasks:
            first = tasks[0]
        for match, file in found:
            source = match["source"] or ""
            if not (stderr if match["stream"] == "err" else stdout) or not (all_ranks or source == first):
                continue
            if file.name not in known:
                label = source.replace("job_prep", "prep").replace("prep-", "prep ") if is_preparation(match) else source
                known[file.name] = Log(job, file.name, attempt, prefix=f"[{label}] " if all_ranks and label else "")
            log = known[file.name]
            if file.size > log.request.offset or is_last:
                yield from log.read()
            if is_last:
                yield from log.finish()
        if is_last and not found and stdout:
            yield from single(job, "", attempt, False)
        if is_last:
            return
        yield Pause(POLL_S)
        yield from job._refresh()


def is_preparation(name: re.Match[str]) -> bool:
    """Whether the job preparation writes this log."""
    return (name["source"] or "").startswith("job_prep")


def order(name: re.Match[str]) -> tuple[bool, int, str, bool]:
    """Sorts logs: the preparation first, then ranks by number, and stdout before stderr."""
    source = name["source"] or "0"
    position = source.partition(".")[0]
    return not is_preparation(name), int(position) if position.isdecimal() else 1 << 64, source, name["stream"] == "err"
