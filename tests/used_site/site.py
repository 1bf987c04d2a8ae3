"""Runs commands on a site, as one of its users or as its administrator."""

import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

ADMIN = "admin"
USERS = {"ann": 41001, "carl": 41002, "dana": 41003}
NODES = ("node-1", "node-2", "node-3", "node-4")
# Where the site's processes see its directory.
INSIDE = Path("/srv")
PATH = "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"


class Failure(Exception):
    """Ends a script with a message instead of a traceback."""


def until(condition: Callable[[], object], what: str, seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise Failure(f"timed out waiting until {what}")
        time.sleep(0.1)


def start_time(pid: int) -> str:
    """Distinguishes a process from a later one with the same ID. Empty if the process has exited."""
    try:
        state, *rest = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return ""
    return "" if state == "Z" else rest[18]


@dataclass(frozen=True)
class Site:
    directory: Path
    # The first process in the site's namespaces, as the machine numbers it.
    init: int

    def command(self, user: str, words: Sequence[str]) -> list[str]:
        """The command line that runs `words` in the user's home directory, without the caller's environment."""
        uid, home = (0, INSIDE / ADMIN) if user == ADMIN else (USERS[user], Path("/home", user))
        account = "root" if user == ADMIN else user
        enter = ["nsenter", f"--target={self.init}", "--mount", "--net", "--uts", "--ipc", "--pid", "--cgroup"]
        become = ["/usr/bin/setpriv", f"--reuid={uid}", f"--regid={uid}", "--init-groups"]
        variables = [f"HOME={home}", f"USER={account}", f"LOGNAME={account}", f"PATH={PATH}"]
        variables += ["SHELL=/bin/bash", "LANG=C.UTF-8", "TERM=xterm"]
        return [*enter, *become, "/usr/bin/env", "-i", f"--chdir={home}", *variables, *words]

    def attempt(self, user: str, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        words = self.command(user, ["bash", "-eo", "pipefail", "-c", script])
        return subprocess.run(words, input=stdin, capture_output=True, text=True, errors="replace", check=False)

    def run(self, user: str, script: str, stdin: str = "") -> str:
        """Runs a shell script that must succeed, and returns its stdout."""
        done = self.attempt(user, script, stdin)
        if done.returncode != 0:
            raise Failure(f"{user}: `{script}` exited with {done.returncode}:\n{done.stdout[-1000:]}{done.stderr[-2000:]}")
        return done.stdout
