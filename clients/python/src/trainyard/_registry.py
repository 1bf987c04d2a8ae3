"""Finds the user's login for an image. The rules are those of the command's `registry_logins`, and both have the same test cases."""

from __future__ import annotations

import base64
import contextlib
import functools
import json
import logging
import os
import re
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from ._messages import warn
from ._text import read_file
from .v1 import common_pb2, job_pb2

MAX_LOGINS = 16
HUB_ALIASES = ("index.docker.io", "registry-1.docker.io", "auth.docker.io")
# The name of enroot's file. All others have Docker's format.
NETRC = ".credentials"


class Unreadable(Exception):
    """Why a file gives no login. Unlike a parser's error, it quotes nothing."""


def registry_logins(
    specs: Sequence[job_pb2.JobSpec], sweep: job_pb2.ParameterSweep | None, options: Mapping[str, Any]
) -> list[common_pb2.RegistryLogin]:
    """Returns the logins to send with these jobs."""
    sources = [spec.container_settings.image_source_registry for spec in specs if options.get("registry_login") is not False]
    images = {source.image for source in sources if source.image and not source.HasField("credentials")}
    for parameter in sweep.parameters if sweep else ():
        pattern = re.compile(rf"\$PARAM_{re.escape(parameter.name)}\b|\$\{{PARAM_{re.escape(parameter.name)}}}")
        images = {value.join(pattern.split(image)) for image in images for value in parameter.values or ["0"]}
    return search(sorted(images))


def search(images: Iterable[str]) -> list[common_pb2.RegistryLogin]:
    """Returns the first login for the registry of each image, and says where it is from."""
    logins: dict[str, common_pb2.RegistryLogin] = {}
    for image in images:
        registry, _, path = image.partition("/")
        if not path or not re.search("[.:]|^localhost$", registry):
            registry, path = "docker.io", image if path else f"library/{image}"
        for file in files() if image[:1].isalnum() else ():
            if registry in logins or len(logins) == MAX_LOGINS:
                break
            try:
                username, password = read(file, canonical(registry), re.split("[:@]", path)[0])
            except (OSError, UnicodeError, Unreadable) as error:
                warn(f"cannot read a login for {registry} from {file}: {error}; if the image is private, log in again")
                continue
            if username and password:
                say_once(registry, file)
                logins[registry] = common_pb2.RegistryLogin(registry=registry, username=username, password=password)
    return list(logins.values())


@functools.cache
def say_once(registry: str, file: Path) -> None:
    """A program can submit thousands of jobs."""
    text = "sending your login for %s from %s as a secret; registry_login=False prevents that"
    logging.getLogger("trainyard").warning(text, registry, file)


def files() -> Iterator[Path]:
    """Yields the files of podman, Docker, apptainer and enroot that exist."""
    variable, home = os.environ.get, os.path.expanduser("~")
    config = variable("XDG_CONFIG_HOME") or f"{home}/.config"
    names = [
        variable("REGISTRY_AUTH_FILE"),
        f"{variable('XDG_RUNTIME_DIR')}/containers/auth.json" if variable("XDG_RUNTIME_DIR") else of_podman_without_session(),
        f"{config}/containers/auth.json",
        os.path.join(variable("DOCKER_CONFIG") or f"{home}/.docker", "config.json"),
        f"{home}/.apptainer/docker-config.json",
        os.path.join(variable("ENROOT_CONFIG_PATH") or f"{config}/enroot", NETRC),
    ]
    return (Path(name) for name in names if name and os.path.isfile(name))


def of_podman_without_session() -> str | None:
    """Returns podman's file without `XDG_RUNTIME_DIR`. Anyone can create these names in /tmp, so the directory must be the user's."""
    uid, temporary = os.getuid() if hasattr(os, "getuid") else None, os.environ.get("TMPDIR") or "/tmp"
    places = [(f"/run/user/{uid}", "containers/auth.json"), (f"/run/containers/{uid}", "auth.json")]
    places += [(f"{temporary}/{name}-run-{uid}", "containers/auth.json") for name in ("storage", "podman")]
    for directory, name in places:
        with contextlib.suppress(OSError):
            if os.lstat(directory).st_uid == uid and os.path.isfile(f"{directory}/{name}"):
                return f"{directory}/{name}"
    return None


def canonical(host: str) -> str:
    """Returns one name for Docker Hub's hosts."""
    return "docker.io" if host in HUB_ALIASES else host


def read(file: Path, registry: str, path: str) -> tuple[str, str]:
    """Returns the user name and the password, which are empty if the file has none."""
    try:
        text = read_file(file)
        return of_enroot(text, registry) if file.name == NETRC else of_docker(json.loads(text.strip() or "{}"), f"{registry}/{path}/")
    except (ValueError, TypeError, AttributeError, KeyError):
        raise Unreadable("it is not in its tool's format") from None


def of_docker(file: Any, repository: str) -> tuple[str, str]:
    """Reads the entry that covers the repository, or asks its credential helper."""
    if key := closest(file.get("credHelpers", {}), repository):
        return ask_helper(file["credHelpers"][key], key)
    if not (key := closest(file.get("auths", {}), repository)):
        # A store can have logins that the file does not list. It fails for one that it lacks.
        with contextlib.suppress(OSError, Unreadable, KeyError, ValueError):
            return ask_helper(file["credsStore"], repository.partition("/")[0])
        return "", ""
    entry = file["auths"][key]
    if not entry.get("auth") and file.get("credsStore"):
        return ask_helper(file["credsStore"], key)
    username, _, password = base64.b64decode(entry.get("auth", ""), validate=True).decode().partition(":")
    # Azure's registries take the token as the password.
    return username, password or entry.get("identitytoken", "")


def closest(entries: Mapping[str, Any], repository: str) -> str:
    """Returns the longest key that covers the repository. podman's keys can have a namespace, and Docker's can be URLs."""

    def prefix(key: str) -> str:
        host, _, namespace = key.rpartition("://")[2].rstrip("/").partition("/")
        return f"{canonical(host)}/" + (f"{namespace}/" if namespace and "://" not in key else "")

    return max((key for key in entries.keys() if repository.startswith(prefix(key))), key=lambda key: len(prefix(key)), default="")


def ask_helper(helper: str, key: str) -> tuple[str, str]:
    """Runs one of Docker's credential helpers."""
    program = f"docker-credential-{helper}"
    answer = json.loads(output([program, "get"], key, program))
    return answer["Username"], answer["Secret"]


def of_enroot(text: str, registry: str) -> tuple[str, str]:
    """enroot ignores a registry's port, and lets the shell expand a password that starts with `$`."""
    entries = re.findall(r"(?<!\S)machine\s+(\S+)\s+login\s+(\S+)\s+password\s+(\$[^\r\n]*|\S+)", re.sub(r"(?m)^\s*#.*", "", text))
    for machine, username, password in entries:
        if canonical(machine) in (registry, registry.rsplit(":", 1)[0]):
            if password.startswith("$"):
                password = output(["sh", "-c", f'printf %s "{password.strip()}"'], "", "its password's command")
            if not password:
                raise Unreadable("its password expands to nothing")
            return username, password
    return "", ""


def output(command: list[str], text: str, name: str) -> str:
    """Returns what a program prints for this input."""
    done = subprocess.run(command, input=text, capture_output=True, encoding="utf-8", check=False)
    if done.returncode:
        raise Unreadable(f"{name} failed")
    return done.stdout
