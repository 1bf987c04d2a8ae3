"""Uses the first GPU through NVIDIA's driver library, which starts much faster than PyTorch.

  driver.py kernel SECONDS          run one kernel that reads and writes memory for so long
  driver.py hold PERCENT SECONDS    take this part of the memory, fork a worker, and sleep
  driver.py fault                   write to an illegal address

No kernel outlasts its time, and no memory is managed memory, so nothing here can hang the card.
"""

from __future__ import annotations

import ctypes
import os
import sys
import time

SWEPT_BYTES = 1 << 28
BLOCKS = THREADS = 256
KERNELS = f"""
.version 7.0
.target sm_50
.address_size 64
.visible .entry fault() {{
  .reg .b64 address;
  mov.b64 address, 16;
  st.global.u32 [address], 1;
  ret;
}}
.visible .entry sweep(.param .u64 memory, .param .u64 duration) {{
  .reg .b64 base, end, now, offset, address;
  .reg .b32 block, thread, value;
  .reg .pred more;
  ld.param.u64 base, [memory];
  ld.param.u64 end, [duration];
  mov.u64 now, %globaltimer;
  add.u64 end, end, now;
  mov.u32 block, %ctaid.x;
  mov.u32 thread, %tid.x;
  mad.lo.u32 thread, block, {THREADS}, thread;
  mul.wide.u32 offset, thread, 4;
again:
  add.u64 address, base, offset;
  ld.volatile.global.u32 value, [address];
  add.u32 value, value, 1;
  st.volatile.global.u32 [address], value;
  add.u64 offset, offset, {4 * BLOCKS * THREADS};
  and.b64 offset, offset, {SWEPT_BYTES - 1};
  mov.u64 now, %globaltimer;
  setp.lt.u64 more, now, end;
  @more bra again;
  ret;
}}
"""


class Gpu:
    def __init__(self) -> None:
        self.library = ctypes.CDLL("libcuda.so.1")
        device, context = ctypes.c_int(), ctypes.c_void_p()
        self.call("cuInit", 0)
        self.call("cuDeviceGet", ctypes.byref(device), 0)
        self.call("cuDevicePrimaryCtxRetain", ctypes.byref(context), device)
        self.call("cuCtxSetCurrent", context)

    def call(self, function: str, *arguments: object) -> None:
        self.check(getattr(self.library, function)(*arguments))

    def check(self, status: int) -> None:
        """Raises the error in PyTorch's words."""
        if status != 0:
            text = ctypes.c_char_p()
            self.library.cuGetErrorString(status, ctypes.byref(text))
            raise RuntimeError(f"CUDA error: {(text.value or b'').decode()} ({status})")

    def total_bytes(self) -> int:
        free, total = ctypes.c_size_t(), ctypes.c_size_t()
        self.call("cuMemGetInfo_v2", ctypes.byref(free), ctypes.byref(total))
        return total.value

    def allocate(self, size: int) -> ctypes.c_uint64:
        memory = ctypes.c_uint64()
        self.call("cuMemAlloc_v2", ctypes.byref(memory), ctypes.c_size_t(size))
        return memory

    def launch(self, kernel: str, *arguments: ctypes.c_uint64) -> None:
        module, function = ctypes.c_void_p(), ctypes.c_void_p()
        self.call("cuModuleLoadData", ctypes.byref(module), KERNELS.encode())
        self.call("cuModuleGetFunction", ctypes.byref(function), module, kernel.encode())
        pointers = (ctypes.c_void_p * len(arguments))(*map(ctypes.addressof, arguments))
        self.call("cuLaunchKernel", function, BLOCKS, 1, 1, THREADS, 1, 1, 0, None, pointers if arguments else None, None)

    def sweep(self, seconds: float) -> None:
        """Returns while the kernel runs."""
        self.launch("sweep", self.allocate(SWEPT_BYTES), ctypes.c_uint64(int(seconds * 1e9)))


def main(mode: str, *numbers: float) -> None:
    print(f"started {time.time()}\npid {os.getpid()}", flush=True)
    gpu = Gpu()
    if mode == "hold":
        percent, seconds = numbers
        if percent:
            gpu.allocate(int(gpu.total_bytes() * percent / 100))
        worker = os.fork()
        if worker:
            print(f"worker {worker}\nholding", flush=True)
        time.sleep(seconds)
        if not worker:
            os._exit(0)
        os.wait()
        return
    if mode == "fault":
        gpu.launch("fault")
    else:
        gpu.sweep(*numbers)
        print("launched", flush=True)
    gpu.call("cuCtxSynchronize")
    print(f"finished {time.time()}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1], *map(float, sys.argv[2:]))
