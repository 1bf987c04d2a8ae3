"""The settings of a site's container runtime and registry. A runtime is `podman`, `docker`, or the absolute path of a program."""

import json
import shlex
import shutil
from pathlib import Path

from .push_image import REGISTRY
from .site import INSIDE, PATH, Failure

# Relative to the site's directory.
STORES = Path("images")
# Root may lack CAP_SYS_RESOURCE, and then cannot raise limits to the runtimes' defaults.
LIMITS = {"nproc": "20000:20000", "nofile": "1024:20000"}
# crun refuses hybrid cgroups. The default locks are in /dev/shm, where the stores of all nodes would share them.
CONTAINERS_CONF = [
    "[containers]",
    f"default_ulimits = {json.dumps([f'{name}={limit}' for name, limit in LIMITS.items()])}",
    "[engine]",
    'cgroup_manager = "cgroupfs"',
    'runtime = "runc"',
    'events_logger = "none"',
    'lock_type = "file"',
]
REGISTRIES_CONF = ["[[registry]]", f'location = "{REGISTRY}"', "insecure = true"]
REGISTRY_CONFIG = {
    "version": "0.1",
    "log": {"level": "warn", "accesslog": {"disabled": True}},
    "storage": {"filesystem": {"rootdirectory": str(INSIDE / "registry")}, "delete": {"enabled": True}},
    "http": {"addr": REGISTRY, "relativeurls": True, "secret": "used-site"},
}
CONTAINERD_SOCKET = "/run/containerd/containerd.sock"
# The plugin `opt` would create /opt/containerd on the machine.
CONTAINERD_CONFIG = [
    "version = 2",
    f'root = "{INSIDE / STORES}/containerd"',
    'disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]',
]
DOCKER_CONFIG = {
    "data-root": str(INSIDE / STORES / "docker"),
    "containerd": CONTAINERD_SOCKET,
    "bridge": "none",
    "iptables": False,
    "ip-forward": False,
    "default-ulimits": {
        name: {"Name": name, "Soft": int(limit.split(":")[0]), "Hard": int(limit.split(":")[1])} for name, limit in LIMITS.items()
    },
}


def check_installed(runtime: str) -> None:
    needed = {"podman": ["podman", "runc"], "docker": ["docker", "dockerd", "containerd", "runc"]}.get(runtime, [runtime])
    if missing := [name for name in ("docker-registry", *needed) if not shutil.which(name, path=PATH)]:
        raise Failure(f"cannot find {', '.join(missing)}; tests/setup/packages installs the registry, podman and docker")


def store(runtime: str, node: str) -> Path:
    """The node's image store with podman or docker, relative to the site's directory."""
    return STORES / ("docker" if runtime == "docker" else node)


def podman_options(node: str) -> list[str]:
    places = {"root": INSIDE / store("podman", node), "runroot": f"/run/podman-{node}/storage", "tmpdir": f"/run/podman-{node}/libpod"}
    return ["--storage-driver=overlay", *(f"--{name}={place}" for name, place in places.items())]


def client(runtime: str, node: str) -> list[str]:
    """The command with which root reaches the node's store of podman or docker."""
    return ["docker"] if runtime == "docker" else ["podman", *podman_options(node)]


def wrapper(program: Path) -> str:
    """Agents clear the environment, but a program from conda looks for its helpers on the PATH."""
    return f'#!/bin/sh\nPATH={shlex.quote(str(program.parent))}:$PATH exec {shlex.quote(str(program))} "$@"\n'


def agent_settings(program: str, node: str) -> str:
    options = podman_options(node) if Path(program).name == "podman" else []
    return f"\n[container]\nruntime = {json.dumps(program)}\noptions = {json.dumps(options)}\n"


def containers(top: Path) -> list[str]:
    """The IDs of the containers in a store of podman or docker. Reads the directory, so it takes none of the runtime's locks."""
    return [path.name for name in ("overlay-containers", "containers") for path in top.glob(f"{name}/{'?' * 64}")]
