# run: --gpus 1 -- python PROGRAM; stuck: the main thread
"""A worker of a multiprocessing pool is killed, as by the OOM killer, and its result never arrives."""

import multiprocessing
import os
import signal
import time

from scenario import hangs_now
from tqdm import tqdm


def featurize(index):
    time.sleep(0.3)
    if index == 19:
        hangs_now()
        os.kill(os.getpid(), signal.SIGKILL)
    return index * index


if __name__ == "__main__":
    with multiprocessing.Pool(2) as pool:
        features = list(tqdm(pool.imap(featurize, range(20)), total=20))
    print(len(features))
