"""AsyncJobs and arrays of the asyncio client. They have the methods of the blocking client, as coroutines."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from pathlib import Path
from signal import Signals
from typing import TYPE_CHECKING, Any

from . import _download, _logs, _operations, _usage
from ._changes import Changes
from ._job_file import Spec
from ._logs import File
from ._schedulers import AsyncSchedulers
from ._scope import Scope
from ._sets import SetStatus, SweepStatus
from ._status import JobStatus
from ._submit import Created, create, get
from ._units import Duration
from .v1 import job_pb2, services_pb2, usage_pb2

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

    from ._options import JobOptions, PathLike, Secrets


class AsyncJob(JobStatus):
    """A snapshot of a job. Call `refresh` to update it."""

    def __init__(self, schedulers: AsyncSchedulers, message: job_pb2.Job) -> None:
        super().__init__(message)
        self._schedulers = schedulers

    async def refresh(self) -> AsyncJob:
        """See `Job.refresh`."""
        await self._schedulers.resolve(self._refresh())
        return self

    def watch(self) -> AsyncIterator[AsyncJob]:
        """See `Job.watch`."""
        return self._schedulers.iterate(_operations.watch(self))

    async def wait(self, timeout: float | None = None, *, check: bool = True) -> AsyncJob:
        """See `Job.wait`."""
        await self._schedulers.resolve(_operations.wait([self], timeout, check))
        return self

    def read(self, file: str = "", *, follow: bool = False, attempt: int = 0, directory: str = "stdouterr") -> AsyncIterator[bytes]:
        """See `Job.read`."""
        return self._schedulers.iterate(_logs.read(self, file, follow, attempt, directory))

    def logs(
        self, file: str = "", *, follow: bool = True, attempt: int = 0, stderr: bool | None = None, all_ranks: bool = False
    ) -> AsyncIterator[str]:
        """See `Job.logs`."""
        return self._schedulers.iterate(_logs.logs(self, file, follow, attempt, stderr, all_ranks))

    async def files(self, directory: str = "stdouterr", below: str = "", *, attempt: int = 0) -> list[File]:
        """See `Job.files`."""
        return await self._schedulers.resolve(_logs.files(self, directory, below, attempt))

    async def download(
        self,
        path: str | os.PathLike[str] = "",
        to: str | os.PathLike[str] = ".",
        *,
        directory: str | None = None,
        attempt: int = 0,
        ignore_times: bool = False,
    ) -> list[Path]:
        """See `Job.download`."""
        return await self._schedulers.resolve(_download.download(self, path, to, directory, attempt, ignore_times))

    async def usage(self) -> usage_pb2.JobUsage:
        """See `Job.usage`."""
        return await self._schedulers.resolve(_usage.of_job(self.name))

    async def explain(self) -> str:
        """See `Job.explain`."""
        return str((await self._schedulers.call(services_pb2.ExplainJobRequest(name=self.name))).summary)

    async def cancel(self) -> AsyncJob:
        """See `Job.cancel`."""
        self.message = await self._schedulers.call(services_pb2.TerminateJobRequest(name=self.name))
        return self

    terminate = cancel

    async def delete(self, *, keep_context: bool = False, files: bool = False) -> None:
        """See `Job.delete`."""
        await self._schedulers.resolve(_operations.delete(self, keep_context, files))

    async def hold(self) -> AsyncJob:
        """See `Job.hold`."""
        return await self._change("hold")

    async def release(self) -> AsyncJob:
        """See `Job.release`."""
        return await self._change("release")

    async def update(
        self,
        *,
        time_limit: Duration | None = None,
        max_retries: int | None = None,
        priority: str | None = None,
        cluster: str | None = None,
        stall_timeout: Duration | None = None,
    ) -> AsyncJob:
        """See `Job.update`."""
        return await self._change(
            "update", time_limit=time_limit, max_retries=max_retries, priority=priority, cluster=cluster, stall_timeout=stall_timeout
        )

    async def retry(
        self,
        *,
        time_limit: Duration | None = None,
        secrets: Secrets | None = None,
        registry_password_file: PathLike | None = None,
        with_dependents: bool = False,
    ) -> AsyncJob:
        """See `Job.retry`."""
        return await self._change(
            "retry", time_limit=time_limit, secrets=secrets, registry_password_file=registry_password_file, with_dependents=with_dependents
        )

    async def requeue(self) -> AsyncJob:
        """See `Job.requeue`."""
        return await self._change("requeue")

    async def signal(self, signal: str | Signals) -> AsyncJob:
        """See `Job.signal`."""
        return await self._change("signal", signal=signal)

    async def _change(self, action: str, **values: Any) -> AsyncJob:
        await self._schedulers.resolve(_operations.change(self, action, values))
        return self


class AsyncJobArray(SweepStatus[AsyncJob]):
    """The jobs of a sweep, as a sequence of snapshots."""

    def __init__(self, schedulers: AsyncSchedulers, created: Created) -> None:
        super().__init__(created.name, created.array_uid, [AsyncJob(schedulers, message) for message in created.jobs])
        self._schedulers = schedulers

    async def refresh(self) -> Self:
        """See `JobArray.refresh`."""
        await self._schedulers.resolve(self._refresh())
        return self

    async def wait(self, timeout: float | None = None, *, check: bool = True) -> Self:
        """See `JobArray.wait`."""
        await self._schedulers.resolve(self._wait(timeout, check))
        return self

    async def cancel(self) -> Self:
        """See `JobArray.cancel`."""
        await self._schedulers.resolve(self._change("terminate"))
        return self

    terminate = cancel

    async def delete(self, *, keep_context: bool = False, files: bool = False) -> None:
        """See `JobArray.delete`."""
        await self._schedulers.resolve(self._change("delete", keep_context=keep_context, files=files))

    async def retry(
        self,
        *,
        time_limit: Duration | None = None,
        secrets: Secrets | None = None,
        registry_password_file: PathLike | None = None,
        with_dependents: bool = False,
    ) -> Self:
        """See `JobArray.retry`."""
        steps = self._retry(
            time_limit=time_limit, secrets=secrets, registry_password_file=registry_password_file, with_dependents=with_dependents
        )
        await self._schedulers.resolve(steps)
        return self

    def logs(self, *, follow: bool = True, stderr: bool | None = None, all_ranks: bool = False) -> AsyncIterator[str]:
        """See `JobArray.logs`."""
        return self._schedulers.iterate(self._logs(follow, stderr, all_ranks))

    async def download(
        self, path: PathLike = "", to: PathLike = ".", *, directory: str | None = None, ignore_times: bool = False
    ) -> list[Path]:
        """See `JobArray.download`."""
        return await self._schedulers.resolve(self._download(path, to, directory, ignore_times))


class AsyncJobSet(SetStatus[AsyncJob], AsyncJobArray):
    """See `JobSet`."""

    async def explain(self) -> str:
        """See `JobSet.explain`."""
        return await self._schedulers.resolve(self._explain())


def job_or_array(schedulers: AsyncSchedulers, created: Created) -> AsyncJob | Any:
    """Wraps a job, array or set. `Any` stands for `AsyncJobArray` and `AsyncJobSet`, so that callers with one job need no type check."""
    if created.is_set:
        return AsyncJobSet(schedulers, created)
    return AsyncJobArray(schedulers, created) if created.array_uid else AsyncJob(schedulers, created.jobs[0])


class AsyncJobs:
    """Creates, finds and changes jobs. Available as `client.jobs`."""

    def __init__(self, schedulers: AsyncSchedulers) -> None:
        self._schedulers = schedulers

    async def create(self, name: str, spec: Spec, **options: Unpack[JobOptions]) -> AsyncJob | Any:
        """See `Jobs.create`."""
        return job_or_array(self._schedulers, await self._schedulers.resolve(create(self._schedulers.config, name, spec, options)))

    async def get(self, name: str, *, workspace: str | None = None, experiment: str | None = None) -> AsyncJob | Any:
        """See `Jobs.get`."""
        return job_or_array(self._schedulers, await self._schedulers.resolve(get(self._schedulers.config, name, workspace, experiment)))

    async def change(
        self,
        action: str,
        *names: str,
        filter: str | None = None,
        workspace: str | None = None,
        experiment: str | None = None,
        **values: Any,
    ) -> Changes:
        """See `Jobs.change`."""
        return await self._schedulers.resolve(Scope(self._schedulers.config).change(action, names, filter, workspace, experiment, **values))

    def list(self, filter: str = "", *, workspace: str = "-", experiment: str = "-", newest_first: bool = True) -> AsyncIterator[AsyncJob]:
        """See `Jobs.list`."""
        request = _operations.listing(filter, workspace, experiment, newest_first)
        return self._schedulers.iterate(_operations.each_job(request, lambda message: AsyncJob(self._schedulers, message)))
