"""Gets one small result from each job of a finished sweep over the link, and waits for that sweep."""

import shutil
from collections.abc import Callable

from used_site.site import Failure, Site

from .link import Workstation
from .measure import USER, Report, middle, ratio, timed

GET = "trainyard job file get -n lr result.json --to copy"
# The command line and the Python call of each work.
DOWNLOADS = {
    "get": (GET, "download('result.json', 'copy')"),
    "get -d output": (f"{GET} -d output", "download('result.json', 'copy', directory='output')"),
}
WAIT = ("trainyard job wait lr", "wait(timeout=600)")


def both(workstation: Workstation, command: str, call: str, check: Callable[[], None], repeats: int) -> Report:
    python = workstation.python(f"client.jobs.get('lr').{call}")
    runs = []
    for _ in range(repeats):
        seconds = timed(workstation, command).seconds
        check()
        runs.append((seconds, timed(workstation, python).seconds, workstation.call_seconds()))
        check()
    report = dict(zip(("seconds", "python_seconds", "python_call_seconds"), map(middle, zip(*runs))))
    return report | {"python_ratio": ratio(report["python_seconds"], report["seconds"])}


def read(site: Site, workstation: Workstation, jobs: int, repeats: int) -> Report:
    def check_copies() -> None:
        copies = {path.parent.name: path.read_text() for path in workstation.home.glob("copy/*/result.json")}
        if copies != {f"lr-{index}": f"{index}\n" for index in range(jobs)}:
            raise Failure(f"the {len(copies)} copies differ from the results of the {jobs} jobs")
        shutil.rmtree(workstation.home / "copy")

    sweep = f"-n lr -g 1 --param I=$(seq -s, 0 {jobs - 1}) -- 'echo $PARAM_I >$TRAINYARD_OUTPUT/result.json'"
    workstation.run(USER, f"trainyard run -d {sweep}; trainyard job wait lr")
    site.run(USER, "sync -f .")
    report = {work: both(workstation, *ways, check_copies, repeats) for work, ways in DOWNLOADS.items()}
    return report | {"wait": both(workstation, *WAIT, lambda: None, repeats)}
