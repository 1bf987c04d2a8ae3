"""Runs one Ray task on each node of the job."""

import os
import sys
import time

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

ray.init(address=sys.argv[1])
while len(ray.nodes()) < int(os.environ["SLURM_JOB_NUM_NODES"]):
    time.sleep(0.5)
where = ray.remote(num_gpus=1)(lambda: os.environ["SLURMD_NODENAME"])
tasks = [where.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)).remote() for node in ray.nodes()]
print("tasks ran on", *sorted(ray.get(tasks)))
