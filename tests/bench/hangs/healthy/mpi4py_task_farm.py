# run: --gpus 3 --mpi=3 -- python PROGRAM; stuck: none
"""The root polls for results; one worker has finished, and the other has a long task."""

import random
import time

from mpi4py import MPI
from scenario import QUIET, lasting

comm = MPI.COMM_WORLD


def simulate(seconds):
    position = 0.0
    for _ in lasting(seconds=seconds):
        position += random.gauss(0, 1)
        time.sleep(0.02)
    return position


if comm.rank == 0:
    for _ in range(comm.size - 1):
        while not comm.iprobe():
            time.sleep(0.1)
        print("result", comm.recv())
else:
    comm.send(simulate(QUIET if comm.rank == 2 else 1), dest=0)
