# run: --gpus 1 -- python PROGRAM; stuck: none
"""Lightning's progress bar stands still while a hook computes a slow metric."""

import difflib
import random
import time

import lightning as L
import torch
from scenario import lasting


class Recognizer(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, batch, index):
        time.sleep(0.2)
        return self.layer(batch).pow(2).mean()

    def on_train_epoch_end(self):
        self.scores = []
        for _ in lasting():
            self.scores.append(difflib.SequenceMatcher(None, random.randbytes(150), random.randbytes(150)).ratio())
            time.sleep(0.01)
        self.log("similarity", sum(self.scores) / len(self.scores))

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)


L.Trainer(accelerator="cpu", max_epochs=1).fit(Recognizer(), torch.utils.data.DataLoader(torch.randn(60, 8), batch_size=4))
