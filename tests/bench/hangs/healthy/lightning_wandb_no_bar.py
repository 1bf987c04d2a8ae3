# run: --gpus 1 -- python PROGRAM; stuck: none
"""Lightning without a progress bar logs only to W&B."""

import os
import time

import lightning as L
import torch
from lightning.pytorch.loggers import WandbLogger
from scenario import QUIET


class Model(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 8)

    def training_step(self, batch, index):
        time.sleep(0.2)
        loss = torch.nn.functional.mse_loss(self.layer(batch), batch)
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


logger = WandbLogger(project="autoencoder", offline=True, save_dir=os.environ["TRAINYARD_OUTPUT"])
trainer = L.Trainer(accelerator="cpu", max_steps=int(QUIET * 5), logger=logger, enable_progress_bar=False)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(40000, 8), batch_size=4))
