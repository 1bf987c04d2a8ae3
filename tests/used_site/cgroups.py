"""Gives a site its own cgroups below the caller's, so that the groups that its agents and runtimes create can be removed with it."""

import contextlib
import ctypes
import os
from pathlib import Path

TOP = Path("/sys/fs/cgroup")
CLONE_NEWCGROUP = 0x02000000


def planned(name: str) -> list[Path]:
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    groups = []
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controllers, own = line.split(":", 2)
        wanted = set(controllers.split(","))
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


def is_unified() -> bool:
    """Whether the machine has only cgroup v2."""
    return (TOP / "cgroup.controllers").exists()


def unshare() -> None:
    """Makes the caller's groups the roots of a new cgroup namespace."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWCGROUP) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a cgroup namespace")


def mount_point(group: Path) -> Path:
    return next(parent for parent in group.parents if os.path.ismount(parent))


def of_container(identifier: str) -> list[Path]:
    """Where podman and docker create a container's group on a machine with only cgroup v2, which is outside the site's group."""
    return [TOP / f"libpod_parent/libpod-{identifier}", TOP / "docker" / identifier] if is_unified() else []


def thaw(group: Path) -> None:
    """In cgroup v1, SIGKILL does not end a frozen process, such as one in a paused container."""
    for directory, _, names in os.walk(group):
        if "freezer.state" in names:
            with contextlib.suppress(OSError):
                Path(directory, "freezer.state").write_text("THAWED")


def remove(group: Path) -> bool:
    """Fails while a process is still exiting."""
    thaw(group)
    try:
        for directory, _, _ in os.walk(group, topdown=False):
            os.rmdir(directory)
    except OSError:
        return False
    return True
