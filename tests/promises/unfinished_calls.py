"""10,000 unfinished calls of each kind are refused, no daemon needs 1 GiB for them, and another user's job runs meanwhile."""

import asyncio
import gzip
import json
import re
import ssl
import struct
import time
from pathlib import Path

import dev_site
from dev_site import GRPC, HTTPS

CALLS = 10_000
DATA, HEADERS, RESET, SETTINGS, PING = 0, 1, 3, 4, 6


def frame(kind, flags, stream, payload):
    return len(payload).to_bytes(3) + struct.pack(">BBI", kind, flags, stream) + payload


def packed(size):
    body = gzip.compress(b"\n" + bytes([size & 127 | 128, size >> 7 & 127 | 128, size >> 14 & 127 | 128, size >> 21]) + b"a" * size)
    return struct.pack(">BI", 1, len(body)) + body


def partial(size):
    return struct.pack(">BI", 0, size) + b"a" * 1000


async def call(site, kind, count, ended):
    """Starts calls on one connection, and adds those that the server ends to `ended`."""
    port, path, token, body = kind
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    tls.set_alpn_protocols(["h2"])
    if port == AGENT:
        tls.load_cert_chain(*(site.data / token / "tls" / name for name in ("cert.pem", "key.pem")))
    headers = {":method": "POST", ":scheme": "https", ":authority": "localhost", ":path": path, "grpc-encoding": "gzip"}
    headers["content-type"] = "application/x-www-form-urlencoded" if port == HTTPS else "application/grpc"
    headers |= {"authorization": f"Bearer {token}"} if token else {}
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in headers.items()).encode()
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls)
    writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0, 0, b""))
    try:
        while True:
            high, low, found, flags, stream = struct.unpack(">BHBBI", await reader.readexactly(9))
            payload = await reader.readexactly(high << 16 | low)
            if found in (HEADERS, RESET):
                ended.add((writer, stream))
            elif found in (SETTINGS, PING) and not flags:
                writer.write(frame(found, 1, 0, payload if found == PING else b""))
            elif found == SETTINGS:
                writer.write(b"".join(frame(HEADERS, 4, n, block) + frame(DATA, 0, n, body) for n in range(1, 2 * count, 2)))
    finally:
        writer.transport.abort()


async def flood(site, kind):
    connections, ended, started = 200 if kind[0] == HTTPS else 1, set(), time.monotonic()
    async with asyncio.timeout(120), asyncio.TaskGroup() as group:
        tasks = [group.create_task(call(site, kind, CALLS // connections, ended)) for _ in range(connections)]
        # The rest fits into the caller's share.
        while len(ended) < CALLS * 0.9:
            await asyncio.sleep(0.05)
        seconds = time.monotonic() - started
        assert (await asyncio.to_thread(site.run, "trainyard run --nodes 2 -- echo works")).endswith("works\n")
        for task in tasks:
            task.cancel()
    pid = (site.data / "pids" / ("agent-node-1.pid" if kind[0] == AGENT else "scheduler-1.pid")).read_text().strip()
    mib = int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) >> 10
    print(f"{kind[1]}: {len(ended)} refused, 90% within {seconds:.1f} s; peak memory {mib} MiB", flush=True)
    assert mib < 1024


dev_site.isolate()
with dev_site.start() as site:
    reader = site.run("trainyard user create -n reader --grant reader:demo >&2; trainyard token create --user reader").strip()
    AGENT = int(json.loads(site.run("trainyard node show node-1 -o json"))["agentAddress"].rpartition(":")[2])
    unknown = "ty_" + "a" * 12 + reader[15:]
    for kind in [
        (GRPC, "/grpc.health.v1.Health/Check", "", packed(2_500_000)),
        (GRPC, "/grpc.health.v1.Health/List", "", packed(10_000)),
        (GRPC, "/trainyard.v1.CertificateService/JoinGroup", "", partial(10_000)),
        (GRPC, "/trainyard.v1.JobService/GetJob", unknown, partial(1_000_000)),
        (GRPC, "/trainyard.v1.JobService/CreateJob", reader, packed(2_500_000)),
        (GRPC, "/trainyard.v1.JobService/ListJobs", reader, partial(1_000_000)),
        (GRPC, "/trainyard.v1.StepService/RunStep", reader, partial(1_000_000)),
        (GRPC, "/trainyard.v1.AgentService/Session", "", partial(4_000_000)),
        (HTTPS, "/adfs/oauth2/token", "", b"a" * 1000),
        (HTTPS, "/subscriptions/s", "", b"a" * 1000),
        (HTTPS, "/subscriptions/s", reader, b"a" * 1000),
        (AGENT, "/trainyard.v1.NodeFileService/ReadNodeFile", "clients/admin", packed(10_000)),
        (AGENT, "/trainyard.v1.NodeTaskService/RunTask", "nodes/node-2", packed(4_000_000)),
    ]:
        asyncio.run(flood(site, kind))
