"""The Slurm of tests/slurm-diff with an sshd, in the network namespace of a site, so that a workstation reaches both over one link."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from used_site.site import Failure, Site

from .copies import SSHD_CONFIG
from .link import REPOSITORY, Workstation
from .measure import USER

sys.path.append(str(REPOSITORY / "tests/slurm-diff"))

import sites  # noqa: E402

# `login` has OpenSSH's defaults. `shared` has the fastest cipher, and one open connection.
SSH_CONFIG = """
HostName 127.0.0.1
BatchMode yes
StrictHostKeyChecking accept-new
Host shared
Ciphers aes128-gcm@openssh.com
ControlPath ~/.ssh/connection
"""
KEYGEN = "ssh-keygen -q -t ed25519 -N '' -f"


@contextlib.contextmanager
def running(site: Site, workstation: Workstation) -> Iterator[None]:
    if not (sites.UNPACKED / "installed").exists():
        raise Failure("Slurm is missing; run tests/slurm-diff/setup")
    key = workstation.run(USER, f"mkdir -m 700 .ssh; cd .ssh; {KEYGEN} id_ed25519; cat >config; cat id_ed25519.pub", SSH_CONFIG)
    (site.directory / "slurm").mkdir()
    isolated = ["nsenter", f"--target={site.init}", "--net", *(word for word in sites.ISOLATED if word != "--net"), '"$@"; exit', "init"]
    words = [*isolated, sys.executable, "-B", "-m", __name__, str(site.directory / "slurm"), key]
    variables = {"PATH": sites.SYSTEM_PATH, "PYTHONPATH": f"{REPOSITORY}/tests:{REPOSITORY}/tests/bench"}
    with subprocess.Popen(words, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as host:
        if not host.stdout or not host.stdout.readline():
            raise Failure("Slurm did not start")
        workstation.run(USER, "ssh -o ConnectionAttempts=10 -E .ssh/log -MNf shared >/dev/null 2>&1 || { cat .ssh/log; false; }")
        yield


def serve(root: Path, key: str) -> None:
    """Runs until stdin closes."""
    if os.getppid() != 1 or os.getpid() > 10:
        sys.exit("this module must run in new namespaces; use tests/bench/real-sizes")
    slurm = sites.Slurm(root, root)
    slurm.start()
    slurm.clear()
    sites.call("sh", "-ec", f"mount -t tmpfs -o mode=755 tmpfs /run; mkdir /run/sshd; {KEYGEN} /run/ssh-host-key")
    slurm.user_directory("home/.ssh")
    slurm.write("home/.ssh/authorized_keys", key)
    config = slurm.write("sshd_config", f"{SSHD_CONFIG}SetEnv SLURM_CONF={slurm.env['SLURM_CONF']}\n")
    slurm.spawn("sshd", f"/usr/sbin/sshd -D -e -f {config}")
    print("ready", flush=True)
    sys.stdin.read()


if __name__ == "__main__":
    serve(Path(sys.argv[1]), sys.argv[2])
