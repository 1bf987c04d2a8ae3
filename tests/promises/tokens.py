"""A token of the submitting shell, which a failing job prints, is in nothing that Trainyard writes, and private files stay private."""

import http.server
import threading

import dev_site

TOKEN = "hf_PlantedInTheShell0123456789"
SUBMIT = r"""
cd work
cat >fail.py <<'END'
import os, subprocess
token = os.environ["HF_TOKEN"]
for step in range(3):
    print(f"step={step} loss=0.5 {token}=401")
subprocess.run(["false", "--token", token], check=True)
END
cat >job.yaml <<END
inheritEnvironment: true
environmentVariables: [{name: HEADER, value: Bearer \$HF_TOKEN}]
customToolkitSettings: {commandLine: python3 $PWD/fail.py}
END
trainyard run -d -n here --here -- python3 fail.py
trainyard run -d -n gang --here --nodes 2 --each-node -- 'set -x; false $HF_TOKEN'
trainyard run -d -n secret --secret HF_TOKEN -- python3 fail.py
trainyard run -d -n flag --env HF_TOKEN -- python3 fail.py
trainyard run -d -n setup --here --setup 'python3 fail.py' -- true
trainyard job create -n file -f job.yaml
echo 'workingDirectory: /missing/$HF_TOKEN' >>job.yaml
trainyard job create -n path -f job.yaml
python3 -c 'import trainyard; trainyard.Client().run("python3 fail.py", name="python", here=True)'
sbatch --wrap 'python3 fail.py'
sbatch -N2 --export=PATH,HF_TOKEN --wrap 'srun $HF_TOKEN; srun python3 fail.py'
printf '#!/bin/sh\\nexport HF_TOKEN=%s\\npython3 fail.py' $HF_TOKEN | env -u HF_TOKEN sbatch
! srun python3 fail.py
"""
RESTART = """
cd work; sbatch -w node-1 --wrap 'touch started; until [ -e go ]; do sleep 0.2; done; python3 fail.py'
until [ -e started ]; do sleep 0.2; done
agent=$(<../dev/pids/agent-node-1.pid); cat /proc/$agent/cmdline >arguments; kill $agent
while [ -e /proc/$agent ]; do sleep 0.2; done
xargs -0 env <arguments >>../dev/logs/restarted.log 2>&1 &
touch go
"""
JOBS = 12
COLLECT = """
mkdir seen; cd seen
trainyard job export >export; trainyard events -o json >events; trainyard audit -o json >audit
trainyard support-bundle bundle; trainyard backup save backup
cp -r ../dev/logs ../dev/members/1/data .
cat ../dev/nodes/*/data/spool/*/{execution,environment,std}* >of-nodes
grep -q 'HEADER=Bearer \\*\\*\\*' of-nodes
"""
FILES = """
mkdir -p project/{app,keys}; cd project; touch app/{.env,open,closed} keys/open; chmod go= app/closed keys; ln -s app/closed link
trainyard run -n on-$PLACE --context . --unpack-on $PLACE -- true; cd ..; rm -r project
get() { trainyard job file get -n on-$PLACE -d workdir --to "$(mktemp -d -p .)" "$@"; }
for file in app/.env app/closed keys/open link; do
  get $file
  if TRAINYARD_TOKEN=$READER get $file; then exit 1; fi
done
export TRAINYARD_TOKEN=$READER
get app/open; get
"""
messages = []


class Hook(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        messages.append(self.rfile.read(int(self.headers["Content-Length"])).decode())
        self.send_response_only(204)
        self.end_headers()


dev_site.isolate()
threading.Thread(target=http.server.HTTPServer(("127.0.0.1", 8000), Hook).serve_forever, daemon=True).start()
with dev_site.start('[notifications]\nallowed_webhooks = ["http://127.0.0.1:8000/"]') as site:
    site.run("trainyard notification create -n hook --webhook http://127.0.0.1:8000/ --on failed")
    site.run(SUBMIT, HF_TOKEN=TOKEN, PYTHONPATH=site.source() / "clients/python/src")
    dev_site.until(lambda: len(messages) >= JOBS, "a notification for each job")
    site.run(RESTART, HF_TOKEN=TOKEN)
    dev_site.until(lambda: len(messages) > JOBS, "a notification after the agent's restart")
    assert "'--token', '***'" in messages[-1], messages[-1]
    site.run(COLLECT)
    (site.directory / "seen/messages").write_text("\n".join(messages))
    assert sum("'--token', '***'" in message for message in messages) >= 6, messages
    site.run(f"! grep -raio '.\\{{0,200\\}}{TOKEN[3:]}' $(grep -rail {TOKEN[3:]} seen) /dev/null")
    reader = site.run("trainyard user create -n reader --grant reader:demo >&2; trainyard token create --user reader").strip()
    for place in "node", "storage":
        site.run(FILES, PLACE=place, READER=reader)
