"""The client for programs with an event loop: the same calls, which are awaited."""

from __future__ import annotations

import asyncio
import codecs
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from datetime import timedelta
from signal import Signals
from types import TracebackType
from typing import Any, Callable

import grpc
import grpc.aio
from google.protobuf.message import Message

from ._changes import Changes, change_request, changes_of
from ._client import add_dependencies, name_of, spec_of
from ._config import Config
from ._errors import JobFailedError, NotFoundError, Refusal
from ._hardware import entries, require, set_clusters
from ._jobs import File, Known, Spec, creation, files_of, listing, message_of, new_data, warned
from ._protocol import method_of
from ._schedulers import Connections, Patience
from ._scope import Usual, all_clusters, experiment_in, only
from .v1 import job_pb2, services_pb2


class AsyncSchedulers(Connections):
    """Calls of one event loop."""

    async def close(self) -> None:
        """Ends all connections."""
        for channel in self._take_all():
            await channel.close()

    async def call(self, request: Message, *, repeatable: bool = True) -> Any:
        """Makes a call, as `Schedulers.call`."""
        method = method_of(request)
        deadline = time.monotonic() + self.timeout
        patience = Patience(deadline)
        while True:
            index, channel = self._channel(grpc.aio.secure_channel)
            send = channel.unary_unary(method.path, type(request).SerializeToString, method.answer.FromString)
            try:
                return await send(request, timeout=max(deadline - time.monotonic(), 0.001), metadata=self._metadata)
            except grpc.RpcError as error:
                refusal = Refusal(error)
            if not (repeatable or refusal.is_without_effect()):
                self._go_on(index, refusal)
                raise refusal.error()
            await self._again(index, refusal, patience)

    async def stream(self, request: Callable[[], Message]) -> AsyncIterator[Any]:
        """The messages of a stream. After a lost connection it goes on with what `request` asks for then."""
        patience = Patience(time.monotonic() + self.timeout)
        while True:
            wanted = request()
            method = method_of(wanted)
            index, channel = self._channel(grpc.aio.secure_channel)
            send = channel.unary_stream(method.path, type(wanted).SerializeToString, method.answer.FromString)
            messages = send(wanted, metadata=self._metadata)
            try:
                async for message in messages:
                    patience = Patience(None)
                    yield message
                return
            except grpc.RpcError as error:
                refusal = Refusal(error)
            finally:
                # Whoever reads no further tells the scheduler so.
                messages.cancel()
            if patience.deadline is None:
                patience.deadline = time.monotonic() + self.timeout
            await self._again(index, refusal, patience)

    async def _again(self, index: int, refusal: Refusal, patience: Patience) -> None:
        """Returns when it is time for another try; raises the refusal if there is none."""
        self._go_on(index, refusal)
        pause = patience.pause(refusal)
        if pause is None:
            raise refusal.error()
        await asyncio.sleep(pause)


class AsyncScope(Usual):
    """Finds workspace, experiment and cluster of calls that name none."""

    def __init__(self, schedulers: AsyncSchedulers, config: Config) -> None:
        super().__init__(config)
        self._schedulers = schedulers

    async def experiment(self, workspace: str | None, name: str | None, *, make: bool = True) -> str:
        """Resource name of an experiment, which is made if it is not there."""
        if name and "/" in name:
            return name
        parent = self.named(workspace)
        if not parent:
            page = await self._schedulers.call(services_pb2.ListWorkspacesRequest())
            parent = only("workspace", [found.name for found in page.workspaces])
        name = self.experiment_of(workspace, name)
        if make:
            await self._schedulers.call(experiment_in(parent, name))
        return f"{parent}/experiments/{name}"

    async def clusters(self, parent: str, spec: job_pb2.JobSpec) -> list[str]:
        """The clusters for a job of this experiment."""
        if self._config.cluster:
            return entries(self._config.cluster)
        workspace = parent.partition("/experiments/")[0]
        page = await self._schedulers.call(services_pb2.ListClustersRequest(parent=workspace, include_shared=True))
        return all_clusters(spec, [cluster.name for cluster in page.clusters]) or [self.only_cluster(workspace, page)]


class AsyncJob(Known):
    """A job as it was when it was last asked for. Its methods do what those of `Job` do."""

    def __init__(self, schedulers: AsyncSchedulers, message: job_pb2.Job) -> None:
        super().__init__(message)
        self._schedulers = schedulers

    async def refresh(self) -> AsyncJob:
        """Asks the schedulers how it is now."""
        self.message = await self._schedulers.call(services_pb2.GetJobRequest(name=self.name))
        return self

    async def watch(self) -> AsyncIterator[AsyncJob]:
        """The job now and after each change, until it has ended."""
        while not self.has_ended:
            async for message in self._schedulers.stream(lambda: services_pb2.WatchJobRequest(name=self.name)):
                self.message = message
                yield self

    async def wait(self, *, check: bool = True) -> AsyncJob:
        """Returns when it has ended; `asyncio.wait_for` bounds the time.

        Raises JobFailedError if it failed, unless `check` is off.
        """
        async for _ in self.watch():
            pass
        if check and self.state == "failed":
            raise JobFailedError(self)
        return self

    async def read(self, file: str = "", *, follow: bool = False, attempt: int = 0, directory: str = "stdouterr") -> AsyncIterator[bytes]:
        """The bytes of a file that it writes: by default its first stdout."""
        request = services_pb2.StreamLogsRequest(name=self.name, file=file, follow=follow, attempt=attempt, output_directory_id=directory)
        async for chunk in self._schedulers.stream(lambda: request):
            data = new_data(request, chunk)
            if data:
                yield data

    async def logs(self, file: str = "", *, follow: bool = True, attempt: int = 0) -> AsyncIterator[str]:
        """What it prints, as text: all that is there, and with `follow` what comes until it has ended."""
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
        """Files of its logs, or of the output directory of this id; empty before anything was written."""
        request = services_pb2.ListJobFilesRequest(name=self.name, output_directory_id=directory, directory=below, attempt=attempt)
        try:
            return files_of(await self._schedulers.call(request))
        except NotFoundError:
            return []

    async def explain(self) -> str:
        """Why it waits: one sentence."""
        return str((await self._schedulers.call(services_pb2.ExplainJobRequest(name=self.name))).summary)

    async def terminate(self) -> AsyncJob:
        """Ends it. Without effect if it has ended."""
        self.message = await self._schedulers.call(services_pb2.TerminateJobRequest(name=self.name))
        return self

    async def delete(self) -> None:
        """Ends it if need be, and removes it."""
        try:
            await self._schedulers.call(services_pb2.DeleteJobRequest(name=self.name))
        except NotFoundError:
            # Also the answer to a repeated call.
            return

    async def hold(self) -> AsyncJob:
        """Keeps it from starting."""
        return await self._change("hold")

    async def release(self) -> AsyncJob:
        """Lets it start after `hold`."""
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
        """Queues it again after it has failed, optionally with a new time limit."""
        return await self._change("retry", time_limit=time_limit)

    async def requeue(self) -> AsyncJob:
        """Stops it with its grace time and queues it again. No retry is counted."""
        return await self._change("requeue")

    async def signal(self, signal: str | Signals) -> AsyncJob:
        """Sends a signal such as `"USR1"` to its tasks on all nodes."""
        return await self._change("signal", signal=signal)

    async def _change(self, action: str, **values: Any) -> AsyncJob:
        await self._schedulers.call(change_request(action, [self.name], **values), repeatable=False)
        return await self.refresh()


class AsyncJobs:
    """All jobs: `client.jobs`."""

    def __init__(self, schedulers: AsyncSchedulers, scope: AsyncScope) -> None:
        self._schedulers = schedulers
        self._scope = scope

    async def create(self, name: str, spec: Spec, *, workspace: str | None = None, experiment: str | None = None) -> AsyncJob:
        """Queues a job, as `Jobs.create`."""
        wanted = message_of(spec)
        parent = await self._scope.experiment(workspace, experiment)
        if not wanted.HasField("cluster") and not wanted.clusters:
            set_clusters(wanted, await self._scope.clusters(parent, wanted))
        return AsyncJob(self._schedulers, warned(await self._schedulers.call(creation(parent, name, wanted))))

    async def get(self, name: str, *, workspace: str | None = None, experiment: str | None = None) -> AsyncJob:
        """A job by its resource name, or by its last part."""
        if "/" not in name:
            name = f"{await self._scope.experiment(workspace, experiment, make=False)}/jobs/{name}"
        return AsyncJob(self._schedulers, await self._schedulers.call(services_pb2.GetJobRequest(name=name)))

    async def change(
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
        parent = "" if is_qualified else await self._scope.experiment(workspace, experiment, make=False)
        return changes_of(await self._schedulers.call(change_request(action, names, parent, filter, **values), repeatable=False))

    async def list(
        self, filter: str = "", *, workspace: str = "-", experiment: str = "-", newest_first: bool = True
    ) -> AsyncIterator[AsyncJob]:
        """Jobs that match a filter, as `Jobs.list`."""
        request = listing(filter, workspace, experiment, newest_first)
        while True:
            page = await self._schedulers.call(request)
            for job in page.jobs:
                yield AsyncJob(self._schedulers, job)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token


class AsyncClient:
    """As `Client`, for one event loop: `async with AsyncClient() as client: job = await client.run("python train.py")`."""

    def __init__(self, config: Config | str | None = None, *, timeout: float = 30.0) -> None:
        self.config = config if isinstance(config, Config) else Config.load(config)
        self._schedulers = AsyncSchedulers(self.config, timeout)
        self.jobs = AsyncJobs(self._schedulers, AsyncScope(self._schedulers, self.config))

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        await self.close()

    async def close(self) -> None:
        """Ends all connections."""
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
        """Queues a command, as `Client.run`."""
        line, spec = spec_of(self.config, command, gpus, nodes, image, environment, cluster)
        add_dependencies(spec, depends_on)
        require(spec, gpu_model, gpu_memory_gb, node_labels, exclude)
        return await self.jobs.create(name or name_of(line), spec, workspace=workspace, experiment=experiment)

    async def call(self, request: Message) -> Any:
        """Makes any other call, as `Client.call`."""
        return await self._schedulers.call(request)
