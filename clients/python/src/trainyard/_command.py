"""Builds the job that runs a command."""

from __future__ import annotations

import os
import re
import shlex
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Union

from ._config import Config
from ._environment import for_shell, literal, quote
from ._errors import invalid
from ._messages import is_list, word
from ._options import Word, set_key
from .v1 import job_pb2

Command = Union[str, "os.PathLike[str]", Sequence[Word]]
"""A bash command line, or a program and its arguments."""

LAUNCHERS = re.compile(r"(python|bash|sh|env|torchrun|mpirun|accelerate)[0-9.]*")
NOT_FOR_TORCHRUN = re.compile(
    r"torchrun|torch\.distributed\.(run|launch)|accelerate(\.commands\.launch)?|deepspeed|horovodrun|mpirun|mpiexec|srun"
    r"|uv|poetry|pipenv|pixi|conda|(micro)?mamba|env|bash|(.*\.)?sh|\w+=.*"
)
EXPANDED = r"(?:TRAINYARD_OUTPUT|TRAINYARD_INPUTS|TRAINYARD_CONTEXT|PARAM_\w*)"
VARIABLE = re.compile(rf"\$(?:{EXPANDED}\b|\{{{EXPANDED}\}})", re.ASCII)
"""A reference to a variable that is expanded in arguments."""
UNEXPANDED = re.compile(rf"\$\{{?(?!{EXPANDED}\b)((?:TRAINYARD_|AZ_BATCH|NODE_RANK|NNODES|MASTER_ADDR|MASTER_PORT)\w*)", re.ASCII)
"""A reference to another variable that exists only in the job."""
STARTS_SHELL = re.compile(r"-(?!-).*c|eval|trap|(.*/)?(ssh|trainyard-run|(ba|da|z|k)?sh)")
INTERPRETER_OPTION = re.compile(r"-(?=.)[bBdEiIOPqsSuvx]*([WX].+)?")


def command_job(config: Config, command: Command, options: Mapping[str, Any]) -> tuple[str, job_pb2.JobSpec]:
    """Returns the name of the job, and the job without the arguments that `Jobs.create` takes too."""
    given: Any = command if is_list(command) else [command]
    words = [word(it, f"command[{index}]") for index, it in enumerate(given)]
    line = words[0] if isinstance(command, str) else " ".join(map(quote, words))
    if len(words) > 1 and not any(map(STARTS_SHELL.fullmatch, words)) and (found := UNEXPANDED.search(" ".join(words))):
        raise invalid("command", f"${found[1]} would reach the program as text; read it in the program, or pass the command as one string")
    spec = job_pb2.JobSpec(node_count=1, inherit_environment=bool(options.get("here", config.here)))
    if spec.inherit_environment and "context" not in options:
        spec.working_directory = literal(os.getcwd())
    if "directory" in options:
        directory = os.path.expanduser(word(options["directory"], "directory"))
        spec.working_directory = directory if directory.startswith(("/", "$")) else literal(os.path.abspath(directory))
    mpi = options.get("mpi", False)
    if options.get("torchrun"):
        if mpi is not False:
            raise invalid("mpi", "pass either mpi or torchrun")
        set_torchrun(spec, split(line) if isinstance(command, str) else words)
    elif mpi is not False:
        spec.custom_mpi_settings.command_line = line if isinstance(command, str) else quoted(words, spec)
        set_key(spec, "custom_mpi_settings.process_count", 0 if mpi is True else mpi, "mpi")
    else:
        spec.custom_toolkit_settings.command_line = line if isinstance(command, str) else quoted(words, spec)
    return word(options.get("name") or name_of(line), "name"), spec


def has_variable(text: str) -> bool:
    """Whether a word refers to a variable that is expanded in arguments, perhaps with a default."""
    return bool(VARIABLE.search(text)) or "${PARAM_" in text


def quoted(words: list[str], spec: job_pb2.JobSpec) -> str:
    """Returns the words as a command line. If they refer to variables, the schedulers get them as `arguments`, and the line is empty."""
    if any(map(has_variable, words)):
        spec.arguments.extend(words)
        return ""
    return " ".join(map(quote, words))


def path(text: str) -> str:
    """Returns a word as the text of a path in a job file, in which nodes expand only the variables of arguments."""
    return re.sub(f"({VARIABLE.pattern})|[$]", lambda found: found[1] or r"\$", text, flags=re.ASCII)


def split(line: str) -> list[str]:
    """Splits a command line that needs no shell."""
    unquoted = re.sub(r"""\\.|"[^"$`]*"|'[^']*'""", "", VARIABLE.sub("", line))
    try:
        if not re.search(r"[$`|&;<>()\n]", unquoted.strip()):
            return shlex.split(line)
    except ValueError:
        pass
    raise invalid("command", "torchrun starts a Python script without a shell; pass the script and its arguments as a list")


def set_torchrun(spec: job_pb2.JobSpec, words: list[str]) -> None:
    """Applies `[python] [OPTIONS] SCRIPT ARGS` or `[python] [OPTIONS] -m MODULE ARGS`."""
    settings = spec.torchrun_settings
    if words and re.fullmatch(r"(\S*/)?python[^/\s]*(?<!\.py)", words[0]):
        # For these two names, the node uses whichever it has.
        settings.python_interpreter_path = "" if words[0] in ("python", "python3") else path(words[0])
        words = words[1:]
    at = 0
    while at < len(words) and (words[at] in ("-W", "-X") or INTERPRETER_OPTION.fullmatch(words[at])):
        at += 2 if words[at] in ("-W", "-X") else 1
    target, *arguments = words[at:] or ["-"]
    if target == "-m" and arguments:
        settings.python_module = arguments.pop(0)
    elif re.fullmatch("-m.+", target):
        settings.python_module = target[2:]
    elif not target.startswith("-"):
        settings.python_script_file_path = path(target)
    else:
        raise invalid("command", "torchrun needs a script or `-m MODULE`, such as ['python', 'train.py', '--lr', 0.1]")
    name = settings.python_module or target.rpartition("/")[2]
    if NOT_FOR_TORCHRUN.fullmatch(name):
        program = name.partition("=")[0]
        raise invalid(
            "command", f"torchrun=True needs a Python script, not `{program}`; name only the script, or pass each_node=True instead"
        )
    settings.python_interpreter_args = " ".join(for_shell(path(it)) if has_variable(it) else quote(it) for it in words[:at])
    settings.command_line_args = quoted(arguments, spec)


def name_of(line: str) -> str:
    """Generates a job name from the script's name and a random suffix."""
    stem = "run"
    for text in line.split():
        file = text.rpartition("/")[2].partition(".")[0]
        found = re.sub("[^A-Za-z0-9_-]+", "-", file).strip("-")[:40]
        if found and not text.startswith("-") and "=" not in text and not LAUNCHERS.fullmatch(found):
            stem = found
            break
    return f"{stem}-{uuid.uuid4().hex[:6]}"
