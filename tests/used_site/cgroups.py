"""Gives a site its own cgroups below the caller's, so that the groups that its agents create can be removed with it."""

import os
from pathlib import Path

# The controllers of cgroup v1 that agents use. The empty name is cgroup v2.
CONTROLLERS = {"", "cpu", "cpuset", "devices", "freezer", "memory", "pids"}


def planned(name: str) -> list[Path]:
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    groups = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        wanted = CONTROLLERS.intersection(controllers.split(","))
        for _, top, kind, options, *_ in mounts:
            matches = kind == "cgroup" and wanted.intersection(options.split(",")) if controllers else kind == "cgroup2"
            if matches and os.access(top + own, os.W_OK):
                groups.append(Path(top + own, name))
                break
    return groups


def enter(group: Path) -> None:
    group.mkdir()
    # In cgroup v1, a new cpuset is empty and accepts no process.
    if (group / "tasks").exists():
        for name in "cpuset.cpus", "cpuset.mems":
            if (group / name).exists():
                (group / name).write_text((group.parent / name).read_text())
    (group / "cgroup.procs").write_text("0")


def remove(group: Path) -> bool:
    """Fails while a process is still exiting."""
    try:
        for directory, _, _ in os.walk(group, topdown=False):
            os.rmdir(directory)
    except OSError:
        return False
    return True
