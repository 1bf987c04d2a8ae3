"""A site that runs the job sets of examples/recipes. Needs root, and `tests/setup/frameworks sets`."""

import contextlib
import json
import os
import re
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import dev_site

ENVIRONMENT = (dev_site.ROOT / "target/frameworks/sets").resolve()
REPLICAS = range(4)
Json = dict[str, Any]


@contextlib.contextmanager
def start(programs: Path) -> Iterator[dev_site.Site]:
    if os.geteuid() != 0 or not (ENVIRONMENT / "installed").exists() or not (programs / "trainyard").exists():
        sys.exit(f"{sys.argv[0]}: needs root, `tests/setup/frameworks sets`, and Trainyard's programs in {programs}")
    dev_site.isolate()
    # torchft's replicas fetch weights from each other by host name.
    socket.sethostname("localhost")
    variables = {"TRAINYARD_WORKSPACE": "demo", "TRAINYARD_EXPERIMENT": "runs", "VIRTUAL_ENV": str(ENVIRONMENT)}
    with dev_site.start(PATH=f"{programs.resolve()}:/usr/sbin:/usr/bin", **variables) as site:
        yield site


class Recipe:
    """A copy of examples/recipes, and the set that the manual's command creates from it."""

    def __init__(self, site: dev_site.Site, name: str, job_file: str) -> None:
        self.site, self.name, self.job_file = site, name, job_file
        self.project = Path(shutil.copytree(dev_site.ROOT / "examples/recipes", site.directory / name))
        # Jobs can write here.
        self.control = site.directory / "logs" / name
        self.control.mkdir()
        self.control.chmod(0o777)

    def wrap_replica(self, wrapper: Path) -> None:
        """The wrapper runs instead of train_torchft.py, and can import that as `recipe`."""
        (self.project / "train_torchft.py").rename(self.project / "recipe.py")
        shutil.copy(wrapper, self.project / "train_torchft.py")
        (self.project / "control").write_text(str(self.control))

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        page = (dev_site.ROOT / "docs/user/recipes.md").read_text()
        [options] = re.findall(rf"^trainyard job create \w+ (-f {self.job_file} .*)", page, re.MULTILINE)
        self.site.run(f"cd {self.project}; trainyard job create {self.name} {options}")
        try:
            yield
        except Exception:
            logs = f"find logs -path '*/jobs/{self.name}-*' -name 'std*.txt*' -exec tail -n 20 {{}} +"
            print(self.site.run(f"trainyard job list; {logs}"), file=sys.stderr)
            raise
        finally:
            self.site.run(f"trainyard cancel {self.name} && trainyard job wait {self.name} || true")

    def wait(self) -> None:
        self.site.run(f"trainyard job wait {self.name}")

    def job(self, entry: str) -> Json:
        return json.loads(self.site.run(f"trainyard job show {self.name}-{entry} -o json"))

    def log(self, entry: str) -> str:
        return self.site.run(f"trainyard logs {self.name}-{entry} 2>&1")

    def outputs(self, pattern: str) -> list[Path]:
        return list(self.site.directory.glob(f"logs/workspaces/*/experiments/*/jobs/{self.name}*/*/outputs/**/{pattern}"))

    def steps(self, replica: int) -> list[Json]:
        """The wrapper's record of each step that the replica has committed."""
        path = self.control / f"steps-{replica}"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def until(self, what: str, condition: Callable[[], object], seconds: float = 300) -> None:
        deadline = time.monotonic() + seconds
        while not condition():
            assert time.monotonic() < deadline, f"{self.name}: timed out waiting until {what}"
            time.sleep(0.5)

    def wait_for_all_replicas(self, steps: int, killed: int = 0) -> None:
        """Waits until each replica's last steps included all four, and were not those of the killed process."""

        def takes_part(replica: int) -> bool:
            last = self.steps(replica)[-steps:]
            return len(last) == steps and all(step["replicas"] == len(REPLICAS) and step["pid"] != killed for step in last)

        self.until("all replicas train together", lambda: all(map(takes_part, REPLICAS)))

    def kill(self, replica: int) -> int:
        pid = self.steps(replica)[-1]["pid"]
        os.kill(pid, signal.SIGKILL)
        return pid
