#!/bin/bash
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --time=30
#SBATCH --signal=SIGUSR1@90
#SBATCH --open-mode=append
srun python -u with_lightning.py
