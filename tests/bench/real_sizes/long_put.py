"""Puts one large file over the link, against a plain TCP connection."""

import os
import shlex
import subprocess

from used_site import files
from used_site.site import ADMIN, Failure, Site

from .copies import STORED
from .link import MEGABITS, Workstation
from .measure import USER, Report, ratio, timed

# With Linux's send buffer of 4 MiB, one connection cannot fill this link. The settings belong to the network namespace.
TUNE = "cd /proc/sys/net/ipv4; echo 4096 16384 33554432 >tcp_wmem; echo 4096 131072 33554432 >tcp_rmem"
SINK = """
import socket
server = socket.create_server(("127.0.0.1", 7499))
print("ready", flush=True)
connection, buffer, total = server.accept()[0], bytearray(2**20), 0
while count := connection.recv_into(buffer):
    total += count
connection.sendall(b"%d" % total)
"""
SOURCE = """
import os, socket, time
start = time.monotonic()
connection = socket.create_connection(("127.0.0.1", 7499))
connected = time.monotonic()
connection.sendfile(open("model.pt", "rb"))
connection.shutdown(socket.SHUT_WR)
assert int(connection.recv(100)) == os.path.getsize("model.pt")
print(connected - start, time.monotonic() - start)
"""


def rate(megabytes: int, seconds: float) -> Report:
    return {"seconds": round(seconds, 4), "share_of_line": ratio(megabytes * 8 / seconds, MEGABITS)}


def bare_link(site: Site, workstation: Workstation, megabytes: int) -> Report:
    with subprocess.Popen(site.command(USER, ["timeout", "300", "python3", "-c", SINK]), stdout=subprocess.PIPE) as sink:
        if not sink.stdout or not sink.stdout.readline():
            raise Failure("the receiver of the plain copy did not start")
        handshake, seconds = map(float, workstation.run(USER, f"python3 -c {shlex.quote(SOURCE)}").split())
    return rate(megabytes, seconds) | {"handshake_seconds": round(handshake, 4)}


def both(site: Site, workstation: Workstation, megabytes: int) -> tuple[Report, Report]:
    site.run(USER, "sync -f .")
    bare = bare_link(site, workstation, megabytes)
    before = workstation.bytes_sent()
    timing = timed(workstation, "trainyard file put model.pt files:bench/")
    sent = workstation.bytes_sent() - before
    site.run(USER, f"cmp /srv/workstation/{USER}/model.pt {STORED}/model.pt; rm {STORED}/model.pt")
    return bare, rate(megabytes, timing.seconds) | {"bytes_sent": sent, "client_peak_mib": timing.peak_mib}


def compare(site: Site, workstation: Workstation, megabytes: int) -> Report:
    """The Python package has no call that puts a file."""
    files.write(workstation.home / "model.pt", os.urandom(10**6), megabytes)
    report = dict(zip(("bare_link", "command"), both(site, workstation, megabytes)))
    for host in site, workstation:
        host.run(ADMIN, TUNE)
    return report | dict(zip(("tuned_bare_link", "tuned_command"), both(site, workstation, megabytes)))
