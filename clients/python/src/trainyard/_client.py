"""The blocking and the asyncio client, which are the package's entry points."""

from __future__ import annotations

import os
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any

from google.protobuf.message import Message

from . import _aio, _submit, _usage
from ._aio import AsyncJob, AsyncJobArray, AsyncJobs
from ._command import Command
from ._config import Config
from ._jobs import Job, JobArray, Jobs, job_or_array
from ._options import CommandOptions, Params, RunOptions
from ._schedulers import AsyncSchedulers, Schedulers
from .v1 import usage_pb2

if TYPE_CHECKING:
    from typing_extensions import Unpack


class Client:
    """A client of one installation. It connects on first use and is thread-safe. After a fork, each process must create its own client."""

    def __init__(self, config: Config | str | os.PathLike[str] | None = None, *, timeout: float = 30.0) -> None:
        """`config`: a `Config`, or the path of a configuration file. Default: the file that the `trainyard` command uses.

        `timeout`: how many seconds a request may take, including retries.
        """
        self._schedulers = Schedulers(config if isinstance(config, Config) else Config.load(config), timeout)
        self.jobs = Jobs(self._schedulers)

    @property
    def config(self) -> Config:
        """The client's configuration."""
        return self._schedulers.config

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections."""
        self._schedulers.close()

    def run(self, command: Command, **options: Unpack[RunOptions]) -> Job | Any:
        """Submits a command as a job: a bash command line, or a list of arguments, which may be numbers and paths.

        The keyword arguments are the flags of `trainyard run`; the README lists them. With `params`, returns a `JobArray`.
        """
        return job_or_array(self._schedulers, self._schedulers.resolve(_submit.run(self.config, command, options)))

    def sweep(self, command: Command, params: Params, **options: Unpack[CommandOptions]) -> JobArray:
        """Submits one job for each combination of the parameters. In the command, `$PARAM_NAME` is the value of the parameter `NAME`."""
        return JobArray(self._schedulers, self._schedulers.resolve(_submit.run(self.config, command, {**options, "params": params or {}})))

    def dry_run(self, command: Command, **options: Unpack[RunOptions]) -> dict[str, Any]:
        """Returns the job file that `run` would submit, without the values of secrets. Uploads and creates nothing."""
        return self._schedulers.resolve(_submit.dry_run(self.config, command, options))

    def usage_report(
        self,
        by: str = "workspace",
        *,
        workspace: str | None = None,
        start: datetime | None = None,
        end: datetime | None = None,
        month: str | None = None,
    ) -> list[usage_pb2.UsageRow]:
        """Returns GPU-hours and their `goodput` by `workspace`, `experiment`, `job`, `user`, `gpu_model` or `month`.

        The period is from `start` to `end`, or one `month` such as `2026-11`. A time without a time zone is in UTC.
        """
        return self._schedulers.resolve(_usage.report(by, workspace, start, end, month))

    def usage_history(
        self, *, workspace: str | None = None, cluster: str | None = None, start: datetime | None = None, end: datetime | None = None
    ) -> usage_pb2.UsageHistory:
        """Returns allocation, use and queue length over time. Default: the last day, of everything that you can read."""
        return self._schedulers.resolve(_usage.history(workspace, cluster, start, end))

    def call(self, request: Message) -> Any:
        """Sends any other API request, for example `client.call(services_pb2.ListNodesRequest()).nodes`.

        A request whose response is lost is retried. Create requests get a `request_id` for that; in update requests, set `etag`.
        """
        return self._schedulers.call(request)


class AsyncClient:
    """Like `Client`, for use in one event loop: `async with AsyncClient() as client: job = await client.run("python train.py")`."""

    def __init__(self, config: Config | str | os.PathLike[str] | None = None, *, timeout: float = 30.0) -> None:
        self._schedulers = AsyncSchedulers(config if isinstance(config, Config) else Config.load(config), timeout)
        self.jobs = AsyncJobs(self._schedulers)

    @property
    def config(self) -> Config:
        """The client's configuration."""
        return self._schedulers.config

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections."""
        await self._schedulers.close()

    async def run(self, command: Command, **options: Unpack[RunOptions]) -> AsyncJob | Any:
        """See `Client.run`."""
        return _aio.job_or_array(self._schedulers, await self._schedulers.resolve(_submit.run(self.config, command, options)))

    async def sweep(self, command: Command, params: Params, **options: Unpack[CommandOptions]) -> AsyncJobArray:
        """See `Client.sweep`."""
        return AsyncJobArray(
            self._schedulers, await self._schedulers.resolve(_submit.run(self.config, command, {**options, "params": params or {}}))
        )

    async def dry_run(self, command: Command, **options: Unpack[RunOptions]) -> dict[str, Any]:
        """See `Client.dry_run`."""
        return await self._schedulers.resolve(_submit.dry_run(self.config, command, options))

    async def usage_report(
        self,
        by: str = "workspace",
        *,
        workspace: str | None = None,
        start: datetime | None = None,
        end: datetime | None = None,
        month: str | None = None,
    ) -> list[usage_pb2.UsageRow]:
        """See `Client.usage_report`."""
        return await self._schedulers.resolve(_usage.report(by, workspace, start, end, month))

    async def usage_history(
        self, *, workspace: str | None = None, cluster: str | None = None, start: datetime | None = None, end: datetime | None = None
    ) -> usage_pb2.UsageHistory:
        """See `Client.usage_history`."""
        return await self._schedulers.resolve(_usage.history(workspace, cluster, start, end))

    async def call(self, request: Message) -> Any:
        """See `Client.call`."""
        return await self._schedulers.call(request)
