# run: --gpus 3 --torchrun -- python PROGRAM; stuck: rank 0
"""Rank 0 has one batch more, so it waits in backward while the others wait at the barrier."""

import time

import torch
import torch.distributed as dist
from scenario import hangs_now


def train_one_epoch(model, batches):
    for index, batch in enumerate(batches):
        if index == 15:
            hangs_now()
        loss = model(batch).pow(2).mean()
        loss.backward()
        print(f"rank {dist.get_rank()}: batch {index}, loss {loss.item():.3f}")
        time.sleep(0.2)


def main():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    batches = torch.randn(46, 8, 4)[dist.get_rank() :: dist.get_world_size()]
    for _ in range(10):
        train_one_epoch(model, batches)
        dist.barrier()


if __name__ == "__main__":
    main()
