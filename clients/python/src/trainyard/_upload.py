"""Uploads a file to the storage of a workspace. An upload resumes after a lost connection."""

from __future__ import annotations

import os
import queue
import time
from collections.abc import Iterator
from typing import IO

import grpc

from ._errors import Refusal, TrainyardError, UnavailableError
from ._schedulers import Schedulers
from .v1 import inside_pb2

CHUNK_BYTES = 64 << 10


def upload(schedulers: Schedulers, start: inside_pb2.StorageStart, file: IO[bytes]) -> None:
    """Writes the file as `start` describes. Sends nothing if the storage already has the content."""
    backoff = None
    while True:
        index, channel = schedulers.channel(grpc.secure_channel)
        send = channel.stream_stream(
            "/trainyard.v1.StorageService/ChangeStorage", inside_pb2.StorageRequest.SerializeToString, inside_pb2.StorageResponse.FromString
        )
        offsets: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        started, responses = time.monotonic(), send(requests(start, file, offsets), metadata=schedulers.metadata())
        try:
            for response in responses:
                if response.HasField("begin"):
                    offsets.put(response.begin.offset)
                elif response.HasField("end"):
                    return
            raise UnavailableError("the upload of the context ended early; submit the job again to resume it", code="UNAVAILABLE")
        except grpc.RpcError as error:
            refusal = Refusal(error)
        finally:
            offsets.put(None)
            responses.cancel()
        backoff = schedulers.stream_backoff(backoff, started)
        try:
            time.sleep(schedulers.retry_delay(index, refusal, backoff))
        except TrainyardError:
            raise refusal.error() from None


def requests(
    start: inside_pb2.StorageStart, file: IO[bytes], offsets: queue.SimpleQueue[int | None]
) -> Iterator[inside_pb2.StorageRequest]:
    """Yields `start`, and then the data from the offset that the node asks for. gRPC runs this in its own thread."""
    yield inside_pb2.StorageRequest(start=start)
    offset = offsets.get()
    if offset is None:
        return
    while offsets.empty() and (data := os.pread(file.fileno(), CHUNK_BYTES, offset)):
        yield inside_pb2.StorageRequest(data=data)
        offset += len(data)
    # Keeps the stream open until the node has confirmed the file.
    offsets.get()
