"""Sets the environment variables, secrets and virtual environment of a job. Errors and warnings never show a value."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from ._errors import invalid
from ._messages import warn, word
from ._secrets import SECRET_NAME, looks_secret
from ._text import INVISIBLE, lookalike, read_text, trim
from .v1 import job_pb2

SPACE = r"[^\S\n]"
BLANK = rf"(?:{SPACE}|[{INVISIBLE}])"
ENV_LINE = re.compile(
    rf"""{BLANK}*(?:(?:export{SPACE}{BLANK}*)?(?P<name>[a-zA-Z0-9_.-]+){BLANK}*(?:=(?:
        {SPACE}*(?:'(?P<single>[^']*)'|"(?P<double>(?:\\.|[^"\\])*)"){SPACE}*(?:\#[^\n]*)?
        | (?!{SPACE}*['"])(?P<plain>[^\n]*?)(?:{SPACE}\#[^\n]*)?
    )|{SPACE}\#[^\n]*)?|\#[^\n]*)?(?:\n|\Z)""",
    re.VERBOSE | re.DOTALL,
)
REFERENCE = re.compile(r"\$[a-zA-Z_{(]")
EACH_NODE = {"MASTER_ADDR", "MASTER_PORT", "NNODES", "NODE_RANK"}
RANKS = {"GROUP_RANK", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE"}
GPUS = "CUDA_VISIBLE_DEVICES"
DIRECTORY = "TRAINYARD_(?:OUTPUT|INPUTS|CONTEXT)"
ESCAPE_OF_EXPANDED = re.compile(rf"\\(?=\$(?:\{{?PARAM_|{DIRECTORY}\b|\{{{DIRECTORY}\}}))", re.ASCII)
"""The backslash before a variable that arguments can refer to."""


class EnvEntry(NamedTuple):
    """One assignment of a `.env` file."""

    name: str
    value: str
    has_reference: bool = False


def inherit(spec: job_pb2.JobSpec) -> None:
    """Gives the job this process's environment and umask."""
    for name, value in os.environ.items():
        if re.search("[\ud800-\udfff]", name + value):
            warn(f"the job does not get the variable {name!r}, which is not valid UTF-8")
        else:
            spec.caller_environment.append(f"{name}={value}")
    if not spec.umask and (own := umask()) != 0o022:
        spec.umask = f"{own:03o}"


def umask() -> int:
    """Returns this process's umask. Only Linux shows it without changing it for the other threads."""
    try:
        return int(Path("/proc/self/status").read_text(errors="replace").partition("Umask:")[2].split()[0], 8)
    except (OSError, IndexError):
        own = os.umask(0o022)
        os.umask(own)
        return own


def literal(value: str) -> str:
    """Returns the text of a job file that a node expands to exactly this value."""
    return value.replace("$", r"\$")


def quote(text: str) -> str:
    """Quotes a word for bash."""
    return text if re.fullmatch(r"[\w@%+=:,./-]+", text, re.ASCII) else "'" + text.replace("'", r"'\''") + "'"


def for_shell(text: str) -> str:
    """Quotes the text of a job file for bash, which then expands the same variables as a node would."""

    def replace(found: re.Match[str]) -> str:
        name = found[1] or found[2]
        return f"${{{name}}}" if name else "\\" + found[0][-1]

    return '"' + re.sub(r'\$([A-Za-z_]\w*)|\$\{([A-Za-z_]\w*)\}|\\\$|[$\\"`]', replace, text, flags=re.ASCII) + '"'


def set_variable(spec: job_pb2.JobSpec, name: str, value: str, *, is_secret: bool = False) -> None:
    """Sets or replaces an environment variable or a secret."""
    target: Any = spec.secrets if is_secret else spec.environment_variables
    other: Any = spec.environment_variables if is_secret else spec.secrets
    for entry in [it for it in other if it.name == name]:
        other.remove(entry)
    entry = next((it for it in target if it.name == name), None) or target.add()
    entry.Clear()
    entry.name, entry.value = name, value


def value_of(name: str, value: object, option: str) -> str:
    """Converts a value. None stands for the value in this process's environment."""
    if value is None and name not in os.environ:
        raise invalid(option, f"the environment variable {name} is not set; set it, or pass its value in a dictionary")
    return word(os.environ[name] if value is None else value, f"{option}[{name}]")


def read_secret(path: str | os.PathLike[str], option: str) -> str:
    """Reads a file without its final line break."""
    text = read_text(Path(path), option, exact=True)
    line = text.rstrip("\r\n")
    if "\n" in line:
        return re.sub(r"\r?\n\Z", "", text)
    if trim(line) != line:
        warn(f"{option}: the value starts or ends with a space or an invisible character; delete it unless it is part of the secret")
    return line


def add_variables(spec: job_pb2.JobSpec, variables: Iterable[tuple[str, object]]) -> None:
    """Applies the argument `environment`."""
    for name, given in variables:
        text = literal(value_of(name, given, "environment"))
        set_variable(spec, name, text if given is None else ESCAPE_OF_EXPANDED.sub("", text))


def launcher_variables(spec: job_pb2.JobSpec) -> set[str]:
    """Returns the variables by which this job's launcher tells each process its place in the job."""
    names = {GPUS} if spec.resources_per_node.HasField("gpus") else set()
    tensorflow = spec.tensor_flow_settings
    if spec.custom_toolkit_settings.each_node:
        names |= EACH_NODE
    if spec.HasField("py_torch_settings") and spec.py_torch_settings.communication_backend.lower() != "mpi":
        names |= RANKS | {"NODE_RANK", GPUS}
    if spec.HasField("torchrun_settings"):
        names |= RANKS | {"PET_LOCAL_ADDR"}
    if spec.HasField("tensor_flow_settings") and (
        spec.node_count > 1 or tensorflow.worker_count > 1 or tensorflow.parameter_server_count or tensorflow.evaluator
    ):
        names |= {"TF_CONFIG", GPUS}
    return names


def add_env_file(spec: job_pb2.JobSpec, path: Path) -> None:
    """Applies a `.env` file, and says which of its variables have become secrets."""
    secrets, settings = [], []
    entries = list(env_entries(path))
    if not entries:
        warn(f"env_file: {path}: the file sets no variable")
    of_launcher = launcher_variables(spec)
    if dropped := ", ".join(entry.name for entry in entries if entry.name in of_launcher):
        warn(f"env_file: {path}: dropped {dropped}, which the job's launcher sets; to override the launcher, use environment")
    for name, value, has_reference in entries:
        if name in of_launcher:
            continue
        if has_reference:
            raise invalid(
                "env_file",
                f"{path}: {name} would be passed literally, because $NAME, ~ and commands are not expanded in an env file; write the full "
                "value, export it in the job's command, or put it in single quotes to confirm",
            )
        if "\n" in value and ("\\" in value or value[1:3] == ":\n"):
            warn(f"env_file: {path}: {name} has a line break; in double quotes `\\n` is one, so put a Windows path in single quotes")
        if found := lookalike(value):
            warn(f"env_file: {path}: the value of {name} has {found}")
        is_secret = looks_secret(name, value)
        set_variable(spec, name, value if is_secret else literal(value), is_secret=is_secret)
        if is_secret:
            secrets.append(name)
        elif value and SECRET_NAME.search(name):
            settings.append(name)
    for names, how in [(secrets, "secrets"), (settings, "settings, which every reader of the workspace can see")]:
        if names:
            warn(f"env_file: {path}: passed as {how}: {', '.join(names)}")


def env_entries(path: Path) -> Iterator[EnvEntry]:
    """Yields the assignments of a `.env` file. A bare name takes its value from this process, or is skipped."""
    text, at = read_text(path, "env_file"), 0
    while at < len(text):
        found = ENV_LINE.match(text, at)
        if not found:
            line, cause = text.count("\n", 0, at) + 1, lookalike(text[at:].partition("\n")[0])
            problem = f"the line has {cause}" if cause else "expected NAME=VALUE, with the whole value or none of it in quotes"
            raise invalid("env_file", f"{path}:{line}: {problem}")
        at, name = found.end(), found["name"]
        if found["double"] is not None:
            value = re.sub(r'\\([n"\\$])', lambda it: it[1].replace("n", "\n"), found["double"])
            yield EnvEntry(name, value, bool(REFERENCE.search(re.sub(r"\\.", " ", found["double"]))))
        elif found["single"] is not None:
            yield EnvEntry(name, found["single"])
        elif found["plain"] is not None:
            value = found["plain"].strip()
            yield EnvEntry(name, value, value.startswith(("~/", "`")) or bool(REFERENCE.search(value)))
        elif name and name in os.environ:
            yield EnvEntry(name, os.environ[name])


def venv_directory(venv: Any) -> Path:
    """True means the environment of this interpreter."""
    return Path(sys.prefix if venv is True else venv).expanduser().absolute()


def venv_in_job(venv: Any, setup: list[str]) -> str | None:
    """Returns a relative path in the job's working directory, where the setup may create the environment. It takes precedence."""
    if venv is True or not setup or Path(venv).expanduser().is_absolute():
        return None
    return f"$AZ_BATCHAI_JOB_WORK_DIR/{literal(str(Path(venv)))}"


def use_venv(spec: job_pb2.JobSpec, venv: Any, setup: list[str]) -> None:
    """Puts a virtual or conda environment first on the job's PATH."""
    directory = venv_directory(venv)
    if directory.is_dir() and not (directory / "bin").is_dir():
        raise invalid("venv", f"{directory} is not a virtual or conda environment, because it has no bin directory")
    name, in_job = literal(str(directory)), venv_in_job(venv, setup)
    path = next((it.value for it in spec.environment_variables if it.name == "PATH"), "$PATH")
    path = f"{name}/bin:{path}"
    if in_job:
        path = f"{in_job}/bin:{path}"
        # The setup's own tools, such as `uv pip`, follow the variable.
        if not directory.is_dir() or any("venv" in command or str(Path(venv)) in command for command in setup):
            name = in_job
    set_variable(spec, "CONDA_PREFIX" if (directory / "conda-meta").is_dir() else "VIRTUAL_ENV", name)
    set_variable(spec, "PATH", path)


def require_venv(spec: job_pb2.JobSpec, venv: Any, setup: list[str]) -> None:
    """Fails the job if the environment is missing at the end of its preparation."""
    directory = venv_directory(venv)
    # `python` is often a link to an interpreter elsewhere, which the node must have too. A conda environment need not have Python.
    python = quote(str(directory / "bin/python"))
    test = f"[ -x {python} ]"
    if not (directory / "bin/python").exists():
        test += f" || {{ [ -d {quote(str(directory / 'bin'))} ] && [ ! -L {python} ]; }}"
    place = ""
    if in_job := venv_in_job(venv, setup):
        test, place = f"[ -x {for_shell(f'{in_job}/bin/python')} ] || {test}", " and in the job's working directory"
    error = (
        f"trainyard: the environment {directory} or its Python is missing on this node{place}; check the path, put the environment on "
        "shared storage, or create it with --setup"
    )
    check, own = f"{test} || {{ echo {quote(error)} >&2; exit 1; }}", spec.job_preparation.command_line
    # In a subshell, `exit 0` and `exec` do not skip the check.
    spec.job_preparation.command_line = f"(:\n{own}\n) || exit\n{check}" if own.strip() else check
