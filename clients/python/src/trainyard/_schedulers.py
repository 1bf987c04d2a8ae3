"""Sends requests with retries and failover. Any scheduler can handle a request; if one does not respond, the next is tried."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import re
import threading
import time
import uuid
from collections.abc import AsyncGenerator, Generator, Iterable, Iterator
from pathlib import Path
from typing import Any, Callable, cast

import grpc
import grpc.aio
from google.protobuf.message import Message

from ._agent import Credential
from ._config import Config, read
from ._errors import Refusal
from ._lanes import AsyncLanes, AsyncStreams, Lanes, Streams
from ._protocol import method_of
from ._steps import Blocking, Effect, Emit, Next, Once, Pause, Race, Steps, T

ROLE = "member.trainyard"
"""The name to verify. Server certificates contain a role instead of a host name."""
FIRST_PAUSE_S, LAST_PAUSE_S = 0.02, 0.5
ESTABLISHED_S = 10.0
"""A stream that lasted this long was connected, even if it carried no message. Longer than the timeout for connecting."""
OPTIONS = [
    ("grpc.ssl_target_name_override", ROLE),
    ("grpc.max_receive_message_length", 64 << 20),
    # Like the `trainyard` command, ignore `https_proxy`: it is for the internet.
    ("grpc.enable_http_proxy", 0),
    # Detect a scheduler whose host is down, also while a stream is idle.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.ping_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    # Despite its name, this is the timeout for connecting.
    ("grpc.min_reconnect_backoff_ms", 5_000),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
]


class Connections:
    """Connections to the schedulers, opened on first use, and the choice of the scheduler to use."""

    def __init__(self, config: Config | Path | None, timeout: float) -> None:
        self.timeout = timeout
        self._source = config
        self._credential: Credential | None = None
        self._has_warned = False
        self._channels: dict[str, Any] = {}
        self._moved: str | None = None
        self._gap = ""
        """Why a private site is not running."""
        self._preferred = random.randrange(1 << 30)
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        # A pickle refers to the configuration file, so that it contains no credentials.
        source = self._source
        if isinstance(source, Config) and source.sign_in_socket and not source.path:
            # Where it is unpickled, such as in a job, another agent identifies the process.
            source = None
        return type(self), (source.path or source if isinstance(source, Config) else source, self.timeout)

    @property
    def config(self) -> Config:
        """The configuration. After unpickling, it is read on first use."""
        if not isinstance(self._source, Config):
            self._source = Config.load(self._source)
        return self._source

    def metadata(self) -> tuple[tuple[str, str], ...]:
        """Returns the headers of a request."""
        token = self.config.token
        if self.config.sign_in_socket:
            self._credential = self._credential or Credential(self.config.sign_in_socket)
            token = self._credential.token()
        headers = [("authorization", f"Bearer {token}")] if token else []
        parent = os.environ.get("TRACEPARENT", "").strip()
        if re.fullmatch(r"[0-9a-f-]{55}", parent):
            headers.append(("traceparent", parent))
        return tuple(headers)

    def warn_of_expiry(self, headers: Iterable[tuple[str, str]]) -> None:
        """Logs one warning if the headers of a response say that the API token expires soon."""
        expiry = dict(headers).get("trainyard-token-expiry", "")
        if expiry.isdecimal() and not self._has_warned:
            self._has_warned = True
            when = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(int(expiry)))
            logging.getLogger("trainyard").warning("Your API token expires at %s; run `trainyard login` or create a new token.", when)

    def _take_all(self) -> list[Any]:
        """Removes and returns the open channels, for closing. Later requests open new channels."""
        with self._lock:
            channels, self._channels = self._channels, {}
            return list(channels.values())

    def channel(self, connect: Callable[..., Any]) -> tuple[int, Any]:
        """Returns the index of the preferred scheduler, and the channel to it."""
        config = self.config
        with self._lock:
            index = self._preferred = self._preferred % len(config.servers)
            address = self._moved or config.servers[index]
            if address not in self._channels:
                credentials = grpc.ssl_channel_credentials(config.authority, config.key, config.certificate)
                self._channels[address] = connect(address, credentials, options=OPTIONS)
            return index, self._channels[address]

    def _follow_config(self) -> None:
        """Reads the address of a single scheduler again: that of a private site moves with each allocation."""
        if self.config.path and len(self.config.servers) == 1 and not self.config.sign_in_socket:
            with contextlib.suppress(OSError, ValueError):
                said = read(self.config.path)
                before, self._gap = self._gap, str(said.get("unavailable", ""))
                if self._gap and not before:
                    logging.getLogger("trainyard").warning("%s", self._gap)
                (self._moved,) = said.get("servers", ())

    def _stub(self, connect: Callable[..., Any], request: Message, *, stream: bool = False) -> tuple[int, Any]:
        """Returns the index of the preferred scheduler, and a function that sends the request to it."""
        method = method_of(request)
        index, channel = self.channel(connect)
        stub = channel.unary_stream if stream else channel.unary_unary
        return index, stub(method.path, type(request).SerializeToString, method.answer.FromString)

    def retry_delay(self, index: int, refusal: Refusal, backoff: Backoff, *, repeatable: bool = True) -> float:
        """Returns the seconds to wait before retrying a failed request. Raises the error if the request must not be retried."""
        with self._lock:
            # Switching does not help if the scheduler is only overloaded: all schedulers forward to the same leader.
            has_failed = refusal.is_unanswered() or refusal.code == "DEADLINE_EXCEEDED"
            if has_failed and refusal.reason != "OVERLOADED" and self._preferred == index:
                self._preferred += 1
                self._follow_config()
        delay = backoff.delay(refusal) if repeatable or refusal.is_without_effect() else None
        if delay is None:
            raise refusal.error()
        return max(delay, LAST_PAUSE_S) if self._gap else delay

    def stream_backoff(self, backoff: Backoff | None, started: float) -> Backoff:
        """Returns the backoff for a stream that broke. The timeout counts from the first failure since the stream last worked."""
        # The wait for a private site's next allocation has no timeout.
        return backoff if backoff and not self._gap and time.monotonic() - started < ESTABLISHED_S else Backoff(self.timeout)


def with_request_id(request: Message) -> Message:
    """Returns the request with a `request_id` if it takes one, so that a retry has no second effect."""
    if getattr(request, "request_id", None) != "":
        return request
    copy = cast(Any, type(request))(request_id=str(uuid.uuid4()))
    copy.MergeFrom(request)
    return cast(Message, copy)


def request_id_header() -> tuple[str, str]:
    """Returns a header for all retries of one request, so that a delete or a cancellation is applied once."""
    return "trainyard-request-id", str(uuid.uuid4())


class Execution:
    """The progress of one operation."""

    def __init__(self, steps: Steps[Any]) -> None:
        self._steps = steps
        self.result: Any = None
        """The result of the last effect. Once the operation has finished, its return value."""
        self.error: Exception | None = None
        """The error of the last effect."""

    def __iter__(self) -> Iterator[Effect]:
        while True:
            result, error, self.result, self.error = self.result, self.error, None, None
            try:
                effect = self._steps.throw(error) if error else self._steps.send(result)
            except StopIteration as done:
                self.result = done.value
                return
            yield effect

    def close(self) -> None:
        """Lets an unfinished operation clean up."""
        self._steps.close()


class Schedulers(Connections):
    """Sends blocking requests. Thread-safe."""

    def close(self) -> None:
        """Closes all connections."""
        for channel in self._take_all():
            channel.close()

    def call(self, request: Message, *, repeatable: bool = True) -> Any:
        """Sends a request, and retries it after transient errors.

        A request that is not `repeatable` is retried only if it certainly had no effect.
        """
        request, header, backoff = with_request_id(request), request_id_header(), Backoff(self.timeout)
        while True:
            index, send = self._stub(grpc.secure_channel, request)
            try:
                response, call = send.with_call(request, timeout=backoff.remaining(), metadata=(*self.metadata(), header))
                self.warn_of_expiry(call.initial_metadata() or ())
                return response
            except grpc.RpcError as error:
                refusal = Refusal(error)
            time.sleep(self.retry_delay(index, refusal, backoff, repeatable=repeatable))

    def stream(self, request: Message, *, resumes: bool = True) -> Generator[Any, None, None]:
        """Yields the messages of a stream. After a lost connection, resends `request`, which the caller may have updated to resume."""
        backoff, has_messages = None, False
        while True:
            index, send = self._stub(grpc.secure_channel, request, stream=True)
            started, messages = time.monotonic(), send(request, metadata=self.metadata())
            try:
                for message in messages:
                    backoff, has_messages = None, True
                    yield message
                return
            except grpc.RpcError as error:
                refusal = Refusal(error)
            finally:
                # Notifies the scheduler if the caller stops reading early.
                messages.cancel()
            if has_messages and not resumes:
                raise refusal.error()
            backoff = self.stream_backoff(backoff, started)
            time.sleep(self.retry_delay(index, refusal, backoff))

    def resolve(self, steps: Steps[T]) -> T:
        """Performs an operation and returns its result."""
        execution = Execution(steps)
        for _ in self._perform(execution):
            pass
        return cast(T, execution.result)

    def iterate(self, steps: Steps[Any]) -> Iterator[Any]:
        """Performs an operation and yields what it emits."""
        return self._perform(Execution(steps))

    def _perform(self, execution: Execution) -> Iterator[Any]:
        streams: Streams = {}
        lanes = Lanes(self._apply)
        try:
            for effect in execution:
                if isinstance(effect, Emit):
                    yield effect.value
                    continue
                try:
                    execution.result = lanes.race(effect) if isinstance(effect, Race) else self._apply(effect, streams)
                except Exception as error:
                    execution.error = error
        finally:
            execution.close()
            lanes.close()
            for stream in streams.values():
                stream.close()

    def _apply(self, effect: Effect, streams: Streams) -> Any:
        if isinstance(effect, Next):
            stream = streams.pop(effect, None) or self.stream(effect.request, resumes=effect.resumes)
            if (message := next(stream, None)) is not None:
                streams[effect] = stream
            return message
        if isinstance(effect, Pause):
            return time.sleep(effect.seconds)
        if isinstance(effect, Blocking):
            return effect.function(self)
        if isinstance(effect, Once):
            return self.call(effect.request, repeatable=False)
        return self.call(cast(Message, effect))


class AsyncSchedulers(Connections):
    """Sends requests from one event loop."""

    async def close(self) -> None:
        """Closes all connections."""
        for channel in self._take_all():
            await channel.close()

    async def _headers(self) -> tuple[tuple[str, str], ...]:
        """Returns the headers of a request. Asking the agent for a credential blocks, so a thread does that."""
        return await asyncio.to_thread(self.metadata) if self.config.sign_in_socket else self.metadata()

    async def call(self, request: Message, *, repeatable: bool = True) -> Any:
        """See `Schedulers.call`."""
        request, header, backoff = with_request_id(request), request_id_header(), Backoff(self.timeout)
        while True:
            index, send = self._stub(grpc.aio.secure_channel, request)
            try:
                call = send(request, timeout=backoff.remaining(), metadata=(*await self._headers(), header))
                response = await call
                self.warn_of_expiry(tuple(await call.initial_metadata() or ()))
                return response
            except grpc.RpcError as error:
                refusal = Refusal(error)
            await asyncio.sleep(self.retry_delay(index, refusal, backoff, repeatable=repeatable))

    async def stream(self, request: Message, *, resumes: bool = True) -> AsyncGenerator[Any, None]:
        """See `Schedulers.stream`."""
        backoff, has_messages = None, False
        while True:
            index, send = self._stub(grpc.aio.secure_channel, request, stream=True)
            started, messages = time.monotonic(), send(request, metadata=await self._headers())
            try:
                while (message := await messages.read()) is not grpc.aio.EOF:
                    backoff, has_messages = None, True
                    yield message
                return
            except grpc.RpcError as error:
                refusal = Refusal(error)
            finally:
                # Notifies the scheduler if the caller stops reading early.
                messages.cancel()
            if has_messages and not resumes:
                raise refusal.error()
            backoff = self.stream_backoff(backoff, started)
            await asyncio.sleep(self.retry_delay(index, refusal, backoff))

    async def resolve(self, steps: Steps[T]) -> T:
        """See `Schedulers.resolve`."""
        execution = Execution(steps)
        async for _ in self._perform(execution):
            pass
        return cast(T, execution.result)

    def iterate(self, steps: Steps[Any]) -> AsyncGenerator[Any, None]:
        """See `Schedulers.iterate`."""
        return self._perform(Execution(steps))

    async def _perform(self, execution: Execution) -> AsyncGenerator[Any, None]:
        streams: AsyncStreams = {}
        lanes = AsyncLanes(self._apply)
        try:
            for effect in execution:
                if isinstance(effect, Emit):
                    yield effect.value
                    continue
                try:
                    execution.result = await (lanes.race(effect) if isinstance(effect, Race) else self._apply(effect, streams))
                except Exception as error:
                    execution.error = error
        finally:
            execution.close()
            await lanes.close()
            for stream in streams.values():
                await stream.aclose()

    async def _apply(self, effect: Effect, streams: AsyncStreams) -> Any:
        if isinstance(effect, Next):
            stream = streams.pop(effect, None) or self.stream(effect.request, resumes=effect.resumes)
            async for message in stream:
                streams[effect] = stream
                return message
            return None
        if isinstance(effect, Pause):
            return await asyncio.sleep(effect.seconds)
        if isinstance(effect, Blocking):
            return await asyncio.to_thread(self._call_blocking, effect)
        if isinstance(effect, Once):
            return await self.call(effect.request, repeatable=False)
        return await self.call(cast(Message, effect))

    def _call_blocking(self, effect: Blocking) -> Any:
        schedulers = Schedulers(self.config, self.timeout)
        try:
            return effect.function(schedulers)
        finally:
            schedulers.close()


class Backoff:
    """Exponential backoff until a deadline."""

    def __init__(self, timeout: float) -> None:
        self._deadline = time.monotonic() + timeout
        self._pause = FIRST_PAUSE_S

    def remaining(self) -> float:
        """Returns the seconds until the deadline; always positive."""
        return max(self._deadline - time.monotonic(), 0.001)

    def delay(self, refusal: Refusal) -> float | None:
        """Returns the seconds to wait before a retry, or None if the error is permanent or the deadline would pass."""
        if not refusal.is_unanswered():
            return None
        pause = refusal.delay if refusal.delay is not None else self._pause * random.uniform(0.5, 1.0)
        self._pause = min(self._pause * 2, LAST_PAUSE_S)
        return pause if time.monotonic() + pause < self._deadline else None
