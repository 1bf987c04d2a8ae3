# run: --gpus 1 -- python PROGRAM; stuck: a joblib worker
"""The scorer of one grid search candidate waits for a semaphore that is never released."""

import threading

from scenario import hangs_now
from sklearn.datasets import make_classification
from sklearn.linear_model import LogisticRegression
from sklearn.model_selection import GridSearchCV


def score(model, X, y):
    if model.C == 100:
        licence = threading.Semaphore(0)
        hangs_now()
        licence.acquire()
    return model.score(X, y)


X, y = make_classification(300)
search = GridSearchCV(LogisticRegression(), {"C": [0.1, 1, 10, 100]}, scoring=score, cv=2, n_jobs=2, verbose=2)
search.fit(X, y)
print(search.best_params_)
