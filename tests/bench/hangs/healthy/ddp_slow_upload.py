# run: --gpus 2 --torchrun -- python PROGRAM; stuck: none
"""Rank 0 waits for a command that copies a checkpoint over a slow link, and rank 1 waits at a barrier."""

import subprocess
import time

import torch
import torch.distributed as dist
from scenario import QUIET

COPY = 'for i in $(seq "$0"); do head -c 500000 /dev/zero; sleep 0.5; done | cksum >uploaded'


def main():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 1))
    for step in range(12):
        model(torch.randn(8, 16)).sum().backward()
        print(f"rank {dist.get_rank()} step {step}")
        time.sleep(0.2)
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), "last.pt")
        subprocess.run(["sh", "-c", COPY, str(int(QUIET * 2))], check=True)
    dist.barrier()
    print("saved")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
