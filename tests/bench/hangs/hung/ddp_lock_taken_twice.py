# run: --gpus 3 --torchrun -- python PROGRAM; stuck: rank 1
"""A rare branch takes a lock that its caller already holds, and the other ranks wait in backward."""

import threading
import time

import torch
import torch.distributed as dist
from scenario import hangs_now
from torch.nn.parallel import DistributedDataParallel


class Meter:
    def __init__(self):
        self.lock = threading.Lock()
        self.values = []

    def reset(self):
        with self.lock:
            self.values.clear()

    def add(self, value, overflow):
        with self.lock:
            if overflow:
                hangs_now()
                self.reset()
            self.values.append(value)


def main():
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    model = DistributedDataParallel(torch.nn.Linear(16, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    meter = Meter()
    for step in range(1000):
        loss = model(torch.randn(8, 16)).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        meter.add(loss.item(), overflow=rank == 1 and step == 15)
        if rank == 0:
            print(f"step {step} loss {loss.item():.4f}")
        time.sleep(0.2)


if __name__ == "__main__":
    main()
