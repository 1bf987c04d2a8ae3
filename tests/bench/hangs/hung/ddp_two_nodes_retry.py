# run: --nodes 2 --gpus 1 --torchrun -- python PROGRAM; stuck: rank 1
"""One rank retries a missing shard for ever and says so, while rank 0 logs only to TensorBoard."""

import logging
import os
import time

import torch
import torch.distributed as dist
from scenario import hangs_now
from torch.utils.tensorboard import SummaryWriter

logging.basicConfig(format="%(asctime)s %(message)s")


def load(path):
    while True:
        try:
            return torch.load(path)
        except FileNotFoundError:
            hangs_now()
            logging.warning("%s is not available, trying again in 3 s", path)
            time.sleep(3)


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    writer = SummaryWriter(os.environ["TRAINYARD_OUTPUT"], flush_secs=2) if rank == 0 else None
    for shard in range(40 if rank == 0 else 14):
        torch.save(torch.randn(8, 4), f"shard-{rank}-{shard}.pt")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    for shard in range(40):
        loss = model(load(f"shard-{rank}-{shard}.pt")).pow(2).mean()
        loss.backward()
        if writer:
            writer.add_scalar("train/loss", loss.item(), shard)
        time.sleep(0.2)


if __name__ == "__main__":
    main()
