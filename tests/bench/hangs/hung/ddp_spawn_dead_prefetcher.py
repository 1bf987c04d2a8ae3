# run: --gpus 3 -- python PROGRAM; stuck: rank 1
"""Under mp.spawn, one rank's prefetch thread dies and its main thread waits for the next batch."""

import os
import queue
import threading
import time

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from scenario import hangs_now


def prefetch(rank, batches):
    for index in range(1000):
        if rank == 1 and index == 16:
            hangs_now()
            raise OSError("image file is truncated")
        batches.put(torch.randn(8, 16))


def worker(rank, world_size):
    dist.init_process_group("gloo", init_method=f"file://{os.getcwd()}/rendezvous", rank=rank, world_size=world_size)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 1))
    batches = queue.Queue(maxsize=1)
    threading.Thread(target=prefetch, args=(rank, batches), daemon=True).start()
    for step in range(1000):
        loss = model(batches.get()).pow(2).mean()
        loss.backward()
        if rank == 0:
            print(f"Train: [{step}/1000] Loss {loss.item():.4f}")
        time.sleep(0.2)


if __name__ == "__main__":
    mp.spawn(worker, args=(3,), nprocs=3)
