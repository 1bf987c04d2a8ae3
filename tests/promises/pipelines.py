"""One command repairs a pipeline, a continuation never replaces the job's files unasked, and a set waits for its server."""

import dev_site

RUN = "trainyard run -g0"
SWEEP = f"{RUN} -n sft --context project --param X=0,1,2"
SERVER = """
import os, socket, time
time.sleep(2)
server = socket.create_server(("", int(os.environ["TRAINYARD_PORT_SERVER"])))
print("listening", flush=True)
while True:
    with server.accept()[0] as connection:
        connection.sendall(b"reward\\n")
"""
SET = """
jobs:
  - {name: server, service: true, readyWithin: %s, resourcesPerNode: {gpus: 0}, customToolkitSettings: {commandLine: %s}}
  - name: trainer
    resourcesPerNode: {gpus: 0}
    customToolkitSettings: {commandLine: 'cat </dev/tcp/$TRAINYARD_HOSTS_SERVER/$TRAINYARD_PORT_SERVER'}
"""


def expect(site, script, *texts, status=0):
    output = site.run(f"set +e; ({script}) 2>&1; echo status $?")
    for text in (*texts, f"status {status}"):
        assert text in output, f"{script}: `{text}` is missing in:\n{output}"
    return output


def repair(site):
    site.run("mkdir project; echo '[ $PARAM_X = 0 ] || python3 -c \"{}[0]\"' >project/train.sh")
    body = "-- 'echo run >>$TRAINYARD_OUTPUT/runs; bash train.sh'"
    site.run(f"{SWEEP} -d {body}")
    site.run(f"{RUN} -d -n merge --param X=0,1,2 --depends-on 'sft-$PARAM_X' -- 'cat $TRAINYARD_INPUTS/*/runs >$TRAINYARD_OUTPUT/runs'")
    site.run(f"{RUN} -d -n report --depends-on merge -- 'wc -l $TRAINYARD_INPUTS/*/runs | cut -c1-2 | xargs'")
    expect(site, "trainyard job wait sft merge report", "2 of 7 jobs", status=1)
    expect(site, "trainyard job explain report", "never started, because sft-", "KeyError")
    expect(site, "trainyard experiment show runs", "5 failed, 2 succeeded", "sft-1, sft-2: JobFailed", "GPU-hours")
    expect(site, f"{RUN} -n sft --continue --param X=0,1,3 {body}", "sft-2 has X=2, not X=3", status=1)

    site.run("echo true >project/train.sh")
    expect(site, f"{SWEEP} --continue --with-dependents {body}", "continued 2 jobs", "demo/runs/merge, demo/runs/report", "3 of 3 jobs")
    expect(site, "trainyard logs -f report", "1 2 2 5")
    expect(site, "trainyard experiment wait runs; trainyard experiment show runs", "7 jobs succeeded, 0 failed", "7 succeeded")
    expect(site, "trainyard job file get sft -d output --to got && cat got/sft-{0,1,2}/runs | wc -l", "\n5\n")
    expect(site, "trainyard job file get demo/runs/sft-1 -d output", "has continued it", status=1)
    expect(site, f"{RUN} -n typo --continue -- true", "you have no earlier job typo")
    for text in ("old", "new"):
        site.run(f"{RUN} -n round --new --param X=0,1 -- 'echo {text} >$TRAINYARD_OUTPUT/r'")
        site.run("trainyard job file get round -d output --to rounds")
        expect(site, "echo $(cat rounds/*/r) $(ls rounds)", f"{text} {text} round-0 round-1\n")


def conflict(site):
    command = f"{RUN} -n edit --continue --context project"
    expect(site, f"{command} -- 'echo job >config; echo job >model'")
    site.run("echo mine >project/config; echo edited >project/train.sh")
    expect(site, f"{command} -- cat config", "another version of config", "--overwrite config", status=1)
    expect(site, "trainyard job file get edit -d workdir --to kept && cat kept/{config,train.sh}", "job\ntrue\n")
    expect(site, "trainyard job explain edit", "--overwrite config")
    expect(site, f"{RUN} -n edit --continue -- cat config train.sh", "job\ntrue\n")
    expect(site, f"{command} --overwrite config -- cat config model train.sh", "mine\njob\nedited\n")


def readiness(site):
    create = "trainyard job create rl --new --follow -f rl.yaml"
    (site.directory / "work/server.py").write_text(SERVER)
    for limit, command, texts, status in (
        ("1m", f"python3 {site.directory}/work/server.py", ["-server] listening", "-trainer] reward", "2 of 2 jobs"], 0),
        ("1s", "sleep 600", ["ServiceNotReady", "within 1s"], 1),
        ("1m", "'true'", ["ServiceNotReady", "exited before"], 1),
    ):
        (site.directory / "rl.yaml").write_text(SET % (limit, command))
        expect(site, create, *texts, status=status)
    expect(site, f"{create} --depends-on trainer", "trainer is in the same set", status=1)


dev_site.isolate()
with dev_site.start(TRAINYARD_WORKSPACE="demo") as started:
    for check in repair, conflict, readiness:
        check(started)
print("passed")
