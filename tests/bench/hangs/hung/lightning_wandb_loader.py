# run: --gpus 1 -- python PROGRAM; stuck: a DataLoader worker
"""Stock Lightning with its W&B logger, and a DataLoader worker that waits for a stream without a timeout."""

import os
import socket
import time

import lightning as L
import torch
from lightning.pytorch.loggers import WandbLogger
from scenario import hangs_now


class Clips(torch.utils.data.Dataset):
    def __len__(self):
        return 4000

    def __getitem__(self, index):
        if index == 80:
            stream, _camera = socket.socketpair()
            hangs_now()
            stream.recv(4096)
        return torch.randn(8)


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


if __name__ == "__main__":
    logger = WandbLogger(project="video", offline=True, save_dir=os.environ["TRAINYARD_OUTPUT"])
    trainer = L.Trainer(accelerator="cpu", max_epochs=3, logger=logger, log_every_n_steps=1)
    trainer.fit(Model(), torch.utils.data.DataLoader(Clips(), batch_size=4, num_workers=1))
