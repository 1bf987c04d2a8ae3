# run: --gpus 3 --mpi=3 -- python PROGRAM; stuck: none
"""Three ranks iterate in step and print only the result."""

import time

import numpy as np
from mpi4py import MPI
from scenario import QUIET


def main():
    comm = MPI.COMM_WORLD
    print(f"rank {comm.rank} of {comm.size}")
    centre = np.zeros(8)
    for _ in range(60):
        total = np.random.rand(100, 8).mean(axis=0)
        comm.Allreduce(MPI.IN_PLACE, total)
        centre = 0.9 * centre + 0.1 * total / comm.size
        time.sleep(QUIET / 60)
    print(centre.round(2))


main()
