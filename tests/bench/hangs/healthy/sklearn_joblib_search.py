# run: --gpus 1 -- python PROGRAM; stuck: none
"""The main process waits while joblib workers run a grid search."""

import time

import numpy as np
from scenario import QUIET
from sklearn.datasets import make_classification
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV


def score(model, X, y):
    time.sleep(QUIET / 20)
    return model.score(X, y)


X, y = make_classification(500)
print("searching")
search = GridSearchCV(LogisticRegression(), {"C": np.logspace(-2, 2, 20)}, scoring=score, cv=2, n_jobs=2).fit(X, y)
print(search.best_params_)
