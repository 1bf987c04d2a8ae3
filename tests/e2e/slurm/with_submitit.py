"""Uses submitit for an array, a job on two nodes, and a job that saves a checkpoint and is requeued."""

import subprocess
import time
from pathlib import Path

import submitit


class Training(submitit.helpers.Checkpointable):
    runs = 0

    def __call__(self):
        self.runs += 1
        if self.runs == 1:
            Path("started").touch()
            time.sleep(300)
        return self.runs


def position():
    job = submitit.JobEnvironment()
    return job.global_rank, job.node


executor = submitit.AutoExecutor("logs", cluster="slurm")
executor.update_parameters(timeout_min=30, mem_gb=1, slurm_array_parallelism=2)
print("squares", [job.result() for job in executor.map_array(pow, range(4), [2] * 4)])

executor.update_parameters(nodes=2, tasks_per_node=2, gpus_per_node=2)
print("ranks", executor.submit(position).results())

executor.update_parameters(nodes=1, tasks_per_node=1)
training = executor.submit(Training())
while not Path("started").exists():
    time.sleep(0.1)
subprocess.run(["scancel", "--signal=USR2", training.job_id], check=True)
print("resumed in run", training.result())
