# run: --gpus 1 -- python PROGRAM; stuck: none
"""A loop at module level logs only to W&B."""

import random
import time

import wandb
from scenario import lasting

run = wandb.init(project="bandits", mode="offline")
for step in lasting():
    run.log({"regret": random.random() / (step + 1)})
    time.sleep(0.5)
run.finish()
