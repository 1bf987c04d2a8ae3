"""With `-o json`, every command prints JSON, and every error is a line of JSON with a code.

The commands are read from `--help`, so a new one fails this test until it has a line below.
"""

import json
import re
import subprocess
from collections.abc import Iterator
from typing import Any

import dev_site

# These print what a job or a host writes, or a script for a shell, or run until they are stopped.
RAW = {"logs", "job logs", "job exec", "job shell", "job forward", "job file stream", "node exec", "completion", "dev", "private start"}
JOB = "command: 'echo $TRAINYARD_SWEEP_INDEX/$TRAINYARD_SWEEP_COUNT >$TRAINYARD_OUTPUT/x'\ngpus: 1\n"
# In order. A line that ends in a code must fail with it. LAST is the token that was created last.
LINES = """
config set workspace demo
config get workspace
config list
config unset cluster
config get cluster => NOT_FOUND
job validate -f job.yaml
job create -n done -f job.yaml
job wait done
job file list done
job file get done x --to got
job file rm done x -d output -y
job export
job show done --env
job delete done -y
run -d -n long -g 1 -- sleep 600
run -d -n late -g 1 --begin 1d -- true
job wait long --timeout 2s => DEADLINE_EXCEEDED
job wait nothing => NOT_FOUND
job list --no-such-option => USAGE
job create -n bad -f dev.log => INVALID_FILE
ps
job list
job show long
job explain late
job top long
job stacks long
job ssh-config long
ssh-config long
job signal long -s USR1
job update late --time 1h
job hold late
job release late
job requeue long --hold
job cancel long
job retry long
cancel long late
experiment create -n other
experiment show -n other
experiment list
experiment cancel -n other
experiment wait -n other
experiment delete -n other -y
file put job.yaml logs:copy.yaml
file ls logs:
file get logs:copy.yaml --to got.yaml
file rm logs:copy.yaml -y
notification create hook --webhook http://127.0.0.1:9/x
notification list
notification test hook => *
notification delete hook -y
usage list
usage report
usage history
usage gpus
usage quota set --gpus 9
usage quota show
token create
token list
token delete LAST -y
status
events
node list
node show node-1
node top
node drain node-1
node undrain node-1
node reserve node-1 --for demo
node release node-1
node accept node-1
node reboot node-1 -y => *
node test node-9 => *
node retry node-1 => FAILED_PRECONDITION
node lost node-1 -y => FAILED_PRECONDITION
node token create
node token list
node token delete -n LAST
node-class create big
node-class list
node-class show big
node-class delete big -y
workspace create other
workspace show other
workspace list
workspace update other --weight 2
workspace binding set -w other --image a=host
workspace binding list -w other
workspace binding remove -w other --image a
cluster create second -t 0
cluster list
cluster show second
cluster node list gpus
cluster update second --max-time 9d
cluster resize second -t 0
cluster auto-scale second --min 0 --max 1
cluster policy second --order fifo
cluster share second --with other
cluster unshare second --with other
cluster delete second -y
workspace delete other -y
file-server create nfs --address 192.0.2.1 --export /x
file-server show nfs
file-server list
file-server delete nfs -y
pause
resume
user create ann
user invite -n ann
user show ann
user list
user update ann --grant reader:demo
user link ann --subject x => *
user suspend ann -y
user resume ann
user delete ann -y
user enforce -y
group update unix:ml --grant reader:demo
group list
group show unix:ml
group delete unix:ml -y
trusted-host add node-1
trusted-host list
trusted-host remove node-1
export
apply -f site.yaml --dry-run
audit
member list
member add 1=127.0.0.1:9 => *
member remove 1 -y => *
member replace 9 8=127.0.0.1:9 => *
member transfer-leadership => *
member token create
member token list
member token delete -n LAST
cert list
cert revoke node/node-9 -y
cert renew
cert authority list
cert authority remove -y => FAILED_PRECONDITION
cert authority replace
backup save site.backup
support-bundle
login nonsense => USAGE
logout
private wait => *
private status => *
private dashboard => *
private stop => *
node delete node-2 -y
"""


def commands(site: dev_site.Site, words: str = "") -> Iterator[str]:
    text = site.run(f"trainyard {words} --help")
    if "<COMMAND>" not in re.search("Usage: .*", text)[0]:
        yield words
        return
    for verb in re.findall(r"^  ([a-z][-a-z]*)  ", text, re.MULTILINE):
        if verb != "help":
            yield from commands(site, f"{words} {verb}".strip())


def values(text: str) -> list[Any]:
    """One document, or one on each line of a stream."""
    try:
        return [json.loads(text)]
    except ValueError:
        return [json.loads(line) for line in text.splitlines()]


def problem(site: dev_site.Site, line: str, tokens: list[str]) -> str | None:
    words, _, code = line.partition(" => ")
    command = ["trainyard", "-o", "json", *words.replace("LAST", tokens[-1]).split()]
    place, variables = site.directory, site.variables
    done = subprocess.run(command, cwd=place, env=variables, input="", capture_output=True, text=True, timeout=120, check=False)
    try:
        printed = values(done.stdout)
        if words.endswith("token create"):
            tokens.append(re.search(r'"name": "[^"]*/([^"/]*)"', done.stdout)[1])
        if not code:
            # `status` reports problems of the site in its exit status.
            is_right = printed and done.returncode in ((0, 3, 4) if words == "status" else (0,))
        else:
            error = json.loads(done.stderr.splitlines()[-1])["error"]
            is_right = done.returncode and error["message"] and re.fullmatch(code.replace("*", "(?!USAGE)[A-Z_]+"), error["code"])
    except (ValueError, IndexError):
        is_right = False
    return None if is_right else f"{line}: status {done.returncode}\n{done.stdout[:400]}{done.stderr}"


def main() -> None:
    dev_site.isolate()
    with dev_site.start('[notifications]\nallowed_webhooks = ["http://127.0.0.1:9/"]') as site:
        lines = LINES.strip().splitlines()
        missing = [it for it in commands(site) if it not in RAW and not any(f"{line} ".startswith(f"{it} ") for line in lines)]
        (site.directory / "job.yaml").write_text(JOB)
        site.run("trainyard export >site.yaml")
        tokens = [""]
        problems = [found for line in lines if (found := problem(site, line, tokens))]
        assert not missing and not problems, "\n".join([*(f"no line for {it}" for it in missing), *problems])


main()
