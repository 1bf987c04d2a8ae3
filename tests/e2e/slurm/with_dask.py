"""Computes on two workers of dask-jobqueue. The argument is the address at which the nodes reach this host."""

import os
import sys

from dask_jobqueue import SLURMCluster
from distributed import Client

scheduler = {"host": sys.argv[1], "dashboard": False}
with SLURMCluster(cores=1, memory="1GB", log_directory=".", scheduler_options=scheduler) as cluster, Client(cluster) as client:
    cluster.scale(jobs=2)
    client.wait_for_workers(2, timeout=200)
    jobs = set(client.run(os.getenv, "SLURM_JOB_ID").values())
    print(len(jobs), "jobs computed", sum(client.gather(client.map(pow, range(100), [2] * 100))))
