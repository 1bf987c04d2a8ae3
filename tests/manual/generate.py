"""Writes or checks docs/reference/generated. `run` starts it in the root of the checkout.

The generators add only titles and labels. Every description comes from the source, and an item without one is an error.
"""

import difflib
import sys
from pathlib import Path

import codes
import commands
import methods
import metrics
import settings
import slurm
from markup import Page
from protocol import Protocol
from source import SourceError

OUT = Path("docs/reference/generated")


def generate(programs: Path) -> dict[str, Page]:
    protocol = Protocol()
    return {
        "commands.md": commands.page("Commands", [programs / "trainyard"]),
        "daemon-commands.md": commands.page("Daemon commands", [programs / "trainyard-scheduler", programs / "trainyard-agent"]),
        "slurm-options.md": slurm.page(programs / "trainyard-slurm"),
        "job-files.md": protocol.file_page("job-files.md", "Job file keys", ["JobSpec", "ParameterSweep"]),
        "resources.md": protocol.file_page(
            "resources.md", "Resources", ["Workspace", "Experiment", "Cluster", "FileServer", "Job", "Node", "SiteFile"]
        ),
        **methods.pages(protocol),
        "settings.md": settings.page(),
        "error-codes.md": codes.error_page(),
        "node-conditions.md": codes.condition_page(),
        "metrics.md": metrics.page(),
    }


def main(mode: str, programs: str) -> None:
    wanted = {OUT / name: page.text() for name, page in generate(Path(programs).resolve()).items()}
    found = {path: path.read_text("utf-8") for path in OUT.rglob("*.md")}
    stale = sorted(path for path in {*wanted, *found} if wanted.get(path) != found.get(path))
    for path in stale:
        if mode == "check":
            old, new = (pages.get(path, "").splitlines(keepends=True) for pages in (found, wanted))
            sys.stdout.writelines(list(difflib.unified_diff(old, new, str(path), "the sources", n=0))[:20])
        elif path in wanted:
            OUT.mkdir(exist_ok=True)
            path.write_text(wanted[path], "utf-8")
            print(f"wrote {path}")
        else:
            path.unlink()
            print(f"removed {path}")
    if stale and mode == "check":
        sys.exit("the reference is stale; build the programs, and run: tests/manual/run write")


if __name__ == "__main__":
    try:
        main(*sys.argv[1:])
    except SourceError as error:
        sys.exit(f"cannot generate the reference: {error}")
