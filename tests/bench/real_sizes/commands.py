"""The commands of the cheat sheet that concern one job or sweep, on a used site against a new one.

`run --torchrun` is left out, because its time is that of importing PyTorch.
"""

import os
from collections import defaultdict
from statistics import median

from used_site.site import Site

from .measure import USER, Report, Timing, ratio, timed

SWEEP = "--param SEED=1:40:40"
JOB_FILE = "trainyard run -g 1 --dry-run -- true >job.yaml"
SLEEPER = """'trap : USR1; python3 -c "import time; time.sleep(3600)" & while :; do wait; done'"""
RESULTS = "'cd $TRAINYARD_OUTPUT; mkdir -p out/checkpoint-37; echo 1 | tee out/checkpoint-37/model.pt >model.pt; seq 100'"
FORWARD = """
coproc { exec trainyard job forward -n busy@ 0:6006 2>&1; }
read -ru ${COPROC[0]} line; kill $!; wait; [[ $line = *forwarded* ]]
"""
# One round. `@` becomes a suffix of the round, and `#` one of the whole row. Steps without a name are not reported.
STEPS = (
    ("run", f"trainyard run -n done@ -g 1 -- {RESULTS}"),
    ("run --nodes 2 --each-node", "trainyard run --nodes 2 --each-node -- true"),
    ("run -it", "script -qec 'trainyard run -g 1 -it -- true' /dev/null"),
    ("job wait", "trainyard job wait -n done@"),
    ("job show", "trainyard job show -n done@"),
    ("logs -f", "trainyard logs -f done@"),
    ("logs --tail 10", "trainyard logs done@ --tail 10"),
    ("logs --tail 10, long log", "trainyard logs pretrain --tail 10"),
    ("job top --history", "trainyard job top -n done@ --history"),
    ("job file get", "trainyard job file get -n done@ -d output --to results/@"),
    ("job file rm", "trainyard job file rm -n done@ -r out/checkpoint-37"),
    ("job delete", "trainyard job delete -y done@"),
    ("run --detach", f"trainyard run --detach -n busy@ -g 1 -- {SLEEPER}"),
    ("", "trainyard job exec busy@ --wait -- true; until trainyard job top -n busy@ | grep node-; do sleep 0.2; done"),
    ("job top", "trainyard job top -n busy@"),
    ("job stacks", "trainyard job stacks -n busy@"),
    ("job shell", "echo exit | script -qec 'trainyard job shell -n busy@' /dev/null"),
    ("ssh-config", "trainyard ssh-config busy@"),
    ("job forward", FORWARD),
    ("job signal", "trainyard job signal -n busy@ -s USR1"),
    ("job requeue", "trainyard job requeue -n busy@"),
    ("", "trainyard cancel busy@"),
    ("job create", "trainyard job create -n later@ -f job.yaml --begin 1h"),
    ("job explain", "trainyard job explain -n later@"),
    ("job hold", "trainyard job hold -n later@"),
    ("job release", "trainyard job release -n later@"),
    ("job update --priority", "trainyard job update -n later@ --priority high"),
    ("job update --time", "trainyard job update -n later@ --time 12:00:00"),
    ("cancel", "trainyard cancel later@"),
    ("job retry", "trainyard job retry -n later@"),
    ("", "trainyard job delete -y later@"),
    ("job create, sweep", f"trainyard job create -n grid@ -f job.yaml {SWEEP} --max-running 4 --begin 1h"),
    ("cancel, sweep", "trainyard cancel grid@"),
    ("job delete, sweep", "trainyard job delete -y grid@"),
    ("job wait, sweep", "trainyard job wait lr#"),
    ("job list --filter, sweep", "trainyard job list --filter 'name ~ lr#-*'"),
    ("experiment show --array", "trainyard experiment show runs --array lr# --best loss"),
)


def compare(used: Site, new: Site, repeats: int) -> Report:
    """Each step runs on both sites in turn, so that both meet the same load of the machine."""
    row = os.urandom(3).hex()
    timings: dict[str, tuple[list[Timing], list[Timing]]] = defaultdict(lambda: ([], []))
    for site in used, new:
        site.run(USER, f"trainyard config set cluster debug; {JOB_FILE}")
        site.run(USER, f"trainyard run -d -n lr{row} -g 1 {SWEEP} -- 'echo loss=0.$PARAM_SEED'; trainyard job wait lr{row}")
    for number in range(repeats):
        for name, command in STEPS:
            for index in (0, 1) if number % 2 else (1, 0):
                timings[name][index].append(timed((used, new)[index], command.replace("@", f"{row}r{number}").replace("#", row)))
    del timings[""]
    return {name: summary(*pair) for name, pair in timings.items()}


def summary(used: list[Timing], new: list[Timing]) -> Report:
    seconds, new_seconds = (median(timing.seconds for timing in timings) for timings in (used, new))
    peak, new_peak = (max(timing.peak_mib for timing in timings) for timings in (used, new))
    return {
        "seconds": round(seconds, 4),
        "new_site_seconds": round(new_seconds, 4),
        "ratio": ratio(seconds, new_seconds),
        "client_peak_mib": peak,
        "new_site_client_peak_mib": new_peak,
    }
