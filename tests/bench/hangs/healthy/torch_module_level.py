# run: --gpus 1 -- python PROGRAM; stuck: none
"""A script from a notebook trains at module level and prints only its result."""

import time

import torch
from scenario import QUIET

x = torch.linspace(-3, 3, 200).unsqueeze(1)
model = torch.nn.Sequential(torch.nn.Linear(1, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
optimizer = torch.optim.Adam(model.parameters())
print("device: cpu")
for _ in range(300):
    optimizer.zero_grad()
    loss = (model(x) - x.sin()).pow(2).mean()
    loss.backward()
    optimizer.step()
    time.sleep(QUIET / 300)
print("final loss", loss.item())
