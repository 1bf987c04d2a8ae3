# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""XGBoost calls a data iterator that waits for a named pipe without a writer."""

import os

import numpy as np
import xgboost as xgb
from scenario import hangs_now


class Parts(xgb.DataIter):
    def __init__(self):
        self.index = 0
        super().__init__()

    def next(self, input_data):
        print("reading part", self.index)
        if self.index == 5:
            os.mkfifo("part-5.npy")
            hangs_now()
            np.load("part-5.npy")
        input_data(data=np.random.rand(200, 5), label=np.random.rand(200))
        self.index += 1
        return self.index < 10

    def reset(self):
        self.index = 0


xgb.train({"nthread": 1}, xgb.QuantileDMatrix(Parts(), nthread=1), 100)
