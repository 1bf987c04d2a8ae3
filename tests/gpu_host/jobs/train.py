"""Trains a small transformer to reverse sequences of tokens. Saves on SIGTERM, and resumes from $TRAINYARD_OUTPUT.

Writes `model.pt` and `result.json` there, with the accuracy on new sequences and the time at which each step ended.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from device import DEVICE, IS_REAL, RANK, WORLD, imitate_load, join_ranks
from torch import nn

TOKENS = 32


class Transformer(nn.Module):
    def __init__(self, width: int, layers: int, length: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(TOKENS, width)
        self.places = nn.Parameter(torch.randn(length, width))
        block = {"d_model": width, "nhead": 4, "dim_feedforward": 4 * width, "dropout": 0.0, "batch_first": True, "norm_first": True}
        self.blocks = nn.Sequential(*(nn.TransformerEncoderLayer(**block) for _ in range(layers)))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, TOKENS))

    def forward(self, sequences: torch.Tensor) -> torch.Tensor:
        return self.head(self.blocks(self.tokens(sequences) + self.places))


class Batches(torch.utils.data.Dataset):
    """Each step has its own batch, so that a resumed run continues with the same data."""

    def __init__(self, size: int, length: int) -> None:
        self.shape = (size, length)

    def __getitem__(self, step: int) -> torch.Tensor:
        return torch.randint(TOKENS, self.shape, generator=torch.Generator().manual_seed(step * WORLD + RANK))


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=1_000_000)
    parser.add_argument("--until", type=Path, help="finish when this file exists; a line is printed only every five steps")
    parser.add_argument("--large", action="store_true", help="a model whose steps keep a large GPU busy")
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--compile", action="store_true")
    return parser.parse_args()


def main(wanted: argparse.Namespace) -> None:
    print(f"pid {os.getpid()}", flush=True)
    stops: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: stops.append(number))
    width, layers, length, size = (1024, 6, 256, 64) if wanted.large and IS_REAL else (64, 2, 16, 64)
    output = Path(os.environ["TRAINYARD_OUTPUT"])
    torch.manual_seed(0)
    model = Transformer(width, layers, length).to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1 / width)
    first, checkpoint = 0, output / "checkpoint.pt"
    if checkpoint.exists():
        first, weights, moments = torch.load(checkpoint)
        model.load_state_dict(weights)
        optimizer.load_state_dict(moments)
        print(f"resumed {first}", flush=True)
    forward = torch.compile(model) if wanted.compile else model
    if WORLD > 1:
        join_ranks()
        forward = nn.parallel.DistributedDataParallel(forward)
    imitate_load()
    batches, ends = Batches(size, length), []
    loader = torch.utils.data.DataLoader(batches, batch_size=None, sampler=range(first, wanted.steps), num_workers=wanted.workers)
    for step, batch in zip(itertools.count(first + 1), loader):
        batch = batch.to(DEVICE)
        with torch.autocast(DEVICE.type, dtype=torch.bfloat16, enabled=wanted.large and IS_REAL):
            loss = nn.functional.cross_entropy(forward(batch).flatten(0, 1), batch.flip(1).flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        value = loss.item()
        ends.append(time.time())
        if RANK == 0 and (not wanted.until or step % 5 == 0):
            print(f"step {step} loss {value:.6f}", flush=True)
        if stops:
            torch.save((step, model.state_dict(), optimizer.state_dict()), checkpoint)
            print(f"saved {step}", flush=True)
            sys.exit(128 + signal.SIGTERM)
        if wanted.until and is_over(wanted.until):
            break
    if RANK == 0:
        unseen = batches[wanted.steps].to(DEVICE)
        accuracy = (model(unseen).argmax(-1) == unseen.flip(1)).float().mean().item()
        torch.save(model.state_dict(), output / "model.pt")
        (output / "result.json").write_text(json.dumps({"accuracy": accuracy, "ends": ends}))
    if WORLD > 1:
        torch.distributed.destroy_process_group()


def is_over(file: Path) -> bool:
    """All ranks must agree, or one would wait for the other."""
    if WORLD == 1:
        return file.exists()
    votes = torch.tensor([float(file.exists())], device=DEVICE)
    torch.distributed.all_reduce(votes)
    return bool(votes.item())


if __name__ == "__main__":
    main(options())
