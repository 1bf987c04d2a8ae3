"""A whole job in a container image, against the runtime's own `run --rm` from the same store."""

import shlex
import subprocess
import time
from pathlib import Path
from statistics import median

from used_site import runtimes
from used_site.images import IMAGE
from used_site.site import ADMIN, USERS, Failure, Site

from .measure import USER, Report, processes, ratio

NODE = "node-1"
RUN = "trainyard run -c debug --exclude node-2"
POLL_SECONDS = 0.005
REMOVAL_SECONDS = 600


def await_removal(site: Site, runtime: str) -> bool:
    """Returns whether it had to wait. podman can still be deleting a container's layer when the container is no longer in the store."""
    store, deadline, waited = site.directory / runtimes.store(runtime, NODE), time.monotonic() + REMOVAL_SECONDS, False
    while runtimes.containers(store) or any(process.program == runtime for process in processes(site).values()):
        if time.monotonic() > deadline:
            raise Failure(f"timed out waiting until {runtime} has removed the container")
        waited = True
        time.sleep(POLL_SECONDS)
    return waited


def until_removed(site: Site, runtime: str, user: str, command: str) -> float:
    """The seconds until the command has exited and no container is left. Entering the site's namespaces does not count."""
    start, end = map(float, site.run(user, f"start=$EPOCHREALTIME; {command} >&2; echo $start $EPOCHREALTIME").split())
    return (time.time() if await_removal(site, runtime) else end) - start


def disk_usage(directory: Path, unit: str) -> int:
    """Runs outside the site's namespaces, where the containers' mounts are not visible. du fails if a file vanishes, but still counts."""
    done = subprocess.run(["du", "--summarize", unit, directory], capture_output=True, text=True, check=False)
    if not done.stdout:
        raise Failure(done.stderr)
    return int(done.stdout.split()[0])


def usage(site: Site, runtime: str) -> dict[str, int]:
    places = {"store": runtimes.store(runtime, NODE), "data_directory": Path("daemons/nodes", NODE, "data")}
    units = {"inodes": "--inodes", "bytes": "--block-size=1"}
    return {f"{name}_added_{unit}": disk_usage(site.directory / places[name], units[unit]) for name in places for unit in units}


def added_by_running_job(site: Site, runtime: str) -> dict[str, int]:
    before = usage(site, runtime)
    site.run(USER, f"{RUN} -d -n second --image {IMAGE} -- sleep 3600; trainyard job exec second --wait -- true")
    during = usage(site, runtime)
    site.run(USER, "trainyard cancel second")
    await_removal(site, runtime)
    return {name: during[name] - before[name] for name in before}


def jobs(site: Site, runtime: str, repeats: int) -> Report:
    """Needs a site on which no job has used the image."""
    # The reference reads no login profile.
    site.run(USER, "rm .profile")
    account = f"{USERS[USER]}:{USERS[USER]}"
    commands = {
        "job": (USER, f"{RUN} --image {IMAGE} -- true"),
        "reference": (ADMIN, f"{shlex.join(runtimes.client(runtime, NODE))} run --rm --user {account} --network host {IMAGE} true"),
        "host": (USER, f"{RUN} -- true"),
    }
    first = until_removed(site, runtime, *commands["job"])
    added = added_by_running_job(site, runtime)
    timings: dict[str, list[float]] = {name: [] for name in commands}
    # In turn, so that all meet the same load of the machine. The first round fills the caches, and does not count.
    for number in range(repeats + 1):
        for name in reversed(commands) if number % 2 else commands:
            timings[name].append(until_removed(site, runtime, *commands[name]))
    job, reference, host = (round(median(timings[name][1:]), 4) for name in commands)
    return {
        "first job": {"seconds": round(first, 4)},
        "later job": {"seconds": job, f"{runtime}_seconds": reference, "ratio": ratio(job, reference), **added},
        "job without an image": {"seconds": host},
    }
