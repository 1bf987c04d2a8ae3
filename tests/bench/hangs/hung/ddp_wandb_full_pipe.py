# run: --gpus 2 --torchrun -- python PROGRAM; stuck: rank 0
"""Rank 0 logs only to W&B, and waits for an upload command whose output pipe no one reads."""

import os
import subprocess
import time

import torch
import torch.distributed as dist
from scenario import hangs_now


def upload(path):
    process = subprocess.Popen(["sh", "-c", 'yes "uploading $0" | head -n 100000', path], stdout=subprocess.PIPE)
    hangs_now()
    process.wait()


def main():
    dist.init_process_group("gloo")
    is_main = dist.get_rank() == 0
    if is_main:
        import wandb

        wandb.init(project="segmentation", mode="offline")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(16, 4))
    for epoch in range(100):
        for _ in range(15):
            loss = model(torch.randn(8, 16)).pow(2).mean()
            loss.backward()
            if is_main:
                wandb.log({"loss": loss.item(), "epoch": epoch})
            time.sleep(0.2)
        if is_main:
            path = os.path.join(os.environ["TRAINYARD_OUTPUT"], f"epoch-{epoch}.pt")
            torch.save(model.state_dict(), path)
            upload(path)
        dist.barrier()


if __name__ == "__main__":
    main()
