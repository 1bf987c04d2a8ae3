"""One of two ranks, of which rank 1 blocks for ever before all-reduce number STEP. With `monitor`, a Python thread keeps measuring.

  hang.py STEP [monitor]
"""

from __future__ import annotations

import os
import sys
import threading
import time

import torch
import torch.distributed as dist
from device import DEVICE, RANK, imitate_load, join_ranks


def monitor() -> None:
    while True:
        measured = (time.time(), os.getloadavg())  # noqa: F841
        time.sleep(0.5)


def load_batch() -> None:
    print("hanging", flush=True)
    os.read(os.pipe()[0], 1)


def main(last_step: int) -> None:
    print(f"pid {os.getpid()}", flush=True)
    if "monitor" in sys.argv:
        threading.Thread(target=monitor, daemon=True).start()
        for shard in range(16):
            print(f"loading shard {shard}/16", flush=True)
            time.sleep(0.7)
    join_ranks()
    imitate_load(is_waiting=True)
    for step in range(last_step + 1):
        if (step, RANK) == (last_step, 1):
            load_batch()
        data = torch.ones(1024, device=DEVICE)
        dist.all_reduce(data)
        # NCCL only queues the operation. The rank waits when it reads the result.
        print(f"step {step} sum {data[0].item()}", flush=True)


main(int(sys.argv[1]))
