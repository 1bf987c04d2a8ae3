"""Submits the lab's jobs: its history, the job with the long log, and those that still run."""

import itertools
import shlex

from .site import USERS, Site
from .sizes import Sizes

# One finished job in this many really runs. The others are sweeps that are cancelled while they wait.
REAL_ONE_IN = 400
SWEEP_SIZES = (40, 1000, 200, 5000, 100, 2000, 40, 10_000)
# Each epoch is one line of progress frames. The last epoch is a tenth of the log, and has no line break.
PRINT_LOG = r"""
import sys
frames = "".join(f"\r{n // 100:3}%|{'#' * (n // 250):40}| {n + 1:5}/10000 [12:34<56:07,  9.87it/s, loss=0.4321]" for n in range(10000))
megabyte, count = frames.encode().rjust(10**6)[-10**6:], int(sys.argv[1])
for epoch in range(count):
    sys.stdout.buffer.write(megabyte + (b"\nepoch=%d val_loss=%.4f\n" % (epoch, 1 / (epoch + 1)) if epoch + 1 < count * 0.9 else b""))
"""


def run_some(site: Site, count: int) -> None:
    """For each user, one failed job and one sweep that prints a metric."""
    for index, user in enumerate(USERS):
        share = len(range(index, count, len(USERS)))
        if share >= 1:
            site.run(user, f"trainyard run -n {user}-typo -c debug -g 1 -- 'echo no such file >&2; exit 2' || [ $? = 2 ]")
        if share >= 2:
            seeds = ",".join(map(str, range(1, share)))
            site.run(user, f"trainyard run -d -n {user}-seeds -c debug -g 1 --param SEED={seeds} -- 'echo loss=0.$PARAM_SEED'")
            site.run(user, f"trainyard job wait {user}-seeds")


def cancel_many(site: Site, count: int) -> None:
    for number, (user, size) in enumerate(zip(itertools.cycle(USERS), itertools.cycle(SWEEP_SIZES))):
        if count == 0:
            return
        size = min(size, count)
        count -= size
        job = f"-e {'ablations' if number % 8 == 5 else 'runs'} -n {user}-sweep{number}"
        rates = f"0.00001:0.1:{size}:log" if size > 1 else "0.1"
        train = "python -m lab.train --model base --lr $PARAM_LR"
        site.run(user, f"trainyard run -d {job} -g 1 --begin 1h --param LR={rates} -- '{train}'; trainyard cancel {job}")


def history(site: Site, sizes: Sizes) -> None:
    real = min(sizes.jobs, max(2 * len(USERS), sizes.jobs // REAL_ONE_IN))
    run_some(site, real)
    cancel_many(site, sizes.jobs - real)


def long_log(site: Site, sizes: Sizes) -> None:
    if sizes.log_mb:
        site.run("ann", "cat >pretrain.py", PRINT_LOG)
        site.run("ann", f"trainyard run -d -n pretrain -g 1 -- python3 ~/pretrain.py {sizes.log_mb}; trainyard job wait pretrain")


def busy_gpus(site: Site, sizes: Sizes) -> None:
    train = shlex.quote("while :; do echo step=$((++step)) loss=0.$RANDOM; sleep 30; done")
    for first, user in zip(range(0, sizes.busy_gpus, 2), itertools.cycle(USERS)):
        name = f"{user}-finetune{first // 2}"
        site.run(user, f"trainyard run -d -n {name} -g {min(2, sizes.busy_gpus - first)} --time 14d -- {train}")
        site.run(user, f"trainyard job exec {name} --wait -- true")
