"""One job of the sweep in `private-site`. Later trials wait while ~/hold exists. Each adds its events to its output directory."""

import os
import signal
import sys
import time
from pathlib import Path


def record(event: str) -> None:
    with open(Path(os.environ["TRAINYARD_OUTPUT"], "events"), "a") as events:
        print(event, file=events)


received: list[int] = []
for number in [signal.SIGUSR1, signal.SIGTERM]:
    signal.signal(number, lambda number, _: received.append(number))
assert "SLURM_JOB_ID" not in os.environ and os.environ["FROM_MODULE"] == "1"
print("GPU", os.environ["CUDA_VISIBLE_DEVICES"])
if float(sys.argv[2]) > 0.0085 and (Path.home() / "hold").exists():
    record("waits")
    while not received and (Path.home() / "hold").exists():
        time.sleep(0.1)
    # Saving a checkpoint takes a while.
    time.sleep(1)
record("+".join(sorted(signal.Signals(number).name for number in received)) or "done")
