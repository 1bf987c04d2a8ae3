"""Runs the DDP recipe with one rank on each node, and strikes one rank at a random moment. Usage: struck.py SEED [OPTION...].

The victim never saves. It writes the number of steps that it had finished to the file `struck-SEED`. Seed 0 strikes no rank.
"""

import os
import random
import signal
import sys
import threading
import time
from pathlib import Path

import train_ddp

seed = int(sys.argv.pop(1))
draw = random.Random(seed)
victim, delay, fault = draw.randrange(2), draw.uniform(0, 0.5), ["kill", "exit", "freeze", "hang"][seed % 4]
os.environ.setdefault("RANK", os.environ.get("NODE_RANK") or os.environ.get("SLURM_PROCID", ""))
os.environ.update(WORLD_SIZE="2", GLOO_SOCKET_IFNAME="eth0")


def strike(state: train_ddp.State, first: int) -> None:
    while state.step < first + 3:
        time.sleep(0.01)
    time.sleep(delay)
    Path(f"struck-{seed}").write_text(str(state.step))
    if fault == "exit":
        os._exit(3)
    signal.pthread_kill(threading.main_thread().ident, {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "hang": signal.SIGUSR1}[fault])


def await_strike(state: train_ddp.State, *_: int) -> None:
    signal.signal(signal.SIGUSR1, lambda *_: threading.Event().wait())
    threading.Thread(target=strike, args=[state, state.step], daemon=True).start()


if seed and int(os.environ["RANK"]) == victim:
    train_ddp.State.save_on = await_strike
train_ddp.main()
