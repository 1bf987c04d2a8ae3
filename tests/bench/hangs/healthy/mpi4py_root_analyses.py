# run: --gpus 2 --mpi=2 -- python PROGRAM; stuck: none
"""The root analyses the results while the other rank polls at a barrier."""

import time

import numpy as np
from mpi4py import MPI
from scenario import lasting


def bootstrap(samples):
    means = []
    for _ in lasting():
        means.append(np.random.choice(samples, len(samples)).mean())
        time.sleep(0.05)
    return np.percentile(means, [5, 95])


comm = MPI.COMM_WORLD
for step in range(12):
    samples = comm.gather(np.random.rand(1000))
    if comm.rank == 0:
        print("sweep", step)
    time.sleep(0.2)
if comm.rank == 0:
    print("interval", bootstrap(np.concatenate(samples)))
comm.Barrier()
