"""Jobs: made, watched, read and ended."""

from __future__ import annotations

import codecs
import time
import uuid
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from datetime import timedelta
from signal import Signals
from typing import Any, Union

from google.protobuf import json_format

from ._changes import Changes, change_request, changes_of
from ._errors import JobFailedError, NotFoundError
from ._hardware import set_clusters
from ._schedulers import Schedulers
from ._scope import Scope
from .v1 import job_pb2, services_pb2

Spec = Union[job_pb2.JobSpec, Mapping[str, Any]]
"""What a job file says: a message, or its keys as a dictionary."""


@dataclass(frozen=True)
class File:
    """A file that a job wrote."""

    name: str
    """Without its directory."""
    size: int
    """Bytes."""
    is_directory: bool
    node: str
    """The node that has it."""


class Known:
    """What is known of a job."""

    def __init__(self, message: job_pb2.Job) -> None:
        self.message = message
        """Everything that the schedulers say of it."""

    def __repr__(self) -> str:
        return f"<Job {self.name} {self.state}>"

    @property
    def name(self) -> str:
        """Resource name: `workspaces/W/experiments/E/jobs/J`."""
        return str(self.message.name)

    @property
    def id(self) -> str:
        """The last part of the name."""
        return self.name.rpartition("/")[2]

    @property
    def state(self) -> str:
        """`queued`, `running`, `terminating`, `succeeded` or `failed`."""
        name = job_pb2.ExecutionState.Name(self.message.execution_state)
        return str(name).replace("EXECUTION_STATE_", "").lower()

    @property
    def has_ended(self) -> bool:
        """Whether it has succeeded or failed."""
        return self.state in ("succeeded", "failed")

    @property
    def exit_code(self) -> int | None:
        """Of a job that has ended by itself."""
        info = self.message.execution_info
        return int(info.exit_code) if info.HasField("exit_code") else None

    @property
    def error(self) -> str:
        """What went wrong, the first cause first."""
        return "; ".join(error.message for error in self.message.execution_info.errors)

    @property
    def user(self) -> str:
        """Who made it."""
        return str(self.message.user)

    @property
    def nodes(self) -> list[str]:
        """Where it runs, or ran last."""
        attempts = self.message.attempts
        return [node.node.rpartition("/")[2] for node in attempts[-1].nodes] if attempts else []


class Job(Known):
    """A job as it was when it was last asked for: see `refresh`."""

    def __init__(self, schedulers: Schedulers, message: job_pb2.Job) -> None:
        super().__init__(message)
        self._schedulers = schedulers

    def refresh(self) -> Job:
        """Asks the schedulers how it is now."""
        self.message = self._schedulers.call(services_pb2.GetJobRequest(name=self.name))
        return self

    def watch(self) -> Iterator[Job]:
        """The job now and after each change, until it has ended."""
        while not self.has_ended:
            for message in self._schedulers.stream(lambda: services_pb2.WatchJobRequest(name=self.name)):
                self.message = message
                yield self

    def wait(self, timeout: float | None = None, *, check: bool = True) -> Job:
        """Returns when it has ended.

        Raises JobFailedError if it failed, unless `check` is off, and TimeoutError after `timeout` seconds.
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
        """The bytes of a file that it writes: by default its first stdout. `directory` is `stdouterr` or the id of an output directory."""
        request = services_pb2.StreamLogsRequest(name=self.name, file=file, follow=follow, attempt=attempt, output_directory_id=directory)
        for chunk in self._schedulers.stream(lambda: request):
            data = new_data(request, chunk)
            if data:
                yield data

    def logs(self, file: str = "", *, follow: bool = True, attempt: int = 0) -> Iterator[str]:
        """What it prints, as text: all that is there, and with `follow` what comes until it has ended."""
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
        """Files of its logs, or of the output directory of this id; empty before anything was written."""
        request = services_pb2.ListJobFilesRequest(name=self.name, output_directory_id=directory, directory=below, attempt=attempt)
        try:
            answer = self._schedulers.call(request)
        except NotFoundError:
            return []
        return files_of(answer)

    def explain(self) -> str:
        """Why it waits: one sentence."""
        return str(self._schedulers.call(services_pb2.ExplainJobRequest(name=self.name)).summary)

    def terminate(self) -> Job:
        """Ends it. Without effect if it has ended."""
        self.message = self._schedulers.call(services_pb2.TerminateJobRequest(name=self.name))
        return self

    def delete(self) -> None:
        """Ends it if need be, and removes it."""
        try:
            self._schedulers.call(services_pb2.DeleteJobRequest(name=self.name))
        except NotFoundError:
            # Also the answer to a repeated call.
            return

    def hold(self) -> Job:
        """Keeps it from starting."""
        return self._change("hold")

    def release(self) -> Job:
        """Lets it start after `hold`."""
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
        """Queues it again after it has failed, optionally with a new time limit."""
        return self._change("retry", time_limit=time_limit)

    def requeue(self) -> Job:
        """Stops it with its grace time and queues it again. No retry is counted."""
        return self._change("requeue")

    def signal(self, signal: str | Signals) -> Job:
        """Sends a signal such as `"USR1"` to its tasks on all nodes."""
        return self._change("signal", signal=signal)

    def _change(self, action: str, **values: Any) -> Job:
        self._schedulers.call(change_request(action, [self.name], **values), repeatable=False)
        return self.refresh()


def new_data(request: services_pb2.StreamLogsRequest, chunk: services_pb2.StreamLogsResponse) -> bytes:
    """What a part of a log has that was not read yet. The request then asks for what comes after it."""
    # A stream that goes on elsewhere may begin earlier than asked.
    data = chunk.data[request.offset - chunk.offset :] if chunk.offset < request.offset else chunk.data
    request.attempt, request.file = chunk.attempt, chunk.file
    request.offset += len(data)
    return bytes(data)


def files_of(answer: services_pb2.ListJobFilesResponse) -> list[File]:
    """The files of an answer."""
    return [File(f.name, f.size_bytes, f.is_directory, f.node) for f in answer.files]


def message_of(spec: Spec) -> job_pb2.JobSpec:
    """What a job file says, as a message of its own."""
    wanted = job_pb2.JobSpec()
    if isinstance(spec, job_pb2.JobSpec):
        wanted.CopyFrom(spec)
    else:
        json_format.ParseDict(dict(spec), wanted)
    return wanted


def creation(parent: str, name: str, spec: job_pb2.JobSpec) -> services_pb2.CreateJobRequest:
    """Asks for a new job."""
    request = services_pb2.CreateJobRequest(parent=parent, job_id=name, request_id=str(uuid.uuid4()))
    request.job.spec.CopyFrom(spec)
    return request


def warned(job: job_pb2.Job) -> job_pb2.Job:
    """Issues a Python warning for each reason why a job that was just created cannot start."""
    for warning in job.warnings:
        warnings.warn(f"{job.name}: {warning}", stacklevel=3)
    return job


def listing(filter: str, workspace: str, experiment: str, newest_first: bool) -> services_pb2.ListJobsRequest:
    """Asks for the first page of a list."""
    return services_pb2.ListJobsRequest(
        parent=f"workspaces/{workspace}/experiments/{experiment}",
        filter=filter,
        order_by="creation_time desc" if newest_first else "creation_time",
    )


class Jobs:
    """All jobs: `client.jobs`."""

    def __init__(self, schedulers: Schedulers, scope: Scope) -> None:
        self._schedulers = schedulers
        self._scope = scope

    def create(self, name: str, spec: Spec, *, workspace: str | None = None, experiment: str | None = None) -> Job:
        """Queues a job. `spec` has the keys of job files, in protobuf's form of JSON: durations are written `600s`."""
        wanted = message_of(spec)
        parent = self._scope.experiment(workspace, experiment)
        if not wanted.HasField("cluster") and not wanted.clusters:
            set_clusters(wanted, self._scope.clusters(parent, wanted))
        return Job(self._schedulers, warned(self._schedulers.call(creation(parent, name, wanted))))

    def get(self, name: str, *, workspace: str | None = None, experiment: str | None = None) -> Job:
        """A job by its resource name, or by its last part."""
        if "/" not in name:
            name = f"{self._scope.experiment(workspace, experiment, make=False)}/jobs/{name}"
        return Job(self._schedulers, self._schedulers.call(services_pb2.GetJobRequest(name=name)))

    def change(
        self,
        action: str,
        *names: str,
        filter: str | None = None,
        workspace: str | None = None,
        experiment: str | None = None,
        **values: Any,
    ) -> Changes:
        """Changes the named jobs and arrays, or the jobs of an experiment that match a filter, in one call.

        `action` is `hold`, `release`, `update`, `retry`, `requeue`, `signal`, `terminate` or `delete`. `values` are the arguments of the
        job's method of that name.
        """
        is_qualified = names and all("/" in name for name in names)
        parent = "" if is_qualified else self._scope.experiment(workspace, experiment, make=False)
        return changes_of(self._schedulers.call(change_request(action, names, parent, filter, **values), repeatable=False))

    def list(self, filter: str = "", *, workspace: str = "-", experiment: str = "-", newest_first: bool = True) -> Iterator[Job]:
        """Jobs that match a filter, such as `state = running AND user = alice`. `-` stands for any workspace or experiment."""
        request = listing(filter, workspace, experiment, newest_first)
        while True:
            page = self._schedulers.call(request)
            for job in page.jobs:
                yield Job(self._schedulers, job)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token
