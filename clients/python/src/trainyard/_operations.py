"""Watches and changes existing jobs and arrays."""

from __future__ import annotations

import contextlib
import copy
import math
import time
from collections.abc import Iterable, Sequence
from typing import Any, Callable, Generic, TypeVar, overload

from ._changes import Changes, change_request, changes_of
from ._errors import JobFailedError, NotFoundError, PermissionDeniedError, TrainyardError, UnavailableError, error_of
from ._ranking import best
from ._status import JobStatus
from ._steps import Emit, Next, Once, Pause, Steps
from ._units import filter_in_utc
from .v1 import job_pb2, services_pb2

J = TypeVar("J", bound=JobStatus)
POLL_S = 0.5
DELETE_TRIES = 3
FIRST_NUMBER = 10_000
MAX_PAGE = 1000
NOT_REPEATABLE = (
    services_pb2.JOB_ACTION_RETRY,
    services_pb2.JOB_ACTION_REQUEUE,
    services_pb2.JOB_ACTION_SIGNAL,
    services_pb2.JOB_ACTION_DELETE,
)


def watch(job: JobStatus) -> Steps[None]:
    """See `Job.watch`."""
    while not job.has_ended:
        stream = Next(services_pb2.WatchJobRequest(name=job.name))
        while (message := (yield stream)) is not None:
            job.message = message
            yield Emit(job)
        if not job.has_ended:
            # A scheduler that shuts down ends its streams.
            yield Pause(POLL_S / 10)


def wait(jobs: Sequence[JobStatus], timeout: float | None, check: bool, *, for_set: bool = False) -> Steps[None]:
    """Waits until all jobs have finished. With `for_set`, a late replica is no failure. See `Job.wait`."""
    deadline = time.monotonic() + (math.inf if timeout is None else timeout)
    for job in jobs:
        if timeout is not None:
            yield from job._refresh()
        while not job.has_ended:
            if timeout is None:
                yield from watch(job)
                continue
            if time.monotonic() >= deadline:
                raise TimeoutError(f"{job.name} is {job.state} after {timeout:g} s")
            yield Pause(min(POLL_S, max(deadline - time.monotonic(), 0)))
            yield from job._refresh()
    if check and (failed := [job for job in jobs if job.state == "failed" and not (for_set and job._is_late_replica())]):
        raise JobFailedError(min(failed, key=JobStatus._was_stopped_with_set))


def delete(job: JobStatus, keep_context: bool, files: bool) -> Steps[None]:
    """See `Job.delete`."""
    try:
        if files or job.message.spec.HasField("context") and not keep_context:
            yield from delete_with_files(job.name, files)
        else:
            yield services_pb2.DeleteJobRequest(name=job.name)
    except NotFoundError:
        # A retry of a successful request also gets this error.
        return


def delete_with_files(name: str, files: bool) -> Steps[None]:
    """Fetches the job before each try: once the job is gone, its name could select an array or a new job."""
    fetch = services_pb2.GetJobRequest(name=name)
    uid = (yield fetch).uid
    for tries_left in reversed(range(DELETE_TRIES)):
        try:
            yield from send_once(change_request("delete", [name], files=files))
            return
        except TrainyardError as error:
            if not tries_left or not (isinstance(error, UnavailableError) or error.reason == "LEADERSHIP_LOST"):
                raise
        if (yield fetch).uid != uid:
            return


def send_change(request: services_pb2.ChangeJobsRequest) -> Steps[Changes]:
    """Sends a change, and retries it unless it could take effect twice, or select jobs that were submitted meanwhile."""
    try:
        # Finds a working scheduler with a request that can be retried.
        page = yield services_pb2.ListJobsRequest(parent=request.parent or request.names[0].rpartition("/jobs/")[0], page_size=1)
    except (NotFoundError, PermissionDeniedError, ValueError):
        return (yield from send_once(request))
    if request.names and request.change.action not in NOT_REPEATABLE:
        # A retry must not change a new job with one of the names.
        request.revision = page.revision
        return changes_of((yield request))
    return (yield from send_once(request))


def send_once(request: services_pb2.ChangeJobsRequest) -> Steps[Changes]:
    """Sends a change without retries."""
    return changes_of((yield Once(request)))


def change(job: JobStatus, action: str, values: dict[str, Any]) -> Steps[None]:
    """Changes one job and fetches its new state."""
    yield from send_change(change_request(action, [job.name], **values))
    yield from job._refresh()


def each_job(request: services_pb2.ListJobsRequest, consume: Callable[[job_pb2.Job], object]) -> Steps[None]:
    """Passes the jobs of all pages to `consume`, and emits what it returns."""
    while True:
        page = yield request
        for message in page.jobs:
            yield Emit(consume(message))
        if not page.next_page_token:
            return
        request.page_token = page.next_page_token


def listing(filter: str, workspace: str, experiment: str, newest_first: bool) -> services_pb2.ListJobsRequest:
    """Builds the request for the first page of a job list."""
    return services_pb2.ListJobsRequest(
        parent=f"workspaces/{workspace}/experiments/{experiment}",
        filter=filter_in_utc(filter),
        order_by="creation_time desc" if newest_first else "creation_time",
    )


def array_filter(name: str, uid: str) -> str:
    """Selects the jobs of an array. The range of names lets the schedulers skip the experiment's other jobs."""
    short = name.rpartition("/")[2]
    return f'array = "{uid}" AND name >= "{short}-" AND name < "{short}."'


def place_of(name: str) -> str:
    """Returns `lr-7` for the job `lr-7` of a sweep, and for a job that continues it, such as `lr-7-10042`."""
    first, _, last = name.rpartition("-")
    return first if last.isdigit() and int(last) >= FIRST_NUMBER else name


def newest_of_each_place(jobs: Iterable[job_pb2.Job]) -> list[job_pb2.Job]:
    """Sorts the jobs of an array by index. A continuation replaces the job that it continues."""
    return list({job.array.index: job for job in sorted(jobs, key=lambda job: (job.array.index, job.sequence))}.values())


def current_members(name: str, uid: str) -> Steps[list[job_pb2.Job]]:
    """Fetches the jobs of an array or a set."""
    found: list[job_pb2.Job] = []
    request = services_pb2.ListJobsRequest(parent=name.rpartition("/jobs/")[0], filter=array_filter(name, uid), page_size=MAX_PAGE)
    while True:
        page = yield request
        found += page.jobs
        if not page.next_page_token:
            return newest_of_each_place(found)
        request.page_token = page.next_page_token


class ArrayStatus(Sequence[J], Generic[J]):
    """The last fetched state of the jobs of a sweep, in order of their index."""

    def __init__(self, name: str, uid: str, jobs: list[J]) -> None:
        self.name = name
        """Resource name. The jobs of a sweep are named `NAME-0`, `NAME-1`, ..."""
        self.uid = uid
        """UUID of the array. The filter `array = "UUID"` selects its jobs."""
        self._jobs = jobs

    def __repr__(self) -> str:
        return f"<JobArray {self.name} of {len(self)} jobs>"

    def __len__(self) -> int:
        return len(self._jobs)

    @overload
    def __getitem__(self, index: int) -> J: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[J]: ...
    def __getitem__(self, index: int | slice) -> J | Sequence[J]:
        return self._jobs[index]

    @property
    def id(self) -> str:
        """The short name: the last segment of the resource name."""
        return self.name.rpartition("/")[2]

    def best(self, metric: str) -> J:
        """Returns the job with the best value of `NAME`, `NAME:min` or `NAME:max`. Jobs that have diverged rank last."""
        return best(self._jobs, metric)

    def _refresh(self) -> Steps[None]:
        current = {message.array.index: message for message in (yield from current_members(self.name, self.uid))}
        for place, job in enumerate(self._jobs):
            message = current.get(job.message.array.index, job.message)
            if message.name != job.name:
                # A caller may still hold the job that was continued.
                self._jobs[place] = copy.copy(job)
            self._jobs[place].message = message

    def _wait(self, timeout: float | None, check: bool) -> Steps[None]:
        deadline = None if timeout is None else time.monotonic() + timeout
        yield from self._refresh()
        # A job may be continued or retried while the others still run.
        while unfinished := [job for job in self._jobs if not job.has_ended]:
            if deadline is not None and time.monotonic() >= deadline:
                raise TimeoutError(f"{unfinished[0].name} is {unfinished[0].state} after {timeout:g} s")
            # One of these two usually finishes last, so few lists replace a request for each job.
            awaited = list(dict.fromkeys([unfinished[-1], unfinished[0]]))
            with contextlib.suppress(TimeoutError):
                yield from wait(awaited, deadline and max(deadline - time.monotonic(), 0), False)
            yield from self._refresh()
        yield from wait(self._jobs, None, check, for_set=any(job.message.array.set for job in self._jobs))

    def _retry(self, **values: Any) -> Steps[None]:
        changes = yield from send_change(change_request("retry", [self.name], **values))
        yield from self._refresh()
        # The schedulers report an error only for the name of a single job.
        if problems := [it for it in changes.skipped if it.refused] or ([] if changes.changed else changes.skipped):
            raise error_of("FAILED_PRECONDITION", problems[0].reason)

    def _change(self, action: str, **values: Any) -> Steps[None]:
        yield from send_change(change_request(action, [], self._parent(), self._filter(), **values))
        yield from self._refresh()

    def _parent(self) -> str:
        return self.name.rpartition("/jobs/")[0]

    def _filter(self) -> str:
        return array_filter(self.name, self.uid)
