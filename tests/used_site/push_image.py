#!/usr/bin/python3 -B
"""Pushes a new version of an image to the site's registry, and prints its name. Any user can run it.

  push-image lab/train                          the same image with a new /version
  push-image lab/train:v2 ~/files               lab/train with the contents of ~/files at /, under another tag
  push-image --from scratch tiny - <root.tar    an image that has only the files of an archive

Each push adds one layer to the --from image. The files of a directory belong to root in the image, as after COPY in a Dockerfile.
"""

# The site gets a copy of this file as a program, so it imports no other part of the package.

import argparse
import gzip
import hashlib
import http.client
import io
import json
import platform
import re
import sys
import tarfile
import tempfile
import time
from email.message import Message
from pathlib import Path
from typing import IO, Any, Optional, Union

REGISTRY = "127.0.0.1:5000"
REPOSITORY = "lab/train"
MANIFEST = "application/vnd.docker.distribution.manifest.v2+json"
CONFIG = "application/vnd.docker.container.image.v1+json"
LAYER = "application/vnd.docker.image.rootfs.diff.tar.gzip"
OCI_MANIFEST = "application/vnd.oci.image.manifest.v1+json"
IMAGE_PATH = "/opt/conda/bin:/root/.local/bin:/usr/local/bin:/usr/bin:/bin"
BLOCK = 2**20

Json = dict[str, Any]


class RegistryError(Exception):
    pass


def request(method: str, path: str, body: Union[bytes, IO[bytes], None] = None, **headers: str) -> tuple[Message, bytes]:
    connection = http.client.HTTPConnection(REGISTRY, blocksize=BLOCK)
    try:
        connection.request(method, path, body, {name.replace("_", "-"): value for name, value in headers.items()})
        response = connection.getresponse()
        content = response.read()
    finally:
        connection.close()
    if response.status >= 300:
        raise RegistryError(f"{method} {path}: {response.status} {content.decode(errors='replace').strip()}")
    return response.headers, content


def upload(repository: str, media_type: str, file: IO[bytes]) -> Json:
    """Returns the blob's descriptor."""
    hashed = hashlib.sha256()
    file.seek(0)
    while block := file.read(BLOCK):
        hashed.update(block)
    digest, size = f"sha256:{hashed.hexdigest()}", file.tell()
    file.seek(0)
    location = request("POST", f"/v2/{repository}/blobs/uploads/")[0]["Location"]
    request("PUT", f"{location}&digest={digest}", file, Content_Length=str(size), Content_Type="application/octet-stream")
    return {"mediaType": media_type, "digest": digest, "size": size}


def upload_layer(repository: str, archive: IO[bytes]) -> tuple[Json, str]:
    """Returns the descriptor, and the digest of the uncompressed archive."""
    hashed = hashlib.sha256()
    with tempfile.TemporaryFile() as file:
        with gzip.GzipFile(fileobj=file, mode="wb", compresslevel=1) as compressed:
            while block := archive.read(BLOCK):
                hashed.update(block)
                compressed.write(block)
        return upload(repository, LAYER, file), f"sha256:{hashed.hexdigest()}"


def inherit(repository: str, base: Optional[tuple[str, str]]) -> tuple[list[Json], Json]:
    """Returns the layers and the configuration of the base image, and makes the layers available in the repository."""
    if base is None:
        architecture = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
        settings = {"Env": [f"PATH={IMAGE_PATH}"], "Cmd": ["/bin/bash"]}
        return [], {"architecture": architecture, "os": "linux", "config": settings, "rootfs": {"type": "layers", "diff_ids": []}}
    source, tag = base
    manifest = json.loads(request("GET", f"/v2/{source}/manifests/{tag}", Accept=f"{MANIFEST}, {OCI_MANIFEST}")[1])
    for layer in manifest["layers"]:
        request("POST", f"/v2/{repository}/blobs/uploads/?mount={layer['digest']}&from={source}")
    config = json.loads(request("GET", f"/v2/{source}/blobs/{manifest['config']['digest']}")[1])
    return [{**layer, "mediaType": LAYER} for layer in manifest["layers"]], config


def push(name: tuple[str, str], base: Optional[tuple[str, str]], archive: IO[bytes]) -> None:
    repository, tag = name
    layers, config = inherit(repository, base)
    layer, diff_id = upload_layer(repository, archive)
    config["created"] = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    config["rootfs"]["diff_ids"].append(diff_id)
    config.setdefault("history", []).append({"created": config["created"], "created_by": "push-image"})
    described = upload(repository, CONFIG, io.BytesIO(json.dumps(config).encode()))
    manifest = {"schemaVersion": 2, "mediaType": MANIFEST, "config": described, "layers": [*layers, layer]}
    request("PUT", f"/v2/{repository}/manifests/{tag}", json.dumps(manifest).encode(), Content_Type=MANIFEST)


def owned_by_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    return entry


def pack(file: IO[bytes], version: str, directory: Optional[Path]) -> None:
    paths = sorted(directory.iterdir()) if directory else []
    with tarfile.open(fileobj=file, mode="w") as archive:
        if all(path.name != "version" for path in paths):
            entry, content = tarfile.TarInfo("version"), f"{version}\n".encode()
            entry.size, entry.mtime = len(content), int(time.time())
            archive.addfile(entry, io.BytesIO(content))
        for path in paths:
            archive.add(path, path.name, filter=owned_by_root)
    file.seek(0)


def image_name(text: str) -> tuple[str, str]:
    match = re.fullmatch(r"([a-z0-9][a-z0-9._/-]*)(?::(\w[\w.-]*))?", text.removeprefix(f"{REGISTRY}/"), re.ASCII)
    if not match:
        raise argparse.ArgumentTypeError(f"'{text}' is not REPOSITORY[:TAG] in the registry {REGISTRY}")
    return match[1], match[2] or "latest"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("name", type=image_name, metavar="REPOSITORY[:TAG]", help="the name to push")
    parser.add_argument("source", nargs="?", type=Path, metavar="DIRECTORY", help="files to add, or - for a tar archive on stdin")
    parser.add_argument("--from", dest="base", type=image_name, default=REPOSITORY, metavar="IMAGE", help=f"or scratch ({REPOSITORY})")
    parser.add_argument("--version", default=f"{time.time():.3f}", metavar="TEXT", help="text of /version, except with - (the time)")
    options = parser.parse_intermixed_args()
    base = None if options.base[0] == "scratch" else options.base
    try:
        if options.source == Path("-"):
            push(options.name, base, sys.stdin.buffer)
        else:
            with tempfile.TemporaryFile() as archive:
                pack(archive, options.version, options.source)
                push(options.name, base, archive)
    except (OSError, RegistryError) as error:
        sys.exit(f"push-image: {error}")
    print(f"{REGISTRY}/{':'.join(options.name)}")


if __name__ == "__main__":
    main()
