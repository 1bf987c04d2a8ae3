# run: --gpus 1 -- python PROGRAM; stuck: the DataLoader workers
"""The workers of the second epoch are forked while a lock is held, and a thread logs memory use to TensorBoard."""

import os
import threading
import time

import psutil
import torch
from scenario import hangs_now
from torch.utils.tensorboard import SummaryWriter

cache_lock = threading.Lock()
writer = SummaryWriter(os.path.join(os.environ["TRAINYARD_OUTPUT"], "tb"), flush_secs=2)


class Cached(torch.utils.data.Dataset):
    def __len__(self):
        return 60

    def __getitem__(self, index):
        with cache_lock:
            return torch.randn(8)


def log_memory():
    for tick in range(100000):
        writer.add_scalar("system/rss_mb", psutil.Process().memory_info().rss / 2**20, tick)
        time.sleep(2)


threading.Thread(target=log_memory, daemon=True).start()
model = torch.nn.Linear(8, 1)
loader = torch.utils.data.DataLoader(Cached(), batch_size=4, num_workers=2)
batches = iter(loader)
for epoch in range(10):
    print("epoch", epoch)
    for index, batch in enumerate(batches):
        writer.add_scalar("loss", model(batch).pow(2).mean().item(), epoch * 15 + index)
        time.sleep(0.2)
    with cache_lock:
        hangs_now()
        batches = iter(loader)
