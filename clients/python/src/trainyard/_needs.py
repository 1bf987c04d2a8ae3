"""Finds what a job needs and its context lacks. It starts at the command, and follows scripts, imports and configuration files.

Only a command that certainly cannot start is an error. The rules are those of `trainyard run --context`, and a test compares the two.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from os.path import exists, isdir, isfile
from pathlib import Path

from ._contents import CONFIGURATIONS, MODULES, Contents, children, head, is_source, normalize
from ._redirect import command_line, is_output, keeps_hook, split
from .v1 import job_pb2

MAX_FILES = 2_000
COMMAND = "the command"
HERE = re.compile(r"^\$\{?(TRAINYARD_CONTEXT|PWD)\}?/")
PYTHON = re.compile(r"(.*/)?python[\d.]*")
BEFORE_PROGRAM = re.compile(r"|[;|&(\n]|exec|time|env|then|do|[^-].*=.*")
IMPORT = re.compile(r"(?:^|[;:])[ \t]*(?:from +([\w.]+) +)?import\b *(\([^)]*\)|(?:\\\r?\n|[^;\n])*)", re.MULTILINE)
SCRIPT_PROBLEMS = {
    rb"\xef\xbb\xbf": "starts with a byte-order mark (BOM); save it as UTF-8 without one, or convert it with dos2unix",
    rb"\xff\xfe|\xfe\xff|#\0|\0#": "is encoded in UTF-16; save it as UTF-8 without a byte-order mark",
    rb"[^\0]*\0": "",
    rb"[^\0]*\r\n": "has DOS line breaks (CR LF); convert it with dos2unix",
    rb".*\r": "has old Mac line breaks (CR); convert it with mac2unix",
    rb"#!.*\xc2\xa0": "has a no-break space (U+00A0) in its first line; replace it with a normal space",
}


def script_problem(script: bytes) -> str:
    """Returns what keeps the kernel or a shell from reading a script, or an empty string."""
    return next((text for pattern, text in SCRIPT_PROBLEMS.items() if re.match(pattern, script)), "")


def format_problem(path: Path, *, is_executed: bool) -> str:
    """Returns what is wrong with the encoding or line ends of a script. Python accepts both, unless the kernel must read the `#!` line."""
    data = head(path)
    shebang = re.match(rb"(\xef\xbb\xbf)?#!.*", data)
    is_shell = path.suffix in (".sh", ".bash", ".sbatch", ".slurm") or shebang and b"sh" in shebang[0]
    return script_problem(data) if is_shell or path.suffix == ".py" and 0 in data or is_executed and shebang else ""


def script_formats(spec: job_pb2.JobSpec) -> Iterator[str]:
    """Yields warnings about the encoding and line ends of the scripts of a job without a context."""
    for word in split(command_line(spec)):
        path = Path(spec.working_directory, word.text)
        if path.is_absolute() and (problem := format_problem(path, is_executed=bool(BEFORE_PROGRAM.fullmatch(word.before)))):
            yield f"{word.text} {problem}"


def editable_directories(environment: Path) -> list[tuple[str, str]]:
    """Returns the directories from which editable installs import their top-level modules, each with the module that it maps, if any."""
    found = []
    for file in (file for version in children(environment / "lib") for file in children(version / "site-packages")):
        if file.suffix in (".pth", ".egg-link"):
            found += [(line, "") for line in os.fsdecode(head(file)).splitlines()]
        elif "_editable_" in file.name:
            parts = os.fsdecode(head(file)).split("'")
            found += [(os.path.dirname(path.removesuffix("/__init__.py")), name) for name, path in zip(parts, parts[2:])]
    found = [(path, name) for path, name in found if path.startswith("/") and "-packages" not in path]
    return [(path, name) for path, name in found if not Path(path).is_relative_to(environment)]


class Search:
    """Searches a job whose preparation does not unpack the context yet. Paths are relative to the context, and `user` names their user."""

    def __init__(self, spec: job_pb2.JobSpec, sweep: job_pb2.ParameterSweep | None, contents: Contents) -> None:
        variables = {variable.name: variable.value for variable in spec.environment_variables}
        self._contents, self._root, self._parameters = contents, contents.root, list(sweep.parameters) if sweep else []
        self._environment = variables.get("VIRTUAL_ENV") or variables.get("CONDA_PREFIX")
        # A module in a likely root does not hide that of an editable install.
        self._likely_roots, self._relies_on_hook = {Path(), Path("src")}, False
        self._import_roots: set[Path] = set()
        self._other_roots: set[tuple[Path, str]] = set()
        self._seen: set[Path] = set()
        self._unread: list[Path] = []
        self.warnings: dict[object, str] = {}
        """One sentence for each path."""
        if self._environment or not spec.HasField("container_settings"):
            self._add_import_roots(editable_directories(Path(self._environment or os.path.expanduser("~/.local"))))
        # The check of `venv` creates nothing.
        setup = [line for line in spec.job_preparation.command_line.splitlines() if not line.startswith("[ -x ")]
        self.error = "" if setup else self._start_problem(command_line(spec))
        """Why the command cannot start."""
        for name, value in variables.items():
            self._argument(f"${name}", Path(), name, value)
        self._shell(COMMAND, command_line(spec))
        self._shell("the job preparation", "\n".join(setup))
        for _ in range(MAX_FILES):
            if self._unread:
                self._read(self._unread.pop())

    def _start_problem(self, line: str) -> str:
        words = split(line)
        program, script, *_ = [word.text for word in words if word.text not in ("-u", "-B")] + ["", ""]
        if is_executed := "/" in program and not program.startswith("/") and "=" not in program:
            script = program
        elif not (PYTHON.fullmatch(program) or program in ("bash", "sh")) or not script.endswith((".py", ".sh")):
            return ""
        path = normalize(Path(script))
        # Later commands may make up for the failure of the first.
        if not path or re.search(r"^-|[$*?~{\[`]", script) or any(word.is_operator for word in words):
            return ""
        if self._contents.is_behind_link(path):
            return ""
        if path not in self._contents.included:
            self._seen.add(path)
            missing = f"there is no {path} in {self._root}; check the name and the directory"
            return self._ignored(COMMAND, path) if exists(self._root / path) else missing
        shebang = re.match(rb"#!.*\n?", head(self._root / path))
        mode = "" if self._contents.included[path].st_mode & 0o111 else "is not executable; fix that with `chmod +x`"
        problem = shebang and script_problem(shebang[0]) or mode
        return f"{path} {problem}" if is_executed and problem else ""

    def _ignored(self, user: str, path: Path) -> str:
        # As in git, a file in an ignored directory cannot be included alone.
        top = next((above for above in reversed(path.parents) if not self._contents.has(above)), path)
        return f"{user} uses {path}, which is ignored and so is not in the context; to send it, add `!/{top}` to .trainyardignore"

    def _add_import_roots(self, directories: list[tuple[str, str]]) -> None:
        for directory, module in directories:
            inside = self._contents.relative(directory)
            self._relies_on_hook |= inside is not None
            if root := inside or normalize(Path(HERE.sub("", directory))):
                self._import_roots.add(root)
            else:
                self._other_roots.add((self._root / directory, module))

    def _shell(self, user: str, line: str) -> None:
        directory, program = Path(), ""
        for word in split(line):
            text, before, (key, value) = word.text, word.before, word.key_and_value()
            if is_program := bool(BEFORE_PROGRAM.fullmatch(before)) and (not PYTHON.fullmatch(program) or len(before) == 1):
                program = text
            if (before == "-m" or before == "-c" and PYTHON.fullmatch(program)) and (root := normalize(directory)):
                self._import_roots.add(root)
            if word.is_operator or program in ("echo", "mkdir", "rm", "touch"):
                pass
            elif before == "-c" and PYTHON.fullmatch(program):
                self._imports(user, directory, text)
            elif before in ("-c", "-lc", "-ec") and re.search(r"\s", text):
                self._shell(user, text)
            elif before == "-m" and not re.search("[/=]", text) and not isfile(self._root / text):
                self._module(user, directory, f"{text}.__main__")
            elif before == "cd" and "$" not in text:
                self._path(user, directory, text)
                directory /= text
                self._likely_roots.add(normalize(directory) or Path())
            else:
                self._program(user, directory, text, is_executed=is_program)
                self._argument(user, directory, key, value)
            if self._environment and before in ("-e", "--editable") and text.startswith(".") and "pip install" in line:
                self.warnings["-e"] = (
                    f"{user} makes an editable install, which may point {self._environment} at this job's copy for you and your other "
                    "jobs; install the project once before you submit"
                )
            is_replaced = key == "PYTHONPATH" and not keeps_hook(value) or (before, text) == ("unset", "PYTHONPATH")
            if self._relies_on_hook and (is_replaced or PYTHON.fullmatch(before) and text in ("-I", "-E")):
                self.warnings["PYTHONPATH"] = (
                    f"{user} discards the job's PYTHONPATH, so Python may import later edits from {self._root} instead of the context; "
                    "write PYTHONPATH=DIRECTORY:$PYTHONPATH, and do not pass -I or -E"
                )

    def _program(self, user: str, directory: Path, word: str, *, is_executed: bool) -> None:
        """Examines a word that may be a script, or a program of an environment."""
        name = HERE.sub("", word)
        if problem := format_problem(self._root / directory / name, is_executed=is_executed):
            self.warnings[self._root / directory / name] = f"{name} {problem}"
        if named := re.match("(/.*)/bin/", word):
            self._add_import_roots(editable_directories(Path(named[1])))
        if is_executed and self._environment and (entry_point := head(Path(self._environment, "bin", word))).startswith(b"#!"):
            self._imports(user, directory, os.fsdecode(entry_point))

    def _argument(self, user: str, directory: Path, key: str, written: str) -> None:
        """Examines the value of an argument or variable."""
        if key == "PYTHONPATH":
            self._add_import_roots([(entry, "") for entry in written.split(":")])
            return
        values = [written]
        for parameter in self._parameters:
            for reference in (f"$PARAM_{parameter.name}", f"${{PARAM_{parameter.name}}}"):
                values += [written.replace(reference, value) for value in parameter.values if reference in written]
        for value in values:
            local = self._root / directory / HERE.sub("", value)
            # `--logger wandb` does not mean the directory of that name.
            is_path = not isdir(local) or re.search("/|data|dir|path|conf|input|model|resume", f"{key} {value}".lower())
            if is_path and not is_output(key) or local.suffix in (".py", ".sh"):
                self._path(user, directory, value)
            # Hydra names `conf/model/large.yaml` as `model=large`.
            end = Path("" if key in ("--config-name", "-cn") else key.lstrip("+"), f"{value}.yaml").parts
            for path in self._contents.left_out:
                if key and path.parts[-len(end) :] == end:
                    self._need(user, path)

    def _path(self, user: str, directory: Path, text: str) -> None:
        """Examines text that may be a path."""
        path = directory / HERE.sub("", text)
        if inside := self._contents.relative(text):
            if self._contents.has(inside) or is_source(self._root / inside):
                self.warnings[text] = f"{user} names {text}, so the job sees later edits there instead of the context; use a relative path"
        elif inside := normalize(path):
            self._need(user, inside)
        elif not path.is_absolute() and path.name != ".." and exists(self._root / path):
            remedy = "send a directory that contains it, or use an absolute path"
            self.warnings[path] = f"{user} uses {text}, which is outside the context; {remedy}"

    def _need(self, user: str, path: Path) -> None:
        """Queues a file that the job uses, or reports that the context lacks it."""
        local = self._root / path
        if path in self._seen or path.is_relative_to(".git"):
            return
        self._seen.add(path)
        if self._contents.has(path):
            self._unread.append(path)
        elif path.name == ".env" and isfile(local):
            self.warnings[path] = f"{user} uses {path}, which is not in the context; pass its variables with env_file"
        elif exists(local):
            is_linked = self._contents.is_behind_link(path)
            self.warnings[path] = self._ignored(user, local.resolve().relative_to(self._root) if is_linked else path)
        elif os.path.islink(local):
            self.warnings[path] = f"{user} uses {path}, which is a symbolic link whose target does not exist"

    def _read(self, path: Path) -> None:
        user, text = str(path), head(self._root / path).decode("utf-8-sig", "replace")
        if path.suffix == ".py" or re.match("#!.*python", text):
            if not self._contents.has(path.parent / "__init__.py"):
                self._import_roots.add(path.parent)
            self._imports(user, path.parent, text)
            self._literals(user, path.parent, text, '"')
        elif path.suffix in (".sh", ".bash") or re.match("#!.*sh", text):
            self._shell(user, text)
        elif path.suffix in CONFIGURATIONS:
            self._literals(user, path.parent, text, r'[" =,\[\]]')
        # A package may load its compiled files in many ways.
        for compiled in self._contents.left_out if path.name == "__init__.py" else []:
            if compiled.suffix == ".so" and compiled.is_relative_to(path.parent):
                self._need(f"the package {path.parent}", compiled)

    def _literals(self, user: str, directory: Path, text: str, separator: str) -> None:
        """Examines the names of files between separators. They may be relative to the context or to the file's own directory."""
        for line in text.replace("'", '"').splitlines():
            for name in re.split(separator, line) if len(line) < 1_000 and not line.lstrip().startswith("#") else []:
                if re.search("[./]", name) and not re.search("[ (]", name) and not is_output(line.replace(name, "")):
                    for base in [base for base in (Path(), directory) if isfile(self._root / base / name)][:1]:
                        self._path(user, base, name)

    def _imports(self, user: str, directory: Path, source: str) -> None:
        for package, names in IMPORT.findall(re.sub("#.*", "", source)):
            for name in re.findall(r"(?:^|,)[\s(\\]*([\w.*]+)", names):
                self._module(user, directory, f"{package}.{name}" if package.strip(".") else package + name)

    def _module(self, user: str, directory: Path, name: str) -> None:
        """Examines a module and the packages above it. `directory` is that of the importing file."""
        contents, dots, top = self._contents, len(name) - len(name.lstrip(".")), name.partition(".")[0]
        is_found = dots > 0
        for path in [directory, *directory.parents][dots - 1 : dots] if dots else sorted(self._import_roots | self._likely_roots):
            is_certain = path in self._import_roots
            for part in filter(None, name.split(".")):
                path /= part
                files = [other for other in contents.left_out if str(other).startswith(f"{path}.") and other.suffix in MODULES]
                files += [file for file in (Path(f"{path}.py"), path / "__init__.py") if os.path.lexists(self._root / file)]
                is_found |= is_certain and bool(files)
                for file in files:
                    self._need(user, file)
                if not contents.has(path) and (files or not isdir(self._root / path)):
                    break
        for root, mapped in [] if is_found else self._other_roots:
            if top and mapped == top or exists(root / top / "__init__.py") or exists(root / f"{top}.py"):
                text = f"{user} imports {top} from {root}, which is outside the context, so the job sees later edits there"
                self.warnings.setdefault(root / top, f"{text}; to import a copy in the context, put its directory on PYTHONPATH")
