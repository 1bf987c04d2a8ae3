# run: --gpus 1 -- python PROGRAM; stuck: none
"""A trainer keeps its state in attributes and logs only to TensorBoard."""

import os
import time

from scenario import QUIET
from tensorboardX import SummaryWriter


class Trainer:
    def __init__(self):
        self.step = 0
        self.writer = SummaryWriter(os.path.join(os.environ["TRAINYARD_OUTPUT"], "events"))

    def train_step(self):
        time.sleep(0.4)
        self.step += 1
        self.writer.add_scalar("loss", 1 / self.step, self.step)

    def fit(self):
        while self.step < QUIET / 0.4:
            self.train_step()
        self.writer.close()


print("training")
Trainer().fit()
