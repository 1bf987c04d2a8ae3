"""A rank that saves on SIGTERM, and fails on SIGUSR1. Usage: survivor.py JOB SECONDS_TO_SAVE."""

import os
import signal
import sys
import time
from pathlib import Path

job, node = sys.argv[1], os.environ["TRAINYARD_NODE"]


def save(*_: object) -> None:
    signal.signal(signal.SIGTERM, lambda *_: None)
    try:
        # One rank of each node finishes long before the others.
        os.mkdir(f"{job}.{node}.first")
    except FileExistsError:
        time.sleep(float(sys.argv[2]))
    print("saving", flush=True)
    Path(os.environ.get("TRAINYARD_OUTPUT", "."), f"{job}.saved {node} {os.getpid()}").touch()
    os._exit(128 + signal.SIGTERM)


if os.environ["TRAINYARD_ATTEMPT"] == "1":
    signal.signal(signal.SIGTERM, save)
    signal.signal(signal.SIGUSR1, lambda *_: os._exit(3))
    with open(f"{job}.ranks", "a") as ranks:
        ranks.write(f"{node} {os.getpid()}\n")
    signal.pause()
