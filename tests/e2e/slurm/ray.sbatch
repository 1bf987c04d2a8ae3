#!/bin/bash
#SBATCH --nodes=2
#SBATCH --exclusive
#SBATCH --tasks-per-node=1
#SBATCH --cpus-per-task=1
#SBATCH --gpus-per-task=1

# As Ray's manual recommends: each daemon is a step in the background, which ends with the script.
export RAY_USAGE_STATS_ENABLED=0
RAY_AUTH_TOKEN=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
export RAY_AUTH_TOKEN
mapfile -t hosts < <(scontrol show hostnames "$SLURM_JOB_NODELIST")
on() { srun --nodes=1 --ntasks=1 -w "$@"; }
address=$(on "${hosts[0]}" hostname --ip-address)
common=(--num-cpus "$SLURM_CPUS_PER_TASK" --num-gpus "$SLURM_GPUS_PER_TASK" --object-store-memory 100000000 --block)

on "${hosts[0]}" ray start --head --node-ip-address="$address" --port=6379 --include-dashboard=false "${common[@]}" &
until (: <"/dev/tcp/$address/6379") 2>/dev/null; do sleep 1; done
for host in "${hosts[@]:1}"; do
  on "$host" ray start --address "$address:6379" "${common[@]}" &
done
python -u with_ray.py "$address:6379"
