"""Makes a user's mistake with PyTorch: `index` reads beyond a table, and `memory` allocates twice the card's memory."""

from __future__ import annotations

import sys

import driver
import torch
from device import DEVICE, IS_REAL

if sys.argv[1] == "index" and IS_REAL:
    table = torch.nn.Embedding(10, 4).to(DEVICE)
    print(table(torch.tensor([10], device=DEVICE)).sum().item())
elif sys.argv[1] == "index":
    gpu = driver.Gpu()
    gpu.launch("assertion")
    gpu.call("cuCtxSynchronize")
elif IS_REAL:
    torch.empty(2 * torch.cuda.get_device_properties(DEVICE).total_memory, dtype=torch.uint8, device=DEVICE)
else:
    gpu = driver.Gpu()
    gpu.allocate(2 * gpu.total_bytes())
