"""Finds the files of a job that match a pattern, following symbolic links."""

from __future__ import annotations

import os
import sys
from fnmatch import fnmatchcase
from itertools import takewhile
from typing import NamedTuple

import grpc

from ._errors import FailedPreconditionError, NotFoundError, TrainyardError, UnauthenticatedError, UnavailableError, error_of
from ._logs import LOGS, listing
from ._status import JobStatus
from ._steps import Next, Steps
from .v1 import services_pb2

MAX_DEPTH = 32
WHOLE_TREE = (1 << 32) - 1
DELETED = "was not copied, because it was deleted or renamed during the copy"
CODES = {code.value[0]: code.name for code in grpc.StatusCode}


class Version(NamedTuple):
    """What a copy preserves of a file, apart from its content."""

    size: int
    mode: int
    modified_ns: int

    @staticmethod
    def of(size: int, attributes: services_pb2.FileAttributes) -> Version:
        """Converts the attributes of the protocol."""
        return Version(size, attributes.mode & 0o777, attributes.modified_seconds * 10**9 + attributes.modified_nanos)


class Entry(NamedTuple):
    """A listed file or directory. Much smaller than a `FileInfo`, which also keeps its whole response in memory."""

    is_directory: bool
    version: Version
    changed_ns: int
    node: str


def fits(pattern: list[str], path: list[str], *, is_directory: bool) -> bool:
    """Whether the pattern matches the path or a directory above it. For a directory, also whether it may match something below."""
    if not pattern or not path:
        return not pattern or is_directory
    if pattern[0] == "**":
        return fits(pattern[1:], path, is_directory=is_directory) or fits(pattern, path[1:], is_directory=is_directory)
    is_match = path[0] == pattern[0] or has_wildcard(pattern[0]) and fnmatchcase(path[0], pattern[0])
    return is_match and fits(pattern[1:], path[1:], is_directory=is_directory)


def has_wildcard(part: str) -> bool:
    """Whether a component of a pattern can match other names than itself."""
    return "*" in part or "?" in part


def is_fatal(error: TrainyardError) -> bool:
    """Whether the request for any other file would fail too."""
    return isinstance(error, (UnavailableError, UnauthenticatedError)) or "role" in error.facts


def failure_of(failure: services_pb2.FileFailure) -> TrainyardError:
    """Returns the exception for an entry that a node could not read."""
    return error_of(CODES.get(failure.code, "UNKNOWN"), failure.message)


def select(job: JobStatus, directory: str, pattern: list[str], attempt: int, *, is_batched: bool = True) -> Steps[Selection]:
    """Lists the matches in one stream, or one directory at a time for the logs, which `CopyJobFiles` does not serve."""
    if is_batched and directory != LOGS:
        selection = Selection(job, directory, pattern, attempt, is_batched=True)
        try:
            yield from selection.fill()
            return selection
        except FailedPreconditionError:
            # The pattern may lead through a file, or a link that cannot be followed. The listing of its directory tells which.
            pass
    selection = Selection(job, directory, pattern, attempt, is_batched=False)
    yield from selection.fill()
    return selection


class Selection:
    """The matches of a pattern in one directory of a job, by their relative paths."""

    def __init__(self, job: JobStatus, directory: str, pattern: list[str], attempt: int, *, is_batched: bool) -> None:
        self.job, self.directory, self.pattern, self.attempt = job, directory, pattern, attempt
        self.is_batched = is_batched
        """Whether `CopyJobFiles` is used."""
        self.entries: dict[str, Entry] = {}
        self.failures: dict[str, TrainyardError] = {}
        """The directories that could not be listed."""
        self.deleted: list[str] = []
        """The directories that were gone when their turn came."""
        self.warnings: dict[str, None] = {}
        """An ordered set."""
        self.lacks_top = False
        """Whether the part of the pattern before its first wildcard does not exist."""
        self._directories: set[str] = set()
        self._waiting: list[list[str]] = []

    def request(self, read: services_pb2.ReadFiles, *, path: str = "", node: str = "") -> Next:
        """Returns a stream of `CopyJobFiles`."""
        request = services_pb2.CopyJobFilesRequest(
            name=self.job.name, output_directory_id=self.directory, attempt=self.attempt, path=path, node=node, read=read
        )
        return Next(request, resumes=False)

    def fill(self) -> Steps[None]:
        """Lists the matches. If the job's directory does not exist, raises NotFoundError or sets `lacks_top`."""
        top = list(takewhile(lambda part: part != ".." and not has_wildcard(part), self.pattern)) if self.is_batched else []
        self._waiting.append(top)
        while self._waiting:
            above = self._waiting.pop()
            try:
                yield from self._list_tree(above) if self.is_batched else self._list_directory(above)
            except TrainyardError as error:
                if not above or is_fatal(error) or self.is_batched and not isinstance(error, NotFoundError):
                    raise
                if above == top:
                    self.lacks_top = True
                else:
                    self._fail(above, error)

    def check_directory(self) -> Steps[None]:
        """Raises NotFoundError if the job's directory is missing."""
        stream = self.request(services_pb2.ReadFiles(depth=0))
        while (yield stream) is not None:
            pass

    def deleted_in(self, later: Selection) -> list[str]:
        """Returns the directories with matches that a later listing lacks. A new warning may mean that a node has not responded."""
        if later.warnings.keys() - self.warnings.keys():
            return []
        used = {path if entry.is_directory else path.rpartition("/")[0] for path, entry in self.entries.items()}
        return sorted(used & self._directories - later._directories)

    def _list_directory(self, above: list[str]) -> Steps[None]:
        self._add_all(above, (yield from listing(self.job, self.directory, "/".join(above), self.attempt)))

    def _list_tree(self, above: list[str]) -> Steps[None]:
        """Repeats a broken stream as long as each repeat gets further."""
        furthest = -1
        while True:
            stream, count = self.request(services_pb2.ReadFiles(depth=WHOLE_TREE), path="/".join(above)), -1
            try:
                while (batch := (yield stream)) is not None:
                    count = max(count, 0) + len(batch.files)
                    if above and batch.HasField("requested"):
                        self._add(above, batch.requested, is_readable=batch.requested.HasField("attributes"))
                    self._add_all(above, batch)
                    for failure in batch.failures:
                        self._fail([*above, *filter(None, failure.name.split("/"))], failure_of(failure))
                return
            except TrainyardError:
                if count <= furthest:
                    raise
                furthest = count

    def _add_all(self, above: list[str], answer: services_pb2.FileBatch | services_pb2.ListJobFilesResponse) -> None:
        self.warnings.update(dict.fromkeys(f"{self.job.name}: {text}" for text in answer.warnings))
        for is_readable, files in (False, answer.unreadable), (True, answer.files):
            for file in files:
                self._add([*above, *file.name.split("/")], file, is_readable=is_readable)

    def _add(self, parts: list[str], file: services_pb2.FileInfo, *, is_readable: bool) -> None:
        path, parent = "/".join(parts), self.entries.get("/".join(parts[:-1]))
        # If nodes differ, the first to list a path wins.
        is_known = path in self.entries or path in self._directories or parent and not parent.is_directory
        if is_known or not fits(self.pattern, parts, is_directory=file.is_directory):
            return
        if not is_readable:
            return self._warn(path, "is skipped, because it is a special file or a link that cannot be followed")
        if any(part in ("", ".", "..") or os.sep in part for part in parts):
            raise TrainyardError(f"{self.job.name} lists the file {file.name!r}, which would be written outside the target directory")
        if len(parts) > MAX_DEPTH:
            raise TrainyardError(f"{path} is nested too deeply, possibly because of a symbolic link; name the files you want")
        if file.is_directory:
            if file.HasField("link") and set(file.link.target.split("/")) <= {".", "..", ""}:
                return self._warn(path, "is skipped, because it links to a directory that contains it")
            self._directories.add(path)
            if file.HasField("link") or not self.is_batched:
                self._waiting.append(parts)
            if not fits(self.pattern, parts, is_directory=False):
                return
        version = Version.of(file.size_bytes, file.attributes)
        self.entries[path] = Entry(file.is_directory, version, file.changed_nanos, sys.intern(file.node))

    def _fail(self, parts: list[str], error: TrainyardError) -> None:
        path = "/".join(parts)
        if isinstance(error, NotFoundError):
            if path in self._directories:
                self.deleted.append(path)
                self.entries.pop(path, None)
        elif fits(self.pattern, parts, is_directory=True):
            self.failures[f"{path or '.'}/"] = error

    def _warn(self, path: str, text: str) -> None:
        self.warnings[f"{self.job.name}: {path} {text}"] = None
