"""A site whose daemons are started one by one, each from the programs of any release. Call `dev_site.isolate` first."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dev_site
from dev_site import until

DIRECTORY = Path("/run/site")
HOLD = "TRAINYARD_SCHEDULER_MAX_FEATURE_LEVEL"
LAST_RELEASE = (dev_site.ROOT / "tests/data/releases").read_text().splitlines()[-1].split()
RELEASED_LEVEL, RELEASED_COMMIT = int(LAST_RELEASE[0]), LAST_RELEASE[1]


class Site(dev_site.Site):
    """A daemon is named by its directory: `members/1` or `nodes/node-1`. Commands run as `admin`, in the workspace `demo`."""

    def __init__(self, gpus: int) -> None:
        super().__init__(DIRECTORY, {"TRAINYARD_CONFIG": f"{DIRECTORY}/clients/admin/config.toml"})
        self.gpus = gpus
        self.daemons: dict[str, subprocess.Popen[bytes]] = {}
        DIRECTORY.mkdir()
        DIRECTORY.chmod(0o755)

    def use_clients(self, programs: Path) -> None:
        links = f"{self.directory}/slurm/{programs.name}"
        self.variables["PATH"] = f"{programs}:{links}:/usr/sbin:/usr/bin"
        self.run(f"mkdir -p {links}; trainyard-slurm links {links}")

    def install(self, programs: Path, schedulers: int, nodes: int) -> None:
        members = " ".join(f"--member {n}=127.0.0.1:{7400 + n}" for n in range(1, schedulers + 1))
        names = " ".join(f"--node node-{n}" for n in range(1, nodes + 1))
        self.run(f"{programs}/trainyard-scheduler init --out new {members} {names} --client admin")
        self.run("mv new/* .; rmdir new; chmod 755 nodes nodes/*")
        self.use_clients(programs)

    def open_workspace(self, nodes: int) -> None:
        """Jobs can write to `work`, and to the storage `logs`."""
        self.run(f"""
            mkdir -m 777 logs work; trainyard workspace create -n demo --bind-storage logs=hostPath:$PWD/logs
            trainyard cluster create -w demo -n gpus -t {nodes}; trainyard experiment create -w demo -n runs""")
        self.variables |= {"TRAINYARD_WORKSPACE": "demo", "TRAINYARD_EXPERIMENT": "runs"}

    def spawn(self, name: str, programs: Path, **variables: str) -> None:
        if name.startswith("members/"):
            line = f"{programs}/trainyard-scheduler run --config {name}/scheduler.toml"
        else:
            address = f"127.0.0.{name[-1]}"
            line = f"{programs}/trainyard-agent run --config {name}/agent.toml --gpus {self.gpus}"
            line += f" --listen {address}:7422 --address {address}"
        with (self.directory / name / "log").open("w") as log:
            self.daemons[name] = subprocess.Popen(line.split(), cwd=self.directory, env=self.variables | variables, stdout=log, stderr=log)

    def start(self, programs: Path, *names: str, **variables: str) -> None:
        """Waits until the daemons are ready."""

        def is_ready(name: str) -> bool:
            assert self.daemons[name].poll() is None, f"{name} has exited"
            return any(f"trainyard-{kind} ready" in self.log(name) for kind in ("agent", "scheduler"))

        for name in names:
            self.spawn(name, programs, **variables)
        until(lambda: all(map(is_ready, names)), f"{names} are ready")

    def stop(self, *names: str) -> None:
        for name in names:
            self.daemons[name].terminate()
            assert self.daemons[name].wait(60) == 0, name

    def kill(self, *names: str) -> None:
        for name in names:
            self.daemons[name].kill()
            self.daemons[name].wait()

    def refusal(self, programs: Path, name: str, **variables: str) -> str:
        """Starts a daemon that must exit with an error and leave its data as it was. Returns its log."""
        listing = f"find {name}/data -printf '%p %m %U %l\\n' -type f -printf '%T@ ' -exec cksum {{}} \\;"
        before = set(self.run(listing).splitlines())
        self.spawn(name, programs, **variables)
        assert self.daemons[name].wait(60) > 0 and "panicked" not in self.log(name)
        changed = before ^ set(self.run(listing).splitlines())
        assert not changed, changed
        return self.log(name)

    def log(self, name: str) -> str:
        """What the daemon has written since its last start."""
        return (self.directory / name / "log").read_text()

    def show(self, command: str, **variables: str) -> Any:
        return json.loads(self.run(f"trainyard {command} -o json", **variables))

    def level(self, member: str) -> int:
        file = self.directory / member / "data/feature-level"
        return int(file.read_text().split()[0]) if file.exists() else 1

    def wait_for_newest_level(self, *members: str) -> int:
        """Waits until the site has the level that its schedulers support, and returns that level."""
        newest: int = max(member.get("featureLevel", 0) for member in self.show("member list"))
        until(lambda: all(self.level(member) == newest for member in members), f"the level rises to {newest}")
        return newest

    def result(self, job: str, attempts: int = 1) -> str:
        """Waits until a job has succeeded in that many attempts, and returns its log."""
        self.run(f"timeout 60 trainyard job wait -n {job}")
        shown = self.show(f"job show -n {job}")
        assert len(shown["attempts"]) == attempts, shown
        return self.run(f"trainyard job logs -n {job}")

    def file(self, job: str, directory: str, name: str, flags: str = "") -> str:
        return self.run(f'cd "$(mktemp -d -p .)"; trainyard job file get -n {job} -d {directory} {flags} {name} >&2; cat {name}')


@contextlib.contextmanager
def create(gpus: int = 1) -> Iterator[Site]:
    """The site's directory disappears with the namespaces. Prints the daemons' logs after a failure."""
    site = Site(gpus)
    try:
        yield site
    except Exception:
        for name in site.daemons:
            print(f"==> {name}", *site.log(name).splitlines()[-15:], sep="\n", flush=True)
        raise
    finally:
        site.kill(*site.daemons)
