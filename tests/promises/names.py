"""Two users reuse, continue, retry and delete jobs, sweeps and sets at random. No name or input gives another job's files.

names.py [STEPS [SEED...]]

Each job writes its name into its output, and prints a metric. The model knows only what the submissions returned.
"""

import json
import random
import re
import shutil
import subprocess
import sys
from dataclasses import dataclass, field

import dev_site

USERS = ("ann", "bob")
TOKENS = {}
# If the file $FAIL exists, the job fails after it has written.
BODY = 'echo $TRAINYARD_JOB >$TRAINYARD_OUTPUT/who; echo score=$(date +%s%N | cut -c8-16); test ! -e $FAIL$PARAM_I'
ENTRY = "  - {{name: {0}, resourcesPerNode: {{gpus: 0}}, customToolkitSettings: {{commandLine: '{1}'}}}}\n"
SET = "jobs:\n" + ENTRY.format("main", BODY) + ENTRY.format("idle", "true")


@dataclass
class Submission:
    """The current job of each place: `` for a single job, `-0` or `-main` for members."""

    user: str
    kind: str
    places: dict[str, str] = field(default_factory=dict)


class Trial:
    def __init__(self, site, seed):
        self.site, self.random, self.experiment = site, random.Random(seed), f"seed{seed}"
        self.history = {name: [] for name in ("job", "sweep", "set")}
        site.run(f"trainyard experiment create -w demo -n {self.experiment}")

    def call(self, user, *words):
        own = {"TRAINYARD_TOKEN": TOKENS[user], "TRAINYARD_WORKSPACE": "demo", "TRAINYARD_EXPERIMENT": self.experiment}
        place = {"cwd": self.site.directory, "env": self.site.variables | own}
        return subprocess.run(["trainyard", *words], **place, input="", capture_output=True, text=True, timeout=120, check=False)

    def json(self, user, *words):
        done = self.call(user, "-o", "json", *words)
        return json.loads(done.stdout) if done.returncode == 0 else None

    def jobs(self):
        return {job["name"]: job for job in self.json("ann", "job", "list")}

    def settle(self):
        self.call("ann", "experiment", "wait", self.experiment)

    def submit(self, user, kind, flag):
        for place in ("", "0", "1"):
            path = self.site.directory / f"work/fail{place}"
            path.touch() if self.random.random() < 0.4 else path.unlink(missing_ok=True)
        common = ["-n", kind, flag, f"--env=FAIL={self.site.directory}/work/fail"]
        before = self.jobs()
        if kind == "set":
            done = self.call(user, "job", "create", *common, "--set=I=", "-f", "set.yaml")
        else:
            values = ["--param=I=0,1"] if kind == "sweep" else ["--set=I="]
            done = self.call(user, "run", "-d", "-g0", *common, *values, "--", BODY)
        assert done.returncode == 0, done.stderr
        earlier = self.newest(kind, user) if flag == "--continue" else None
        self.settle()
        new = [job for name, job in self.jobs().items() if name not in before]
        submission = earlier if earlier and earlier.user == user and kind == "sweep" else Submission(user, kind)
        for job in new:
            member = job["spec"].get("setMember", {}).get("entry")
            submission.places[f"-{member}" if member else f"-{job['array'].get('index', 0)}" if kind == "sweep" else ""] = job["name"]
        if submission is not earlier:
            self.history[kind].append(submission)

    def newest(self, kind, user):
        stored = [it for it in self.history[kind] if it.places]
        return next((it for it in reversed(stored) if it.user == user), stored[-1] if stored else None)

    def delete(self, user, kind):
        meant = self.newest(kind, user)
        done = self.call(user, "job", "delete", "-y", *self.random.choice([[], ["--files"]]), kind)
        assert (done.returncode == 0) == bool(meant and meant.user == user), done.stderr
        if done.returncode == 0:
            meant.places.clear()

    def step(self):
        user, kind = self.random.choice(USERS), self.random.choice(list(self.history))
        action = self.random.choice(["--new", "--new", "--continue", "--continue", "--continue", "retry", "delete"])
        print(user, action, kind, flush=True)
        if action == "delete":
            self.delete(user, kind)
        elif action == "retry":
            self.call(user, "job", "retry", kind)
            self.settle()
        else:
            self.submit(user, kind, action)
        self.check(user, kind)

    def download(self, user, *words):
        """Whose output the name gives. None if it is refused."""
        to = self.site.directory / "got"
        shutil.rmtree(to, ignore_errors=True)
        done = self.call(user, *words, "--to", str(to))
        return (to / "who").read_text().strip() if done.returncode == 0 else None

    def check(self, user, kind):
        jobs = self.jobs()
        writers = {name: job for name, job in jobs.items() if not name.endswith("-idle") and name.rpartition("/")[2].startswith(kind)}
        table = [line.split()[0] for line in self.call(user, "job", "list").stdout.splitlines()[1:]]
        for name, job in self.random.sample(sorted(writers.items()), min(3, len(writers))):
            shown = job.get("shortName", name.rpartition("/")[2])
            assert shown in table or "array" in job, (shown, table)
            assert self.json(user, "job", "show", shown)["name"] == name, shown
            got = self.download(user, "job", "file", "get", shown, "-d", "output")
            assert got == (None if "continuedBy" in job else name), (shown, got)
            for hint in re.findall(r"trainyard (job file get .* -d output)", self.call(user, "job", "show", shown).stdout):
                assert self.download(user, *hint.split()) == name, hint

        meant = self.newest(kind, user)
        for place, name in meant.places.items() if meant else ():
            assert self.json(user, "job", "show", kind + place)["name"] == name, (kind + place, name)
            if place != "-idle":
                self.read_as_input(user, kind + place, jobs[name])
        ranking = self.call(user, "experiment", "show", self.experiment, "--best", "score:max").stdout.splitlines()[1:3]
        for shown in (line.split()[0] for line in ranking):
            assert self.download(user, "job", "file", "get", shown, "-d", "output") == self.json(user, "job", "show", shown)["name"], shown

    def read_as_input(self, user, name, job):
        done = self.call(user, "run", "-g0", "-n", "reader", "--new", f"--depends-on={name}:end", "--", f"cat $TRAINYARD_INPUTS/{name}/who")
        if "continuedBy" in job:
            assert "was then deleted" in done.stderr, done.stderr
        else:
            assert done.stdout.strip() == job["name"], (name, done.stdout, done.stderr)


def main():
    dev_site.isolate()
    steps, *seeds = map(int, sys.argv[1:] or ["40", "1", "2", "3"])
    with dev_site.start() as site:
        (site.directory / "set.yaml").write_text(SET)
        for user in USERS:
            TOKENS[user] = site.run(f"trainyard user create -n {user} --grant owner:demo >&2; trainyard token create --user {user}").strip()
        for seed in seeds:
            trial = Trial(site, seed)
            for _ in range(steps):
                trial.step()
    print("passed")


main()
