"""Uploads a file to the storage of a workspace. An upload resumes after a lost connection, or when the schedulers were overloaded."""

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
    """Writes the file as `start` describes. Sends only the bytes that the storage lacks."""
    backoff, furthest = None, 0
    while True:
        index, channel = schedulers.channel(grpc.secure_channel)
        send = channel.stream_stream(
            "/trainyard.v1.StorageService/ChangeStorage", inside_pb2.StorageRequest.SerializeToString, inside_pb2.StorageResponse.FromString
        )
        begins: queue.SimpleQueue[inside_pb2.StorageBegin | None] = queue.SimpleQueue()
        started, responses = time.monotonic(), send(requests(start, file, begins), metadata=schedulers.metadata())
        try:
            for response in responses:
                if response.HasField("begin"):
                    begins.put(response.begin)
                    if response.begin.offset > furthest:
                        # The timeout counts from the last progress.
                        backoff, furthest = None, response.begin.offset
                elif response.HasField("end"):
                    return
            raise UnavailableError("the upload of the context ended early; submit the job again to resume it", code="UNAVAILABLE")
        except grpc.RpcError as error:
            refusal = Refusal(error)
        finally:
            begins.put(None)
            responses.cancel()
        if refusal.code == "DATA_LOSS" and start.write.HasField("pieces"):
            # An earlier archive is damaged, or two different pieces have the same checksum.
            start.write.ClearField("pieces")
            backoff, furthest = None, 0
            continue
        backoff = schedulers.stream_backoff(backoff, started)
        try:
            time.sleep(schedulers.retry_delay(index, refusal, backoff))
        except TrainyardError:
            raise refusal.error() from None


def requests(
    start: inside_pb2.StorageStart, file: IO[bytes], begins: queue.SimpleQueue[inside_pb2.StorageBegin | None]
) -> Iterator[inside_pb2.StorageRequest]:
    """Yields `start`, and then the data that the node asks for. gRPC runs this in its own thread."""
    yield inside_pb2.StorageRequest(start=start)
    begin = begins.get()
    if begin is None:
        return
    starts, ends = [begin.offset, *(it.end for it in begin.skipped)], [*(it.start for it in begin.skipped), start.write.size]
    for first, end in zip(starts, ends):
        for offset in range(first, end, CHUNK_BYTES):
            if not begins.empty():
                return
            yield inside_pb2.StorageRequest(data=os.pread(file.fileno(), min(CHUNK_BYTES, end - offset), offset))
    # Keeps the stream open until the node has confirmed the file.
    begins.get()
