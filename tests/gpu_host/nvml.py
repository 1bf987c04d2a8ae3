"""Asks NVIDIA's management library about the first GPU, independently of Trainyard, and keeps its raw answers."""

from __future__ import annotations

import contextlib
import ctypes
from collections.abc import Iterator
from ctypes import byref, c_uint, c_ulonglong, c_void_p
from typing import Any

Answers = dict[str, dict[str, Any]]

NUMBERS = [
    "GetMinorNumber", "GetPersistenceMode", "GetDisplayActive", "GetDisplayMode", "GetComputeMode", "GetNumaNodeId",
    "GetVirtualizationMode", "GetPerformanceState", "GetCurrPcieLinkWidth", "GetMaxPcieLinkWidth", "GetCurrPcieLinkGeneration",
    "GetMaxPcieLinkGeneration",
]  # fmt: skip
RECOVERY_ACTION = 230
PROCESSES_MAX = 256


def structure(**fields: Any) -> type[ctypes.Structure]:
    return type("Structure", (ctypes.Structure,), {"_fields_": list(fields.items())})


Memory = structure(version=c_uint, total=c_ulonglong, reserved=c_ulonglong, free=c_ulonglong, used=c_ulonglong)
Rates = structure(gpu=c_uint, memory=c_uint)
Process = structure(pid=c_uint, memory=c_ulonglong, gpu_instance=c_uint, compute_instance=c_uint)
Sample = structure(pid=c_uint, time=c_ulonglong, gpu=c_uint, memory=c_uint, encoder=c_uint, decoder=c_uint)
Fabric = structure(version=c_uint, cluster=c_uint * 4, status=c_uint, clique=c_uint, state=ctypes.c_ubyte, health=c_uint)
Field = structure(id=c_uint, scope=c_uint, time=c_ulonglong, latency=c_ulonglong, type=c_uint, status=c_uint, value=c_ulonglong)


def plain(value: Any) -> Any:
    if isinstance(value, ctypes.Structure):
        return {name: plain(getattr(value, name)) for name, *_ in value._fields_}
    if isinstance(value, ctypes.Array):
        return value.value.decode() if hasattr(value, "value") else list(value)
    return getattr(value, "value", value)


def versioned(kind: type[ctypes.Structure]) -> ctypes.Structure:
    return kind(version=2 << 24 | ctypes.sizeof(kind))


class Card:
    def __init__(self, library: ctypes.CDLL) -> None:
        self.library, self.handle = library, c_void_p()
        self.library.nvmlDeviceGetHandleByIndex_v2(0, byref(self.handle))

    def call(self, name: str, *arguments: Any) -> int | None:
        """NVML's code, or None if the library lacks the call."""
        function = getattr(self.library, f"nvmlDevice{name}", None)
        return function(self.handle, *arguments) if function else None

    def ask(self, name: str, answer: Any, *before: Any, after: tuple[Any, ...] = ()) -> dict[str, Any]:
        code = self.call(name, *before, byref(answer), *after)
        return {"code": code, "value": plain(answer) if code == 0 else None}

    def used_bytes(self) -> int:
        return int(self.ask("GetMemoryInfo_v2", versioned(Memory))["value"]["used"])

    def rates(self) -> dict[str, int]:
        return dict(self.ask("GetUtilizationRates", Rates())["value"])

    def answers(self) -> Answers:
        found = {name: self.ask(name, c_uint()) for name in NUMBERS}
        for name in "GetName", "GetUUID":
            found[name] = self.ask(name, ctypes.create_string_buffer(96), after=(96,))
        questions: list[tuple[Any, ...]] = [
            ("GetMemoryInfo_v2", versioned(Memory)),
            ("GetUtilizationRates", Rates()),
            ("GetGpuFabricInfoV", versioned(Fabric)),
            ("GetCurrentClocksEventReasons", c_ulonglong()),
            ("GetTotalEccErrors", c_ulonglong(), 1, 0),
            ("GetFieldValues", Field(id=RECOVERY_ACTION), 1),
        ]
        found.update({question[0]: self.ask(*question) for question in questions})
        links = [self.ask("GetNvLinkState", c_uint(), link) for link in range(18)]
        found["GetNvLinkState"] = {"code": links[0]["code"], "value": [link["value"] for link in links]}
        for name in "GetComputeRunningProcesses_v3", "GetGraphicsRunningProcesses_v3", "GetProcessUtilization":
            is_sample, count = name == "GetProcessUtilization", c_uint(PROCESSES_MAX)
            entries = ((Sample if is_sample else Process) * PROCESSES_MAX)()
            code = self.call(name, entries, byref(count), c_ulonglong(0)) if is_sample else self.call(name, byref(count), entries)
            found[name] = {"code": code, "value": [plain(entry) for entry in entries[: count.value]] if code == 0 else []}
        version = ctypes.create_string_buffer(80)
        found["SystemGetDriverVersion"] = {"code": self.library.nvmlSystemGetDriverVersion(version, 80), "value": plain(version)}
        return found


@contextlib.contextmanager
def card(library_path: str) -> Iterator[Card]:
    """An open library keeps the driver loaded, which would hide the effects of a missing persistence mode."""
    library = ctypes.CDLL(library_path)
    code = library.nvmlInit_v2()
    if code != 0:
        raise OSError(f"nvmlInit fails with error {code}")
    try:
        yield Card(library)
    finally:
        library.nvmlShutdown()
