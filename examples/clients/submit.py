"""Runs a command in a copy of a directory and prints its stdout, with plain grpcio. See docs/user/clients.md."""

import hashlib
import itertools
import os
import queue
import subprocess
import sys
import time
import uuid
from pathlib import Path

import grpc

from trainyard.v1 import inside_pb2, inside_pb2_grpc, job_pb2, services_pb2, services_pb2_grpc

servers, authority, workspace, directory, command = sys.argv[1:]
token = grpc.access_token_call_credentials(os.environ["TRAINYARD_TOKEN"])
credentials = grpc.composite_channel_credentials(grpc.ssl_channel_credentials(Path(authority).read_bytes()), token)
# Only a ping reveals a frozen scheduler.
options = [(f"grpc.{name}_ms", 3000) for name in ("keepalive_time", "keepalive_timeout", "http2.ping_timeout", "min_reconnect_backoff")]
options.append(("grpc.http2.max_pings_without_data", 0))
channels = [grpc.secure_channel(server, credentials, options) for server in servers.split(",")]


def retry(call):
    """Repeats a call on one scheduler after the other."""
    for channel in itertools.cycle(channels):
        try:
            return call(channel)
        except grpc.RpcError as error:
            print(f"{error.code().name}: {error.details()}", file=sys.stderr)
            if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.ABORTED):
                sys.exit(1)
            time.sleep(0.5)


def upload(channel):
    requests = queue.SimpleQueue()
    write = {"context": True, "size": len(archive), "sha256": digest.digest()}
    requests.put(inside_pb2.StorageRequest(start={"workspace": workspace, "write": write}))
    for response in inside_pb2_grpc.StorageServiceStub(channel).ChangeStorage(iter(requests.get, None)):
        if response.HasField("begin"):
            for offset in range(response.begin.offset, len(archive), 65536):
                requests.put(inside_pb2.StorageRequest(data=archive[offset : offset + 65536]))
    requests.put(None)


def follow(channel):
    """Each attempt has its own log, so the position is an attempt and an offset."""
    jobs = services_pb2_grpc.JobServiceStub(channel)
    for job in jobs.WatchJob(services_pb2.WatchJobRequest(name=log.name)):
        while log.attempt <= len(job.attempts):
            try:
                for chunk in jobs.StreamLogs(log):
                    os.write(1, chunk.data)
                    log.offset = chunk.offset + len(chunk.data)
            except grpc.RpcError as error:
                # The attempt started no task, or its node was lost.
                if error.code() not in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND):
                    raise
                print(error.details(), file=sys.stderr)
            log.attempt, log.offset = log.attempt + 1, 0
    return job


archive = subprocess.check_output(["tar", "-C", directory, "-c", "."])
digest = hashlib.sha256(archive)
retry(upload)
spec = {"context": {"sha256": digest.hexdigest()}, "custom_toolkit_settings": {"command_line": command}}
# With a request ID, a repeated request creates only one job.
request = services_pb2.CreateJobRequest(parent=workspace, job={"spec": spec}, request_id=str(uuid.uuid4()))
name = retry(lambda channel: services_pb2_grpc.JobServiceStub(channel).CreateJob(request)).name
log = services_pb2.StreamLogsRequest(name=name, follow=True, attempt=1)
finished = retry(follow)
if finished.execution_state != job_pb2.EXECUTION_STATE_SUCCEEDED:
    sys.exit(f"{name}: {finished.execution_info.errors[0].message}")
