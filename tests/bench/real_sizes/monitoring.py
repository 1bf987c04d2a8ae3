"""The CPU time that a node spends on watching a quiet job."""

import os
import time

from used_site.site import Site, until

from .measure import USER, MemoryWatch, Report, daemons, processes

NODE = "node-1"
# Each process has its own interpreter, 32 MB of data and a few frames on its stack.
QUIET = """
import asyncio, json, logging, time
data = bytes([1]) * 32_000_000
def wait(depth): return wait(depth - 1) if depth else time.sleep(86400)
print("started", flush=True)
wait(20)
"""


def node_cpu_seconds(site: Site) -> float:
    """The CPU time of all of Trainyard's node processes, except for the other agents and their descendants.

    An exited process counts in the process that reaped it, which for an orphan is the first process.
    """
    found = processes(site)
    others = {pid for name, pid in daemons(site).items() if name != NODE}

    def is_elsewhere(pid: int) -> bool:
        return pid in others or (pid in found and is_elsewhere(found[pid].parent))

    own = (process for process in found.values() if process.program in ("trainyard-agent", "trainyard-sampler") or process.pid == 1)
    return sum(process.cpu_seconds for process in own if not is_elsewhere(process.pid))


def quiet_job(site: Site, count: int, seconds: int) -> Report:
    job = f"quiet-{os.urandom(3).hex()}"
    start = f"'for _ in $(seq {count}); do python3 ~/quiet.py & done; wait'"
    site.run(USER, f"cat >quiet.py; trainyard run -d -n {job} -c debug --exclude node-2 -- {start}", QUIET)
    try:
        site.run(USER, f"trainyard job exec {job} --wait -- true")
        until(lambda: site.run(USER, f"trainyard logs {job}").count("started") == count, "the job's processes have started")
        # Stacks are sampled only after a job has been quiet for a while.
        time.sleep(seconds / 2)
        before, started = node_cpu_seconds(site), time.monotonic()
        with MemoryWatch(site) as memory:
            time.sleep(seconds)
        used, elapsed = node_cpu_seconds(site) - before, time.monotonic() - started
        site.run(USER, f"trainyard job exec {job} -- true")
    finally:
        site.run(USER, f"trainyard cancel {job}")
    return {"monitoring": {"seconds": round(used, 2), "percent_of_core": round(100 * used / elapsed, 2), **memory.peaks}}
