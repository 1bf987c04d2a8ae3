"""Chooses PyTorch's device. In a rehearsal that is the CPU, beside a context of the imitated driver."""

from __future__ import annotations

import datetime
import os

import driver
import torch
import torch.distributed as dist

IS_REAL = "GPU_HOST_REHEARSAL" not in os.environ
DEVICE = torch.device("cuda", 0) if IS_REAL else torch.device("cpu")
RANK, WORLD = int(os.environ.get("RANK", 0)), int(os.environ.get("WORLD_SIZE", 1))

torch.set_num_threads(1)


def imitate_load(is_waiting: bool = False) -> None:
    """Lets the imitated card show what a real one would from now on."""
    if not IS_REAL:
        driver.Gpu().call("imitateLoad", int(is_waiting))


def join_ranks() -> None:
    """NCCL refuses two ranks on one GPU unless they seem to be on different hosts, and then connects them by sockets."""
    os.environ.update(NCCL_HOSTID=f"rank-{RANK}", NCCL_SOCKET_IFNAME="lo", NCCL_IB_DISABLE="1")
    if IS_REAL:
        torch.cuda.set_device(DEVICE)
    # PyTorch's own watchdog must not end a hang.
    dist.init_process_group("nccl" if IS_REAL else "gloo", rank=RANK, world_size=WORLD, timeout=datetime.timedelta(hours=1))
