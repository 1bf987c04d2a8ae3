"""Runs each changing command of the administrator's pages twice. The second time, it must change nothing.

A command that fails the first time is a fault too, unless `NOT_HERE` says why it cannot run on this site.
"""

import json
import re
from pathlib import Path
from typing import Any

from .site import ADMIN, Site

PAGES = Path(__file__).resolve().parents[2] / "docs/admin"
READS = re.compile(
    r"trainyard (run|status|export|audit|events|logs|file |support-bundle|backup|.* (list|show|top|test|report|history|explain|gpus)( |$))"
)
NOT_HERE = {
    r"member (add|remove)": "changes the schedulers",
    r"node (reboot '|lost)": "needs a host to reboot or power off",
    r"cert authority remove|cert revoke node": "would lock out the site's hosts",
    r"(job|node) retry": "needs a faulty node",
    r"user link|notification create": "needs an identity provider or a mail server",
    r"token delete ID|user enforce|--managed": "needs a token's ID, a site without roles, or an NFS server",
}
# Each run creates something new, and prints it.
CREATES = re.compile(r"token create|user invite|cert authority replace")
ASKS = re.compile(r"cert revoke|user (delete|suspend)|--prune")
# The pages' names on this site. Other workspaces and clusters are created.
NAMES = {"gpu01": "node-3", "gpu02": "node-4", "gpu07": "node-4", r"\bann\b": "anna", "alice": "alicia", r"update gpu\b": "update lab/gpu"}
PREPARATION = """
for name in demo vision speech production site; do trainyard workspace create $name; done
for name in demo site; do trainyard cluster create all -w $name -t 0; done
trainyard user create anna
trainyard export >site.yaml
"""
KEYS = "export AWS_ACCESS_KEY_ID=a AWS_SECRET_ACCESS_KEY=b AZURE_STORAGE_KEY=YQ==; "


def commands() -> list[str]:
    found = []
    for page in sorted(PAGES.glob("*.md")):
        for block in re.findall(r"^```sh\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL):
            lines = [line.partition("  #")[0].strip() for line in block.replace("\\\n", "").splitlines()]
            found += [line for line in lines if line.startswith("trainyard ") and not READS.match(line)]
    return found


def state(site: Site) -> Any:
    nodes = json.loads(site.run(ADMIN, "trainyard node list -o json"))
    for node in nodes:
        for reservation in node.get("reservations", []):
            # It counts from now, and the command prints it.
            reservation["deadline"] = "deadline" in reservation
    kept = [[node.get(key) for key in ("name", "reservations", "gpuDrains")] for node in nodes]
    paused = re.findall(r"paused.*?(new switches)", site.attempt(ADMIN, "trainyard status").stdout)
    return site.run(ADMIN, "trainyard export; trainyard token list --all -o name; trainyard node token list -o name"), kept, paused


def check(site: Site) -> int:
    site.run(ADMIN, PREPARATION)
    wrong = 0
    for command in commands():
        reason = next((reason for pattern, reason in NOT_HERE.items() if re.search(pattern, command)), None)
        if reason:
            print(f"not run, since it {reason}: {command}")
            continue
        for old, new in NAMES.items():
            command = re.sub(old, new, command)
        if "apply" in command:
            site.run(ADMIN, "trainyard export >site.yaml")
        script = f"{KEYS}{command} {'--yes' if ASKS.search(command) else ''} 2>&1"
        first, before = site.attempt(ADMIN, script), state(site)
        second = site.attempt(ADMIN, script)
        problem = ""
        if first.returncode != 0 and "already exists" not in first.stdout:
            problem = f"failed: {first.stdout[-300:]}"
        elif state(site) != before and not CREATES.search(command):
            problem = f"changed the site the second time: {second.stdout[-300:]}"
        print("FAILED" if problem else "passed", command, problem, flush=True)
        wrong += bool(problem)
    return int(wrong > 0)
