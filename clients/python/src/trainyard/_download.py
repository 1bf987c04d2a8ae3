"""Downloads files of a job, following symbolic links. A file gets its final name only when it is complete."""

from __future__ import annotations

import contextlib
import os
import re
import uuid
from fnmatch import fnmatchcase
from pathlib import Path

from ._errors import NotFoundError, TrainyardError
from ._logs import listing, stream_file
from ._messages import warn
from ._status import JobStatus
from ._steps import Steps
from .v1 import services_pb2

MAX_DEPTH = 32


def fits(pattern: list[str], path: list[str], *, is_directory: bool) -> bool:
    """Whether the pattern matches the path or a directory above it. For a directory, also whether it may match something below."""
    if not pattern or not path:
        return not pattern or is_directory
    if pattern[0] == "**":
        return fits(pattern[1:], path, is_directory=is_directory) or fits(pattern, path[1:], is_directory=is_directory)
    is_match = path[0] == pattern[0] or any(sign in pattern[0] for sign in "*?") and fnmatchcase(path[0], pattern[0])
    return is_match and fits(pattern[1:], path[1:], is_directory=is_directory)


def find(job: JobStatus, directory: str, pattern: list[str], attempt: int) -> Steps[list[tuple[list[str], services_pb2.FileInfo]]]:
    """Returns the files and directories that match, with their paths."""
    found = []
    waiting: list[list[str]] = [[]]
    while waiting:
        above = waiting.pop()
        answer = yield from listing(job, directory, "/".join(above), attempt)
        for file in answer.unreadable:
            if fits(pattern, path := [*above, file.name], is_directory=False):
                warn(f"{job.name}: {'/'.join(path)} is skipped, because it is a special file or a link that cannot be followed")
        for file in answer.files:
            path = [*above, file.name]
            if not fits(pattern, path, is_directory=file.is_directory):
                continue
            if file.name in ("", ".", "..") or "/" in file.name or os.sep in file.name:
                raise TrainyardError(f"{job.name} lists the file {file.name!r}, which would be written outside the target directory")
            if len(path) > MAX_DEPTH:
                raise TrainyardError(f"{'/'.join(path)} is nested too deeply, possibly because of a symbolic link; name the files you want")
            if file.is_directory and file.HasField("link") and set(file.link.target.split("/")) <= {".", "..", ""}:
                warn(f"{job.name}: {'/'.join(path)} is skipped, because it links to a directory that contains it")
                continue
            if file.is_directory:
                waiting.append(path)
            if fits(pattern, path, is_directory=False):
                found.append((path, file))
    return sorted(found, key=lambda entry: entry[0])


def download(
    job: JobStatus, path: str | os.PathLike[str], to: str | os.PathLike[str], directory: str | None, attempt: int
) -> Steps[list[Path]]:
    """See `Job.download`."""
    pattern = [part for part in os.fspath(path).split("/") if part not in ("", ".")]
    problems, copies = [], []
    for candidate in [directory] if directory else result_directories(job):
        try:
            found = yield from find(job, candidate, pattern, attempt)
        except NotFoundError as error:
            problems.append(str(error))
            continue
        for parts, file in found:
            target = Path(to).expanduser().joinpath(*map(local_name, parts))
            (target if file.is_directory else target.parent).mkdir(parents=True, exist_ok=True)
            if not file.is_directory:
                request = services_pb2.StreamLogsRequest(
                    name=job.name, output_directory_id=candidate, directory="/".join(parts[:-1]), file=file.name, attempt=attempt
                )
                yield from copy(request, file, target)
                copies.append(target)
        if found:
            return copies
        problems.append(f"{job.name} has no {'file ' + '/'.join(pattern) if pattern else 'files'} in the directory {candidate}")
    raise NotFoundError("; ".join(dict.fromkeys(problems)), code="NOT_FOUND")


def result_directories(job: JobStatus) -> list[str]:
    """The IDs of the directories in which a job's results may be: its output directories, and then its working directory."""
    return list(dict.fromkeys([*(directory.id for directory in job.message.spec.output_directories), "workdir"]))


def local_name(name: str) -> str:
    """Restores the bytes of a name that are not UTF-8, which the protocol writes as U+FFFD and two hexadecimal digits."""
    return os.fsdecode(re.sub(b"\xef\xbf\xbd([89A-F][0-9A-F])", lambda it: bytes([int(it[1], 16)]), name.encode()))


def copy(request: services_pb2.StreamLogsRequest, file: services_pb2.FileInfo, target: Path) -> Steps[None]:
    """Copies one file, with its permissions and modification time if the node reports them."""
    partial = target.with_name(f".{uuid.uuid4().hex}.trainyard-part")
    try:
        with partial.open("xb") as content:
            yield from stream_file(request, content.write)
        if file.HasField("attributes"):
            modified = file.attributes.modified_seconds * 10**9 + file.attributes.modified_nanos
            # Some file systems store neither.
            with contextlib.suppress(PermissionError):
                partial.chmod(file.attributes.mode & 0o777)
                os.utime(partial, ns=(modified, modified))
        partial.replace(target)
    finally:
        partial.unlink(missing_ok=True)
