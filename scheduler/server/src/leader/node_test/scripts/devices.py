"""Examines all visible GPUs in one process, through NVIDIA's driver library.

With the argument `list`, prints their UUIDs or `none`. This creates no context, because a faulty
filter would show the GPUs of other jobs. With `use`, also writes to the memory of each GPU. With
`peers`, copies memory between all GPUs that have peer access.

Exits with 3 if the check is not possible, and with 1 if it fails. The last line gives the reason.
"""

import ctypes
import itertools
import sys
import uuid

SIZE = ctypes.c_size_t(1 << 24)
CUDA_ERROR_NO_DEVICE = 100

try:
    cuda = ctypes.CDLL("libcuda.so.1")
except OSError:
    print("libcuda.so.1 cannot be loaded; install the driver's compute libraries")
    sys.exit(3)


class Failure(Exception):
    pass


def call(function: str, *arguments: object) -> None:
    status = getattr(cuda, function)(*arguments)
    if status != 0:
        raise Failure(f"{function} failed with error {status}")


class Gpu:
    def __init__(self, ordinal: int) -> None:
        self.device, self.context, self.memory = ctypes.c_int(), ctypes.c_void_p(), ctypes.c_uint64()
        call("cuDeviceGet", ctypes.byref(self.device), ordinal)
        identity = ctypes.create_string_buffer(16)
        call("cuDeviceGetUuid", identity, self.device)
        self.uuid = f"GPU-{uuid.UUID(bytes=identity.raw)}"

    def allocate(self) -> None:
        call("cuDevicePrimaryCtxRetain", ctypes.byref(self.context), self.device)
        call("cuCtxSetCurrent", self.context)
        call("cuMemAlloc_v2", ctypes.byref(self.memory), SIZE)

    def synchronize(self) -> None:
        """Also makes the GPU's context the current one."""
        call("cuCtxSetCurrent", self.context)
        call("cuCtxSynchronize")

    def fill(self, value: int) -> None:
        call("cuCtxSetCurrent", self.context)
        call("cuMemsetD8_v2", self.memory, value, SIZE)
        self.synchronize()

    def expect(self, value: int) -> None:
        self.synchronize()
        copy = ctypes.create_string_buffer(SIZE.value)
        call("cuMemcpyDtoH_v2", copy, self.memory, SIZE)
        if copy.raw != bytes([value]) * SIZE.value:
            raise Failure("the data is corrupt")

    def reaches(self, peer: "Gpu") -> bool:
        answer = ctypes.c_int()
        call("cuDeviceCanAccessPeer", ctypes.byref(answer), self.device, peer.device)
        return bool(answer.value)

    def copy_to(self, peer: "Gpu") -> None:
        peer.fill(0)
        self.fill(0x5A)
        call("cuCtxEnablePeerAccess", peer.context, 0)
        call("cuMemcpyPeer", peer.memory, peer.context, self.memory, self.context, SIZE)
        self.synchronize()
        # Without an NVSwitch, a GPU can have only eight peers at a time.
        call("cuCtxDisablePeerAccess", peer.context)
        peer.expect(0x5A)


def copy_between_peers(gpus: "list[Gpu]") -> int:
    pairs = list(itertools.permutations(gpus, 2))
    peers = [(source, target) for source, target in pairs if source.reaches(target)]
    if not peers:
        print("not applicable: the driver offers no peer access between these GPUs")
        return 3
    for source, target in peers:
        try:
            source.copy_to(target)
        except Failure as failure:
            sys.exit(f"copy from {source.uuid} to {target.uuid}: {failure}; check the IOMMU and PCIe ACS settings")
    print(f"{len(peers)} of {len(pairs)} directions between GPUs have peer access, and copy correctly")
    return 0


def main(mode: str) -> int:
    count = ctypes.c_int()
    status = cuda.cuInit(0)
    if status == 0:
        call("cuDeviceGetCount", ctypes.byref(count))
    elif status != CUDA_ERROR_NO_DEVICE or mode != "list":
        raise Failure(f"cuInit failed with error {status}")
    gpus = [Gpu(ordinal) for ordinal in range(count.value)]
    if mode != "list":
        for gpu in gpus:
            gpu.allocate()
            gpu.fill(0xA5)
            gpu.expect(0xA5)
    if mode == "peers":
        return copy_between_peers(gpus)
    print(" ".join(gpu.uuid for gpu in gpus) or "none")
    return 0


try:
    sys.exit(main(sys.argv[1]))
except Failure as failure:
    sys.exit(str(failure))
