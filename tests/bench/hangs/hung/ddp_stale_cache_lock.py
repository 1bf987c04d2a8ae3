# run: --gpus 3 --torchrun -- python PROGRAM; stuck: rank 2
"""Before the first step, at module level, one rank waits for a lock file that an earlier run left behind."""

from pathlib import Path

import torch
import torch.distributed as dist
from scenario import hangs_now
from torch.utils.file_baton import FileBaton

dist.init_process_group("gloo")
rank = dist.get_rank()
Path("extension-2.lock").touch()
print(f"[rank {rank}] loading the fused kernels")
baton = FileBaton(f"extension-{rank}.lock")
if baton.try_acquire():
    baton.release()
else:
    hangs_now()
    baton.wait()

model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
for step in range(100):
    model(torch.randn(4, 8)).sum().backward()
    print("step", step)
