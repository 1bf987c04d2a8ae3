"""The keyword arguments of `Client.run` and `Jobs.create`, and the job file keys that they set.

Each argument has the meaning of the flag of `trainyard run` that the README lists beside it. A test compares the resulting jobs.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from signal import Signals
from typing import Any, TypedDict, Union

from . import _environment
from ._errors import invalid
from ._hardware import entries, require
from ._messages import fill, is_list, meant, set_field, split_refresh, warn, word
from ._parameters import set_values
from ._secrets import looks_secret
from ._units import Duration, begin_time, duration, gigabytes
from .v1 import job_pb2

PathLike = Union[str, "os.PathLike[str]"]
Word = Union[str, float, "os.PathLike[str]"]
"""A string, or a number or path that is converted to one."""
Names = Union[str, Sequence[str]]
Secrets = Union[Mapping[str, PathLike], Names]
Params = Mapping[str, Union[str, Iterable[Word]]]
"""The parameters of a sweep: for each name a collection of values, or a range as text, such as `1e-5:1e-2:4:log`."""


class CommonOptions(TypedDict, total=False):
    """The arguments for every job. None means that the argument is not given."""

    workspace: str | None
    experiment: str | None
    cluster: Names | None
    if_exists: str | None
    with_dependents: bool | None
    nodes: int | None
    segment: int | None
    gpus: int | str | None
    cpus: int | None
    memory: float | str | None
    gpu_model: Names | None
    gpu_memory_gb: float | str | None
    node_labels: Names | None
    exclude: Names | None
    priority: str | None
    begin: Duration | datetime | None
    time: Duration | None
    time_limit: Duration | None
    max_retries: int | None
    retry_on: Names | None
    stall_timeout: Duration | None
    progress_file: str | None
    progress_pattern: str | None
    fail_on_nan: bool | None
    trial: bool | None
    stop_grace_time: Duration | None
    stop_signal: str | Signals | None
    warning_time: Duration | None
    warning_signal: str | Signals | None
    depends_on: Any
    singleton: str | None
    credential: str | None
    notify: Names | None
    notify_to: Names | None
    image: str | None
    each_node: bool | None
    setup: Names | None
    environment: Mapping[str, Word] | Names | None
    set_params: Mapping[str, Word] | Names | None
    env_file: PathLike | Sequence[PathLike] | None
    secrets: Secrets | None
    registry_password_file: PathLike | None
    registry_login: bool | None
    venv: PathLike | bool | None
    mounts: Mapping[str, PathLike] | Names | None
    context: PathLike | None
    context_storage: str | None
    unpack_on: str | None
    overwrite: PathLike | Iterable[PathLike] | None
    output_storage: str | bool | None
    sweep_mode: str | None
    max_running: int | None
    max_failures: int | None
    cancel_running: bool | None
    samples: int | None
    seed: int | None


class JobOptions(CommonOptions, total=False):
    """The arguments of `Jobs.create`."""

    params: Params | None


class CommandOptions(CommonOptions, total=False):
    """The arguments of `Client.sweep`."""

    name: str | None
    torchrun: bool | None
    mpi: bool | int | None
    here: bool | None
    directory: PathLike | None
    logs: PathLike | None


class RunOptions(CommandOptions, JobOptions, total=False):
    """The arguments of `Client.run`."""


KEYS = {
    "nodes": "node_count",
    "segment": "segment",
    "if_exists": "if_exists",
    "cpus": "resources_per_node.cpus",
    "begin": "constraints.begin_time",
    "priority": "scheduling_priority",
    "credential": "credential",
    "time": "constraints.max_wall_clock_time",
    "time_limit": "constraints.max_wall_clock_time",
    "max_retries": "constraints.max_retry_count",
    "retry_on": "constraints.retry_on",
    "stall_timeout": "constraints.stall_timeout",
    "progress_file": "constraints.progress_file",
    "progress_pattern": "constraints.progress_pattern",
    "fail_on_nan": "constraints.fail_on_nan",
    "trial": "constraints.trial",
    "stop_grace_time": "constraints.stop_grace_time",
    "stop_signal": "constraints.stop_signal",
    "warning_time": "constraints.warning_time",
    "warning_signal": "constraints.warning_signal",
    "notify": "notifications.events",
    "notify_to": "notifications.to",
    "image": "container_settings.image_source_registry.image",
}
"""The arguments that set one field of a job."""
JOB_EVENTS = ("started", "ended", "failed", "preempted", "requeued", "stalled", "idle", "timelimit")
SWEEP_KEYS = {
    "sweep_mode": "mode",
    "max_running": "max_running_jobs",
    "max_failures": "max_failed_jobs",
    "cancel_running": "cancel_running_jobs",
    "samples": "samples",
    "seed": "seed",
}
USES_OTHER_NODES = re.compile(
    "trainyard-run|mpirun|mpiexec|horovodrun|deepspeed|ssh |pdsh|TRAINYARD_NODES|TRAINYARD_ADDRESSES|_HOST_LIST|_NODE_LIST|_HOST_FILE"
)


def given(options: Mapping[str, Any], known: Iterable[str]) -> dict[str, Any]:
    """Returns the arguments that are not None. Raises TypeError for an unknown one."""
    for name in options.keys() - set(known):
        other = meant(name, known) or next((it for it in known if it.startswith(name)), None)
        raise TypeError(f"unexpected keyword argument {name!r}" + (f"; did you mean {other!r}?" if other else ""))
    return {name: value for name, value in options.items() if value is not None}


def several(value: Any) -> list[Any]:
    """Returns a collection as a list, and a single value as a list of one."""
    return list(value) if is_list(value) else [] if value is None else [value]


def spelled_out(name: str, *collections: str) -> str:
    """Expands a short resource name such as `lab/gpu`."""
    ids = name.split("/")
    is_short = len(ids) == len(collections) and ids[0] != collections[0]
    return "/".join(f"{collection}/{id}" for collection, id in zip(collections, ids)) if is_short else name


def set_key(message: Any, path: str, value: Any, option: str) -> None:
    """Replaces the value of a field, given by its dotted path. Errors name `option`."""
    *parents, name = path.split(".")
    for parent in parents:
        message = getattr(message, parent)
    message.ClearField(name)
    set_field(message, message.DESCRIPTOR.fields_by_name[name], value, option)


def apply(spec: job_pb2.JobSpec, options: Mapping[str, Any]) -> None:
    """Applies the arguments that need no scheduler. The job must already have its toolkit and working directory."""
    if "time" in options and "time_limit" in options:
        raise invalid("time", "pass either time or time_limit")
    for option in KEYS.keys() & options.keys():
        set_key(spec, KEYS[option], converted(option, options[option]), option)
    if "memory" in options:
        set_memory(spec, options["memory"])
    gpu_memory = gigabytes(options.get("gpu_memory_gb", 0), "gpu_memory_gb")
    require(spec, options.get("gpu_model", ()), gpu_memory, options.get("node_labels", ()), options.get("exclude", ()))
    if "gpus" in options:
        set_gpus(spec, word(options["gpus"], "gpus"), has_model=bool(options.get("gpu_model")))
    if (options.get("cpus") or options.get("memory")) and not spec.resources_per_node.HasField("gpus"):
        if "gpus" in options or spec.node_selector.gpu_models or spec.resources_per_node.gpu_memory_gb:
            raise invalid("gpus", "cpus and memory reserve part of a node, so the job needs a number of GPUs")
        spec.resources_per_node.gpus = 0
        warn("the job gets no GPU, because it has cpus or memory without gpus; pass a number of gpus, or gpus=0 to confirm")
    add_dependencies(spec, options.get("depends_on"))
    if "singleton" in options:
        spec.display_name, spec.singleton = word(options["singleton"], "singleton"), True
    if options.get("each_node"):
        if not spec.HasField("custom_toolkit_settings"):
            raise invalid("each_node", "applies only to a plain command; the other toolkits already start processes on every node")
        spec.custom_toolkit_settings.each_node = True
    for file in several(options.get("env_file")):
        _environment.add_env_file(spec, Path(file))
    # First, because a node expands the variables in order.
    fixed = fixed_parameters(options)
    for name, value in fixed.items():
        _environment.set_variable(spec, name, _environment.literal(value))
    _environment.add_variables(spec, [it for it in pairs(options.get("environment"), "=", "environment") if it[0] not in fixed])
    setup = [word(it, "setup") for it in several(options.get("setup"))]
    if options.get("venv"):
        _environment.use_venv(spec, options["venv"], setup)
    if spec.inherit_environment:
        _environment.inherit(spec)
    add_storage(spec, options)
    add_secrets(spec, options)
    add_setup(spec, setup)
    if options.get("venv"):
        _environment.require_venv(spec, options["venv"], setup)
    plain = spec.custom_toolkit_settings
    if (
        "nodes" in options
        and spec.node_count > 1
        and spec.HasField("custom_toolkit_settings")
        and not (plain.each_node or USES_OTHER_NODES.search(" ".join([plain.command_line, *spec.arguments])))
    ):
        warn(f"the job holds {spec.node_count} nodes, but its command starts on the first only; pass each_node, torchrun or mpi")


def converted(option: str, value: Any) -> Any:
    """Converts the forms that only an argument has to those of a job file."""
    if option == "begin":
        return begin_time(value, option)
    if option == "stall_timeout" and value == "none":
        return 0
    if option == "notify":
        names = entries(value)
        known = [it for it in JOB_EVENTS if it in names or "all" in names]
        return known + [it for it in names if it not in (*JOB_EVENTS, "all")]
    if option in ("retry_on", "notify_to"):
        return entries(value)
    if option == "time" and isinstance(value, (int, float)):
        return value * 60
    if option == "time":
        return duration(value, option, slurm=True)
    return value.name if isinstance(value, Signals) else value


def pairs(value: Any, separator: str, option: str) -> list[tuple[str, Any]]:
    """Converts a dictionary, or strings such as `NAME=VALUE`. The value of a bare `NAME` is None."""
    if isinstance(value, Mapping):
        return [(word(name, option), it) for name, it in value.items()]
    parts = (word(it, option).partition(separator) for it in several(value))
    return [(name, rest if found else None) for name, found, rest in parts]


def fixed_parameters(options: Mapping[str, Any]) -> dict[str, str]:
    """Converts `set_params` to environment variables. A dictionary may have the value None, as the parameters of Optuna do."""
    given = options.get("set_params")
    variables = {}
    for name, value in pairs(given, "=", "set_params"):
        if not re.fullmatch("[A-Za-z0-9_]+", name) or value is None and not isinstance(given, Mapping):
            raise invalid("set_params", f"{name!r}: expected a value, and a name of letters, digits and underscores")
        variables[f"PARAM_{name}"] = str(value) if value is None or isinstance(value, bool) else word(value, f"set_params[{name}]")
    return variables


def set_memory(spec: job_pb2.JobSpec, value: Any) -> None:
    """Applies a size that is rounded up to gigabytes, an exact one such as `1500MiB`, or `all`."""
    text = str(value).strip().lower()
    exact = re.fullmatch("([0-9]+) *(m)ib", text) or re.fullmatch(r"([0-9]+(?:\.[0-9]+)?) *([gt])ib?", text)
    mib = math.ceil(float(exact[1]) * 1024 ** "mgt".index(exact[2])) if exact else 0
    rounded = -(-mib * 2**20 // 10**9) if exact or text == "all" else gigabytes(value, "memory")
    for key, amount in {"memory_gb": rounded, "memory_mib": mib, "all_memory": text == "all"}.items():
        set_key(spec, f"resources_per_node.{key}", amount, "memory")


def set_gpus(spec: job_pb2.JobSpec, text: str, *, has_model: bool) -> None:
    """Applies `2`, `H100:2`, `H100` (one GPU), `gpu:h100:2` or `all`."""
    text = text.removeprefix("gpu:")
    model, _, count = (f"{text}:1" if re.fullmatch("[A-Za-z][^:]*[0-9][^:]*", text) else text).rpartition(":")
    if model and has_model:
        raise invalid("gpus", "gpus and gpu_model both name a GPU model; name it in only one of them")
    if model:
        set_key(spec, "node_selector.gpu_models", model.split(","), "gpus")
    if count != "all":
        set_key(spec, "resources_per_node.gpus", count, "gpus")
    elif spec.HasField("resources_per_node"):
        spec.resources_per_node.ClearField("gpus")


def add_dependencies(spec: job_pb2.JobSpec, value: Any) -> None:
    """Adds jobs and arrays, given as objects or as `NAME`, `NAME:failure`, `NAME:start` or `NAME:end`."""
    for item in [value] if hasattr(value, "name") else several(value):
        name, _, condition = word(getattr(item, "name", item), "depends_on").partition(":")
        job = {"id": spelled_out(name, "workspaces", "experiments", "jobs")}
        fill(spec.depends_on.add(), {"job": job, "condition": condition or "success"}, "depends_on")


def add_storage(spec: job_pb2.JobSpec, options: Mapping[str, Any]) -> None:
    """Applies `mounts`, `context` and `output_storage`."""
    for name, path in pairs(options.get("mounts"), ":", "mounts"):
        path, refresh = split_refresh(word(path or "", "mounts"), "mounts")
        if not path.startswith("/") or ":" in path or not path.strip("/"):
            raise invalid("mounts", "expected STORAGE:/PATH or STORAGE:/PATH:refreshSeconds=N, such as datasets:/data")
        fill(spec.mounts.add(), {"storage": name, "path": f"/{path.strip('/')}", **refresh}, "mounts")
    if "context" in options:
        if spec.working_directory:
            raise invalid("context", "the job already has a working directory; remove that, or omit context")
        spec.context.directory, spec.context.sha256 = os.path.expanduser(word(options["context"], "context") or "."), ""
        spec.context.storage = os.environ.get("TRAINYARD_CONTEXT_STORAGE") or spec.context.storage
    if "context" in options or "overwrite" in options:
        paths = options.get("overwrite", ())
        if paths and not spec.HasField("context"):
            raise invalid("overwrite", "applies only to a job with a context")
        if spec.HasField("context"):
            spec.context.overwrite[:] = [word(path, "overwrite") for path in ([paths] if isinstance(paths, (str, os.PathLike)) else paths)]
    for option in options.keys() & {"context_storage", "unpack_on"}:
        if not spec.HasField("context"):
            raise invalid(option, "applies only to a job with a context")
        set_key(spec.context, option.removeprefix("context_"), options[option], option)
    if "context" in options or "output_storage" in options or not spec.std_out_err_path_prefix:
        output = options.get("output_storage", os.environ.get("TRAINYARD_OUTPUT_STORAGE") or spec.output_storage)
        spec.output_storage = "default" if output is True else "none" if output is False else word(output, "output_storage")
        # Logs that would stay on the node go to the storage too.
        if spec.std_out_err_path_prefix == "$AZ_BATCHAI_JOB_TEMP_DIR":
            spec.std_out_err_path_prefix = ""


def add_secrets(spec: job_pb2.JobSpec, options: Mapping[str, Any]) -> None:
    """Applies `secrets` and `registry_password_file`."""
    secrets = options.get("secrets")
    for name, value in pairs(secrets, "=", "secrets"):
        # In `NAME=FILE`, the text is a path, as for the flag.
        is_file = isinstance(value, os.PathLike) or value is not None and not isinstance(secrets, Mapping)
        text = _environment.read_secret(value, f"secrets[{name}]") if is_file else _environment.value_of(name, value, "secrets")
        _environment.set_variable(spec, name, text, is_secret=True)
    if "registry_password_file" in options:
        credentials = spec.container_settings.image_source_registry.credentials
        if not credentials.username:
            raise invalid("registry_password_file", "set containerSettings.imageSourceRegistry.credentials.username in the job file")
        credentials.password = _environment.read_secret(options["registry_password_file"], "registry_password_file")


def secret_files(options: Mapping[str, Any]) -> list[Path]:
    """Returns the local files whose contents become secrets of the job. A pipe is not read a second time."""
    secrets = options.get("secrets")
    values = [value for _, value in pairs(secrets, "=", "secrets")]
    files = [it for it in values if isinstance(it, os.PathLike) or it is not None and not isinstance(secrets, Mapping)]
    files += several(options.get("registry_password_file"))
    for file in map(Path, several(options.get("env_file"))):
        if file.is_file() and any(looks_secret(entry.name, entry.value) for entry in _environment.env_entries(file)):
            files.append(file)
    return [Path(it) for it in files]


def add_setup(spec: job_pb2.JobSpec, commands: list[str]) -> None:
    """Adds commands to the job preparation. Each starts in the working directory, and the first failure fails the job."""
    if not commands:
        return
    if not all(command.strip() for command in commands):
        raise invalid("setup", "the command is empty; pass a bash command line, such as 'uv sync'")
    step, own = "(\n{}\n) || exit".format, spec.job_preparation.command_line
    lines = [step(own)] if own.strip() else []
    if spec.working_directory:
        lines.append(f"cd {_environment.for_shell(spec.working_directory)} || exit")
    spec.job_preparation.command_line = "\n".join(lines + (commands if len(commands) == 1 else [step(it) for it in commands]))


def sweep_of(sweep: job_pb2.ParameterSweep | None, options: Mapping[str, Any]) -> job_pb2.ParameterSweep | None:
    """Applies the arguments to the sweep of a job file. The schedulers expand it."""
    if sweep is None and "params" not in options:
        for option in SWEEP_KEYS.keys() & options.keys():
            raise invalid(option, "applies only to a sweep; also pass params")
        return None
    if options.get("max_failures") == 0:
        raise invalid("max_failures", "must be at least 1, which stops the sweep at its first failure; omit it for no limit")
    sweep = sweep or job_pb2.ParameterSweep()
    for name, values in pairs(options.get("params"), "=", "params"):
        parameter = next((it for it in sweep.parameters if it.name == name), None) or sweep.parameters.add()
        parameter.Clear()
        fill(parameter, {"name": name}, f"params[{name}]")
        set_values(parameter, values if isinstance(values, str) else several(values), f"params[{name}]")
    for option in SWEEP_KEYS.keys() & options.keys():
        set_key(sweep, SWEEP_KEYS[option], options[option], option)
    if "samples" in options and not sweep.mode:
        sweep.mode = job_pb2.SWEEP_MODE_RANDOM
    return sweep
