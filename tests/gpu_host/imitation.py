"""Gives a rehearsal its own network and devices, and an imitated driver outside the linker's cache: see tests/data/gpus/h200.c."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

SOURCE = Path(__file__).resolve().parents[1] / "data/gpus/h200.c"
INSIDE = "GPU_HOST_ISOLATED"
# No driver is behind these device files. The imitated one writes its Xids to an ordinary file.
DEVICES = """
mount -t tmpfs -o mode=755 tmpfs dev
cp -ax /dev/. dev
rm -rf dev/nvidia* dev/kmsg
mknod -m 666 dev/nvidia0 c 195 0
mknod -m 666 dev/nvidiactl c 195 255
mknod -m 666 dev/nvidia-uvm c 509 0
install -m 666 /dev/null dev/kmsg
mount --rbind /dev/pts dev/pts
mount -t tmpfs -o mode=1777 tmpfs dev/shm
mount --move dev /dev
mount -t tmpfs -o mode=755 tmpfs /run
install -d -m 777 /run/imitated-gpu
mount --make-rshared /
ip link set lo up
"""


def isolate() -> None:
    """Starts this script again in new namespaces."""
    if INSIDE not in os.environ:
        os.execvpe("unshare", ["unshare", "--mount", "--net", sys.executable, *sys.argv], {**os.environ, INSIDE: "1"})


def install(directory: Path) -> Path:
    (directory / "dev").mkdir(parents=True)
    directory.chmod(0o755)
    subprocess.run(["gcc", "-shared", "-fPIC", "-pthread", "-O1", "-o", directory / "libcuda.so.1", SOURCE], check=True, umask=0o022)
    (directory / "libnvidia-ml.so.1").symlink_to("libcuda.so.1")
    subprocess.run(["sh", "-ec", DEVICES], cwd=directory, check=True)
    return directory
