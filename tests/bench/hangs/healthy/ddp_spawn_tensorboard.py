# run: --gpus 2 -- python PROGRAM; stuck: none
"""Ranks under mp.spawn log only to TensorBoard, which flushes every two minutes by default."""

import os
import time

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from scenario import QUIET
from torch.utils.tensorboard import SummaryWriter


def worker(rank):
    dist.init_process_group("gloo", init_method=f"file://{os.getcwd()}/rendezvous", rank=rank, world_size=2)
    print(f"rank {rank} is ready")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 1))
    with SummaryWriter(f"runs/rank{rank}") as writer:
        for step in range(60):
            loss = model(torch.randn(8, 16)).pow(2).mean()
            loss.backward()
            writer.add_scalar("loss", loss.item(), step)
            time.sleep(QUIET / 60)
    dist.destroy_process_group()


if __name__ == "__main__":
    mp.spawn(worker, nprocs=2)
