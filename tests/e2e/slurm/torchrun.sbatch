#!/bin/bash
#SBATCH --nodes=2
#SBATCH --gpus-per-node=1
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
# Debian's torchrun needs `-r` and `-t` with Python 3.11.
srun python3 -m torch.distributed.run -r 9:1 -t 9:1 --nnodes "$SLURM_NNODES" --nproc_per_node 1 \
  --rdzv_id "$SLURM_JOB_ID" --rdzv_backend c10d --rdzv_endpoint "$head:29500" with_torchrun.py
