# run: --gpus 3 --mpi=3 -- python PROGRAM; stuck: rank 2
"""One rank waits for a locked SQLite database, and the others poll in Allreduce."""

import sqlite3
import time

import numpy as np
from mpi4py import MPI
from scenario import hangs_now


def record(generation):
    reader = sqlite3.connect("results.db", isolation_level=None)
    reader.execute("BEGIN EXCLUSIVE")
    hangs_now()
    sqlite3.connect("results.db", timeout=86400).execute(f"CREATE TABLE generation_{generation} (reward)")


def main():
    comm = MPI.COMM_WORLD
    weights = np.zeros(64)
    for generation in range(1000):
        update = np.random.randn(64)
        comm.Allreduce(MPI.IN_PLACE, update)
        weights += 0.01 * update
        if comm.rank == 0:
            print(f"generation {generation} reward {weights.sum():.2f}")
        if comm.rank == 2 and generation == 12:
            record(generation)
        time.sleep(0.2)


main()
