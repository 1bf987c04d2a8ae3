"""Generates the lab's files. They are written from outside the namespaces, and look a month old."""

import os
import struct
import time
from pathlib import Path

from .site import USERS, Site
from .sizes import Sizes

OWNER = USERS["ann"]
WRITTEN = time.time() - 30 * 86400
TRAIN = b"""import sys

rate = float(sys.argv[1]) if sys.argv[1:] else 0.1
for epoch in 1, 2, 3:
    print(f"epoch={epoch} loss={rate / epoch:.4f}")
"""


def make_directory(path: Path) -> None:
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir()
        os.chown(path, OWNER, OWNER)


def write(path: Path, content: bytes, repeats: int = 1) -> None:
    with open(path, "wb") as file:
        for _ in range(repeats):
            file.write(content)
    os.chown(path, OWNER, OWNER)
    os.utime(path, (WRITTEN, WRITTEN))


def flat(directory: Path, count: int, size: int) -> None:
    """One directory of files with random content."""
    make_directory(directory)
    for number in range(count):
        write(directory / f"{number:08}.jpg", os.urandom(size))


def sources(directory: Path, count: int) -> None:
    """Python modules of 8 kB, 20 in each package."""
    make_directory(directory)
    for number in range(count):
        package = directory / f"part{number // 400}" / f"package{number // 20}"
        make_directory(package)
        write(package / f"module{number}.py", f'DATA = "{os.urandom(3995).hex()}"\n'.encode())


def masked_crc32c(data: bytes) -> bytes:
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ 0x82F63B78 if crc & 1 else crc >> 1
    crc ^= 0xFFFFFFFF
    return struct.pack("<I", (((crc >> 15) | (crc << 17)) + 0xA282EAD8) % 2**32)


def event_file(loss: float) -> bytes:
    """One TensorBoard record: Event{wall_time, step: 1, summary{value{tag: "old_loss", simple_value}}}."""
    event = struct.pack("<Bd", 0x09, WRITTEN) + b"\x10\x01\x2a\x11\x0a\x0f\x0a\x08old_loss\x15" + struct.pack("<f", loss)
    return b"".join(part + masked_crc32c(part) for part in (struct.pack("<Q", len(event)), event))


def project(site: Site, sizes: Sizes) -> None:
    top = site.directory / "home/ann/project"
    sources(top / "src", sizes.project_files)
    write(top / "train.py", TRAIN)
    write(top / ".gitignore", b"outputs/\n__pycache__/\n")
    for number in range(sizes.runs):
        started = int(WRITTEN) - number * 8_000
        run = top / "outputs" / time.strftime("%Y-%m-%d/%H-%M-%S", time.gmtime(started)) / "lightning_logs/version_0"
        make_directory(run / "checkpoints")
        write(run / f"events.out.tfevents.{started}.node-3.{1000 + number}.0", event_file(1 + number / 100))
        write(run / "checkpoints/last.ckpt", os.urandom(1000))
    for directory, _, _ in os.walk(top):
        os.utime(directory, (WRITTEN, WRITTEN))


def data_set(site: Site, sizes: Sizes) -> None:
    if sizes.directory_files:
        flat(site.directory / "storage/datasets/images", sizes.directory_files, 1000)
