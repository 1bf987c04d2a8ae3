"""The commands, as clap prints their help. The programs' man pages say which commands exist."""

import re
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from markup import Page
from source import output, require_same


def helps(program: Path, words: list[str], known: set[str]) -> list[tuple[list[str], str]]:
    """Returns the help of a command and of all commands below it."""
    text = output(program, *words[1:], "--help")
    listed = ([*words, word] for word in dict.fromkeys(re.findall(r"(?m)^  ([a-z][a-z-]*)  ", text)))
    with ThreadPoolExecutor(2) as pool:
        below = pool.map(lambda command: helps(program, command, known), [command for command in listed if "-".join(command) in known])
        return [(words, text), *(entry for entries in below for entry in entries)]


def page(title: str, programs: list[Path]) -> Page:
    result = Page(title, "the argument parsers", "[Command line](../command-line.md) and [Settings](settings.md)")
    for program in programs:
        with tempfile.TemporaryDirectory() as directory:
            output(program, "manual", directory)
            known = {path.stem for path in Path(directory).glob("man/*/*")}
        found = helps(program, [program.name], known)
        require_same("commands that only --help or only the man pages have", ("-".join(words) for words, _ in found), known)
        for words, text in found:
            result.heading(2 if len(words) <= 2 else 3, " ".join(words))
            # The program's own help lists the global options.
            result.verbatim(re.sub(r"(?m)^Global options:\n(?: .*\n|\n)*", "", text))
    return result
