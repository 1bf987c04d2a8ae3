"""Counts steps, each with an all-reduce, until the file `stop` exists."""

import itertools
import os
import time

import torch
import torch.distributed

torch.distributed.init_process_group("gloo")
for step in itertools.count():
    stop = torch.tensor(int(os.path.exists("stop")))
    torch.distributed.all_reduce(stop)
    if stop:
        break
    print(f"rank {torch.distributed.get_rank()} step {step}", flush=True)
    time.sleep(0.1)
