"""Fits a line with Lightning, which starts one process for each GPU of the node."""

import os

import lightning
import torch
from torch.utils.data import DataLoader, TensorDataset


class Line(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        inputs, targets = batch
        loss = torch.nn.functional.mse_loss(self.layer(inputs), targets)
        self.log("train_loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.3)


def main() -> None:
    x = torch.linspace(-1, 1, 256).unsqueeze(1)
    model = Line()
    trainer = lightning.Trainer(num_nodes=int(os.environ.get("NNODES", "1")), strategy="ddp", max_epochs=8, log_every_n_steps=8)
    trainer.fit(model, DataLoader(TensorDataset(x, 3 * x), batch_size=16, shuffle=True))
    print(f"rank {trainer.global_rank} of {trainer.world_size} learned y = {model.layer.weight.item():.1f}x")


if __name__ == "__main__":
    main()
