"""Measures the bus bandwidth of an all-reduce with PyTorch: TEST_RANKS processes, or else one for each GPU with NCCL and one with gloo."""

import datetime
import os
import subprocess
import sys
import time

BACKEND = os.environ["TEST_BACKEND"]
GPUS = int(os.environ["AZ_BATCHAI_GPU_COUNT"]) if BACKEND == "nccl" else 0
PER_NODE = int(os.environ.get("TEST_RANKS", GPUS or 1))
LARGEST_BYTES = 1 << 29 if GPUS == PER_NODE else 1 << 24


def start_ranks() -> int:
    command = [sys.executable, "-c", os.environ["TEST_SOURCE"]]
    ranks = [
        subprocess.Popen(command, env={**os.environ, "TEST_RANK": str(rank)})
        for rank in range(PER_NODE)
    ]
    while True:
        statuses = [rank.poll() for rank in ranks]
        if any(statuses) or None not in statuses:
            for rank in ranks:
                rank.kill()
            return int(any(statuses))
        time.sleep(0.1)


def measure(local_rank: int) -> None:
    if 0 < GPUS < PER_NODE:
        os.environ["NCCL_HOSTID"] = f"rank-{local_rank}"
    import torch
    import torch.distributed as dist

    torch.set_num_threads(1)
    world = int(os.environ["NNODES"]) * PER_NODE
    rank = int(os.environ["NODE_RANK"]) * PER_NODE + local_rank
    device = torch.device("cuda", local_rank % GPUS) if BACKEND == "nccl" else torch.device("cpu")
    if BACKEND == "nccl":
        torch.cuda.set_device(device)
    timeout = datetime.timedelta(seconds=90)
    dist.init_process_group(BACKEND, rank=rank, world_size=world, timeout=timeout)

    def longest(seconds: float) -> float:
        """The highest value of any rank. This is also a barrier."""
        value = torch.tensor([seconds], device=device)
        dist.all_reduce(value, op=dist.ReduceOp.MAX)
        return float(value.item())

    def once(size: int) -> float:
        data = torch.ones(size // 4, device=device)
        longest(0.0)
        start = time.perf_counter()
        dist.all_reduce(data)
        data[0].item()
        seconds = time.perf_counter() - start
        if not bool((data == world).all()):
            sys.exit("the all-reduce returned wrong sums")
        return longest(seconds)

    # The size grows only while that is quick, so that a very slow link does not take minutes.
    size = 1 << 16
    once(size)
    while size < LARGEST_BYTES and min(once(size), once(size)) < 0.1:
        size *= 2
    seconds = min(once(size) for _ in range(6))
    if local_rank == 0:
        bandwidth = size * 2 * (world - 1) / world / seconds / 1e9
        print(f"\nTRAINYARD-TEST\tfact\tpytorch\t\t{torch.__version__}")
        # The format of nccl-tests, in gigabytes per second.
        print(f"# Avg bus bandwidth : {bandwidth:.9f}")
    dist.destroy_process_group()


if PER_NODE > 1 and "TEST_RANK" not in os.environ:
    sys.exit(start_ranks())
measure(int(os.environ.get("TEST_RANK", "0")))
