"""Downloads files of a job, following symbolic links. A file gets its final name only when it is complete."""

from __future__ import annotations

import contextlib
import os
import re
import time
import uuid
from fnmatch import fnmatchcase
from pathlib import Path

from ._archive import LOG_NAME
from ._errors import NotFoundError, TrainyardError
from ._logs import listing, stream_checked
from ._messages import warn
from ._status import JobStatus
from ._steps import Pause, Steps
from .v1 import services_pb2

MAX_DEPTH = 32
PATIENCE_S, PAUSE_S = 5.0, 0.5
"""How long a changing file is tried. It is tried at least twice."""
DELETED = "is skipped, because it was deleted or renamed during the copy"
Found = list[tuple[list[str], services_pb2.FileInfo]]


def fits(pattern: list[str], path: list[str], *, is_directory: bool) -> bool:
    """Whether the pattern matches the path or a directory above it. For a directory, also whether it may match something below."""
    if not pattern or not path:
        return not pattern or is_directory
    if pattern[0] == "**":
        return fits(pattern[1:], path, is_directory=is_directory) or fits(pattern, path[1:], is_directory=is_directory)
    is_match = path[0] == pattern[0] or any(sign in pattern[0] for sign in "*?") and fnmatchcase(path[0], pattern[0])
    return is_match and fits(pattern[1:], path[1:], is_directory=is_directory)


def find(job: JobStatus, directory: str, pattern: list[str], attempt: int, *, is_quiet: bool = False) -> Steps[Found]:
    """Returns the files and directories that match, with their paths."""
    found: Found = []
    waiting: list[list[str]] = [[]]
    while waiting:
        above = waiting.pop()
        try:
            answer = yield from listing(job, directory, "/".join(above), attempt)
        except NotFoundError:
            if not above:
                raise
            if not is_quiet:
                warn(f"{job.name}: {'/'.join(above)} {DELETED}")
            found = [entry for entry in found if entry[0] != above]
            continue
        for file in [] if is_quiet else answer.unreadable:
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
                if not is_quiet:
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
    problems, copies, flaws, checks = [], [], [], {}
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
                try:
                    checks["/".join(parts)], flaw = yield from copy(request, file, target)
                except TrainyardError as error:
                    if error.code != "NOT_FOUND" and error.reason != "NO_FILE":
                        raise
                    # If the whole job is gone, the second listing fails.
                    warn(f"{job.name}: {'/'.join(parts)} {DELETED}")
                    continue
                copies.append(target)
                flaws += [f"{'/'.join(parts)} {flaw}"] if flaw else []
        if flaws:
            raise TrainyardError(f"{job.name}: {'; '.join(flaws)}; download again when the writing has finished", code="DATA_LOSS")
        if not copies and any(not file.is_directory for _, file in found):
            raise NotFoundError(f"{job.name}: all selected files were deleted or renamed during the copy", code="NOT_FOUND")
        if found:
            compare(job, found, (yield from find(job, candidate, pattern, attempt, is_quiet=True)), checks)
            return copies
        problems.append(f"{job.name} has no {'file ' + '/'.join(pattern) if pattern else 'files'} in the directory {candidate}")
    raise NotFoundError("; ".join(dict.fromkeys(problems)), code="NOT_FOUND")


def compare(job: JobStatus, before: Found, after: Found, checks: dict[str, services_pb2.FileCheck]) -> None:
    """Warns about what changed during a download. Each file may be whole, and yet the shards of a checkpoint may be of different steps."""
    known = {"/".join(parts): file for parts, file in before}
    for path, now in (("/".join(parts), file) for parts, file in after if not file.is_directory):
        if path not in checks:
            warn(f"{job.name}: {path} was created during the copy and is not part of it; copy the changed directory again")
            continue
        old, check = known[path], checks[path]
        is_same = (old.size_bytes, old.modified_seconds, old.attributes) == (now.size_bytes, now.modified_seconds, now.attributes)
        if check.is_being_written:
            warn(f"{job.name}: {path} is still being written; the copy has what was written so far")
        elif not (is_same or check.is_log and now.size_bytes > old.size_bytes or len(checks) == 1 and check.sha256):
            warn(f"{job.name}: {path} changed during the copy, so the copied files may not belong together; copy them again")


def result_directories(job: JobStatus) -> list[str]:
    """The IDs of the directories in which a job's results may be: its output directories, and then its working directory."""
    ids = [directory.id for directory in job.message.spec.output_directories]
    if job.message.spec.output_storage and "output" not in map(str.lower, ids):
        ids.append("output")
    return list(dict.fromkeys([*ids, "workdir"]))


def local_name(name: str) -> str:
    """Restores the bytes of a name that are not UTF-8, which the protocol writes as U+FFFD and two hexadecimal digits."""
    return os.fsdecode(re.sub(b"\xef\xbf\xbd([89A-F][0-9A-F])", lambda it: bytes([int(it[1], 16)]), name.encode()))


def fetch(request: services_pb2.StreamLogsRequest, partial: Path) -> Steps[services_pb2.FileCheck]:
    """Downloads a file once, and returns what happened to it meanwhile."""
    with partial.open("wb") as content:
        check = yield from stream_checked(request, content.write)
    return check or services_pb2.FileCheck(is_log=bool(LOG_NAME.search(request.file)))


def copy(request: services_pb2.StreamLogsRequest, file: services_pb2.FileInfo, target: Path) -> Steps[tuple[services_pb2.FileCheck, str]]:
    """Copies one file, with its permissions and modification time if the node reports them. Also returns why it is not whole."""
    partial = target.with_name(f".{uuid.uuid4().hex}.trainyard-part")
    try:
        deadline, has_time = time.monotonic() + PATIENCE_S, True
        check = yield from fetch(request, partial)
        while has_time and (check.is_changed or check.is_being_written and not check.is_log):
            yield Pause(PAUSE_S)
            check = yield from fetch(request, partial)
            has_time = time.monotonic() < deadline
        if check.is_changed:
            return check, "changed while it was copied, so the copy was discarded"
        flaw = ""
        if check.is_being_written and not check.is_log:
            target = target.with_name(f"{target.name}.incomplete")
            flaw = f"is still being written and may change; what it has so far is in {target}"
        if file.HasField("attributes"):
            modified = file.attributes.modified_seconds * 10**9 + file.attributes.modified_nanos
            # Some file systems store neither.
            with contextlib.suppress(PermissionError):
                partial.chmod(file.attributes.mode & 0o777)
                os.utime(partial, ns=(modified, modified))
        partial.replace(target)
        return check, flaw
    finally:
        partial.unlink(missing_ok=True)
