"""The parts of tests/bench/object-store that need Python.

object-store.py relay               passes port 8334 on to the store with 20 ms of latency; GET /-/ returns the numbers of requests
                                    and of downloads, and GET /-/cold also empties the page cache
object-store.py fill DIRECTORY      reads DIRECTORY/*/* with many threads
object-store.py epoch DIRECTORY     reads them in a shuffled order, and prints the seconds and requests of the listing and of the reading
object-store.py save DIRECTORY      prints the requests for saving a small file through a temporary name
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

# The store itself, behind the strict relay of the tests.
STORE_PORT, RELAY_PORT, LATENCY = 8335, 8334, 0.02
SCALAR_SECONDS = 45
WORKERS = 4


async def copy(source: asyncio.StreamReader, target: asyncio.StreamWriter, length: int = sys.maxsize) -> None:
    while length and (data := await source.read(min(length, 1 << 20))):
        length -= len(data)
        target.write(data)
        await target.drain()


async def relay() -> None:
    counts = [0, 0]

    async def serve(reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        responses, store = await asyncio.open_connection("127.0.0.1", STORE_PORT, limit=1 << 20)
        back = asyncio.create_task(copy(responses, client))
        back.add_done_callback(lambda _: client.close())
        with contextlib.suppress(OSError, EOFError):
            while not (head := await reader.readuntil(b"\r\n\r\n")).startswith(b"GET /-/"):
                counts[0] += 1
                counts[1] += head.startswith(b"GET /data/set/")
                await asyncio.sleep(LATENCY)
                store.write(head)
                length = re.search(rb"(?im)^content-length: (\d+)", head)
                await copy(reader, store, int(length[1]) if length else 0)
            if head.startswith(b"GET /-/cold "):
                os.sync()
                Path("/proc/sys/vm/drop_caches").write_text("1")
            client.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(counts).encode())
        store.close()

    await (await asyncio.start_server(serve, "127.0.0.1", RELAY_PORT, limit=1 << 20)).serve_forever()


def requests(action: str = "") -> list[int]:
    return list(json.load(urllib.request.urlopen(f"http://127.0.0.1:{RELAY_PORT}/-/{action}")))


def read(path: str) -> int:
    with open(path, "rb") as file:
        return len(file.read())


def fill(directory: str) -> None:
    start = time.monotonic()
    with ThreadPoolExecutor(64) as pool:
        paths = [path for found in pool.map(glob.glob, [f"{name}/*" for name in glob.glob(f"{directory}/*")]) for path in found]
        print(f"read {sum(pool.map(read, paths))} bytes in {time.monotonic() - start:.0f} s")


def epoch(directory: str) -> None:
    with multiprocessing.Pool(WORKERS) as workers:
        first, start = requests("cold"), time.monotonic()
        paths = glob.glob(f"{directory}/*/*")
        random.Random(1).shuffle(paths)
        before, listed = requests(), time.monotonic()
        assert all(workers.map(read, paths))
        after, end = requests(), time.monotonic()
    listing = {"seconds": round(listed - start, 1), "requests": before[0] - first[0]}
    reading = {"seconds": round(end - listed, 1), "requests": after[0] - before[0], "downloads": after[1] - before[1]}
    print(json.dumps({"files": len(paths), "listing": listing, "reading": reading}))


def save(directory: str) -> None:
    os.listdir(directory)
    before = requests()[0]
    Path(directory, "state.tmp").write_text("small")
    os.replace(f"{directory}/state.tmp", f"{directory}/state")
    print(requests()[0] - before)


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
        {"fill": fill, "epoch": epoch, "save": save, "scalars": scalars}[sys.argv[1]](sys.argv[2])
