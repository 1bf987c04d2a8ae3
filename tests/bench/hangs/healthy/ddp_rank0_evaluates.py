# run: --gpus 3 --torchrun -- python PROGRAM; stuck: none
"""Rank 0 evaluates without output while the other ranks wait at a barrier."""

import time

import torch
import torch.distributed as dist
from scenario import lasting


@torch.no_grad()
def evaluate(model):
    correct = total = 0
    for images in lasting(torch.randn(50, 32, 16)):
        correct += (model(images).argmax(1) == 0).sum().item()
        total += len(images)
        time.sleep(0.05)
    return correct / total


def main():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 4))
    for step in range(15):
        loss = model(torch.randn(8, 16)).pow(2).mean()
        loss.backward()
        if dist.get_rank() == 0:
            print(f"step {step} loss {loss.item():.4f}")
        time.sleep(0.2)
    if dist.get_rank() == 0:
        print("accuracy", evaluate(model.module))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
