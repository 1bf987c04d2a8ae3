# run: --gpus 1 -- python PROGRAM; stuck: none
"""A client polls until its model server, a child process, has loaded the weights."""

import multiprocessing
import time
from pathlib import Path

import numpy as np
from scenario import lasting


def serve():
    layers = []
    for _ in lasting():
        layers.append(np.random.rand(50_000).astype("float16"))
        time.sleep(0.2)
    Path("server.ready").touch()


if __name__ == "__main__":
    multiprocessing.Process(target=serve).start()
    while not Path("server.ready").exists():
        print("waiting for the server to start...")
        time.sleep(3)
    print("the server is ready")
