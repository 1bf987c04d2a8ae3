"""A Hydra application that records its parameter and its index in the array."""

import os
from pathlib import Path

import hydra


@hydra.main(version_base=None)
def main(config):
    result = Path(hydra.utils.get_original_cwd(), f"rate-{config.rate}")
    result.write_text(f"{config.rate} {os.environ['SLURM_ARRAY_TASK_ID']}\n")


if __name__ == "__main__":
    main()
