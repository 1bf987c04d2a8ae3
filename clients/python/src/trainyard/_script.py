"""Checks the scripts that a job's command names: that the first one is in the context, and that a shell can read them."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from ._contents import Contents, head, normalize
from ._redirect import command_line, split
from .v1 import job_pb2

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


def script_formats(spec: job_pb2.JobSpec, directory: Path) -> Iterator[str]:
    """Yields warnings about encodings and line ends. Relative names are looked up in `directory`."""
    for word in split(command_line(spec)):
        path = directory / word.text
        if path.is_absolute() and (problem := format_problem(path, is_executed=word.before in ";|&(\n")):
            yield f"{word.text} {problem}"


def start_error(spec: job_pb2.JobSpec, contents: Contents) -> str:
    """Returns why the command certainly cannot start. A preparation, or a later command, may make up for a missing script."""
    words = split(command_line(spec))
    # The check of `venv` creates nothing.
    if any(word.is_operator for word in words) or re.search(r"(?m)^(?!\[ -x ).", spec.job_preparation.command_line):
        return ""
    program, script, *_ = [word.text for word in words if word.text not in ("-u", "-B")] + ["", ""]
    if is_executed := "/" in program and not program.startswith("/") and "=" not in program:
        script = program
    elif not re.fullmatch(r"(.*/)?python[\d.]*|bash|sh", program) or not script.endswith((".py", ".sh")):
        return ""
    path = normalize(Path(script))
    if not path or re.search(r"^-|[$*?~{\[`]", script) or contents.is_behind_link(path):
        return ""
    if not os.path.exists(contents.root / path):
        return f"there is no {path} in {contents.root}; check the name and the directory"
    if str(path) not in contents.included:
        # As in git, a file in an ignored directory cannot be included alone.
        top = next((above for above in reversed(path.parents) if not contents.has(above)), path)
        return f"the command uses {path}, which is ignored and so is not in the context; to send it, add `!/{top}` to .trainyardignore"
    shebang = re.match(rb"#!.*\n?", head(contents.root / path))
    mode = "" if contents.included[str(path)].mode & 0o111 else "is not executable; fix that with `chmod +x`"
    problem = shebang and script_problem(shebang[0]) or mode
    return f"{path} {problem}" if is_executed and problem else ""
