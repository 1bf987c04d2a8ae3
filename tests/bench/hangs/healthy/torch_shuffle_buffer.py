# run: --gpus 1 -- python PROGRAM; stuck: none
"""The main process waits for its first batch while a DataLoader worker fills a shuffle buffer."""

import random
import time

import torch
from scenario import lasting


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        buffer = []
        for _ in lasting():
            buffer.append(torch.randn(8))
            time.sleep(0.02)
        random.shuffle(buffer)
        yield from buffer[:40]


if __name__ == "__main__":
    model = torch.nn.Linear(8, 1)
    print(model)
    for step, batch in enumerate(torch.utils.data.DataLoader(Stream(), batch_size=4, num_workers=1)):
        print(f"step {step} loss {model(batch).pow(2).mean().item():.3f}")
