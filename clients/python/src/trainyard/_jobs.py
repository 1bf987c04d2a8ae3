"""Jobs, arrays and sets of the blocking client."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from signal import Signals
from typing import TYPE_CHECKING, Any

from . import _download, _logs, _operations, _usage
from ._changes import Changes
from ._job_file import Spec
from ._logs import File
from ._schedulers import Schedulers
from ._scope import Scope
from ._sets import SetStatus, SweepStatus
from ._status import JobStatus
from ._submit import Created, create, get
from ._units import Duration
from .v1 import job_pb2, services_pb2, usage_pb2

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

    from ._options import JobOptions, PathLike, Secrets


class Job(JobStatus):
    """A snapshot of a job. Call `refresh` to update it."""

    def __init__(self, schedulers: Schedulers, message: job_pb2.Job) -> None:
        super().__init__(message)
        self._schedulers = schedulers

    def refresh(self) -> Job:
        """Fetches the job's current state."""
        self._schedulers.resolve(self._refresh())
        return self

    def watch(self) -> Iterator[Job]:
        """Yields the job in its current state and after each change, until it has finished."""
        return self._schedulers.iterate(_operations.watch(self))

    def wait(self, timeout: float | None = None, *, check: bool = True) -> Job:
        """Waits until the job has finished.

        Raises JobFailedError if the job failed, unless `check` is false, and TimeoutError after `timeout` seconds.
        A job of a set succeeds only when its set has finished, because a restart of the set would run it again.
        """
        self._schedulers.resolve(_operations.wait([self], timeout, check))
        return self

    def read(self, file: str = "", *, follow: bool = False, attempt: int = 0, directory: str = "stdouterr") -> Iterator[bytes]:
        """Yields the bytes of a job's file, by default its first stdout. `directory` is `stdouterr` or an output directory's ID."""
        return self._schedulers.iterate(_logs.read(self, file, follow, attempt, directory))

    def logs(
        self, file: str = "", *, follow: bool = True, attempt: int = 0, stderr: bool | None = None, all_ranks: bool = False
    ) -> Iterator[str]:
        """Yields the job's output as text. With `follow`, keeps yielding new output, also of later attempts, until the job has finished.

        The default is the first task's stdout, followed by the stderr of all tasks if the job has failed. `stderr=True` always includes
        stderr, and `stderr=False` never does. `all_ranks` yields both streams of all tasks, with `[RANK]` before each line.
        A job that never started yields nothing, and `wait` raises the cause.
        """
        return self._schedulers.iterate(_logs.logs(self, file, follow, attempt, stderr, all_ranks))

    def files(self, directory: str = "stdouterr", below: str = "", *, attempt: int = 0) -> list[File]:
        """Lists the job's log files, or the files of the output directory with this ID. Empty if nothing has been written yet."""
        return self._schedulers.resolve(_logs.files(self, directory, below, attempt))

    def download(
        self,
        path: str | os.PathLike[str] = "",
        to: str | os.PathLike[str] = ".",
        *,
        directory: str | None = None,
        attempt: int = 0,
        ignore_times: bool = False,
    ) -> list[Path]:
        """Copies a file, a directory or the matches of a pattern, by default everything, into the directory `to`. Returns the copies.

        `directory` is the ID of an output directory, `workdir` or `stdouterr`. By default, the job's output directories and then its
        working directory are searched, and the first with a match is used.

        A file of more than 4 KiB is not transferred again if its copy has the same size, permissions and modification time and was made
        after the file last changed, unless `ignore_times` is true. If some files cannot be read, the others are copied before the error
        is raised.
        """
        return self._schedulers.resolve(_download.download(self, path, to, directory, attempt, ignore_times))

    def usage(self) -> usage_pb2.JobUsage:
        """Returns how the job's GPU-hours were spent, and the curve of GPU, CPU and memory use of each attempt."""
        return self._schedulers.resolve(_usage.of_job(self.name))

    def explain(self) -> str:
        """Returns a sentence that explains why the job is waiting."""
        return str(self._schedulers.call(services_pb2.ExplainJobRequest(name=self.name)).summary)

    def cancel(self) -> Job:
        """Cancels the job. Has no effect on a finished job."""
        self.message = self._schedulers.call(services_pb2.TerminateJobRequest(name=self.name))
        return self

    terminate = cancel

    def delete(self, *, keep_context: bool = False, files: bool = False) -> None:
        """Deletes the job, cancelling it first if necessary. Removes the unchanged files of its context, unless `keep_context` is true.

        With `files`, also removes its logs, output and working directory, unless another job continues or reads them.
        """
        self._schedulers.resolve(_operations.delete(self, keep_context, files))

    def hold(self) -> Job:
        """Prevents the queued job from starting."""
        return self._change("hold")

    def release(self) -> Job:
        """Lets a held job start."""
        return self._change("release")

    def update(
        self,
        *,
        time_limit: Duration | None = None,
        max_retries: int | None = None,
        priority: str | None = None,
        cluster: str | None = None,
        stall_timeout: Duration | None = None,
    ) -> Job:
        """Changes a queued job, or the time limit, stall timeout and retries of a running one."""
        return self._change(
            "update", time_limit=time_limit, max_retries=max_retries, priority=priority, cluster=cluster, stall_timeout=stall_timeout
        )

    def retry(
        self,
        *,
        time_limit: Duration | None = None,
        secrets: Secrets | None = None,
        registry_password_file: PathLike | None = None,
        with_dependents: bool = False,
    ) -> Job:
        """Requeues the failed job with its earlier code, optionally with a new time limit. Its secrets must be given again.

        `with_dependents` also requeues your jobs that failed only because they depend on this one, through all stages.
        """
        return self._change(
            "retry", time_limit=time_limit, secrets=secrets, registry_password_file=registry_password_file, with_dependents=with_dependents
        )

    def requeue(self) -> Job:
        """Stops the job, allowing its grace period, and requeues it. Does not count as a retry."""
        return self._change("requeue")

    def signal(self, signal: str | Signals) -> Job:
        """Sends a signal such as `"USR1"` to the job's tasks on all nodes."""
        return self._change("signal", signal=signal)

    def _change(self, action: str, **values: Any) -> Job:
        self._schedulers.resolve(_operations.change(self, action, values))
        return self


class JobArray(SweepStatus[Job]):
    """The jobs of a sweep, as a sequence of snapshots."""

    def __init__(self, schedulers: Schedulers, created: Created) -> None:
        super().__init__(created.name, created.array_uid, [Job(schedulers, message) for message in created.jobs])
        self._schedulers = schedulers

    def refresh(self) -> Self:
        """Fetches the current state of all jobs."""
        self._schedulers.resolve(self._refresh())
        return self

    def wait(self, timeout: float | None = None, *, check: bool = True) -> Self:
        """Waits until all jobs have finished. Then raises JobFailedError for the first that failed, unless `check` is false."""
        self._schedulers.resolve(self._wait(timeout, check))
        return self

    def cancel(self) -> Self:
        """Cancels all unfinished jobs."""
        self._schedulers.resolve(self._change("terminate"))
        return self

    terminate = cancel

    def delete(self, *, keep_context: bool = False, files: bool = False) -> None:
        """Deletes all jobs. Removes the unchanged files of their contexts, unless `keep_context` is true. For `files`, see `Job.delete`."""
        self._schedulers.resolve(self._change("delete", keep_context=keep_context, files=files))

    def retry(
        self,
        *,
        time_limit: Duration | None = None,
        secrets: Secrets | None = None,
        registry_password_file: PathLike | None = None,
        with_dependents: bool = False,
    ) -> Self:
        """Requeues the failed jobs. For the arguments, see `Job.retry`."""
        steps = self._retry(
            time_limit=time_limit, secrets=secrets, registry_password_file=registry_password_file, with_dependents=with_dependents
        )
        self._schedulers.resolve(steps)
        return self

    def logs(self, *, follow: bool = True, stderr: bool | None = None, all_ranks: bool = False) -> Iterator[str]:
        """Yields the output of one job after another, services last, each below the line `==> NAME <==`. See `Job.logs`.

        Reads up to 24 jobs at a time, but follows an unfinished job only in its turn.
        """
        return self._schedulers.iterate(self._logs(follow, stderr, all_ranks))

    def download(self, path: PathLike = "", to: PathLike = ".", *, directory: str | None = None, ignore_times: bool = False) -> list[Path]:
        """Copies each job's files into `to/NAME-INDEX`. For a set, copies its shared output directories into `to`. See `Job.download`.

        Reads up to 24 jobs at a time, and returns the copies in the order of the jobs. If the download fails for some jobs of a sweep,
        the files of the others are copied before the first error is raised.
        """
        return self._schedulers.resolve(self._download(path, to, directory, ignore_times))


class JobSet(SetStatus[Job], JobArray):
    """The jobs of a set, as a sequence of snapshots. `wait` raises JobFailedError for the job whose failure stopped the others."""

    def explain(self) -> str:
        """Returns one line for each job, which explains why the job is waiting."""
        return self._schedulers.resolve(self._explain())


def job_or_array(schedulers: Schedulers, created: Created) -> Job | Any:
    """Wraps a job, array or set. `Any` stands for `JobArray` and `JobSet`, so that callers with one job need no type check."""
    if created.is_set:
        return JobSet(schedulers, created)
    return JobArray(schedulers, created) if created.array_uid else Job(schedulers, created.jobs[0])


class Jobs:
    """Creates, finds and changes jobs. Available as `client.jobs`."""

    def __init__(self, schedulers: Schedulers) -> None:
        self._schedulers = schedulers

    def create(self, name: str, spec: Spec, **options: Unpack[JobOptions]) -> Job | Any:
        """Submits a job file, given as a dictionary or as the path of a JSON or YAML file. `options` add to the file or override it.

        Returns a `JobArray` if the file has a `parameterSweep` or `params` are given, and a `JobSet` if it has `jobs`.
        `options` then apply to every job.
        """
        return job_or_array(self._schedulers, self._schedulers.resolve(create(self._schedulers.config, name, spec, options)))

    def get(self, name: str, *, workspace: str | None = None, experiment: str | None = None) -> Job | Any:
        """Fetches a job, a `JobArray` or a `JobSet` by its resource name or its short name."""
        return job_or_array(self._schedulers, self._schedulers.resolve(get(self._schedulers.config, name, workspace, experiment)))

    def change(
        self,
        action: str,
        *names: str,
        filter: str | None = None,
        workspace: str | None = None,
        experiment: str | None = None,
        **values: Any,
    ) -> Changes:
        """Changes the named jobs, arrays and sets, or the jobs of an experiment that match a filter, in one request.

        `action` is `hold`, `release`, `update`, `retry`, `requeue`, `signal`, `terminate` or `delete`. `values` are the arguments of the
        job's method of that name.
        """
        return self._schedulers.resolve(Scope(self._schedulers.config).change(action, names, filter, workspace, experiment, **values))

    def list(self, filter: str = "", *, workspace: str = "-", experiment: str = "-", newest_first: bool = True) -> Iterator[Job]:
        """Yields the jobs that match a filter, such as `state = running AND user = alice`. `-` matches any workspace or experiment."""
        request = _operations.listing(filter, workspace, experiment, newest_first)
        return self._schedulers.iterate(_operations.each_job(request, lambda message: Job(self._schedulers, message)))
