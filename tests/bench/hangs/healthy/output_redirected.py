# run: --gpus 1 -- python PROGRAM; stuck: none
"""A launcher runs trials as subprocesses and captures their output."""

import subprocess
import sys

from scenario import QUIET

TRIAL = """
import sys, time
for step in range(30):
    print(f"step {step} loss {1 / (step + 1):.3f}")
    time.sleep(float(sys.argv[1]) / 30)
"""

print("running 2 trials")
results = [subprocess.check_output([sys.executable, "-c", TRIAL, str(QUIET / 2)], text=True) for _ in range(2)]
print([result.splitlines()[-1] for result in results])
