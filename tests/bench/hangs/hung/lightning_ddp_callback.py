# run: --gpus 2 --torchrun -- python PROGRAM; stuck: rank 1
"""A Lightning callback of one rank waits for a result that is never set, beside a CSV logger."""

import os
import time
from concurrent.futures import Future

import lightning as L
import torch
from lightning.pytorch.loggers import CSVLogger
from scenario import hangs_now


class Regressor(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, batch, index):
        time.sleep(0.2)
        loss = self.layer(batch).pow(2).mean()
        self.log("train_loss", loss, prog_bar=True)
        return loss

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters())


class ExportSamples(L.Callback):
    def on_train_batch_end(self, trainer, module, outputs, batch, index):
        if trainer.global_rank == 1 and index == 15:
            export = Future()
            hangs_now()
            export.result()


logger = CSVLogger(os.environ["TRAINYARD_OUTPUT"], flush_logs_every_n_steps=5)
trainer = L.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=5, logger=logger, callbacks=ExportSamples())
trainer.fit(Regressor(), torch.utils.data.DataLoader(torch.randn(2000, 8), batch_size=4))
