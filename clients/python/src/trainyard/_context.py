"""Packs the directory of a job's context, and uploads it."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ._archive import Archive, pack
from ._errors import invalid
from ._messages import warn
from ._options import secret_files
from ._redirect import needs_hook, redirect
from ._script import script_formats, start_error
from ._steps import Blocking, Steps
from ._upload import upload
from .v1 import inside_pb2, job_pb2


def send_context(workspace: str, spec: job_pb2.JobSpec, options: Mapping[str, Any], *, dry_run: bool) -> Steps[None]:
    """Completes the job's context, unless it names an archive. A dry run only warns, and leaves the job unchanged."""
    if spec.context.sha256:
        warn(f"the job runs an earlier upload of {spec.context.directory}; pass context= to send the current files")
    if spec.context.sha256 or not spec.context.directory:
        for text in script_formats(spec, Path(spec.working_directory)):
            warn(text)
        return
    if dry_run:
        spec = job_pb2.JobSpec.FromString(spec.SerializeToString())
    context = spec.context
    archive: Archive = yield Blocking(lambda _: pack(Path(context.directory), secret_files(options), needs_hook=needs_hook(spec)))
    with archive.file:
        yield Blocking(lambda _: adapt(spec, archive, dry_run=dry_run))
        start = inside_pb2.StorageStart(workspace=workspace, storage=context.storage, write=archive.write)
        if not dry_run:
            yield Blocking(lambda schedulers: upload(schedulers, start, archive.file))
    context.directory = str(archive.contents.root).encode(errors="replace").decode()
    context.sha256, context.size_bytes, context.import_hook = archive.write.sha256.hex(), archive.write.size, archive.has_hook
    context.git_commit, context.git_dirty = archive.revision or ("", False)


def adapt(spec: job_pb2.JobSpec, archive: Archive, *, dry_run: bool) -> None:
    """Points the job's command at the context, checks its script, and says what was left out."""
    contents = archive.contents
    redirect(spec, contents, has_hook=archive.has_hook)
    error = start_error(spec, contents)
    if error and not dry_run:
        raise invalid("context", error)
    for text in [error] if error else script_formats(spec, contents.root):
        warn(f"context: {text}")
    # Nearly every directory has such files, so this must not fail a program that turns warnings into errors.
    if names := contents.not_sent():
        logging.getLogger("trainyard").warning("context: not sent: %s", names)
