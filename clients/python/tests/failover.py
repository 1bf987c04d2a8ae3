"""Kills a scheduler while blocking and asyncio clients follow a job through each scheduler: `python3 failover.py PID`.

The installation in `$TRAINYARD_CONFIG` must have three schedulers, and one workspace with one cluster.
"""

import asyncio
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from trainyard import AsyncClient, Client

SERVERS = range(3)
FINISH = "trap 'seq 2 40; exit' USR1; echo 1; while :; do sleep 0.1; done"
EXPECTED = [str(number) for number in range(1, 41)]
following = threading.Semaphore(0)


def blocking(server: int) -> Client:
    """Returns a client that tries this scheduler first."""
    client = Client()
    client._schedulers._preferred = server
    return client


def wait(name: str, server: int) -> None:
    job = blocking(server).jobs.get(name)
    following.release()
    assert job.wait().exit_code == 0


def read(name: str, server: int, all_ranks: bool) -> None:
    logs = blocking(server).jobs.get(name).logs(all_ranks=all_ranks)
    first = next(logs)
    following.release()
    text = first + "".join(logs)
    assert text.split() == EXPECTED, text


async def follow(name: str, server: int) -> None:
    async with AsyncClient() as client:
        client._schedulers._preferred = server
        waiting = asyncio.ensure_future((await client.jobs.get(name)).wait())
        texts = []
        async for text in (await client.jobs.get(name)).logs():
            if not texts:
                following.release()
            texts.append(text)
        assert "".join(texts).split() == EXPECTED, texts
        assert (await waiting).exit_code == 0


async def follow_all(name: str) -> None:
    await asyncio.gather(*(follow(name, server) for server in SERVERS))


def main() -> None:
    name = Client().run(FINISH, gpus=0, time_limit=90).name
    connected = [blocking(server).jobs.get(name) for server in SERVERS]
    with ThreadPoolExecutor(16) as pool:
        calls = [pool.submit(wait, name, server) for server in SERVERS]
        calls += [pool.submit(read, name, server, all_ranks) for server in SERVERS for all_ranks in (False, True)]
        calls.append(pool.submit(asyncio.run, follow_all(name)))
        for _ in range(4 * len(SERVERS)):
            assert following.acquire(timeout=60)
        os.kill(int(sys.argv[1]), signal.SIGKILL)
        submitted = [pool.submit(blocking(server).run, "true", gpus=0) for server in SERVERS]
        list(pool.map(lambda job: job.update(time_limit=100), connected))
        connected[0].signal("USR1")
        for future in submitted:
            future.result().wait()
        for call in calls:
            call.result()


if __name__ == "__main__":
    main()
