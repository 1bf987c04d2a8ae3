"""Points a job at its context: changes the paths of scripts and configuration files in the submitted directory to those of their copies.
Paths of data and results stay, because the job may mean the original.
"""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from ._contents import CONFIGURATIONS, Contents, is_source
from ._environment import quote
from ._messages import warn
from .v1 import job_pb2

IMPORT_HOOK = ".trainyard-python"
"""The directory in the archive that makes Python import from the context. It is moved out of the working directory, next to it."""
TOKEN = re.compile(r"""#[^\n]*|([;|&<>()\n])|((?:[^\s;|&<>()'"\\]|\\.|'[^']*'|"(?:\\.|[^"\\])*")+)""", re.DOTALL)
QUOTED = re.compile(r"""\\\n|\\(.)|"((?:\\.|[^"\\])*)"|'([^']*)'""", re.DOTALL)
OUTPUT = re.compile(r'^(>|-o)$|(?<![a-z])(out|log|save|dump|write|result|report|export|dest|cache|tee)')


class Word(NamedTuple):
    """A word of shell text without its quotes, or one character of an operator."""

    text: str
    before: str
    span: tuple[int, int]
    is_operator: bool

    def key_and_value(self) -> tuple[str, str]:
        """Splits `--key=value`. The key of any other word is the flag or redirection before it."""
        key, equals, value = self.text.partition("=")
        return (key, value) if equals else (self.before if re.fullmatch("[->][^=]*|tee", self.before) else "", self.text)


def split(line: str) -> list[Word]:
    """Splits shell text well enough to find the files that it names. Nothing is expanded."""
    words: list[Word] = []
    for token in TOKEN.finditer(line):
        if text := token[1] or QUOTED.sub(lambda part: part[1] or part[3] or re.sub(r"\\(.)", r"\1", part[2] or ""), token[2] or ""):
            words.append(Word(text, words[-1].text if words else "", token.span(), bool(token[1])))
    return words


def is_output(key: str) -> bool:
    """Whether a flag or a key suggests that its path is written and not read."""
    return bool(OUTPUT.search(key.lower()))


def fields(spec: job_pb2.JobSpec, part: str) -> list[tuple[Any, str, str]]:
    """Returns the settings, the name and the value of each field of the job's toolkit whose name contains `part`."""
    toolkits = [value for field, value in spec.ListFields() if field.name.endswith("_settings") and field.name != "slurm_settings"]
    return [(settings, field.name, value) for settings in toolkits for field, value in settings.ListFields() if part in field.name]


def command_line(spec: job_pb2.JobSpec) -> str:
    """Returns a command line that names the same files as the job's toolkit."""
    torchrun, is_custom = spec.torchrun_settings, spec.HasField("custom_toolkit_settings") or spec.HasField("custom_mpi_settings")
    words = [] if is_custom else ["python", torchrun.python_interpreter_args, torchrun.python_module and f"-m {torchrun.python_module}"]
    words += [quote(path) for *_, path in fields(spec, "file_path")] + [line for *_, line in fields(spec, "command_line")]
    return " ".join([*words, *map(quote, spec.arguments)])


def needs_hook(spec: job_pb2.JobSpec) -> bool:
    """Whether Python code needs the import hook. An image has its own environment and PYTHONPATH, unless the job replaces them."""
    is_chosen = any(variable.name in ("PYTHONPATH", "VIRTUAL_ENV", "CONDA_PREFIX") for variable in spec.environment_variables)
    is_secret = any(secret.name == "PYTHONPATH" for secret in spec.secrets)
    return not is_secret and (not spec.HasField("container_settings") or is_chosen or "PYTHONPATH=/" in command_line(spec))


def keeps_hook(value: str) -> bool:
    """Whether this value of PYTHONPATH keeps the import hook."""
    return "PYTHONPATH" in value or IMPORT_HOOK in value


def redirect(spec: job_pb2.JobSpec, contents: Contents, *, has_hook: bool) -> None:
    """Changes the paths in the job's command and variables."""

    def copy_of(key: str, value: str) -> str:
        path = contents.relative(value)
        if not path or is_output(key) or not contents.has(path) or not is_source(contents.root / path) or "$" in str(path):
            return ""
        # It may be the result of an earlier run, which the job must write again in its place.
        if path.suffix in CONFIGURATIONS and not re.search("(?<![a-z])(config|configuration|conf|cfg)(?![a-z])", key.lower()):
            return ""
        warn(f"context: the job uses the context's copy of {contents.root / path}")
        return str(path)

    for variable in spec.environment_variables:
        if name := copy_of(variable.name, variable.value):
            variable.value = f"$TRAINYARD_CONTEXT/{name}"
    for index, (before, text) in enumerate(zip(["", *spec.arguments], list(spec.arguments))):
        key, value = Word(text, before, (0, 0), False).key_and_value()
        start = text.removesuffix(value)
        if has_hook and start == "PYTHONPATH=" and not keeps_hook(value):
            spec.arguments[index] = f"{start}$TRAINYARD_CONTEXT/../{IMPORT_HOOK}:{value}"
        elif name := copy_of(key, value):
            spec.arguments[index] = f"{start}$TRAINYARD_CONTEXT/{name}"
    for settings, field, path in fields(spec, "file_path"):
        if name := copy_of("config", path):
            setattr(settings, field, f"$TRAINYARD_CONTEXT/{name}")
    for settings, field, line in fields(spec, "command_line"):
        # A here-document is not shell text.
        for word in [] if "<<" in line else reversed(split(line)):
            (key, value), (first, last) = word.key_and_value(), word.span
            start = word.text.removesuffix(value)
            if has_hook and line.startswith("PYTHONPATH=", first) and not keeps_hook(value):
                line = f'{line[:first]}{start}"$TRAINYARD_CONTEXT"/../{IMPORT_HOOK}:{line[first + len(start) :]}'
            elif (not start or quote(start) == start) and (name := copy_of(key, value)):
                line = f'{line[:first]}{start}"$TRAINYARD_CONTEXT"/{quote(name)}{line[last:]}'
        setattr(settings, field, line)
