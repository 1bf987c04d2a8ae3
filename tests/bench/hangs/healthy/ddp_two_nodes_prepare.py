# run: --nodes 2 --gpus 1 --torchrun -- python PROGRAM; stuck: none
"""At module level, rank 0 builds a vocabulary while the other node waits for it."""

import collections
import random

import torch.distributed as dist
from scenario import lasting

dist.init_process_group("gloo")
print("world size", dist.get_world_size())
counts = collections.Counter()
if dist.get_rank() == 0:
    for _ in lasting():
        counts.update(f"w{random.randrange(5000)}" for _ in range(1000))
vocabulary = [sorted(counts)]
dist.broadcast_object_list(vocabulary)
print("vocabulary of", len(vocabulary[0]))
dist.destroy_process_group()
