"""The operations on all jobs of a sweep or a set, which the blocking and the asynchronous classes share."""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path
from typing import overload

from ._concurrent import AT_ONCE, in_order
from ._download import download, download_first, result_directories
from ._errors import NotFoundError, TrainyardError, invalid
from ._logs import LOGS, logs_of_fetched
from ._operations import ArrayStatus, J, place_of
from ._selection import is_fatal
from ._steps import Emit, Steps
from .v1 import job_pb2, services_pb2


def subdirectory(job: job_pb2.Job) -> str:
    """Returns `lr-7` for that job of a sweep, without the numbers that a reused name and a continuation add."""
    sweep = place_of(job.name.rpartition("/")[2]).rpartition("-")[0]
    number = job.array.number or job.number - job.array.index
    return f"{sweep.removesuffix(f'-{number}')}-{job.array.index}"


class SweepStatus(ArrayStatus[J]):
    """Reads the logs and the files of all jobs."""

    def _logs(self, follow: bool, stderr: bool | None, all_ranks: bool) -> Steps[None]:
        yield from self._refresh()
        # Following a service first would hold back all other output until the set has finished.
        jobs = sorted(self._jobs, key=lambda job: job.message.spec.set_member.service)
        shown: dict[str, int] = {}

        def show(job: J) -> Steps[None]:
            yield Emit(("\n" if shown or job is not jobs[0] else "") + f"==> {job.short_name} <==\n")
            yield from logs_of_fetched(job, "", follow, 0, stderr, all_ranks)
            shown[job.name] = job._attempt_number()

        # A job whose output has been shown runs again if the set restarts.
        while pending := [job for job in jobs if shown.get(job.name) != job._attempt_number()]:
            while pending:
                if ready := list(takewhile(lambda job: job.has_ended or not follow, pending)):
                    yield from in_order(map(show, ready))
                    del pending[: len(ready)]
                else:
                    # Following a job occupies a stream of its node for hours, so only one is followed at a time.
                    yield from show(pending.pop(0))
                    yield from in_order(job._refresh() for job in pending[:AT_ONCE] if not job.has_ended)
            if follow:
                yield from self._refresh()

    def _download(
        self, path: str | os.PathLike[str], to: str | os.PathLike[str], directory: str | None, ignore_times: bool
    ) -> Steps[list[Path]]:
        def copy(job: J) -> Steps[list[Path] | TrainyardError]:
            try:
                return (yield from download(job, path, Path(to, subdirectory(job.message)), directory, 0, ignore_times))
            except TrainyardError as error:
                if is_fatal(error):
                    raise
                return error

        yield from self._refresh()
        results = yield from in_order(map(copy, self._jobs))
        if errors := [it for it in results if isinstance(it, TrainyardError)]:
            errors[0].args = (f"{errors[0]}; the download failed for {len(errors)} of {len(results)} jobs",)
            raise errors[0]
        return [file for copies in results if isinstance(copies, list) for file in copies]


class SetStatus(SweepStatus[J]):
    """The last fetched state of the jobs of a set, in the order of its job file."""

    def __repr__(self) -> str:
        return f"<JobSet {self.name} of {len(self)} jobs>"

    @overload
    def __getitem__(self, index: int | str) -> J: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[J]: ...
    def __getitem__(self, index: int | str | slice) -> J | Sequence[J]:
        """Also takes a job's name within the set: `trainer`, or `worker-2` for a replica."""
        if not isinstance(index, str):
            return self._jobs[index]
        by_name = {job.name.removeprefix(f"{self.name}-"): job for job in self._jobs}
        if index not in by_name:
            raise KeyError(f"{self.id} has no job {index}; its jobs are {', '.join(by_name)}")
        return by_name[index]

    def _explain(self) -> Steps[str]:
        def explain(job: J) -> Steps[str]:
            return f"{job.short_name}: {(yield services_pb2.ExplainJobRequest(name=job.name)).summary}"

        return "\n".join((yield from in_order(map(explain, self._jobs))))

    def _download(
        self, path: str | os.PathLike[str], to: str | os.PathLike[str], directory: str | None, ignore_times: bool
    ) -> Steps[list[Path]]:
        if directory in ("workdir", LOGS):
            raise invalid("directory", f"each job of a set has its own {directory}; download from one of the jobs")
        yield from self._refresh()
        # Usually the first job has the directory, but entries may declare different ones.
        places = [(job, [it for it in result_directories(job) if it != "workdir" and directory in (None, it)]) for job in self._jobs]
        if not any(directories for _, directories in places):
            raise NotFoundError(f"{self.name} has no output directory {directory or ''}".strip(), code="NOT_FOUND")
        is_separate = any(job.message.spec.output_storage == "none" for job in self._jobs)
        return (yield from download_first(places, path, to, 0, ignore_times, is_separate=is_separate))
