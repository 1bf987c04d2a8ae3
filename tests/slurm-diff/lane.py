"""Starts one site, and runs the scenarios that no other lane has taken. `run` starts it in new namespaces."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

from sites import HERE, UID, Slurm, Trainyard

TIMEOUT = int(os.environ.get("SLURM_DIFF_TIMEOUT", "200"))


def install_words(site):
    (site.root / "bin").mkdir(exist_ok=True)
    text = (HERE / "programs/words.sh").read_text().replace("@HOME@", site.env["HOME"])
    site.write("bin/words.sh", text, 0o755)
    for name in re.findall(r"^(\w+)\(\)", text, re.MULTILINE):
        (site.root / "bin" / name).symlink_to("words.sh")


def observe(site, name, body):
    directory, current = site.user_directory(f"home/{name}"), site.root / "home/current"
    current.unlink(missing_ok=True)
    current.symlink_to(directory)
    started, faults, values = time.monotonic(), [], {}
    with open(directory / ".log", "a") as log:
        as_user = {"user": UID, "group": UID, "extra_groups": [], "cwd": directory, "env": site.env, "start_new_session": True}
        shell = subprocess.Popen(["bash", "-c", f". words.sh\n{body}"], stdout=log, stderr=log, **as_user)
    try:
        shell.wait(TIMEOUT)
    except subprocess.TimeoutExpired:
        faults.append(f"timed out with this queue:\n{site.ask('squeue')}")
    with contextlib.suppress(ProcessLookupError):
        os.killpg(shell.pid, signal.SIGKILL)

    def read(*patterns):
        text = "".join(path.read_text(errors="replace") for pattern in patterns for path in directory.glob(pattern))
        return text.replace(str(directory), "DIR").replace(str(site.root), "ROOT")

    for line in read(".observed").splitlines():
        key, _, value = line.partition("\t")
        if key in values or not value:
            faults.append(f"{key} is empty or repeated")
        values[key] = value
    if not values:
        faults.append("observed nothing")
    messages = read(".log", "slurm-*.out")[-20000:]
    (directory / "go").touch()
    site.clear()
    return {"values": values, "faults": faults, "messages": messages, "seconds": time.monotonic() - started}


def main(system, root, binaries):
    if os.getppid() != 1 or os.getpid() > 10:
        sys.exit("lane.py needs its own namespaces; start tests/slurm-diff/run")
    work = root.parent
    site = (Slurm if system == "slurm" else Trainyard)(root, work / "programs")
    try:
        if system == "slurm":
            site.start()
        else:
            site.start(binaries, work / "programs/affinity.so")
        install_words(site)
        site.clear()
        for name, body, result in json.loads((work / f"{system}.json").read_text()):
            try:
                (work / f"{system}-{name}.taken").touch(exist_ok=False)
            except FileExistsError:
                continue
            Path(result).write_text(json.dumps(observe(site, name, body)))
    finally:
        site.stop()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3]))
