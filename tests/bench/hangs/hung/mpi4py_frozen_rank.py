# run: --gpus 3 --mpi=3 -- python PROGRAM; stuck: rank 2
"""One rank is frozen by SIGSTOP, and the others wait for their nonblocking requests with short sleeps."""

import os
import signal
import time

import numpy as np
from mpi4py import MPI
from scenario import hangs_now


def average(comm, gradient):
    request = comm.Iallreduce(MPI.IN_PLACE, gradient)
    while not request.Test():
        time.sleep(0.01)
    return gradient / comm.size


def main():
    comm = MPI.COMM_WORLD
    for step in range(1000):
        if comm.rank == 2 and step == 14:
            hangs_now()
            os.kill(os.getpid(), signal.SIGSTOP)
        gradient = average(comm, np.random.randn(100))
        if comm.rank == 0:
            print(f"[{step}] grad_norm {np.linalg.norm(gradient):.3f}")
        time.sleep(0.2)


if __name__ == "__main__":
    main()
