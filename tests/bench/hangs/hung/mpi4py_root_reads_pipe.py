# run: --gpus 3 --mpi=3 -- python PROGRAM; stuck: rank 0
"""The root reads tasks from a decompressor that stops half-way, and the workers wait in bcast."""

import subprocess

from mpi4py import MPI
from scenario import hangs_now

comm = MPI.COMM_WORLD
if comm.rank == 0:
    source = subprocess.Popen("for i in $(seq 12); do echo $i; sleep 0.2; done; sleep infinity", shell=True, stdout=subprocess.PIPE)
while True:
    task = int(source.stdout.readline()) if comm.rank == 0 else None
    task = comm.bcast(task)
    results = comm.gather(task * comm.rank)
    if comm.rank == 0:
        print("task", task, "gave", results)
        if task == 12:
            hangs_now()
