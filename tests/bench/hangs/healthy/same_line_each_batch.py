# run: --gpus 1 -- python PROGRAM; stuck: none
"""Each batch prints the same library warning and nothing else."""

import logging
import time

import numpy as np
from scenario import lasting


def predict(batch):
    logging.warning("Setting `pad_token_id` to `eos_token_id` for open-end generation.")
    time.sleep(1)
    return batch.argmax()


predictions = [predict(batch) for batch in lasting(np.random.rand(9, 100))]
print(len(predictions), "predictions")
