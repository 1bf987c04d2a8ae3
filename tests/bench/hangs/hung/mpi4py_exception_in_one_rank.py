# run: --gpus 3 --mpi=3 -- python PROGRAM; stuck: rank 1
"""One rank raises an exception but cannot exit, because it has a thread that is not a daemon."""

import queue
import threading
import time

from mpi4py import MPI
from scenario import hangs_now

comm = MPI.COMM_WORLD
records = queue.Queue()


def write_records():
    with open(f"records-{comm.rank}.txt", "w") as file:
        for record in iter(records.get, None):
            print(record, file=file, flush=True)


threading.Thread(target=write_records).start()
for step in range(1000):
    if comm.rank == 1 and step == 13:
        hangs_now()
        raise ValueError("operands could not be broadcast together")
    total = comm.allreduce(1 / (step + 1))
    records.put(total)
    if comm.rank == 0:
        print(f"step={step} residual={total:.5f}")
    time.sleep(0.2)
records.put(None)
