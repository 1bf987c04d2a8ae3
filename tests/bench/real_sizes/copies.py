"""Copies to and from a storage, and from a job, against rsync over ssh on loopback."""

import contextlib
import os
from collections.abc import Iterator

from used_site import files
from used_site.site import ADMIN, Site

from .measure import USER, MemoryWatch, Report, ratio, timed

SSHD_CONFIG = """
ListenAddress 127.0.0.1
HostKey /run/ssh-host-key
PidFile /run/sshd.pid
UsePAM no
PasswordAuthentication no
"""
# The fastest cipher, and one open connection, so that rsync pays for no handshake.
SSH_CONFIG = """
Ciphers aes128-gcm@openssh.com
Compression no
BatchMode yes
StrictHostKeyChecking accept-new
ControlPath ~/.ssh/connection
"""
RSYNC = "rsync -a --fsync -e 'ssh -F .ssh/config'"
STORED = "/srv/storage/bench"


@contextlib.contextmanager
def ssh_connection(site: Site) -> Iterator[None]:
    keygen = "ssh-keygen -q -t ed25519 -N '' -f"
    site.run(ADMIN, f"cd /run; mkdir -p sshd; {keygen} ssh-host-key; cat >sshd_config; /usr/sbin/sshd -f /run/sshd_config", SSHD_CONFIG)
    try:
        site.run(USER, f"mkdir -m 700 .ssh; cd .ssh; {keygen} id_ed25519; cp id_ed25519.pub authorized_keys; cat >config", SSH_CONFIG)
        site.run(USER, "ssh -F .ssh/config -o ConnectionAttempts=10 -E .ssh/log -MNf 127.0.0.1 >/dev/null 2>&1 || { cat .ssh/log; false; }")
        yield
    finally:
        site.attempt(USER, "ssh -F .ssh/config -O exit 127.0.0.1; rm -r .ssh")
        site.attempt(ADMIN, "kill $(</run/sshd.pid); rm /run/ssh-host-key*")


def twice(site: Site, command: str, copy: str) -> list[Report]:
    """Copies, and then repeats the command with nothing to do. Each time, the copy must equal the source."""
    results = []
    for _ in range(2):
        site.run(USER, "sync -f .")
        with MemoryWatch(site) as memory:
            timing = timed(site, command)
        site.run(USER, f"diff -rq bench/data {copy} | head")
        results.append({"seconds": timing.seconds, "client_peak_mib": timing.peak_mib, **memory.peaks})
    return results


def beside_rsync(name: str, own: list[Report], rsync: list[Report]) -> Report:
    return {
        key: {**result, "rsync_seconds": peer["seconds"], "ratio": ratio(result["seconds"], peer["seconds"])}
        for key, result, peer in zip((name, f"{name} again"), own, rsync)
    }


@contextlib.contextmanager
def scratch(site: Site) -> Iterator[None]:
    site.run(USER, f"mkdir bench {STORED}")
    try:
        yield
    finally:
        site.run(USER, f"rm -rf bench {STORED}")


def put(site: Site) -> list[Report]:
    return twice(site, "trainyard file put bench/data files:bench/", f"{STORED}/data")


def get(site: Site, command: str) -> list[Report]:
    results = twice(site, command, "bench/copy/data")
    site.run(USER, "rm -r bench/copy")
    return results


def compare(site: Site) -> Report:
    """Copies ~/bench/data in every way."""
    with ssh_connection(site):
        rsync_put = twice(site, f"{RSYNC} bench/data 127.0.0.1:{STORED}/", f"{STORED}/data")
        rsync_get = get(site, f"{RSYNC} 127.0.0.1:{STORED}/data bench/copy/")
    site.run(USER, f"rm -r {STORED}/data")
    report = beside_rsync("file put", put(site), rsync_put)
    report |= beside_rsync("file get", get(site, "trainyard file get files:bench/data --to bench/copy/"), rsync_get)
    job = f"results-{os.urandom(3).hex()}"
    output = site.run(USER, f"trainyard run -n {job} -g 1 -- 'mv {STORED}/data $TRAINYARD_OUTPUT; realpath $TRAINYARD_OUTPUT'").strip()
    report |= beside_rsync("job file get", get(site, f"trainyard job file get -n {job} -d output --to bench/copy/"), rsync_get)
    site.run(USER, f"rm -r /srv/storage/workspaces/{output.partition('/workspaces/')[2]}/data")
    return report


def many_files(site: Site, count: int) -> Report:
    with scratch(site):
        files.flat(site.directory / "home" / USER / "bench/data", count, 8000)
        return compare(site)


def large_file(site: Site, megabytes: int) -> Report:
    with scratch(site):
        directory = site.directory / "home" / USER / "bench/data"
        files.make_directory(directory)
        files.write(directory / "model.pt", os.urandom(10**6), megabytes)
        return compare(site)


def huge_directory(site: Site, count: int) -> Report:
    with scratch(site):
        files.flat(site.directory / "home" / USER / "bench/data", count, 0)
        results = put(site) + get(site, "trainyard file get files:bench/data --to bench/copy/")
    return dict(zip(("file put", "file put again", "file get", "file get again"), results))
