# A login shell resets PATH. In a Trainyard job that was submitted with sbatch, this puts Slurm's commands back on it.
# The variable is set only in those jobs.
if [ -n "${TRAINYARD_SLURM_BIN:-}" ]; then
  PATH=$TRAINYARD_SLURM_BIN:$PATH
  export PATH
fi
