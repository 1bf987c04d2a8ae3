"""A site below the oldest level that runs is upgraded all at once, and each daemon that was left behind is refused with the remedy:
`older_site.py PROGRAMS`, with a directory of `tests/setup/older-release`.
"""

import json
import sys
from pathlib import Path

import dev_site
import mixed_site
from dev_site import BIN, until
from mixed_site import HOLD, Site

OLDER = Path(sys.argv[1]).resolve()
SCHEDULERS, DEAD = ["members/1", "members/2"], "members/3"
AGENT, FORGOTTEN = "nodes/node-1", "nodes/node-2"
SUBMIT = """
trainyard run -d -n running -g 1 -- "echo begun; touch $PWD/work/begun; until [ -e $PWD/work/go ]; do sleep 0.2; done; echo done"
until [ -e work/begun ]; do sleep 0.2; done
trainyard run -d -n queued -g 1 -- echo waited
"""


def start_older_site(site: Site) -> int:
    """Returns its level. Only node-1 is in the cluster."""
    site.install(OLDER, schedulers=3, nodes=2)
    site.start(OLDER, *SCHEDULERS, DEAD, AGENT)
    level = site.wait_for_newest_level(*SCHEDULERS, DEAD)
    site.open_workspace(nodes=1)
    site.run(SUBMIT)
    site.start(OLDER, FORGOTTEN)
    assert site.show("job show -n queued")["executionState"] == "queued"
    return level


def upgrade_together(site: Site, level: int) -> None:
    site.kill(DEAD)
    site.stop(*SCHEDULERS, AGENT, FORGOTTEN)
    site.use_clients(BIN)
    said = site.refusal(BIN, SCHEDULERS[0], **{HOLD: str(level)})
    assert "MAX_FEATURE_LEVEL" in said, said
    print(said, site.refusal(BIN, AGENT), sep="", flush=True)

    shim = json.loads(site.run(f"cat {AGENT}/data/attempts/*/tasks/main/pid"))["shim_pid"]
    site.run("touch work/go")
    until(lambda: not Path(f"/proc/{shim}").exists(), "the task ends")
    site.start(BIN, *SCHEDULERS, AGENT)
    assert site.result("running") == "begun\ndone\n"
    assert site.result("queued") == "waited\n"
    assert all(site.level(member) > level for member in SCHEDULERS)
    site.run(f"ls members/*/data/level-{level}.backup")


def refuse(site: Site, name: str) -> None:
    """Starts a daemon of the older release. The remedy may be in its log or in a scheduler's."""
    known = {member: len(site.log(member)) for member in SCHEDULERS}

    def remedies() -> list[str]:
        logs = site.log(name) + "".join(site.log(member)[length:] for member, length in known.items())
        return [line for line in logs.splitlines() if "upgrade" in line.lower()]

    site.spawn(name, OLDER)
    until(remedies, f"{name} is refused")
    print(remedies()[0], flush=True)
    if name == FORGOTTEN:
        site.run("(trainyard status 2>&1 || true) | grep 'agents of node-2 are older'")
    assert site.run("timeout 60 trainyard run -g 1 -- echo undisturbed") == "undisturbed\n"
    assert "session accepted" not in site.log(name)
    assert all("leads term=" not in site.log(member)[length:] for member, length in known.items()), "there was an election"
    site.kill(name)


dev_site.isolate()
with mixed_site.create() as site:
    upgrade_together(site, start_older_site(site))
    for name in FORGOTTEN, DEAD:
        refuse(site, name)
    site.start(BIN, DEAD, FORGOTTEN)
    site.wait_for_newest_level(*SCHEDULERS, DEAD)
    site.run("trainyard cluster resize -w demo -n gpus -t 2; timeout 60 trainyard run -g 1 --nodes 2 -- true")
    site.run("trainyard workspace delete -y -n demo")
