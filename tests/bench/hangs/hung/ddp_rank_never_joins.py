# run: --gpus 3 --torchrun -- python PROGRAM; stuck: rank 1
"""One rank waits for a marker under a wrong name, so the others never get past init_process_group."""

import os
import time
from pathlib import Path

import torch.distributed as dist
from scenario import hangs_now


def wait_for_data(rank):
    marker = Path(f"part-{rank}.ready")
    while not marker.exists():
        hangs_now()
        time.sleep(1)


def main():
    rank = int(os.environ["RANK"])
    for name in ["part-0.ready", "part-01.ready", "part-2.ready"]:
        Path(name).touch()
    print(f"| distributed init (rank {rank}): env://")
    wait_for_data(rank)
    dist.init_process_group("gloo")
    dist.barrier()


if __name__ == "__main__":
    main()
