"""The asyncio client. It has the same methods as the blocking client, as coroutines."""

from __future__ import annotations

import asyncio
import codecs
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import timedelta
from signal import Signals
from types import TracebackType
from typing import Any, cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from ._changes import Changes, change_request, changes_of
from ._client import command_job
from ._config import Config
from ._errors import JobFailedError, NotFoundError, Refusal
from ._hardware import require
from ._jobs import File, files_of, listing, new_data, warned
from ._schedulers import Backoff, Connections, Steps, T
from ._scope import Scope, Spec
from ._status import JobStatus
from .v1 import job_pb2, services_pb2


class AsyncSchedulers(Connections):
    """Sends requests from one event loop."""

    async def close(self) -> None:
        """Closes all connections."""
        for channel in self._take_all():
            await channel.close()

    async def call(self, request: Message, *, repeatable: bool = True) -> Any:
        """See `Schedulers.call`."""
        backoff = Backoff(self.timeout)
        while True:
            index, send = self._stub(grpc.aio.secure_channel, request)
            try:
                return await send(request, timeout=backoff.remaining(), metadata=self._metadata)
            except grpc.RpcError as error:
                refusal = Refusal(error)
            await asyncio.sleep(self._retry_delay(index, refusal, backoff, repeatable=repeatable))

    async def stream(self, request: Message) -> AsyncIterator[Any]:
        """See `Schedulers.stream`."""
        backoff: Backoff | None = Backoff(self.timeout)
        while True:
            index, send = self._stub(grpc.aio.secure_channel, request, stream=True)
            messages = send(request, metadata=self._metadata)
            try:
                async for message in messages:
                    backoff = None
                    yield message
                return
            except grpc.RpcError as error:
                refusal = Refusal(error)
            finally:
                # Notifies the scheduler if the caller stops reading early.
                messages.cancel()
            backoff = backoff or Backoff(self.timeout)
            await asyncio.sleep(self._retry_delay(index, refusal, backoff))

    async def resolve(self, steps: Steps[T]) -> T:
        """See `Schedulers.resolve`."""
        response = None
        while True:
            try:
                request = steps.send(response)
            except StopIteration as done:
                return cast(T, done.value)
            response = await self.call(request)


class AsyncJob(JobStatus):
    """A snapshot of a job, with the methods of `Job` as coroutines."""

    def __init__(self, schedulers: AsyncSchedulers, message: job_pb2.Job) -> None:
        super().__init__(message)
        self._schedulers = schedulers

    async def refresh(self) -> AsyncJob:
        """Fetches the job's current state."""
        self.message = await self._schedulers.call(services_pb2.GetJobRequest(name=self.name))
        return self

    async def watch(self) -> AsyncIterator[AsyncJob]:
        """Yields the job in its current state and after each change, until it has finished."""
        while not self.has_ended:
            async for message in self._schedulers.stream(services_pb2.WatchJobRequest(name=self.name)):
                self.message = message
                yield self

    async def wait(self, *, check: bool = True) -> AsyncJob:
        """Waits until the job has finished. Use `asyncio.wait_for` for a timeout.

        Raises JobFailedError if the job failed, unless `check` is false.
        """
        async for _ in self.watch():
            pass
        if check and self.state == "failed":
            raise JobFailedError(self)
        return self

    async def read(self, file: str = "", *, follow: bool = False, attempt: int = 0, directory: str = "stdouterr") -> AsyncIterator[bytes]:
        """Yields the bytes of a job's file, by default its first stdout."""
        request = services_pb2.StreamLogsRequest(name=self.name, file=file, follow=follow, attempt=attempt, output_directory_id=directory)
        async for chunk in self._schedulers.stream(request):
            data = new_data(request, chunk)
            if data:
                yield data

    async def logs(self, file: str = "", *, follow: bool = True, attempt: int = 0) -> AsyncIterator[str]:
        """Yields the job's output as text. With `follow`, keeps yielding new output until the job has finished."""
        decoder = codecs.getincrementaldecoder("utf-8")("replace")
        while True:
            try:
                async for data in self.read(file, follow=follow, attempt=attempt):
                    yield decoder.decode(data)
                yield decoder.decode(b"", True)
                return
            except NotFoundError:
                # Nothing has been written yet.
                if not follow or (await self.refresh()).has_ended:
                    return
                await asyncio.sleep(0.2)

    async def files(self, directory: str = "stdouterr", below: str = "", *, attempt: int = 0) -> list[File]:
        """Lists the job's log files, or the files of the output directory with this ID. Empty if nothing has been written yet."""
        request = services_pb2.ListJobFilesRequest(name=self.name, output_directory_id=directory, directory=below, attempt=attempt)
        try:
            return files_of(await self._schedulers.call(request))
        except NotFoundError:
            return []

    async def explain(self) -> str:
        """Returns a sentence that explains why the job is waiting."""
        return str((await self._schedulers.call(services_pb2.ExplainJobRequest(name=self.name))).summary)

    async def terminate(self) -> AsyncJob:
        """Terminates (cancels) the job. Has no effect on a finished job."""
        self.message = await self._schedulers.call(services_pb2.TerminateJobRequest(name=self.name))
        return self

    async def delete(self) -> None:
        """Deletes the job, terminating it first if necessary."""
        try:
            await self._schedulers.call(services_pb2.DeleteJobRequest(name=self.name))
        except NotFoundError:
            # A retry of a successful request also gets this error.
            return

    async def hold(self) -> AsyncJob:
        """Prevents the queued job from starting."""
        return await self._change("hold")

    async def release(self) -> AsyncJob:
        """Lets a held job start."""
        return await self._change("release")

    async def update(
        self,
        *,
        time_limit: float | timedelta | None = None,
        max_retries: int | None = None,
        priority: str | None = None,
        cluster: str | None = None,
    ) -> AsyncJob:
        """Changes a queued job, or the time limit (in seconds) and the retries of a running one."""
        return await self._change("update", time_limit=time_limit, max_retries=max_retries, priority=priority, cluster=cluster)

    async def retry(self, *, time_limit: float | timedelta | None = None) -> AsyncJob:
        """Requeues the failed job, optionally with a new time limit."""
        return await self._change("retry", time_limit=time_limit)

    async def requeue(self) -> AsyncJob:
        """Stops the job, allowing its grace period, and requeues it. Does not count as a retry."""
        return await self._change("requeue")

    async def signal(self, signal: str | Signals) -> AsyncJob:
        """Sends a signal such as `"USR1"` to the job's tasks on all nodes."""
        return await self._change("signal", signal=signal)

    async def _change(self, action: str, **values: Any) -> AsyncJob:
        await self._schedulers.call(change_request(action, [self.name], **values), repeatable=False)
        return await self.refresh()


class AsyncJobs:
    """Creates, finds and changes jobs. Available as `client.jobs`."""

    def __init__(self, schedulers: AsyncSchedulers, scope: Scope) -> None:
        self._schedulers = schedulers
        self._scope = scope

    async def create(self, name: str, spec: Spec, *, workspace: str | None = None, experiment: str | None = None) -> AsyncJob:
        """Submits a job. See `Jobs.create`."""
        request = await self._schedulers.resolve(self._scope.create_request(name, spec, workspace, experiment))
        return AsyncJob(self._schedulers, warned(await self._schedulers.call(request)))

    async def get(self, name: str, *, workspace: str | None = None, experiment: str | None = None) -> AsyncJob:
        """Fetches a job by its resource name or its short name."""
        request = await self._schedulers.resolve(self._scope.get_request(name, workspace, experiment))
        return AsyncJob(self._schedulers, await self._schedulers.call(request))

    async def change(
        self,
        action: str,
        *names: str,
        filter: str | None = None,
        workspace: str | None = None,
        experiment: str | None = None,
        **values: Any,
    ) -> Changes:
        """Changes several jobs in one request. See `Jobs.change`."""
        request = await self._schedulers.resolve(self._scope.change_request(action, names, filter, workspace, experiment, **values))
        return changes_of(await self._schedulers.call(request, repeatable=False))

    async def list(
        self, filter: str = "", *, workspace: str = "-", experiment: str = "-", newest_first: bool = True
    ) -> AsyncIterator[AsyncJob]:
        """Yields the jobs that match a filter. See `Jobs.list`."""
        request = listing(filter, workspace, experiment, newest_first)
        while True:
            page = await self._schedulers.call(request)
            for job in page.jobs:
                yield AsyncJob(self._schedulers, job)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token


class AsyncClient:
    """Like `Client`, for use in one event loop: `async with AsyncClient() as client: job = await client.run("python train.py")`."""

    def __init__(self, config: Config | str | None = None, *, timeout: float = 30.0) -> None:
        self.config = config if isinstance(config, Config) else Config.load(config)
        self._schedulers = AsyncSchedulers(self.config, timeout)
        self.jobs = AsyncJobs(self._schedulers, Scope(self.config))

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes all connections."""
        await self._schedulers.close()

    async def run(
        self,
        command: str | Sequence[str],
        *,
        gpus: int | None = None,
        nodes: int = 1,
        image: str | None = None,
        environment: Mapping[str, str] | None = None,
        depends_on: str | Sequence[str] = (),
        name: str | None = None,
        cluster: str | Sequence[str] | None = None,
        gpu_model: str | Sequence[str] = (),
        gpu_memory_gb: int = 0,
        node_labels: str | Sequence[str] = (),
        exclude: str | Sequence[str] = (),
        workspace: str | None = None,
        experiment: str | None = None,
    ) -> AsyncJob:
        """Submits a command as a job. See `Client.run`."""
        default_name, spec = command_job(self.config, command, gpus, nodes, image, environment, depends_on, cluster)
        require(spec, gpu_model, gpu_memory_gb, node_labels, exclude)
        return await self.jobs.create(name or default_name, spec, workspace=workspace, experiment=experiment)

    async def call(self, request: Message) -> Any:
        """Sends any other API request. See `Client.call`."""
        return await self._schedulers.call(request)
