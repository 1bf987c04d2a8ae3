# run: --gpus 1 -- python PROGRAM; stuck: none
"""An evaluator looks for the next checkpoint of another job. A signal stands for its arrival."""

import signal
import time
from pathlib import Path

from scenario import QUIET

signal.signal(signal.SIGALRM, lambda *_: Path("1.ckpt").touch())
signal.alarm(int(QUIET))
print("waiting for a checkpoint")
while not Path("1.ckpt").exists():
    time.sleep(2)
print("evaluated")
