# run: --gpus 1 -- python PROGRAM; stuck: none
"""XGBoost trains without evaluation output until its time budget is spent."""

import time

import numpy as np
import xgboost as xgb
from scenario import QUIET


class Budget(xgb.callback.TrainingCallback):
    def before_training(self, model):
        self.end = time.monotonic() + QUIET
        return model

    def after_iteration(self, model, epoch, evals_log):
        return time.monotonic() > self.end


data = xgb.DMatrix(np.random.rand(50_000, 20), label=np.random.rand(50_000), nthread=1)
print("rows:", data.num_row())
booster = xgb.train({"nthread": 1, "max_depth": 4}, data, 1_000_000, callbacks=[Budget()])
print("trees:", booster.num_boosted_rounds())
