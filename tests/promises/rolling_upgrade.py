"""A site of the last release is upgraded host by host, and partly back, and no job notices: `rolling_upgrade.py PROGRAMS`, with the
directory of `tests/setup/older-release`. Needs `tests/setup/frameworks storage`.
"""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import dev_site
import mixed_site
from dev_site import BIN, ROOT, until
from mixed_site import HOLD, RELEASED_LEVEL, Site

RELEASED = Path(sys.argv[1]).resolve()
SCHEDULERS, AGENTS = ["members/1", "members/2", "members/3"], ["nodes/node-1", "nodes/node-2"]
HELD = {HOLD: str(RELEASED_LEVEL)}
STORAGE_TOOLS = ROOT / "target/frameworks/storage/bin"
# Behind the strict relay, which would refuse the uploads of 0.2.0.
ENDPOINT = "http://127.0.0.9:8335"
KEYS = {"AWS_ACCESS_KEY_ID": "writer", "AWS_SECRET_ACCESS_KEY": "secret-of-the-writer"}
# Counts to 100,000 with a pause in the middle, so that a gap or a repetition in a stream shows.
COUNT = 'seq 50000; echo "$1" >>{work}/begun; until [ -e {work}/go ]; do sleep 0.2; done; seq 50001 100000'
NUMBERS = "".join(f"{number}\n" for number in range(1, 100_001))
# The nodes have four GPUs each, so `queued` waits for the others.
SUBMIT = f"""
trainyard workspace update -n demo --bind-storage 'data=s3://data/lab?endpoint={ENDPOINT}'
cd work; echo "$COUNT" >count.sh
trainyard run -d -n gang -g 1 --nodes 2 --each-node -- "sh $PWD/count.sh gang | tee \\$TRAINYARD_OUTPUT/\\$TRAINYARD_NODE"
trainyard run -d -n bucket -g 1 --mount data:/data -- "sh $PWD/count.sh bucket >/data/open; cp /data/open /data/copy"
sbatch --parsable -N2 --gpus-per-node=1 -o batch.out >batch.id \
    --wrap 'srun -o step-%t.out sh count.sh step && srun -N1 -n1 echo next step'
until [ "$(grep -c . begun)" = 5 ]; do sleep 0.2; done
trainyard run -d -n queued -g 4 --nodes 2 --priority low -- echo waited
"""
EVERYDAY = """
mkdir $NAME; cd $NAME; echo 'echo $1 | tee $TRAINYARD_OUTPUT/model.pt' >train.sh
for other in node-1 node-2; do
  test "$(timeout 60 trainyard run -n $NAME-$other -g 1 --exclude $other --context . -- sh train.sh $NAME)" = $NAME
  trainyard job file get -n $NAME-$other -d output model.pt --to $other; test "$(<$other/model.pt)" = $NAME
done
cd ../work
test "$(timeout 60 srun -N2 --gpus-per-node=1 echo $NAME | xargs)" = "$NAME $NAME"
test "$(squeue -h -j "$(<batch.id)" -o %T)" = RUNNING
test "$(trainyard job exec -n gang -- echo inside)" = inside
trainyard job logs -n gang | grep 50000
trainyard file put -w demo batch.id data:$NAME; trainyard file get -w demo data:$NAME --to $NAME; cmp batch.id $NAME
trainyard job explain -n queued; trainyard node list; trainyard status || [ $? = 3 ]
"""


@contextlib.contextmanager
def object_store() -> Iterator[None]:
    words = [ROOT / "tests/e2e/storage-server", "s3", "127.0.0.9", "/run/store"]
    with subprocess.Popen(words, env={"PATH": f"{STORAGE_TOOLS}:/usr/sbin:/usr/bin"}, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout and server.stdout.readline() == "ready\n"
            yield
        finally:
            server.kill()


def replace(site: Site, name: str, programs: Path, **variables: str) -> None:
    """Restarts a daemon, and waits as the manual says."""

    def schedulers_are_healthy() -> bool:
        return all(member.get("healthy") and not member.get("lagEntries") for member in site.show("member list"))

    print(f"{name} restarts from {programs} with {variables}", flush=True)
    site.stop(name)
    site.start(programs, name, **variables)
    until(schedulers_are_healthy, "all schedulers are healthy")


def leader_last(site: Site) -> list[str]:
    return [member["name"] for member in sorted(site.show("member list"), key=lambda member: member["role"] == "leader")]


def work_at_released_level(site: Site, name: str) -> None:
    site.run(EVERYDAY, NAME=name)
    assert {site.level(member) for member in SCHEDULERS} == {RELEASED_LEVEL}
    assert site.show("job show -n queued")["executionState"] == "queued"


def upgrade(site: Site) -> None:
    site.use_clients(BIN)
    first, *others = leader_last(site)
    replace(site, first, BIN, **HELD)
    work_at_released_level(site, "one-scheduler")
    for member in others:
        replace(site, member, BIN, **HELD)
    replace(site, AGENTS[0], BIN)
    work_at_released_level(site, "one-agent")
    replace(site, AGENTS[1], BIN)
    work_at_released_level(site, "all-daemons")

    # Both have written their data with today's programs by now.
    back = [leader_last(site)[-1], AGENTS[0]]
    for name in back:
        replace(site, name, RELEASED)
    work_at_released_level(site, "back")
    for name in back:
        replace(site, name, BIN, **HELD)
    work_at_released_level(site, "forward")

    for member in leader_last(site):
        replace(site, member, BIN)
    if site.wait_for_newest_level(*SCHEDULERS) > RELEASED_LEVEL:
        site.run(f"ls members/*/data/level-{RELEASED_LEVEL}.backup")
    site.run(EVERYDAY, NAME="risen")


def check_results(site: Site) -> None:
    site.run("touch work/go")
    assert len(site.result("gang").splitlines()) == 200_000
    for node in "node-1", "node-2":
        assert site.file("gang", "output", node) == NUMBERS
    site.result("bucket")
    for name in "open", "copy":
        read = f"{STORAGE_TOOLS}/rclone cat :s3:data/lab/{name} --s3-provider Other --s3-env-auth --s3-endpoint {ENDPOINT}"
        assert site.run(read, **KEYS) == NUMBERS
    assert site.result("queued") == "waited\n"
    assert site.run('sacct -nP -j "$(<work/batch.id)" -o state').split() == ["COMPLETED"] * 4
    assert site.run("cat work/batch.out work/step-{0,1}.out") == "next step\n" + NUMBERS * 2
    assert site.run("sort work/begun").split() == ["bucket", "gang", "gang", "step", "step"]


dev_site.isolate()
with object_store(), mixed_site.create(gpus=4) as site:
    site.install(RELEASED, schedulers=3, nodes=2)
    site.start(RELEASED, *SCHEDULERS, *AGENTS)
    assert site.wait_for_newest_level(*SCHEDULERS) == RELEASED_LEVEL
    site.open_workspace(nodes=2)
    site.run(SUBMIT, COUNT=COUNT.format(work=site.directory / "work"), **KEYS)
    upgrade(site)
    check_results(site)
    site.run("trainyard workspace delete -y -n demo")
