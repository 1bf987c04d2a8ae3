"""A workstation with the command and the Python package, which reaches its site only over a long link."""

import json
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from used_site import files
from used_site.site import ADMIN, Failure, Site

from . import relay
from .measure import USER

ROUND_TRIP_MS, MEGABITS = 30, 1000
REPOSITORY = Path(__file__).resolve().parents[3]
# Without the site's storage, and without the login node's agent, which would sign the user in without the link.
ISOLATE = f"""
hostname workstation
mount --bind /srv/workstation /home
for top in /srv /run /etc/trainyard; do mount -t tmpfs none $top; done
mkdir /srv/{ADMIN}
exec "$@"
"""
PYTHON = """
import time
from trainyard import Client
start = time.monotonic()
client = Client()
{call}
with open("/tmp/call-seconds", "w") as file:
    print(time.monotonic() - start, file=file)
"""


@dataclass(frozen=True)
class Workstation(Site):
    """Its commands share the site's clock, programs and /tmp."""

    @property
    def home(self) -> Path:
        return self.directory / "workstation" / USER

    def bytes_sent(self) -> int:
        """Includes the headers of TCP and IP."""
        return int(json.loads(self.run(USER, f"tc -s -j qdisc show dev {relay.DEVICE}"))[0]["bytes"])

    def python(self, call: str) -> str:
        """Writes a program in which `call` has a `client`, and returns its command line."""
        files.write(self.home / "call.py", PYTHON.format(call=call).encode())
        return "python3 ~/call.py"

    def call_seconds(self) -> float:
        """How long the last such program took without starting Python and importing the package."""
        return float((self.directory / "tmp/call-seconds").read_text())


def install_package(home: Path) -> None:
    source, target = REPOSITORY / "clients/python", home / ".local/lib/python{}.{}/site-packages".format(*sys.version_info)
    shutil.copytree(source / "src/trainyard", target / "trainyard", ignore=shutil.ignore_patterns("v1", "__pycache__"))
    for words in [str(source / "generate.py"), str(target)], ["-m", "compileall", "-q", str(target)]:
        if subprocess.run([sys.executable, "-B", *words], stdout=sys.stderr, check=False).returncode != 0:
            raise Failure("cannot build the Python package; run tests/setup/packages")


def sign_in(site: Site, home: Path) -> None:
    config = home / ".config/trainyard"
    files.make_directory(config)
    files.write(config / "ca.pem", next((site.directory / ADMIN).rglob("ca.pem")).read_bytes())
    token = site.run(USER, "trainyard token create").strip()
    files.write(config / "config.toml", f'servers = ["127.0.0.1:7401"]\ntoken = "{token}"\n'.encode())
    (config / "config.toml").chmod(0o600)
    files.write(config / "defaults.toml", b'workspace = "lab"\nexperiment = "runs"\ncluster = "debug"\n')


def connect(site: Site) -> Workstation:
    """The relay ends with the site."""
    home = site.directory / "workstation" / USER
    files.make_directory(home / ".local")
    install_package(home)
    sign_in(site, home)
    program = ["python3", "-c", Path(relay.__file__).read_text(), str(ROUND_TRIP_MS / 2), str(MEGABITS)]
    words = site.command(ADMIN, ["unshare", "--mount", "--uts", "bash", "-ec", ISOLATE, "relay", *program])
    entered = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    if not entered.stdout or not entered.stdout.readline():
        raise Failure("the link did not start; it needs /dev/net/tun and the queueing discipline tbf")
    return Workstation(site.directory, int(Path(f"/proc/{entered.pid}/task/{entered.pid}/children").read_text()))
