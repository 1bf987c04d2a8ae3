"""The parts of tests/bench/object-store that need Python.

object-store.py relay               passes port 8334 on to the store with 20 ms of latency; GET /-/ returns the number of requests,
                                    and GET /-/cold also empties the page cache
object-store.py epochs DIRECTORY    reads DIRECTORY/*/* in shuffled orders, and prints the later epochs' seconds and requests
object-store.py scalars DIRECTORY   prints the mean milliseconds of TensorBoard's add_scalar, with 5 MB already in the event file
"""

import asyncio
import contextlib
import glob
import json
import multiprocessing
import os
import random
import re
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

STORE_PORT, RELAY_PORT, LATENCY = 8333, 8334, 0.02
SCALAR_SECONDS = 45
WORKERS = 4


async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter, length: int = sys.maxsize) -> None:
    while length and (data := await source.read(min(length, 1 << 20))):
        length -= len(data)
        target.write(data)
        await target.drain()


async def relay() -> None:
    count = 0

    async def serve(reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        nonlocal count
        responses, store = await asyncio.open_connection("127.0.0.1", STORE_PORT, limit=1 << 20)
        back = asyncio.create_task(copy(responses, client))
        back.add_done_callback(lambda _: client.close())
        with contextlib.suppress(OSError, EOFError):
            while not (head := await reader.readuntil(b"\r\n\r\n")).startswith(b"GET /-/"):
                count += 1
                await asyncio.sleep(LATENCY)
                store.write(head)
                length = re.search(rb"(?im)^content-length: (\d+)", head)
                await copy(reader, store, int(length[1]) if length else 0)
            if head.startswith(b"GET /-/cold "):
                os.sync()
                Path("/proc/sys/vm/drop_caches").write_text("1")
            client.write(b"HTTP/1.0 200 OK\r\n\r\n%d" % count)
        store.close()

    await (await asyncio.start_server(serve, "127.0.0.1", RELAY_PORT, limit=1 << 20)).serve_forever()


def requests(action: str = "") -> int:
    return int(urllib.request.urlopen(f"http://127.0.0.1:{RELAY_PORT}/-/{action}").read())


def read(path: str) -> int:
    with open(path, "rb") as file:
        return len(file.read())


def epochs(directory: str) -> None:
    paths = glob.glob(f"{directory}/*/*")
    random.Random(1).shuffle(paths)
    with ThreadPoolExecutor(64) as pool:
        size = sum(pool.map(read, paths))
    results: dict[str, dict[str, float]] = {}
    with multiprocessing.Pool(WORKERS) as workers:
        for seed, state in enumerate(["warm", "cold"], 2):
            random.Random(seed).shuffle(paths)
            before, start = requests(state), time.monotonic()
            assert sum(workers.map(read, paths)) == size > 0
            results[state] = {"seconds": round(time.monotonic() - start, 3), "requests": requests() - before}
    print(json.dumps(results))


def scalars(directory: str) -> None:
    # PyTorch's SummaryWriter passes its events to this writer.
    from tensorboard.compat.proto.event_pb2 import Event
    from tensorboard.compat.proto.summary_pb2 import Summary
    from tensorboard.summary.writer.event_file_writer import EventFileWriter

    writer, times = EventFileWriter(directory), []
    writer.add_event(Event(graph_def=bytes(5_000_000)))
    writer.flush()
    end = time.monotonic() + SCALAR_SECONDS
    while (start := time.monotonic()) < end:
        writer.add_event(Event(step=len(times), summary=Summary(value=[Summary.Value(tag="loss", simple_value=0.5)])))
        times.append(time.monotonic() - start)
        if len(times) % 100 == 0:
            time.sleep(0.5)
    writer.close()
    print(f"{1000 * sum(times) / len(times):.3f}")


if __name__ == "__main__":
    if sys.argv[1] == "relay":
        asyncio.run(relay())
    else:
        {"epochs": epochs, "scalars": scalars}[sys.argv[1]](sys.argv[2])
