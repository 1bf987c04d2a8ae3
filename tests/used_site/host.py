"""The first process in a site's namespaces: mounts its directories, creates its accounts, and starts its daemons.

It exits when its stdin closes, and the kernel then kills every other process of the site.
"""

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import threading
from pathlib import Path

from . import cgroups, push_image, runtimes
from .site import ADMIN, INSIDE, NODES, PATH, USERS, Failure, until

LOGIN_NODE = "login1"
GROUP_ID = 41000
# Directories of the site, with their modes, and the paths that they hide.
PRIVATE = {
    "home": (0o755, "/home"),
    "tmp": (0o1777, "/tmp"),
    "var-tmp": (0o1777, "/var/tmp"),
    "bin": (0o755, "/usr/local/bin"),
    "containers": (0o700, "/var/lib/containers"),
}


def call(*words: object) -> str:
    done = subprocess.run([str(word) for word in words], input="", capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Failure(f"{words[0]} {words[1]} exited with {done.returncode}: {done.stderr}")
    return done.stdout


def enter_cgroups(groups: list[Path]) -> None:
    """podman and docker create their groups at the top of each hierarchy, so the site sees its own groups as the top.

    With only cgroup v2, that would take the controllers away from the agents, because the caller's group does not delegate them.
    """
    for group in groups:
        cgroups.enter(group)
    if not cgroups.is_unified():
        cgroups.unshare()
        for group in groups:
            call("mount", "--bind", group, cgroups.mount_point(group))


def isolate(directory: Path) -> None:
    call("ip", "link", "set", "lo", "up")
    socket.sethostname(LOGIN_NODE)
    call("mount", "--bind", directory, INSIDE)
    os.chdir(INSIDE)
    # podman keeps a cache here, whatever its store is, and would create the directory on the machine.
    os.makedirs("/var/lib/containers", exist_ok=True)
    for name, (mode, target) in PRIVATE.items():
        Path(name).mkdir(exist_ok=True)
        Path(name).chmod(mode)
        if Path(target).is_dir():
            call("mount", "--bind", name, target)
    call("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/run")
    call("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    for path in "/run/etc/upper", "/run/etc/work":
        os.makedirs(path)
    call("mount", "-t", "overlay", "-o", "lowerdir=/etc,upperdir=/run/etc/upper,workdir=/run/etc/work", "overlay", "/etc")
    os.makedirs("/etc/trainyard", exist_ok=True)
    call("mount", "-t", "tmpfs", "-o", "mode=755", "tmpfs", "/etc/trainyard")
    call("mount", "--make-rshared", "/")
    replace("/etc/hosts", [f"127.0.0.1 localhost {LOGIN_NODE} {' '.join(NODES)}"])


def replace(path: str, lines: list[str]) -> None:
    # Writing through a link could change a file of the machine.
    Path(path).unlink(missing_ok=True)
    Path(path).write_text("".join(f"{line}\n" for line in lines))


def create_accounts() -> None:
    accounts = [f"{user}:*:{uid}:{uid}::/home/{user}:/bin/bash" for user, uid in USERS.items()]
    groups = [f"{user}:x:{uid}:" for user, uid in USERS.items()] + [f"lab:x:{GROUP_ID}:{','.join(USERS)}"]
    for path, added in ("/etc/passwd", accounts), ("/etc/group", groups):
        taken = {key for line in added for key in line.split(":")[0:3:2]}
        replace(path, [line for line in Path(path).read_text().splitlines() if taken.isdisjoint(line.split(":")[0:3:2])] + added)
    for user, uid in USERS.items():
        Path("/home", user).mkdir(0o750)
        os.chown(f"/home/{user}", uid, uid)


def spawn(name: str, *command: object) -> int:
    with open(f"logs/{name}.log", "w") as log:
        words = [str(word) for word in command]
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True).pid


def start(name: str, program: str, config: object, *options: object) -> int:
    return spawn(name, program, "run", "--config", config, *options)


def succeeds(*words: str) -> bool:
    return subprocess.run(words, input=b"", capture_output=True, check=False).returncode == 0


def write_program(path: Path, text: str) -> None:
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def registry_answers() -> bool:
    try:
        push_image.request("GET", "/v2/")
    except OSError:
        return False
    return True


def start_registry(push_program: str) -> None:
    write_program(Path("bin/push-image"), push_program)
    replace("/run/registry.yml", [json.dumps(runtimes.REGISTRY_CONFIG)])
    spawn("registry", "docker-registry", "serve", "/run/registry.yml")
    until(registry_answers, "the registry answers")


def start_docker() -> None:
    replace("/run/containerd.toml", runtimes.CONTAINERD_CONFIG)
    replace("/run/docker.json", [json.dumps(runtimes.DOCKER_CONFIG)])
    spawn("containerd", "containerd", "--config", "/run/containerd.toml")
    until(Path(runtimes.CONTAINERD_SOCKET).exists, "containerd listens")
    spawn("dockerd", "dockerd", "--config-file", "/run/docker.json")
    until(lambda: succeeds("docker", "info"), "dockerd answers")


def set_up_runtime(runtime: str) -> str:
    """Returns the program for the agents."""
    runtimes.STORES.mkdir(0o711)
    os.makedirs("/etc/containers", exist_ok=True)
    replace("/etc/containers/containers.conf", runtimes.CONTAINERS_CONF)
    replace("/etc/containers/registries.conf", runtimes.REGISTRIES_CONF)
    for node in NODES:
        write_program(Path(f"bin/podman-{node}"), f'#!/bin/sh\nexec {shlex.join(runtimes.client("podman", node))} "$@"\n')
    if not shutil.which(runtime):
        raise Failure(f"the site does not see {runtime}, because it has its own /home, /tmp, /var/tmp, /srv and /usr/local/bin")
    program = Path(runtime)
    if program.name == "docker":
        start_docker()
    if not program.is_absolute():
        return runtime
    # Agents recognise a runtime by the name of its program.
    wrapper = INSIDE / "runtime" / program.name
    write_program(wrapper, runtimes.wrapper(program))
    return str(wrapper)


def start_daemons(schedulers: int, runtime: str) -> dict[str, int]:
    members, top = range(1, schedulers + 1), INSIDE / "daemons"
    options = [f"--member={member}=127.0.0.1:{7400 + member}" for member in members] + [f"--node={node}" for node in NODES]
    call("trainyard-scheduler", "init", "--out", top, "--client", ADMIN, *options)
    call("trainyard-slurm", "links", "/usr/local/bin")
    shutil.copytree(top / "clients" / ADMIN, Path(ADMIN, ".config/trainyard"))
    for path in top, top / "nodes", *(top / "nodes").iterdir():
        path.chmod(0o711)
    with open(top / "members/1/scheduler.toml", "a") as settings:
        settings.write('\n[http]\nlisten = "127.0.0.1:7480"\n')
    for node in NODES:
        with open(top / "nodes" / node / "agent.toml", "a") as settings:
            settings.write(runtimes.agent_settings(runtime, node))
    pids = {f"scheduler-{n}": start(f"scheduler-{n}", "trainyard-scheduler", top / f"members/{n}/scheduler.toml") for n in members}
    # Join tokens are refused until all schedulers have agreed on the feature level.
    create_token = ["trainyard", "node", "token", "create"]
    until(lambda: succeeds(*create_token), "the schedulers issue a join token")
    pids |= {node: start(node, "trainyard-agent", top / "nodes" / node / "agent.toml", "--gpus", 4) for node in NODES}
    token = re.findall(r"tyj_[\w.-]+", call(*create_token))[0]
    call("trainyard-agent", "join", "--scheduler", "127.0.0.1:7401", "--token", token, "--no-jobs")
    pids[LOGIN_NODE] = start(LOGIN_NODE, "trainyard-agent", "/etc/trainyard/agent/agent.toml", "--data-dir", top / LOGIN_NODE)
    return pids


def exit_with_stdin() -> None:
    while os.read(0, 1):
        pass
    os._exit(0)


def main(directory: str, schedulers: str, runtime: str, *groups: str) -> None:
    if os.getpid() != 1:
        raise Failure("this module must run in new namespaces; use tests/used_site/run")
    threading.Thread(target=exit_with_stdin, daemon=True).start()
    os.environ.clear()
    os.environ.update(PATH=PATH, HOME=str(INSIDE / ADMIN), LANG="C.UTF-8")
    # The site's mounts can hide the repository.
    push_program = Path(push_image.__file__).read_text()
    enter_cgroups([Path(group) for group in groups])
    isolate(Path(directory))
    create_accounts()
    os.mkdir("logs")
    start_registry(push_program)
    Path("pids.json").write_text(json.dumps(start_daemons(int(schedulers), set_up_runtime(runtime))))
    print("started", flush=True)
    while True:
        os.wait()


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except Failure as failure:
        sys.exit(str(failure))
