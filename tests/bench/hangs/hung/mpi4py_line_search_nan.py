# run: --gpus 2 --mpi=2 -- python PROGRAM; stuck: rank 1
"""A line search never accepts a NaN, so one rank spins; the job logs only to a CSV file."""

import csv
import os
import time

from mpi4py import MPI
from scenario import hangs_now


def line_search(x):
    size = 1.0
    while not (x - size * 2 * x) ** 2 < x**2 + 1e-9:
        size *= 0.3
    return x - size * x


def main():
    comm = MPI.COMM_WORLD
    x = 5.0
    with open(os.path.join(os.environ["TRAINYARD_OUTPUT"], f"history-{comm.rank}.csv"), "w", buffering=1) as file:
        history = csv.writer(file)
        history.writerow(["iteration", "loss"])
        for iteration in range(1000):
            if comm.rank == 1 and iteration == 12:
                x = float("nan")
                hangs_now()
            x = comm.allreduce(line_search(x)) / comm.size + 0.1
            history.writerow([iteration, x * x])
            time.sleep(0.2)


main()
