# run: --gpus 1 -- python PROGRAM; stuck: none
"""An online classifier trains in silence, and only CodeCarbon writes to the log."""

import os
import time

from codecarbon import OfflineEmissionsTracker
from scenario import lasting
from sklearn.datasets import make_classification
from sklearn.linear_model import SGDClassifier


def main():
    model = SGDClassifier()
    with OfflineEmissionsTracker(country_iso_code="DEU", measure_power_secs=4, output_dir=os.environ["TRAINYARD_OUTPUT"]):
        for X, y in lasting([make_classification(200) for _ in range(7)]):
            model.partial_fit(X, y, classes=[0, 1])
            time.sleep(0.1)
    print("accuracy", model.score(X, y))


main()
