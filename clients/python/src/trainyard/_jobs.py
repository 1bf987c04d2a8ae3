"""Creating, watching, reading and terminating jobs with the blocking client."""

from __future__ import annotations

import codecs
import time
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from signal import Signals
from typing import Any

from ._changes import Changes, change_request, changes_of
from ._errors import JobFailedError, NotFoundError
from ._schedulers import Schedulers
from ._scope import Scope, Spec
from ._status import JobStatus
from .v1 import job_pb2, services_pb2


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


class Job(JobStatus):
    """A snapshot of a job. Call `refresh` to update it."""

    def __init__(self, schedulers: Schedulers, message: job_pb2.Job) -> None:
        super().__init__(message)
        self._schedulers = schedulers

    def refresh(self) -> Job:
        """Fetches the job's current state."""
        self.message = self._schedulers.call(services_pb2.GetJobRequest(name=self.name))
        return self

    def watch(self) -> Iterator[Job]:
        """Yields the job in its current state and after each change, until it has finished."""
        while not self.has_ended:
            for message in self._schedulers.stream(services_pb2.WatchJobRequest(name=self.name)):
                self.message = message
                yield self

    def wait(self, timeout: float | None = None, *, check: bool = True) -> Job:
        """Waits until the job has finished.

        Raises JobFailedError if the job failed, unless `check` is false, and TimeoutError after `timeout` seconds.
        """
        if timeout is None:
            for _ in self.watch():
                pass
        else:
            deadline = time.monotonic() + timeout
            while not self.refresh().has_ended:
                if time.monotonic() >= deadline:
                    raise TimeoutError(f"{self.name} is {self.state} after {timeout:g} s")
                time.sleep(min(0.5, max(deadline - time.monotonic(), 0)))
        if check and self.state == "failed":
            raise JobFailedError(self)
        return self

    def read(self, file: str = "", *, follow: bool = False, attempt: int = 0, directory: str = "stdouterr") -> Iterator[bytes]:
        """Yields the bytes of a job's file, by default its first stdout. `directory` is `stdouterr` or an output directory's ID."""
        request = services_pb2.StreamLogsRequest(name=self.name, file=file, follow=follow, attempt=attempt, output_directory_id=directory)
        for chunk in self._schedulers.stream(request):
            data = new_data(request, chunk)
            if data:
                yield data

    def logs(self, file: str = "", *, follow: bool = True, attempt: int = 0) -> Iterator[str]:
        """Yields the job's output as text. With `follow`, keeps yielding new output until the job has finished."""
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        while True:
            try:
                for data in self.read(file, follow=follow, attempt=attempt):
                    yield decoder.decode(data)
                yield decoder.decode(b"", True)
                return
            except NotFoundError:
                # Nothing has been written yet.
                if not follow or self.refresh().has_ended:
                    return
                time.sleep(0.2)

    def files(self, directory: str = "stdouterr", below: str = "", *, attempt: int = 0) -> list[File]:
        """Lists the job's log files, or the files of the output directory with this ID. Empty if nothing has been written yet."""
        request = services_pb2.ListJobFilesRequest(name=self.name, output_directory_id=directory, directory=below, attempt=attempt)
        try:
            answer = self._schedulers.call(request)
        except NotFoundError:
            return []
        return files_of(answer)

    def explain(self) -> str:
        """Returns a sentence that explains why the job is waiting."""
        return str(self._schedulers.call(services_pb2.ExplainJobRequest(name=self.name)).summary)

    def terminate(self) -> Job:
        """Terminates (cancels) the job. Has no effect on a finished job."""
        self.message = self._schedulers.call(services_pb2.TerminateJobRequest(name=self.name))
        return self

    def delete(self) -> None:
        """Deletes the job, terminating it first if necessary."""
        try:
            self._schedulers.call(services_pb2.DeleteJobRequest(name=self.name))
        except NotFoundError:
            # A retry of a successful request also gets this error.
            return

    def hold(self) -> Job:
        """Prevents the queued job from starting."""
        return self._change("hold")

    def release(self) -> Job:
        """Lets a held job start."""
        return self._change("release")

    def update(
        self,
        *,
        time_limit: float | timedelta | None = None,
        max_retries: int | None = None,
        priority: str | None = None,
        cluster: str | None = None,
    ) -> Job:
        """Changes a queued job, or the time limit (in seconds) and the retries of a running one."""
        return self._change("update", time_limit=time_limit, max_retries=max_retries, priority=priority, cluster=cluster)

    def retry(self, *, time_limit: float | timedelta | None = None) -> Job:
        """Requeues the failed job, optionally with a new time limit."""
        return self._change("retry", time_limit=time_limit)

    def requeue(self) -> Job:
        """Stops the job, allowing its grace period, and requeues it. Does not count as a retry."""
        return self._change("requeue")

    def signal(self, signal: str | Signals) -> Job:
        """Sends a signal such as `"USR1"` to the job's tasks on all nodes."""
        return self._change("signal", signal=signal)

    def _change(self, action: str, **values: Any) -> Job:
        self._schedulers.call(change_request(action, [self.name], **values), repeatable=False)
        return self.refresh()


def new_data(request: services_pb2.StreamLogsRequest, chunk: services_pb2.StreamLogsResponse) -> bytes:
    """Returns the part of a chunk that has not been read yet, and advances the request past it."""
    # A resumed stream may start before the requested offset.
    data = chunk.data[request.offset - chunk.offset :] if chunk.offset < request.offset else chunk.data
    request.attempt, request.file = chunk.attempt, chunk.file
    request.offset += len(data)
    return bytes(data)


def files_of(answer: services_pb2.ListJobFilesResponse) -> list[File]:
    """Converts a response to a list of files."""
    return [File(f.name, f.size_bytes, f.is_directory, f.node) for f in answer.files]


def warned(job: job_pb2.Job) -> job_pb2.Job:
    """Issues a Python warning for each reason why a job that was just created cannot start."""
    for warning in job.warnings:
        warnings.warn(f"{job.name}: {warning}", stacklevel=3)
    return job


def listing(filter: str, workspace: str, experiment: str, newest_first: bool) -> services_pb2.ListJobsRequest:
    """Builds the request for the first page of a job list."""
    return services_pb2.ListJobsRequest(
        parent=f"workspaces/{workspace}/experiments/{experiment}",
        filter=filter,
        order_by="creation_time desc" if newest_first else "creation_time",
    )


class Jobs:
    """Creates, finds and changes jobs. Available as `client.jobs`."""

    def __init__(self, schedulers: Schedulers, scope: Scope) -> None:
        self._schedulers = schedulers
        self._scope = scope

    def create(self, name: str, spec: Spec, *, workspace: str | None = None, experiment: str | None = None) -> Job:
        """Submits a job. `spec` has the keys of a job file, in protobuf's JSON mapping: write durations as `600s`."""
        request = self._schedulers.resolve(self._scope.create_request(name, spec, workspace, experiment))
        return Job(self._schedulers, warned(self._schedulers.call(request)))

    def get(self, name: str, *, workspace: str | None = None, experiment: str | None = None) -> Job:
        """Fetches a job by its resource name or its short name."""
        request = self._schedulers.resolve(self._scope.get_request(name, workspace, experiment))
        return Job(self._schedulers, self._schedulers.call(request))

    def change(
        self,
        action: str,
        *names: str,
        filter: str | None = None,
        workspace: str | None = None,
        experiment: str | None = None,
        **values: Any,
    ) -> Changes:
        """Changes the named jobs and arrays, or the jobs of an experiment that match a filter, in one request.

        `action` is `hold`, `release`, `update`, `retry`, `requeue`, `signal`, `terminate` or `delete`. `values` are the arguments of the
        job's method of that name.
        """
        request = self._schedulers.resolve(self._scope.change_request(action, names, filter, workspace, experiment, **values))
        return changes_of(self._schedulers.call(request, repeatable=False))

    def list(self, filter: str = "", *, workspace: str = "-", experiment: str = "-", newest_first: bool = True) -> Iterator[Job]:
        """Yields the jobs that match a filter, such as `state = running AND user = alice`. `-` matches any workspace or experiment."""
        request = listing(filter, workspace, experiment, newest_first)
        while True:
            page = self._schedulers.call(request)
            for job in page.jobs:
                yield Job(self._schedulers, job)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token
