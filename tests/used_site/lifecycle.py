"""Starts a site, fills it, and removes it. The file site.json in its directory lets other shells find it."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any, Optional

from . import cgroups, files, images, jobs, runtimes, settings
from .site import ADMIN, USERS, Failure, Site, start_time, until
from .sizes import Sizes

PROGRAMS = ("trainyard", "trainyard-scheduler", "trainyard-agent", "trainyard-sampler", "trainyard-slurm")
# These run at the same time. To add something to the site, give it a field in `Sizes` and a function here.
CONTENTS: tuple[Callable[[Site, Sizes], None], ...] = (
    jobs.history,
    jobs.long_log,
    jobs.busy_gpus,
    files.project,
    files.data_set,
    images.container_image,
)
STOP_SIGNALS = {signal.SIGHUP, signal.SIGINT, signal.SIGTERM}


def note(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def run_script(main: Callable[[], int]) -> None:
    """Runs the main function of a script, so that a signal removes its sites."""
    for number in STOP_SIGNALS:
        signal.signal(number, lambda received, _: sys.exit(128 + received))
    os.umask(0o022)
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"{sys.argv[0]}: {failure}")


def read_record(directory: Path) -> dict[str, Any]:
    try:
        record = directory / "site.json"
        if directory.stat().st_uid != 0 or record.stat().st_uid != 0:
            raise Failure(f"{directory} does not belong to root, so it is not a site")
        return dict(json.loads(record.read_text()))
    except OSError as error:
        raise Failure(f"there is no site in {directory}: {error.strerror}") from error


def write_record(directory: Path, record: dict[str, Any]) -> None:
    (directory / "site.new").write_text(json.dumps(record))
    (directory / "site.new").rename(directory / "site.json")


def install(programs: Path, directory: Path) -> None:
    """The site keeps its own programs, because a build may replace the originals."""
    directory.mkdir()
    for name in PROGRAMS:
        try:
            os.link((programs / name).resolve(), directory / name)
        except OSError:
            shutil.copy(programs / name, directory)


def fill(site: Site, sizes: Sizes, pool: ThreadPoolExecutor, started: float) -> None:
    parts = {pool.submit(part, site, sizes): part.__name__ for part in CONTENTS}
    for done in as_completed(parts):
        done.result()
        note(f"{time.monotonic() - started:5.1f} s  {parts[done].replace('_', ' ')}")


def cancel_jobs(site: Site) -> None:
    """Lets the agents remove what they keep outside the site's cgroups, as they do on a host with only cgroup v2."""
    script = "".join(f"trainyard cancel --filter 'state = running AND user = {user}' & " for user in (*USERS, ADMIN)) + "wait"
    subprocess.run(site.command(ADMIN, ["timeout", "15", "bash", "-c", script]), input=b"", capture_output=True, check=False)


def end_processes(host: subprocess.Popen[bytes], groups: list[str]) -> None:
    """Closes the stdin of the site's first process. The site's containers and mounts disappear with its namespaces."""
    while True:
        try:
            host.communicate(timeout=1)
            return
        except subprocess.TimeoutExpired:
            for group in groups:
                cgroups.thaw(Path(group))


def remove(directory: Path) -> None:
    groups = [Path(group) for group in read_record(directory)["cgroups"]]
    for store in (directory / runtimes.STORES).glob("*"):
        groups += [group for container in runtimes.containers(store) for group in cgroups.of_container(container)]
    try:
        # A list, because one group may only become empty after a later one is thawed.
        until(lambda: all([cgroups.remove(group) for group in groups]), "the site's cgroups are empty", 60)
    finally:
        subprocess.run(["rm", "-rf", "--one-file-system", directory], check=True)


@contextlib.contextmanager
def running(
    programs: Path, sizes: Sizes, directory: Optional[Path] = None, profile_seconds: float = 2, schedulers: int = 1, runtime: str = "podman"
) -> Iterator[Site]:
    if os.geteuid() != 0:
        raise Failure("a site needs root, for its namespaces and accounts")
    if missing := [name for name in PROGRAMS if not (programs / name).is_file()]:
        raise Failure(f"{programs} lacks {', '.join(missing)}; build the workspace")
    runtimes.check_installed(runtime)
    started = time.monotonic()
    try:
        if directory:
            directory.mkdir()
        directory = (directory or Path(tempfile.mkdtemp(prefix="trainyard-used-site.", dir="/var/tmp"))).resolve()
    except OSError as error:
        raise Failure(f"cannot create {error.filename}: {error.strerror}; `tests/used_site/run stop` removes an earlier site") from error
    groups = [str(group) for group in cgroups.planned(f"used-site-{os.urandom(4).hex()}")]
    record: dict[str, Any] = {"owner": [os.getpid(), start_time(os.getpid())], "cgroups": groups}
    write_record(directory, record)
    host, site, pool = None, None, ThreadPoolExecutor(len(CONTENTS))
    try:
        directory.chmod(0o755)
        install(programs, directory / "bin")
        unshare = ["unshare", "--mount", "--net", "--uts", "--ipc", "--pid", "--kill-child", "--mount-proc"]
        words = [*unshare, sys.executable, "-B", "-m", "used_site.host", str(directory), str(schedulers), runtime, *groups]
        host = subprocess.Popen(words, cwd=Path(__file__).parents[1], stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        if not host.stdout or not host.stdout.readline():
            raise Failure("the daemons did not start")
        site = Site(directory, int(Path(f"/proc/{host.pid}/task/{host.pid}/children").read_text()))
        settings.apply(site)
        fill(site, sizes, pool, started)
        # Last, so that the jobs above do not wait for the profiles.
        settings.write_profiles(site, profile_seconds)
        write_record(directory, {**record, "init": [site.init, start_time(site.init)]})
        note(f"{time.monotonic() - started:5.1f} s  the site is in {directory}")
        yield site
    except Failure:
        for log in sorted(directory.glob("logs/*")):
            note("\n".join([f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-3:]]))
        raise
    finally:
        # A second Ctrl-C must not interrupt the removal.
        handlers = {number: signal.signal(number, signal.SIG_IGN) for number in STOP_SIGNALS}
        if site:
            cancel_jobs(site)
        if host:
            end_processes(host, groups)
        pool.shutdown()
        remove(directory)
        for number, handler in handlers.items():
            signal.signal(number, handler)


def find(directory: Path) -> Site:
    pid, started = read_record(directory).get("init", (0, None))
    if start_time(pid) != started:
        raise Failure(f"the site in {directory} is not ready, or no longer runs")
    return Site(directory, pid)


def stop(directory: Path) -> None:
    """Also removes the remains of a site whose script was killed."""
    pid, started = read_record(directory)["owner"]
    if start_time(pid) == started:
        os.kill(pid, signal.SIGTERM)
        until(lambda: start_time(pid) != started, "the site has stopped", 600)
    if directory.exists():
        remove(directory)
