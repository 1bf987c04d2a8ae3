"""Today's programs restore the backup of an earlier release, and serve the results in its agent's data directory.

    old_data.py                       checks each `site.tar.gz` in tests/data/formats
    old_data.py FIXTURES              checks one directory `level-N`
    old_data.py FIXTURES PROGRAMS     writes its files, with a directory of `tests/setup/older-release`

Records contain paths, accounts and times. The site therefore always has the same path and accounts in its namespaces, and libfaketime
sets the clock to an hour after the backup, when no certificate, token or job has expired.
"""

import json
import subprocess
import sys
import time
import uuid
from pathlib import Path
from typing import Any

import dev_site
import mixed_site
from dev_site import BIN, until

SCHEDULER, AGENT = "members/1", "nodes/node-1"
TRAIN = "echo weights >$TRAINYARD_OUTPUT/model.pt; echo notes >notes.txt; echo step=1 loss=0.5; echo warning >&2"
JOBS = """
mkdir project; echo "$TRAIN" >project/train.sh
trainyard run -n on-storage -g 1 --context project -- bash train.sh
trainyard run -n on-node -g 1 --context project --no-output-storage -- bash train.sh
if trainyard run -n failed -- 'echo broken; exit 3'; then exit 1; fi
(cd work; sbatch --wait -J batch -o batch.out --wrap 'srun echo step')
trainyard run -d -n running -g 1 -- 'cd $TRAINYARD_OUTPUT; [ ! -e saved ] || exec cat saved; echo resumed >saved; echo begun; sleep 600'
until trainyard job logs -n running | grep begun; do sleep 0.2; done
trainyard run -d -n queued -g 1 --context project -- bash train.sh
trainyard user create -n ann --grant contributor:demo; trainyard token create --user ann >token
env -u TRAINYARD_EXPERIMENT trainyard job list -o json >jobs.json
"""
# The agent fills `tools` with its own programs at each start.
PACK = f"""
cp {SCHEDULER}/tls/secrets.pem .; date +%s >time
tar -czf $FIXTURES/site.tar.gz --sparse --acls --numeric-owner --exclude={AGENT}/log --exclude='{AGENT}/data/tools/*' \
    secrets.pem time token jobs.json clients nodes logs work
install -m 644 site.backup $FIXTURES
"""


def boot_new_host() -> None:
    dev_site.isolate()
    for path, text in {
        "/etc/passwd": "root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/nonexistent:/bin/sh\n",
        "/etc/group": "root:x:0:\nnogroup:x:65534:\n",
        "/proc/sys/kernel/random/boot_id": f"{uuid.uuid4()}\n",
    }.items():
        ours = Path("/run", Path(path).name)
        ours.write_text(text)
        ours.chmod(0o644)
        subprocess.run(["mount", "--bind", ours, path], check=True)


def write(site: mixed_site.Site, fixtures: Path, programs: Path) -> None:
    assert not (fixtures / "site.backup").exists(), "never change an existing fixture"
    site.install(programs, schedulers=1, nodes=1)
    # With witnesses, the queued jobs of a backup would wait for a whole lease.
    site.run(f"sed -i /^lease_witnesses/d {SCHEDULER}/scheduler.toml")
    site.start(programs, SCHEDULER, AGENT)
    until(lambda: fixtures.name == f"level-{site.level(SCHEDULER)}", f"the site is at {fixtures.name}")
    site.open_workspace(nodes=1)
    site.run(JOBS, TRAIN=TRAIN)
    site.run("trainyard backup save site.backup")
    site.kill(SCHEDULER, AGENT)
    site.run(PACK, FIXTURES=str(fixtures))


def restore(site: mixed_site.Site, fixtures: Path) -> None:
    site.run(f"tar -xzf {fixtures}/site.tar.gz --acls --numeric-owner")
    site.variables |= {
        "LD_PRELOAD": str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        "FAKETIME": f"{int(site.run('cat time')) + 3600 - int(time.time()):+}",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "TRAINYARD_WORKSPACE": "demo",
        "TRAINYARD_EXPERIMENT": "runs",
    }
    site.use_clients(BIN)
    site.run(f"trainyard-scheduler restore {fixtures}/site.backup --here --dir {SCHEDULER} --secrets-key secrets.pem --down-for 1h")
    site.start(BIN, SCHEDULER)
    # During the recovery, the attempt that the agent has on record would count as running until `trainyard resume`.
    until(lambda: "the recovery is complete" in site.log(SCHEDULER), "the recovery ends")
    site.start(BIN, AGENT)
    assert site.wait_for_newest_level(SCHEDULER) >= mixed_site.RELEASED_LEVEL


def assert_kept(old: Any, new: Any, path: str) -> None:
    """Today's output may have more fields."""
    if isinstance(old, dict):
        for key, value in old.items():
            assert_kept(value, new.get(key), f"{path}.{key}")
    elif isinstance(old, list):
        for index, pair in enumerate(zip(old, new, strict=True)):
            assert_kept(*pair, f"{path}[{index}]")
    else:
        assert old == new, f"{path} was {old!r}, and is {new!r}"


def check(site: mixed_site.Site, fixtures: Path) -> None:
    restore(site, fixtures)
    before = json.loads(site.run("cat jobs.json"))
    after = json.loads(site.run("env -u TRAINYARD_EXPERIMENT trainyard job list -o json"))
    assert sorted(job["executionState"] for job in before) == ["failed", "queued", "running", *["succeeded"] * 3]
    for old, new in zip(before, after, strict=True):
        unfinished = old["executionState"] in ("queued", "running")
        assert_kept({key: old[key] for key in ("name", "uid", "user", "spec")} if unfinished else old, new, old["name"])

    token = site.run("cat token").strip()
    ann = site.show("user show", TRAINYARD_TOKEN=token)
    assert (ann["name"], ann["grants"]) == ("users/ann", [{"role": "contributor", "workspace": "workspaces/demo"}]), ann

    assert "resumed" in site.result("running", attempts=2)
    assert site.file("running", "stdouterr", "stdout.txt", "--attempt 1") == "begun\n"
    for job in "on-storage", "on-node", "queued":
        assert site.result(job) == "step=1 loss=0.5\n"
        assert site.file(job, "stdouterr", "stderr.txt") == "warning\n"
        assert site.file(job, "output", "model.pt") == "weights\n"
        assert site.file(job, "workdir", "notes.txt") == "notes\n"
    assert site.run("trainyard job logs -n failed", TRAINYARD_TOKEN=token) == "broken\n"
    batch = next(job["name"] for job in after if "/experiments/runs/" not in job["name"]).split("/")
    assert site.run(f"trainyard job logs -e {batch[3]} -n {batch[5]}") == "step\n"
    assert site.run("sacct -nXP --starttime 2000-01-01 --name batch -o state") == "COMPLETED\n"


def main() -> None:
    paths = [Path(argument).resolve() for argument in sys.argv[1:]]
    if not paths:
        archives = sorted(dev_site.ROOT.glob("tests/data/formats/*/site.tar.gz"))
        checks = [subprocess.Popen([*sys.orig_argv, archive.parent]) for archive in archives]
        assert {process.wait() for process in checks} == {0}
        return
    boot_new_host()
    with mixed_site.create() as site:
        (write if paths[1:] else check)(site, *paths)
    print(f"passed: {paths[0].name}")


main()
