# run: --nodes 2 --gpus 2 --torchrun -- python PROGRAM; stuck: none
"""Four ranks train and print only at the end of a long epoch."""

import time

import torch
import torch.distributed as dist
from scenario import QUIET


def main():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    print("start training")
    for batch in torch.randn(100, 8, 16):
        loss = model(batch).pow(2).mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        time.sleep(QUIET / 100)
    print(f"epoch 1 loss {loss.item():.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
