# run: --gpus 1 -- python PROGRAM; stuck: none
"""The main thread only joins, and all work is done in other threads."""

import threading
import time

import numpy as np
from scenario import lasting

weights = np.zeros(100)


def actor():
    for episode in lasting():
        weights[episode % 100] += np.random.randn(1000).mean()
        time.sleep(0.1)


print("starting 2 actors")
threads = [threading.Thread(target=actor) for _ in range(2)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print("norm", np.linalg.norm(weights))
