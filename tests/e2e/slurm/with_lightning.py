"""Trains with Lightning on two nodes. The first run never finishes, so Lightning must requeue it."""

import os
import time
from pathlib import Path

import lightning
import torch

RUN = int(os.environ.get("SLURM_RESTART_COUNT", "0"))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(4, 1)

    def on_train_start(self):
        print(f"run {RUN}: rank {self.global_rank} of {self.trainer.world_size} starts at step {self.global_step}")

    def training_step(self, batch, index):
        time.sleep(0.1)
        if self.global_step == 3:
            Path("training").write_text("yes")
        self.trainer.should_stop = RUN > 0
        return self.layer(batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


trainer = lightning.Trainer(accelerator="cpu", devices=1, num_nodes=2, strategy="ddp", max_epochs=10_000, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=4))
