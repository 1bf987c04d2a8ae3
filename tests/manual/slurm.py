"""The options and output fields of the Slurm commands, from their tables. A comment above an option adds to its help.

`--help` lacks aliases, variables and the reasons for refusals, so it serves only to verify that no option was missed.
"""

import re
import tempfile
from pathlib import Path
from typing import NamedTuple

from markup import Page, code, link
from source import COMMENT, STRING, SourceError, comment, files, find, output, read, require_same, string

ROOT = Path("clients/slurm/src")
# The tables that several commands use, by the names under which they do so.
SHARED = {
    "job::OPTIONS": ("Job options", "job/table.rs"),
    "job::FILE_OPTIONS": ("File options", "job/table.rs"),
    "container::OPTIONS": ("Container options", "container.rs"),
    "json::OPTIONS": ("JSON options", "json/mod.rs"),
    "COMMON": ("Common options", "getopt/mod.rs"),
}
SUPPORT = {"works": "", "no_effect": "No effect", "warns": "Ignored with a warning: ", "refused": "Refused: "}
ARGUMENTS = rf'(?:{STRING}|[^"()])*'


class Option(NamedTuple):
    name: str
    spellings: list[str]
    variables: list[str]
    text: str


def strings(text: str) -> list[str]:
    return [string(literal) for literal in re.findall(STRING, text)]


def constant(path: Path, name: str) -> str:
    return find(rf'const {name}: [^=]*=((?://.*|{STRING}|[^";])*);', read(path), f"{name} in {path}")[1]


def options(path: Path, table: str) -> list[Option]:
    body, found = constant(path, table), []
    for lines, takes, arguments, chain in re.findall(rf"(?m)({COMMENT})^ *Opt::(\w+)\(({ARGUMENTS})\)((?:\s*\.\w+\({ARGUMENTS}\))*)", body):
        calls = dict(re.findall(rf"\.(\w+)\(({ARGUMENTS})\)", chain))
        name, value = strings(arguments)[0], strings(arguments)[-1] or "VALUE"
        if unknown := calls.keys() - {"short", "aliases", "env", *SUPPORT}:
            raise SourceError(f"{path}: --{name} uses {code(unknown)}, which tests/manual/slurm.py does not know")
        spellings = [f"-{calls['short'][1]}"] if "short" in calls else []
        spellings.append(f"--{name}" + {"flag": "", "value": f"={value}", "optional": f"[={value}]"}[takes])
        spellings += [f"--{alias}" for alias in strings(calls.get("aliases", ""))]
        support = next((call for call in calls if call in SUPPORT), "works")
        argument = calls.get(support, "")
        text = SUPPORT[support] + "".join(strings(constant(path, argument) if argument.isidentifier() else argument))
        text += " " if text.endswith(".") else ". "
        found.append(Option(name, spellings, strings(calls.get("env", "")), text + comment(lines)))
    if len(found) != body.count("Opt::"):
        raise SourceError(f"{path}: start each option of {table} on its own line")
    return found


def add_options(result: Page, rows: list[Option], prefix: str) -> None:
    variables = [f" Variable: {code(prefix + name for name in row.variables)}." if row.variables else "" for row in rows]
    result.table(["Option", "Meaning"], [[code(row.spellings), row.text + names] for row, names in zip(rows, variables)])


def add_variables(result: Page, path: Path) -> None:
    """Adds the tables that only map environment variables to options."""
    reads = re.findall(r'\b(?!COMMAND)([A-Z_]+)\s*\.read_variables\("(\w*)"', read(path))
    rows = [[code(prefix + name for name in row.variables), f"`--{row.name}`"] for table, prefix in reads for row in options(path, table)]
    if reads:
        result.table(["Variable", "Sets"], rows)


def add_fields(result: Page, command: str, table: str, title: str) -> None:
    path, rows = ROOT / command / "fields.rs", []
    body = find(rf"const {table}: .*\n((?s:.*?))^\];", read(path), f"{table} in {path}")[1]
    for line in re.findall(r"(?m)^    \w.*", body):
        kind, letters, names, header = find(r"""(\w+)\(["'](.*?)["'], "(.*?)", "(.*?)",""", line, f"a field in: {line}").groups()
        fixed = re.search(r'Fixed\("(.*)"\)', line)
        value = "unset" if kind == "unset" else (fixed[1] or "empty") if fixed else ""
        rows.append([code(f"%{letter}" for letter in letters.strip()), code(names.split()), header, value])
    result.heading(3, title)
    result.table(["`-o`", "`-O`", "Column", "Always"], rows)


def add_command(result: Page, program: Path, shared: dict[str, list[Option]]) -> None:
    pattern = rf'usage: ((?="{program.name} ){STRING}),\s*about: ({STRING}),\s*options: &\[(.*?)\]'
    definitions = [(path, found) for path in files(str(ROOT)) for found in re.findall(pattern, read(path), re.DOTALL)]
    if len(definitions) != 1:
        raise SourceError(f"cannot find the one `Command` of {program.name}")
    path, (usage, about, names) = definitions[0]
    tables = [*re.findall(r"[\w:]+", names), "COMMON"]
    own = [option for table in tables if table not in shared for option in options(path, table)]
    every = own + [option for table in tables for option in shared.get(table, [])]
    working, _, others = output(program, "--help").split("\nOptions:\n")[1].partition("\n\n")
    listed = re.findall(r"(?m)^.{6}--([\w-]+)", working) + re.findall(r"--([\w-]+)", others)
    require_same(f"options that only the source or only the built {program.name} has", (option.name for option in every), listed)
    result.heading(2, program.name)
    result.verbatim(f"{string(usage)}\n\n{string(about)}")
    result.paragraph(f"Also takes: {', '.join(link(SHARED[table][0]) for table in tables if table in shared)}.")
    if own:
        prefix = re.search(r'COMMAND\s*\.read_variables\("(\w+)"', read(path))
        add_options(result, own, prefix[1] if prefix else "*_")
    add_variables(result, path)


def page(program: Path) -> Page:
    result = Page("Slurm options", f"the tables in {ROOT}", "[Slurm commands](../slurm-commands.md)")
    result.paragraph("In variables, `*_` is `SBATCH_`, `SALLOC_`, or `SLURM_` for `srun` outside a job.")
    shared = {table: options(ROOT / file, table.split("::")[-1]) for table, (_, file) in SHARED.items()}
    for table, (title, file) in SHARED.items():
        result.heading(2, title)
        add_options(result, shared[table], "*_")
        add_variables(result, ROOT / file)
    with tempfile.TemporaryDirectory() as directory:
        output(program, "links", directory)
        for command in sorted(Path(directory).iterdir()):
            add_command(result, command, shared)
        result.heading(2, "Output fields")
        result.heading(3, "Fields of sacct")
        result.paragraph(code(output(Path(directory, "sacct"), "--helpformat").split()))
    add_fields(result, "sinfo", "FIELDS", "Fields of sinfo")
    add_fields(result, "squeue", "FIELDS", "Fields of squeue")
    add_fields(result, "squeue", "STEP_FIELDS", "Fields of squeue that differ for steps")
    return result
