"""The entrance: a client of one site."""

from __future__ import annotations

import os
import re
import shlex
import uuid
from collections.abc import Mapping, Sequence
from types import TracebackType
from typing import Any

from google.protobuf.message import Message

from ._config import Config
from ._hardware import entries, require, set_clusters
from ._jobs import Job, Jobs
from ._schedulers import Schedulers
from ._scope import Scope
from .v1 import job_pb2

LAUNCHERS = re.compile(r"(python|bash|sh|env|torchrun|mpirun|accelerate)[0-9.]*")


class Client:
    """Connects to the schedulers when it is first used. Threads may share it; processes that fork must each make their own."""

    def __init__(self, config: Config | str | os.PathLike[str] | None = None, *, timeout: float = 30.0) -> None:
        """`config`: what the client must know, or the command's configuration file; by default the usual one.

        `timeout`: seconds for which a call goes on trying.
        """
        self.config = config if isinstance(config, Config) else Config.load(config)
        self._schedulers = Schedulers(self.config, timeout)
        self._scope = Scope(self._schedulers, self.config)
        self.jobs = Jobs(self._schedulers, self._scope)

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Ends all connections."""
        self._schedulers.close()

    def run(
        self,
        command: str | Sequence[str],
        *,
        gpus: int | None = None,
        nodes: int = 1,
        image: str | None = None,
        environment: Mapping[str, str] | None = None,
        depends_on: str | Sequence[str] = (),
        name: str | None = None,
        cluster: str | Sequence[str] | None = None,
        gpu_model: str | Sequence[str] = (),
        gpu_memory_gb: int = 0,
        node_labels: str | Sequence[str] = (),
        exclude: str | Sequence[str] = (),
        workspace: str | None = None,
        experiment: str | None = None,
    ) -> Job:
        """Queues a command: a line for bash, or words. Nothing is copied: files that it names must be on the nodes.

        `gpus` of each node; by default whole nodes. `depends_on`: jobs or arrays as `NAME`, `NAME:failure` or `NAME:end`.
        With several clusters the job starts in the first that has room. It runs only on nodes with one of the `gpu_model`s, at least
        `gpu_memory_gb` on each GPU and all `node_labels`, and never on those in `exclude`.
        """
        line, spec = spec_of(self.config, command, gpus, nodes, image, environment, cluster)
        add_dependencies(spec, depends_on)
        require(spec, gpu_model, gpu_memory_gb, node_labels, exclude)
        return self.jobs.create(name or name_of(line), spec, workspace=workspace, experiment=experiment)

    def call(self, request: Message) -> Any:
        """Makes any other call: `client.call(services_pb2.ListNodesRequest()).nodes`.

        Creates must carry a `request_id` and updates an `etag`: a call whose answer was lost is repeated.
        """
        return self._schedulers.call(request)


def spec_of(
    config: Config,
    command: str | Sequence[str],
    gpus: int | None,
    nodes: int,
    image: str | None,
    environment: Mapping[str, str] | None,
    cluster: str | Sequence[str] | None,
) -> tuple[str, job_pb2.JobSpec]:
    """The line for bash, and the job that runs it."""
    line = command if isinstance(command, str) else shlex.join(command)
    spec = job_pb2.JobSpec(node_count=nodes, std_out_err_path_prefix=config.logs)
    spec.custom_toolkit_settings.command_line = line
    if gpus is not None:
        spec.resources_per_node.gpus = gpus
    if image is not None:
        spec.container_settings.image_source_registry.image = image
    if cluster is not None:
        set_clusters(spec, entries(cluster))
    for variable, value in (environment or {}).items():
        # As it is: job files would put variables in place.
        spec.environment_variables.add(name=variable, value=value.replace("$", r"\$"))
    return line, spec


def add_dependencies(spec: job_pb2.JobSpec, depends_on: str | Sequence[str]) -> None:
    """Adds dependencies that are written as for `--depends-on`."""
    for text in [depends_on] if isinstance(depends_on, str) else depends_on:
        name, _, condition = text.partition(":")
        value = job_pb2.DependencyCondition.Value(f"DEPENDENCY_CONDITION_{(condition or 'success').upper()}")
        spec.depends_on.add(job={"id": name}, condition=value)


def name_of(line: str) -> str:
    """A new name for a job: that of its script, and some letters."""
    stem = "run"
    for word in line.split():
        file = word.rpartition("/")[2].partition(".")[0]
        found = re.sub("[^A-Za-z0-9_-]+", "-", file).strip("-")[:40]
        if found and not word.startswith("-") and "=" not in word and not LAUNCHERS.fullmatch(found):
            stem = found
            break
    return f"{stem}-{uuid.uuid4().hex[:6]}"
