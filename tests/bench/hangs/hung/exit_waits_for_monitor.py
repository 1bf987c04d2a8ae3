# run: --gpus 1 -- python PROGRAM; stuck: the interpreter's exit
"""Training has finished, but a monitor process that writes a CSV file is never stopped."""

import multiprocessing
import os
import time

import psutil
from scenario import hangs_now


def monitor(path):
    while True:
        with open(path, "a") as file:
            print(time.time(), psutil.cpu_percent(), psutil.virtual_memory().used, sep=",", file=file)
        time.sleep(1)


if __name__ == "__main__":
    multiprocessing.Process(target=monitor, args=(os.path.join(os.environ["TRAINYARD_OUTPUT"], "usage.csv"),)).start()
    for epoch in range(1, 11):
        print(f"Epoch {epoch}/10 - loss: {1 / epoch:.4f}")
        time.sleep(0.3)
    print("Done.")
    hangs_now()
