# run: --gpus 1 -- python PROGRAM; stuck: none
"""Each optimizer step accumulates many slow micro-batches, beside a process that records memory use."""

import multiprocessing
import time

import numpy as np
import psutil
from scenario import QUIET


def monitor():
    with open("memory.log", "w", buffering=1) as file:
        while True:
            print(time.time(), psutil.virtual_memory().percent, file=file)
            time.sleep(1)


def main():
    multiprocessing.Process(target=monitor, daemon=True).start()
    print("gradient accumulation: 4")
    for step in range(2):
        gradient = np.zeros(10)
        for micro_batch in np.random.rand(4, 10):
            time.sleep(QUIET / 8)
            gradient += micro_batch
        print(f"step {step} grad_norm {np.linalg.norm(gradient):.3f}")


if __name__ == "__main__":
    main()
