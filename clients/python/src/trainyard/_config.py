"""Reads scheduler addresses, credentials and defaults from the same files and environment variables as the `trainyard` command."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from ._agent import ask
from ._text import lookalikes, read_file, trim

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

SITE_FILE = Path("/etc/trainyard/client.toml")


@dataclass(frozen=True)
class Config:
    """A client's configuration. Read it with `Config.load()`, or construct it directly."""

    servers: tuple[str, ...]
    """`HOST:PORT` of the schedulers, in any order."""
    authority: bytes = field(repr=False)
    """The installation's CA certificate, in PEM format."""
    certificate: bytes | None = field(default=None, repr=False)
    """The client's certificate, in PEM format."""
    key: bytes | None = field(default=None, repr=False)
    """The client's private key, in PEM format."""
    token: str | None = field(default=None, repr=False)
    """An API token, used instead of a certificate."""
    workspace: str | None = None
    """The default workspace."""
    experiment: str | None = None
    """The default experiment."""
    cluster: str | None = None
    """The default cluster."""
    logs: str = "$AZ_BATCHAI_JOB_TEMP_DIR"
    """Directory on the nodes below which jobs of `Client.run` write their logs."""
    sign_in_socket: Path | None = None
    """The socket of this host's agent, which supplies the credential instead of `token` or a certificate."""
    here: bool = False
    """Whether `Client.run` implies `here=True`."""
    path: Path | None = field(default=None, init=False, compare=False)
    """The file that the configuration was read from, if any."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "token", self.token and trim(self.token))

    @classmethod
    def load(cls, path: str | os.PathLike[str] | None = None) -> Config:
        """Reads the configuration from `path`. The default is `$TRAINYARD_CONFIG` if set, otherwise `~/.config/trainyard/config.toml`.

        Without that file, a job uses its own credential, and a user of a login node is identified by the host's agent.
        Raises OSError if a file cannot be read or the agent refuses, and ValueError if the contents of a file are invalid.
        """
        own = Path(path) if path is not None else default_path()
        file, said = locate(own) if path is None else (own, read(own))
        if "unavailable" in said and not said.get("servers"):
            raise ConnectionError(said["unavailable"])
        folder = file.parent / str(said.get("tls_dir", ""))
        token = trim(os.environ.get("TRAINYARD_TOKEN", "")) or trim(str(said.get("token", "")))
        if not token and "token_file" in said:
            token = trim(read_file(file.parent / str(said["token_file"])))
        beside = own.with_name("defaults.toml")
        usual = read(beside) if os.path.isfile(beside) else {}
        of_host = SITE_FILE.with_name("defaults.toml")
        here = os.environ.get("TRAINYARD_HERE") or usual.get("here", os.path.isfile(of_host) and read(of_host).get("here"))

        def default(name: str) -> str | None:
            value = os.environ.get(f"TRAINYARD_{name.upper()}") or usual.get(name)
            return str(value) if value else None

        if not token and "sign_in_socket" in said:
            socket = file.parent / str(said["sign_in_socket"])
            answer = ask(socket)
            config = cls(tuple(answer["servers"]), answer["authority"].encode(), sign_in_socket=socket)
        else:
            certificate, key = folder / "cert.pem", folder / "key.pem"
            if not token and not certificate.is_file():
                raise ValueError(f"{file}: no credentials: found neither a certificate in {folder} nor an API token")
            servers = said.get("servers")
            if not isinstance(servers, list) or not servers:
                raise ValueError(f'{file}: no scheduler is configured; add servers = ["HOST:PORT"]')
            config = cls(
                servers=tuple(str(server) for server in servers),
                authority=read_file(folder / "ca.pem").encode(),
                certificate=None if token else read_file(certificate).encode(),
                key=None if token else read_file(key).encode(),
                token=token or None,
            )
        config = replace(
            config,
            workspace=default("workspace"),
            experiment=default("experiment"),
            cluster=default("cluster"),
            logs=default("logs") or cls.logs,
            here=here in (True, "true", "1"),
        )
        if path is not None or not config.sign_in_socket:
            object.__setattr__(config, "path", file.absolute())
        return config


def locate(own: Path) -> tuple[Path, Mapping[str, Any]]:
    """Returns the default configuration and its path: the user's own, else that of the current job, else that of the host."""
    if not os.environ.get("TRAINYARD_CONFIG") and not os.path.exists(own):
        job_socket = os.environ.get("TRAINYARD_JOB_SOCKET")
        if job_socket and not os.environ.get("TRAINYARD_TOKEN"):
            return own, {"sign_in_socket": job_socket}
        if os.path.exists(SITE_FILE):
            site = read(SITE_FILE)
            # A scheduler's host has no agent that could identify the user.
            if "sign_in_socket" in site or os.environ.get("TRAINYARD_TOKEN"):
                return SITE_FILE, site
    return own, read(own)


def default_path() -> Path:
    """Returns the path of the `trainyard` command's configuration file."""
    named = os.environ.get("TRAINYARD_CONFIG")
    if named:
        return Path(named)
    folder = os.environ.get("XDG_CONFIG_HOME")
    return (Path(folder) if folder else Path.home() / ".config") / "trainyard" / "config.toml"


def read(path: Path) -> Mapping[str, Any]:
    """Reads a TOML file. Errors include the file's path."""
    text = read_file(path)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        raise ValueError("; ".join([f"{path}: {error}", *lookalikes(text)[:1]])) from None
