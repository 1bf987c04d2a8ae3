# run: --gpus 1 -- python PROGRAM; stuck: the pool's threads
"""Tasks wait for subtasks in the same full thread pool, while CodeCarbon keeps logging."""

import os
import time
from concurrent.futures import ThreadPoolExecutor

from codecarbon import OfflineEmissionsTracker
from scenario import hangs_now

pool = ThreadPoolExecutor(1)


def evaluate(fold):
    time.sleep(0.3)
    if fold == 8:
        hangs_now()
        return pool.submit(abs, fold).result()
    return 0.8 + fold / 100


def main():
    tracker = OfflineEmissionsTracker(country_iso_code="CAN", measure_power_secs=3, output_dir=os.environ["TRAINYARD_OUTPUT"])
    tracker.start()
    for fold in range(10):
        print(f"fold {fold} accuracy {pool.submit(evaluate, fold).result():.3f}")
    tracker.stop()


main()
