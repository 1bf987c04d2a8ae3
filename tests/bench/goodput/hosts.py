"""The hosts of one trial. They live in the trial's namespaces and in memory, so nothing outlives it or reaches another machine."""

import os
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from trainer import ROOT

SOURCE = Path(__file__).resolve().parent
SITE = Path(ROOT)
NODES = ["node1", "node2", "node3"]
ADDRESSES = {name: f"10.84.0.{number}" for number, name in enumerate(["head", *NODES], 1)}
USERS = {"ann": 42001, "bob": 42002, "cat": 42003}


class Disturbed(Exception):
    """The trial has no valid result."""


def shell(script: str, user: str = "root") -> str:
    uid = USERS.get(user, 0)
    done = subprocess.run(["bash", "-ec", script], capture_output=True, text=True, user=uid, group=uid, cwd="/")
    if done.returncode:
        raise Disturbed(f"`{script}` failed: {done.stderr.strip()}")
    return done.stdout


def append(path: Path, text: str) -> None:
    with path.open("a") as file:
        file.write(text)


def start(name: str, *command: str) -> subprocess.Popen:
    with open(SITE / f"logs/{name}.log", "a") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd="/", start_new_session=True)


def wait_until(what: str, test: Callable[[], object]) -> None:
    for _ in range(200):
        if test():
            return
        time.sleep(5)
    raise Disturbed(f"gave up waiting until {what}")


def create(programs: list[Path], speed: int) -> None:
    """Sets up files and the network. Programs that start afterwards have the fast clock."""
    shell(f"""
        mount -t tmpfs -o mode=755 run /run
        mkdir -p {SITE}/{{bin,logs,node,etc,overlay}} /run/{{munge,own}}; cd {SITE}
        mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=overlay etc /etc
        # Trials would share the cgroups of their nodes.
        mount -t tmpfs -o ro none /sys/fs/cgroup
        mkdir -m 1777 share export; touch journal order failures; chmod 666 journal order failures
        head -c 64K /dev/zero >share/batch
        hostname head; ip link set lo up
        ip link add hub up type bridge; ip address add {ADDRESSES["head"]}/24 dev hub
        # The kernel's timers keep their real pace, so a delayed ACK would last for seconds.
        ip route change 10.84.0.0/24 dev hub quickack 1""")
    compile_ = ["gcc", "-shared", "-fPIC", "-w", "-o"]
    subprocess.run([*compile_, SITE / "node/libnvidia-ml.so.1", SOURCE / "../../data/gpus/nvml.c"], check=True)
    subprocess.run([*compile_, SITE / "clock.so", SOURCE / "clock.c", f"-DSPEED={speed}", f"-DORIGIN={int(time.time())}L"], check=True)
    for program in programs:
        (SITE / "bin" / program.name).touch()
        subprocess.run(["mount", "--bind", program, SITE / "bin" / program.name], check=True)
    for name in "trainer.py", "watchdog.bash", "health.bash":
        os.chmod(shutil.copy(SOURCE / name, SITE / "bin"), 0o755)
    Path("/etc/hosts").write_text("127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in ADDRESSES.items()))
    for name, uid in USERS.items():
        append(Path("/etc/passwd"), f"bench-{name}:x:{uid}:{uid}::{SITE}/share:/bin/bash\n")
        append(Path("/etc/group"), f"bench-{name}:x:{uid}:\n")
    for node in NODES:
        shell(f"""
            cd {SITE}; cp -r node {node}; cd {node}
            (printf 'busy %d000\\n' {{0..7}}; echo spinning 0; echo count 8) >driver; chmod 666 driver
            mkdir disk; mount -t tmpfs -o size=1g,mode=755 disk disk; mkdir -m 1777 disk/scratch
            ip netns add {node}; ip link add {node} up master hub type veth peer name eth0 netns {node}
            printf '%s\\n' 'link set lo up' 'link set eth0 up' 'address add {ADDRESSES[node]}/24 dev eth0' \\
                'route change 10.84.0.0/24 dev eth0 quickack 1' | ip -n {node} -batch -""")
    # The agent's helpers have no environment variables, so LD_LIBRARY_PATH and LD_PRELOAD would not reach them.
    shell(f"ldconfig -X {SITE}/node; echo {SITE}/clock.so >/etc/ld.so.preload")


def serve_share() -> subprocess.Popen:
    """Puts the shared directory on a file server. While that process is stopped, every access blocks, as on a hard NFS mount."""
    (SITE / "share/batch").rename(SITE / "export/batch")
    server = start("share", "bindfs", "-f", "-o", "attr_timeout=0,entry_timeout=0", f"{SITE}/export", f"{SITE}/share")
    wait_until("the share is mounted", (SITE / "share").is_mount)
    return server


class Host:
    """A node with its own processes, network, disk and imitated GPUs. It sees its directory as ROOT/node."""

    def __init__(self, name: str, daemon: str) -> None:
        self.name, self.dir = name, SITE / name
        # The shell stays, to reap orphans.
        boot = f"""
            hostname {name}; mount --rbind {self.dir} {SITE}/node
            mount -t tmpfs -o mode=755 run /run/own
            for dir in site munge; do mkdir /run/own/$dir; mount --rbind /run/$dir /run/own/$dir; done
            mount -n --rbind /run/own /run
            {daemon}; exit"""
        namespaces = f"nsenter --net=/run/netns/{name} unshare --uts --pid --kill-child --mount-proc"
        self.process = start(name, *namespaces.split(), "sh", "-ec", boot)

    def cut_power(self) -> None:
        """The link goes first, because a dead host closes no connections."""
        shell(f"ip link set {self.name} nomaster")
        self.process.kill()

    def fill_disk(self) -> None:
        """Shrinks the disk to its contents. Writing until it is full would take several steps on the fast clock."""
        disk = self.dir / "disk"
        for _ in range(10):
            if not (usage := shutil.disk_usage(disk)).free:
                return
            # This fails if a process has written in between.
            subprocess.run(["mount", "-o", f"remount,size={usage.used}", disk], stderr=subprocess.DEVNULL)
