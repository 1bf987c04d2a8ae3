"""Uploads a file to the storage of a workspace. An upload resumes after a lost connection."""

from __future__ import annotations

import hashlib
import os
import queue
import time
import uuid
from collections.abc import Iterator
from typing import IO

import grpc

from ._errors import Refusal, TrainyardError, UnavailableError
from ._schedulers import Schedulers
from .v1 import inside_pb2

CHUNK_BYTES = 64 << 10
CHECK_TIMEOUT_S = 10.0
LOCK_WAIT_S, LOCK_POLL_S = 150.0, 0.5
"""How long to wait for another writer of the file: a parallel submission of the same context, or this upload before it broke."""


def upload(schedulers: Schedulers, start: inside_pb2.StorageStart, file: IO[bytes]) -> None:
    """Writes the file as `start` describes. Sends nothing if the storage already has the content."""
    if refusal := change(schedulers, start, file, None):
        raise refusal.error()


def write_problem(schedulers: Schedulers, directory: inside_pb2.StorageStart) -> str:
    """Writes and deletes an empty file in the directory. Returns why that failed, or an empty string."""
    start = inside_pb2.StorageStart(workspace=directory.workspace, storage=directory.storage, path=f"{directory.path}/check-{uuid.uuid4()}")
    start.write.sha256 = hashlib.sha256().digest()
    if refusal := change(schedulers, start, None, CHECK_TIMEOUT_S):
        # The schedulers may have no node to ask, as when all nodes are powered off. The job's node may still reach the storage.
        return "" if refusal.code == "FAILED_PRECONDITION" and refusal.has_details else refusal.message
    start.delete.SetInParent()
    change(schedulers, start, None, CHECK_TIMEOUT_S)
    return ""


def change(schedulers: Schedulers, start: inside_pb2.StorageStart, file: IO[bytes] | None, timeout: float | None) -> Refusal | None:
    """Performs one operation on a storage, with retries. Returns why it failed."""
    backoff, lock_deadline = None, time.monotonic() + LOCK_WAIT_S
    while True:
        index, channel = schedulers.channel(grpc.secure_channel)
        send = channel.stream_stream(
            "/trainyard.v1.StorageService/ChangeStorage", inside_pb2.StorageRequest.SerializeToString, inside_pb2.StorageResponse.FromString
        )
        offsets: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        started, responses = time.monotonic(), send(requests(start, file, offsets), timeout=timeout, metadata=schedulers.metadata())
        try:
            for response in responses:
                if response.HasField("begin"):
                    offsets.put(response.begin.offset)
                elif response.HasField("end"):
                    return None
            raise UnavailableError(f"the upload of {start.path} ended early; submit the job again to resume it", code="UNAVAILABLE")
        except grpc.RpcError as error:
            refusal = Refusal(error)
        finally:
            offsets.put(None)
            responses.cancel()
        if refusal.code == "ABORTED" and not refusal.is_unanswered() and time.monotonic() < lock_deadline:
            time.sleep(LOCK_POLL_S)
            continue
        backoff = schedulers.stream_backoff(backoff, started)
        try:
            time.sleep(schedulers.retry_delay(index, refusal, backoff))
        except TrainyardError:
            return refusal


def requests(
    start: inside_pb2.StorageStart, file: IO[bytes] | None, offsets: queue.SimpleQueue[int | None]
) -> Iterator[inside_pb2.StorageRequest]:
    """Yields `start`, and then the data from the offset that the node asks for. gRPC runs this in its own thread."""
    yield inside_pb2.StorageRequest(start=start)
    offset = offsets.get()
    if offset is None:
        return
    while file and offsets.empty() and (data := os.pread(file.fileno(), CHUNK_BYTES, offset)):
        yield inside_pb2.StorageRequest(data=data)
        offset += len(data)
    # Keeps the stream open until the node has confirmed the file.
    offsets.get()
