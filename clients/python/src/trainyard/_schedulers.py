"""Sends requests with retries and failover. Any scheduler can handle a request; if one does not respond, the next is tried."""

from __future__ import annotations

import os
import random
import re
import threading
import time
from collections.abc import Generator, Iterator
from typing import Any, Callable, TypeVar, cast

import grpc
from google.protobuf.message import Message

from ._config import Config
from ._errors import Refusal
from ._protocol import method_of

T = TypeVar("T")
Steps = Generator[Message, Any, T]
"""An operation without I/O: it yields requests, is sent their responses, and returns a result."""

ROLE = "member.trainyard"
"""The name to verify. Server certificates contain a role instead of a host name."""
FIRST_PAUSE_S, LAST_PAUSE_S = 0.02, 0.5
OPTIONS = [
    ("grpc.ssl_target_name_override", ROLE),
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.keepalive_time_ms", 20_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
]


class Connections:
    """Connections to the schedulers, opened on first use, and the choice of the scheduler to use."""

    def __init__(self, config: Config, timeout: float) -> None:
        self.timeout = timeout
        self._addresses = config.servers
        self._credentials = grpc.ssl_channel_credentials(config.authority, config.key, config.certificate)
        self._metadata = [("authorization", f"Bearer {config.token}")] if config.token else []
        parent = os.environ.get("TRACEPARENT", "").strip()
        if re.fullmatch(r"[0-9a-f-]{55}", parent):
            self._metadata.append(("traceparent", parent))
        self._channels: list[Any] = [None] * len(self._addresses)
        self._preferred = random.randrange(len(self._addresses))
        self._lock = threading.Lock()

    def _take_all(self) -> list[Any]:
        """Removes and returns the open channels, for closing. Later requests open new channels."""
        with self._lock:
            channels = [channel for channel in self._channels if channel is not None]
            self._channels = [None] * len(self._addresses)
            return channels

    def _stub(self, connect: Callable[..., Any], request: Message, *, stream: bool = False) -> tuple[int, Any]:
        """Returns the index of the preferred scheduler, and a function that sends the request to it."""
        method = method_of(request)
        with self._lock:
            index = self._preferred
            if self._channels[index] is None:
                self._channels[index] = connect(self._addresses[index], self._credentials, options=OPTIONS)
            channel = self._channels[index]
        stub = channel.unary_stream if stream else channel.unary_unary
        return index, stub(method.path, type(request).SerializeToString, method.answer.FromString)

    def _retry_delay(self, index: int, refusal: Refusal, backoff: Backoff, *, repeatable: bool = True) -> float:
        """Returns the seconds to wait before retrying a failed request. Raises the error if the request must not be retried."""
        with self._lock:
            # Switching does not help if the scheduler is only overloaded: all schedulers forward to the same leader.
            if refusal.is_unanswered() and refusal.delay is None and self._preferred == index:
                self._preferred = (index + 1) % len(self._addresses)
        delay = backoff.delay(refusal) if repeatable or refusal.is_without_effect() else None
        if delay is None:
            raise refusal.error()
        return delay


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
        backoff = Backoff(self.timeout)
        while True:
            index, send = self._stub(grpc.secure_channel, request)
            try:
                return send(request, timeout=backoff.remaining(), metadata=self._metadata)
            except grpc.RpcError as error:
                refusal = Refusal(error)
            time.sleep(self._retry_delay(index, refusal, backoff, repeatable=repeatable))

    def stream(self, request: Message) -> Iterator[Any]:
        """Yields the messages of a stream. After a lost connection, resends `request`, which the caller may have updated to resume."""
        backoff: Backoff | None = Backoff(self.timeout)
        while True:
            index, send = self._stub(grpc.secure_channel, request, stream=True)
            messages = send(request, metadata=self._metadata)
            try:
                for message in messages:
                    backoff = None
                    yield message
                return
            except grpc.RpcError as error:
                refusal = Refusal(error)
            finally:
                # Notifies the scheduler if the caller stops reading early.
                messages.cancel()
            backoff = backoff or Backoff(self.timeout)
            time.sleep(self._retry_delay(index, refusal, backoff))

    def resolve(self, steps: Steps[T]) -> T:
        """Sends each request that `steps` yields, and returns its result."""
        response = None
        while True:
            try:
                request = steps.send(response)
            except StopIteration as done:
                return cast(T, done.value)
            response = self.call(request)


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
