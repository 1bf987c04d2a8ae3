"""Programs of the last release keep working: `releases.py PROGRAMS`, with the directory of `tests/setup/older-release`.

The command and the Python package of that release and of the checkout submit jobs, and each reads the jobs of both. That is done at the
newest feature level, and with the level held at the release's, where that release's own tests also run with the new clients.
"""

import json
import sys
from pathlib import Path

import dev_site
from mixed_site import HOLD, RELEASED_COMMIT, RELEASED_LEVEL

RELEASED = Path(sys.argv[1]).resolve()
TRAIN = """
echo weights >$TRAINYARD_OUTPUT/model.pt; echo notes >notes.txt; echo loss=0.5
test $AZ_BATCHAI_JOB_MOUNT_ROOT -ef /run/trainyard-mounts && test -d /data/workspaces
"""
SUBMIT = """
trainyard run -n $NAME-command -g 1 --context project --mount logs:/data -- bash train.sh
python3 -c "import trainyard
trainyard.Client().run('bash train.sh', name='$NAME-python', gpus=1, context='project', mounts={'logs': '/data'}).wait()"
trainyard run -n $NAME-node -g 1 --context project --mount logs:/data --no-output-storage -- bash train.sh
trainyard run -d -n $NAME-sweep -g 1 --context project --mount logs:/data --param A=1,2 -- bash train.sh
trainyard job wait -n $NAME-sweep
cd work; mkdir $NAME; trainyard-slurm links $NAME
$NAME/sbatch --wait -N2 --segment=2 -o $NAME.out --wrap 'srun echo step'
test $(grep -c step $NAME.out) = 2
"""
READ = """
cd "$(mktemp -d -p .)"
trainyard job logs -n $JOB | grep loss >&2
trainyard job show -n $JOB | grep -e '-d output' >&2
trainyard job file get -n $JOB -d output model.pt; trainyard job file get -n $JOB -d workdir notes.txt
python3 -c "import trainyard
job = trainyard.Client().jobs.get('$JOB')
assert job.metrics['loss'] == 0.5 and 'loss' in ''.join(job.logs())
job.download('model.pt', to='one'); job.download('notes.txt', to='one'); job.download('**/*', to='all')"
test "$(cat {.,one,all}/model.pt {.,one}/notes.txt | xargs)" = 'weights weights weights notes notes'
test ! -e all/train.sh
trainyard job show -n $JOB -o json
"""
AGAIN = """
python3 -c "import trainyard
from trainyard.v1 import job_pb2, services_pb2
client = trainyard.Client()
old = client.jobs.get('$JOB').message
new = client.call(services_pb2.CreateJobRequest(parent=old.name.split('/jobs/')[0], job_id='$NAME-$JOB', job=job_pb2.Job(spec=old.spec)))
assert new.spec == old.spec, (old.spec, new.spec)
client.jobs.get(new.name).wait().download('notes.txt', to='again')"
"""
HOST_SERVICE = """
trainyard run -d -n service --afs-name logs -- "realpath \\$AZ_BATCHAI_JOB_MOUNT_ROOT >$PWD/work/root; sleep 600"
until [ -s work/root ]; do sleep 0.2; done
echo model >"$(<work/root)/afs/of-service"; test -s logs/of-service
trainyard job delete -y -n service
while [ -L "$(<work/root)" ]; do sleep 0.2; done
"""
SITE_TESTS = "python3 -m unittest discover -s $TESTS -p test_site.py"
# One test checks that its own file lists all flags of `run`, which only the file of the same release can. Another uses encodings that are
# now refused, as the changelog says.
CLIENT_TESTS = r"""
sed -Ei 's/def test_(every_flag_and_every_argument|encodings_and_line_endings)/def \1/' $TESTS/parity.py
python3 $TESTS/parity.py; python3 $TESTS/contexts.py $PWD/work
"""


def client(site, programs, commit):
    """The variables that select a release's clients."""
    source = site.source(commit)
    return {
        "NAME": f"of-{commit or 'new'}",
        "PATH": f"{programs}:/usr/bin",
        "PYTHONPATH": source / "clients/python/src",
        "TESTS": source / "clients/python/tests",
        "TRAINYARD_TEST_COMMAND": programs / "trainyard",
        "TRAINYARD_TEST_EXAMPLES": source / "examples",
        "TRAINYARD_TEST_REPOSITORY": source,
    }


def clients_of(site):
    return [client(site, RELEASED, RELEASED_COMMIT), client(site, dev_site.BIN, None)]


def share_jobs(site):
    site.run('mkdir project; echo "$TRAIN" >project/train.sh', TRAIN=TRAIN)
    clients = clients_of(site)
    for submitter in clients:
        site.run(SUBMIT, **submitter)
        for reader in clients:
            print(f"the clients {reader['NAME']} read the jobs {submitter['NAME']}", flush=True)
            for kind in "command", "python", "node", "sweep-1":
                shown = site.run(READ, JOB=f"{submitter['NAME']}-{kind}", **reader)
                assert json.loads(shown[shown.index("{") :])["spec"]["stdOutErrPathPrefix"]
            site.run(AGAIN, JOB=f"{submitter['NAME']}-command", **reader)
    site.run(HOST_SERVICE)


dev_site.isolate()
held = {HOLD: str(RELEASED_LEVEL)}
for variables in {}, held:
    with dev_site.start(**variables) as site:
        share_jobs(site)
with dev_site.start() as site:
    print("tests of the last release run with its own clients", flush=True)
    site.run(SITE_TESTS, **client(site, RELEASED, RELEASED_COMMIT))
for tests in SITE_TESTS, CLIENT_TESTS:
    with dev_site.start(**held) as site:
        print(f"tests of the last release run with the new clients at level {RELEASED_LEVEL}", flush=True)
        last, new = clients_of(site)
        site.run(tests, **new | {"TESTS": last["TESTS"]})
        site.run(f"grep '^{RELEASED_LEVEL} ' dev/members/1/data/feature-level")
