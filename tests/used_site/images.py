"""Generates the lab's container image from programs of the machine and random packages, and pushes it to the site's registry."""

import contextlib
import os
import re
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import IO

from .files import WRITTEN
from .push_image import REGISTRY, REPOSITORY
from .site import ADMIN, PATH, Failure, Site
from .sizes import Sizes

IMAGE = f"{REGISTRY}/{REPOSITORY}:latest"
PROGRAMS = ("bash", "sh", "cat", "ls", "id", "whoami", "sleep", "env", "mkdir", "touch", "rm", "true", "tmux")
# What the programs load while they run: tmux needs a UTF-8 locale and terminal descriptions, and older C libraries need the NSS module.
SUPPORT = (
    "usr/lib/locale/C.*/LC_CTYPE",
    "lib/terminfo/[stx]/*",
    "lib/*/libnss_files.so.2",
)
TEXTS = {
    "/etc/passwd": "root:x:0:0:root:/root:/bin/bash\n",
    "/etc/group": "root:x:0:\n",
    "/etc/os-release": 'PRETTY_NAME="the image of the lab"\n',
    "/version": "1\n",
}
PACKAGES = "/opt/conda/lib/site-packages"
FILES_PER_DIRECTORY = 8
DIRECTORIES_PER_PACKAGE = 50
WEIGHT_BYTES_PER_FILE = 500


class Layer:
    """Writes a tar archive to a pipe, with each directory before its first entry. Everything belongs to root."""

    def __init__(self, pipe: IO[bytes]) -> None:
        self.pipe, self.directories = pipe, {"/"}

    def entry(self, path: str, kind: bytes, mode: int, content: bytes = b"", target: str = "") -> None:
        parent = os.path.dirname(path)
        if parent not in self.directories:
            self.directory(parent)
        header = tarfile.TarInfo(path.lstrip("/"))
        header.type, header.mode, header.size, header.mtime, header.linkname = kind, mode, len(content), int(WRITTEN), target
        self.pipe.write(header.tobuf(tarfile.GNU_FORMAT) + content + bytes(-len(content) % tarfile.BLOCKSIZE))

    def directory(self, path: str, mode: int = 0o755) -> None:
        self.entry(path, tarfile.DIRTYPE, mode)
        self.directories.add(path)

    def file(self, path: str, content: bytes, mode: int = 0o644) -> None:
        self.entry(path, tarfile.REGTYPE, mode, content)

    def finish(self) -> None:
        self.pipe.write(bytes(2 * tarfile.BLOCKSIZE))


def add_system(layer: Layer) -> None:
    layer.directory("/root", 0o700)
    layer.directory("/tmp", 0o1777)
    layer.directory("/var/tmp", 0o1777)
    layer.directory("/home")
    layer.entry("/bin", tarfile.SYMTYPE, 0o777, target="usr/bin")
    programs = {f"/usr/bin/{name}": found for name in PROGRAMS if (found := shutil.which(name, path=PATH))}
    listed = subprocess.run(["ldd", *programs.values()], env={"PATH": PATH}, capture_output=True, text=True, check=False).stdout
    libraries = {library: library for library in re.findall(r"(/\S+) \(0x", listed)}
    support = {str(path): str(path) for pattern in SUPPORT for path in Path("/").glob(pattern) if path.is_file()}
    for path, source in {**programs, **libraries, **support}.items():
        layer.file(path, Path(source).read_bytes(), os.stat(source).st_mode & 0o755)
    for path, text in TEXTS.items():
        layer.file(path, text.encode())
    layer.file("/root/.local/bin/train", b'#!/bin/sh\necho "training with version $(cat /version)"\n', 0o700)


def add_packages(layer: Layer, count: int) -> None:
    """Python modules of 1 kB."""
    for number in range(count):
        package, part = divmod(number // FILES_PER_DIRECTORY, DIRECTORIES_PER_PACKAGE)
        directory = f"{PACKAGES}/package{package}" + (f"/part{part}" if part else "")
        layer.file(f"{directory}/module{number}.py", f'DATA = "{os.urandom(495).hex()}"\n'.encode())


def container_image(site: Site, sizes: Sizes) -> None:
    words = site.command(ADMIN, ["push-image", "--from", "scratch", IMAGE, "-"])
    pusher = subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, bufsize=2**20)
    assert pusher.stdin
    # If push-image exits early, its message says why.
    with contextlib.suppress(BrokenPipeError):
        layer = Layer(pusher.stdin)
        add_system(layer)
        if sizes.image_files:
            add_packages(layer, sizes.image_files)
            layer.file("/opt/model/weights.pt", os.urandom(sizes.image_files * WEIGHT_BYTES_PER_FILE), 0o600)
        layer.finish()
    errors = pusher.communicate()[1]
    if pusher.returncode != 0:
        raise Failure(f"cannot push {IMAGE}: {errors.decode(errors='replace')}")
