"""Starts a Slurm site or a Trainyard site with equal nodes.

The caller must be root in its own network, mount, UTS and PID namespaces: this module mounts over /etc/passwd, /usr and parts of /proc.
"""

import os
import subprocess
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
UNPACKED = HERE.parents[1] / "target/frameworks/slurm"
NODES = {"n1": "fast", "n2": "fast", "n3": "big", "n4": "big"}  # With their features.
CPUS, GPUS, MEMORY_MIB = 8, 4, 16000
USER, UID = "ann", 47001
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
# The shell is the namespace's init process. Everything in the namespace ends with it, and it ends with this program.
ISOLATED = "setpriv --pdeathsig KILL unshare --net --mount --uts --ipc --pid --mount-proc --kill-child bash -c".split()


def call(*words, **options):
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, timeout=120, **options)
    if done.returncode:
        raise RuntimeError(f"{words}: {done.stdout}{done.stderr}")
    return done.stdout


class Site:
    def __init__(self, root, programs):
        self.root, self.daemons = root, []
        self.env = {
            "PATH": f"{root}/bin:{programs}:{SYSTEM_PATH}",
            "HOME": f"{root}/home",
            "USER": USER,
            "LOGNAME": USER,
            "SHELL": "/bin/bash",
        }
        call("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", root)
        call("ip", "link", "set", "lo", "up")
        # Name lookups and MPI libraries need an address that is not a loopback address.
        call("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth1")
        for index in range(len(NODES) + 1):
            call("ip", "address", "add", f"10.47.0.{index + 1}/24", "dev", "eth0")
        for name in ["eth0", "eth1"]:
            call("ip", "link", "set", name, "up")
        call("hostname", "login")
        self.addresses = {name: f"10.47.0.{index + 1}" for index, name in enumerate(["login", *NODES])}
        self.cover("/etc/hosts", "127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for name, address in self.addresses.items()))
        self.cover("/etc/passwd", f"{USER}:x:{UID}:{UID}::{root}/home:/bin/bash\n" + Path("/etc/passwd").read_text())
        self.cover("/etc/group", f"{USER}:x:{UID}:\n" + Path("/etc/group").read_text())
        self.cover("/etc/shadow", f"root:*:19000::::::\n{USER}:*:19000::::::\n")
        self.cover("/etc/profile", "")
        call("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
        self.user_directory("home")

    def write(self, name, text, mode=0o644):
        path = self.root / name
        path.write_text(text)
        path.chmod(mode)
        return path

    def cover(self, path, text):
        call("mount", "--bind", self.write(Path(path).name, text), path)

    def user_directory(self, name):
        path = self.root / name
        path.mkdir()
        os.chown(path, UID, UID)
        return path

    def ask(self, line):
        return call(*line.split(), env=self.env)

    def spawn(self, name, line, **variables):
        on_node = ["unshare", "--uts", "sh", "-c", 'hostname $0 && exec "$@"', name] if name in NODES else []
        with open(self.root / f"{name}.log", "w") as log:
            env = {**self.env, **variables}
            self.daemons.append(subprocess.Popen(on_node + line.split(), stdout=log, stderr=log, cwd=self.root, env=env))

    def until(self, what, is_true):
        end, last = time.monotonic() + 120, ""
        while time.monotonic() < end and all(daemon.poll() is None for daemon in self.daemons):
            try:
                if is_true():
                    return
            except RuntimeError as error:
                last = error
            time.sleep(0.2)
        exited = [(daemon.args, daemon.returncode) for daemon in self.daemons if daemon.poll() is not None]
        raise RuntimeError(f"gave up waiting until {what}: {last}\nexited: {exited}\n{call('tail', '-n', '12', *self.root.glob('*.log'))}")

    def clear(self):
        """Every scenario starts on idle nodes, so that placement is repeatable."""

        def is_idle():
            if self.ask("squeue -h -o %i"):
                self.ask(f"scancel -u {USER}")
                return False
            return self.ask("sinfo -h -N -o %T").split() == ["idle"] * len(NODES)

        self.until("all nodes are idle", is_idle)

    def stop(self):
        """The end of the PID namespace kills the daemons."""


class Slurm(Site):
    def start(self):
        root = self.root
        (root / "usr/sbin").mkdir(parents=True)
        for name in ["slurmctld", "slurmd", "slurmstepd"]:
            (root / "usr/sbin" / name).symlink_to(f"{name}-wlm")
        # The paths of slurmstepd and of the plugins are compiled in.
        call("mount", "-t", "overlay", "-o", f"lowerdir={root}/usr:{UNPACKED}/usr:/usr", "overlay", "/usr")
        self.env["SLURM_CONF"] = f"{root}/slurm.conf"
        self.write("munge.key", os.urandom(64).hex(), 0o600)
        files = " ".join(f"--{kind}-file={root}/munge.{kind}" for kind in ["key", "pid", "seed"])
        self.spawn("munge", f"munged -F --force --socket={root}/munge.socket {files}")
        self.start_database()
        values = {"root": root, "cpus": CPUS, "gpus": GPUS, "memory": MEMORY_MIB}
        nodes = [f"NodeName={name} Port={7000 + index} Features={NODES[name]}" for index, name in enumerate(NODES)]
        self.write("slurm.conf", (HERE / "slurm.conf").read_text().format(nodes="\n".join(nodes), **values))
        self.write("slurmdbd.conf", (HERE / "slurmdbd.conf").read_text().format(**values), 0o600)
        self.write("gres.conf", f"Name=gpu File={root}/gpu[0-{GPUS - 1}] Flags=nvidia_gpu_env\n")
        for index in range(GPUS):
            call("cp", "-a", "/dev/null", root / f"gpu{index}")
        self.spawn("slurmdbd", "slurmdbd -D")
        self.until("slurmdbd responds", lambda: self.ask("sacctmgr show cluster"))
        for line in ["cluster trainyard", "account lab", f"user {USER} account=lab"]:
            self.ask(f"sacctmgr -i add {line}")
        self.spawn("slurmctld", "slurmctld -D")
        self.until("slurmctld responds", lambda: "UP" in self.ask("scontrol ping"))
        for name in NODES:
            self.spawn(name, f"slurmd -D -N {name}")

    def start_database(self):
        (self.root / "db").mkdir()
        server = f"mariadbd --no-defaults --user=root --datadir={self.root}/db --tmpdir={self.root} --innodb-use-native-aio=0"
        tables = Path("/usr/share/mysql/mysql_system_tables.sql").read_text()
        call(*server.split(), "--bootstrap", input=f"create database mysql;\nuse mysql;\n{tables}", env=self.env)
        self.spawn("mariadb", f"{server} --skip-grant-tables --bind-address=127.0.0.1 --socket={self.root}/db.socket")
        self.until("MariaDB listens", (self.root / "db.socket").exists)


class Trainyard(Site):
    def start(self, binaries, preload):
        root = self.root
        # The user may be unable to reach the checkout.
        (root / "build").mkdir()
        call("mount", "--bind", binaries, root / "build")
        self.env["PATH"] += f":{root}/build"
        self.ask(f"trainyard-slurm links {root}/bin")
        self.imitate_hardware()
        # Agents name a cgroup after their process ID, and the lanes share the host's cgroups.
        Path("/proc/sys/kernel/ns_last_pid").write_text(str(1000 * int(root.name[1:]) + 1000))
        nodes = " ".join(f"--node {name}" for name in NODES)
        self.ask(f"trainyard-scheduler init --out {root}/site --member 1=127.0.0.1:7401 --client {USER} {nodes}")
        call("chown", "-R", USER, root / "site/clients")
        call("chmod", "711", root / "site", root / "site/nodes", *root.glob("site/nodes/*"))
        self.env["TRAINYARD_CONFIG"] = f"{root}/site/clients/{USER}/config.toml"
        self.spawn("scheduler", f"trainyard-scheduler run --config {root}/site/members/1/scheduler.toml")
        for name, feature in NODES.items():
            config, address = root / f"site/nodes/{name}/agent.toml", self.addresses[name]
            config.write_text(config.read_text() + f'numa_binding = false\ngpus = {GPUS}\nlabels = ["{feature}"]\njob_users = "same"\n')
            self.spawn(name, f"trainyard-agent run --config {config} --listen {address}:0 --address {address}", LD_PRELOAD=str(preload))
        self.until("the nodes have joined", lambda: len(self.ask("trainyard node list -o name").split()) == len(NODES))
        self.ask("trainyard workspace create -n lab")
        self.ask(f"trainyard cluster create -w lab -n all --target {len(NODES)}")

    def clear(self):
        """Multi-node jobs pass over a node on which an earlier scenario failed, until a job has succeeded there."""
        super().clear()
        self.ask(f"srun --nodes={len(NODES)} --gpus-per-node={GPUS} --chdir=/ true")
        super().clear()

    def imitate_hardware(self):
        total, *rest = Path("/proc/stat").read_text().splitlines(keepends=True)
        cpus = [total.replace("cpu ", f"cpu{index}") for index in range(CPUS)]
        self.cover("/proc/stat", "".join([total, *cpus, *(line for line in rest if not line.startswith("cpu"))]))
        self.cover("/proc/meminfo", "".join(f"Mem{name}: {MEMORY_MIB << 10} kB\n" for name in ["Total", "Free", "Available"]))

    def stop(self):
        """Lets the agents remove their cgroups."""
        for daemon in reversed(self.daemons):
            daemon.terminate()
            daemon.wait(60)
