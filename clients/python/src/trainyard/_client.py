"""The blocking client, which is the package's main entry point."""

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
    """A client of one installation. It connects on first use and is thread-safe. After a fork, each process must create its own client."""

    def __init__(self, config: Config | str | os.PathLike[str] | None = None, *, timeout: float = 30.0) -> None:
        """`config`: a `Config`, or the path of a configuration file. Default: the file that the `trainyard` command uses.

        `timeout`: how many seconds a request may take, including retries.
        """
        self.config = config if isinstance(config, Config) else Config.load(config)
        self._schedulers = Schedulers(self.config, timeout)
        self.jobs = Jobs(self._schedulers, Scope(self.config))

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self.close()

    def close(self) -> None:
        """Closes all connections."""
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
        """Submits a command as a job: a bash command line, or a list of arguments. No files are copied to the nodes.

        `gpus` is per node; by default the job gets whole nodes. `depends_on` names jobs or arrays as `NAME`, `NAME:failure` or `NAME:end`.
        With several clusters, the job starts in the first that has capacity. It runs only on nodes with one of the `gpu_model`s, at least
        `gpu_memory_gb` on each GPU and all `node_labels`, and never on the nodes in `exclude`.
        """
        default_name, spec = command_job(self.config, command, gpus, nodes, image, environment, depends_on, cluster)
        require(spec, gpu_model, gpu_memory_gb, node_labels, exclude)
        return self.jobs.create(name or default_name, spec, workspace=workspace, experiment=experiment)

    def call(self, request: Message) -> Any:
        """Sends any other API request, for example `client.call(services_pb2.ListNodesRequest()).nodes`.

        A request whose response is lost is retried, so set `request_id` in create requests and `etag` in update requests.
        """
        return self._schedulers.call(request)


def command_job(
    config: Config,
    command: str | Sequence[str],
    gpus: int | None,
    nodes: int,
    image: str | None,
    environment: Mapping[str, str] | None,
    depends_on: str | Sequence[str],
    cluster: str | Sequence[str] | None,
) -> tuple[str, job_pb2.JobSpec]:
    """Returns a default name and the specification of a job that runs the command."""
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
        # Escape `$`, because variables in a job's values are expanded on the node.
        spec.environment_variables.add(name=variable, value=value.replace("$", r"\$"))
    for text in [depends_on] if isinstance(depends_on, str) else depends_on:
        name, _, condition = text.partition(":")
        required = job_pb2.DependencyCondition.Value(f"DEPENDENCY_CONDITION_{(condition or 'success').upper()}")
        spec.depends_on.add(job={"id": name}, condition=required)
    return name_of(line), spec


def name_of(line: str) -> str:
    """Generates a job name from the script's name and a random suffix."""
    stem = "run"
    for word in line.split():
        file = word.rpartition("/")[2].partition(".")[0]
        found = re.sub("[^A-Za-z0-9_-]+", "-", file).strip("-")[:40]
        if found and not word.startswith("-") and "=" not in word and not LAUNCHERS.fullmatch(found):
            stem = found
            break
    return f"{stem}-{uuid.uuid4().hex[:6]}"
