# run: --gpus 2 --torchrun -- python PROGRAM; stuck: rank 1
"""A DataLoader worker opens a file that never answers, as on a dead mount."""

import os
import time

import torch
import torch.distributed as dist
from scenario import hangs_now
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from tqdm import tqdm


class Images(Dataset):
    def __len__(self):
        return 4000

    def __getitem__(self, index):
        if index == 161:
            os.mkfifo("161.jpg")
            hangs_now()
            with open("161.jpg", "rb") as file:
                file.read()
        return torch.randn(32), index % 10


def main():
    dist.init_process_group("gloo")
    data = Images()
    loader = DataLoader(data, batch_size=4, num_workers=2, sampler=DistributedSampler(data, shuffle=False))
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    for images, labels in tqdm(loader, disable=dist.get_rank() != 0):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(images), labels).backward()
        optimizer.step()
        time.sleep(0.15)


if __name__ == "__main__":
    main()
