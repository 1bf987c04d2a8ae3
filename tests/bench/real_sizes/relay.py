"""Runs in a site, moves into a new network namespace, and carries IP packets between the two with a delay: relay.py DELAY_MS MBIT_PER_S.

`tc netem` is missing in some kernels. A relay of TCP streams would hide the handshake and the slow start, so this one joins two TUN
devices. They pass up to 64 kB of one connection at once, which is why Python is fast enough.

The new namespace has no other device, and even 127.0.0.1 is at the far end. So every address that a client learns leads over the link.
"""

import ctypes
import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from pathlib import Path

DEVICE, NEAR = "link0", "10.30.0.2"
CLONE_NEWNET = 0x40000000
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TUN, IFF_NO_PI, IFF_VNET_HDR = 0x1, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
LARGEST_PACKET = 66_000


def open_device(route: str, megabits: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI | IFF_VNET_HDR))
    fcntl.ioctl(device, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    Path(f"/proc/sys/net/ipv4/conf/{DEVICE}/route_localnet").write_text("1")
    for command in (
        f"ip link set {DEVICE} txqueuelen 10000 up",
        f"ip route add {route} dev {DEVICE}",
        f"tc qdisc add dev {DEVICE} root tbf rate {megabits}mbit burst 256k latency 50ms",
    ):
        subprocess.run(command.split(), check=True)
    return device


def carry(near: int, far: int, delay: float) -> None:
    other = {near: far, far: near}
    in_flight: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for device in select.select([near, far], [], [], timeout)[0]:
            in_flight.append((time.monotonic() + delay, other[device], os.read(device, LARGEST_PACKET)))
        while in_flight and in_flight[0][0] <= time.monotonic():
            os.write(*in_flight.popleft()[1:])


def main(delay_ms: str, megabits: str) -> None:
    far = open_device(NEAR, megabits)
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    near = open_device("default", megabits)
    subprocess.run(["ip", "address", "add", NEAR, "dev", DEVICE], check=True)
    # A cable does not wait for a CPU.
    os.nice(-10)
    print("ready", flush=True)
    carry(near, far, float(delay_ms) / 1000)


if __name__ == "__main__":
    main(*sys.argv[1:])
