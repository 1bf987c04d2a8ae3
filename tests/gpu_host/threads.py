"""Records what the threads of a process do, so that the imitation of CUDA and NCCL can be compared with them."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any


def state(task: Path) -> str:
    return (task / "stat").read_text(errors="replace").rpartition(") ")[2][0]


def states(pid: int) -> str:
    """One letter for each thread, the main thread first. Empty if the process has gone."""
    with contextlib.suppress(OSError, IndexError):
        return "".join(state(task) for task in sorted(Path(f"/proc/{pid}/task").iterdir(), key=lambda task: int(task.name)))
    return ""


def describe(pid: int) -> list[dict[str, Any]]:
    """Each thread's name, state, system call with its arguments, the library that made the call, and its count of wake-ups."""
    libraries = []
    for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
        start, end = (int(address, 16) for address in line.split()[0].split("-"))
        libraries.append((range(start, end), line.rpartition("/")[2]))
    found = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        with contextlib.suppress(OSError):
            call = (task / "syscall").read_text().split()
            status = dict(line.split(":", 1) for line in (task / "status").read_text().splitlines())
            address = int(call[-1], 16) if len(call) > 1 else 0
            found.append(
                {
                    "id": int(task.name),
                    "name": status["Name"].strip(),
                    "state": state(task),
                    "call": call[:5],
                    "library": next((name for addresses, name in libraries if address in addresses), None),
                    "wakes": int(status["voluntary_ctxt_switches"]),
                }
            )
    return found
