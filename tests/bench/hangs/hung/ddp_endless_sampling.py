# run: --gpus 3 --torchrun -- python PROGRAM; stuck: rank 2
"""Negative sampling never ends for a user who has seen every item, so one rank spins and the others wait."""

import random
import time

import torch
import torch.distributed as dist
from scenario import hangs_now

ITEMS = 50


def negative(seen):
    while True:
        item = random.randrange(ITEMS)
        if item not in seen:
            return item


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Embedding(ITEMS, 8))
    for user in range(1000):
        seen = {user % ITEMS}
        if rank == 2 and user == 14:
            seen = set(range(ITEMS))
            hangs_now()
        loss = model(torch.tensor([negative(seen)])).pow(2).sum()
        loss.backward()
        if rank == 0:
            print(f"batch {user}/1000 | bpr_loss: {loss.item():.3f}")
        time.sleep(0.2)


main()
