"""Runs the chosen checks one after another, each with a deadline, and saves the results after each."""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from . import hangs, imitation, memory, node, speed, training, usage
from .site import Failure, Site


class Check(NamedTuple):
    number: int
    name: str
    half: str
    deadline_s: int
    run: Callable[[Site], None]


CHECKS = [
    Check(2, "node", "first", 30, node.inventory),
    Check(1, "hang", "first", 100, hangs.after_steps),
    Check(3, "handover", "first", 40, memory.handover),
    Check(4, "faults", "first", 70, memory.faults),
    Check(5, "long-kernel", "first", 70, hangs.long_kernel),
    Check(6, "idle", "first", 70, usage.idle),
    Check(7, "node-test", "first", 200, node.full_test),
    Check(8, "first-collective", "second", 100, hangs.first_collective),
    Check(9, "ddp", "second", 100, usage.two_ranks),
    Check(10, "occupied", "second", 50, memory.occupied),
    Check(11, "preemption", "second", 100, training.preemption),
    Check(12, "agent-restart", "second", 70, training.agent_restart),
    Check(13, "speed", "second", 170, speed.overhead),
    Check(14, "compile", "second", 120, hangs.compilation),
    Check(15, "out-of-memory", "second", 40, memory.exhaustion),
]
# A rehearsal trains on the CPUs of a small machine.
REHEARSAL_PATIENCE = 3


def parse(description: str) -> tuple[argparse.Namespace, list[Check]]:
    listed = "\n".join(f"  {check.number:2} {check.name:17} {check.half:7} {check.run.__doc__}" for check in CHECKS)
    parser = argparse.ArgumentParser(
        prog="tests/gpu-host", description=description, epilog=f"checks:\n{listed}", formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checks", nargs="*", metavar="CHECK", help="a check's number or name, or a half [default: all]")
    parser.add_argument("--bin", type=Path, metavar="DIR", help="directory of the programs [default: that of `trainyard` on the PATH]")
    parser.add_argument("--python", default=sys.executable, metavar="PATH", help="a Python with PyTorch [default: this one]")
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--driver", type=Path, metavar="DIR", help="directory of libcuda.so.1, if the linker does not find it")
    source.add_argument("--rehearse", action="store_true", help="use an imitated driver, which proves nothing about a GPU")
    parser.add_argument("--out", type=Path, metavar="DIR", help="an empty or new directory for the results [default: a new one in /tmp]")
    options = parser.parse_args()
    for word in options.checks:
        if not any(word in names(check) for check in CHECKS):
            parser.error(f"there is no check `{word}`; see --help")
    if os.geteuid() != 0:
        parser.error("this needs root; run it with sudo")
    program = shutil.which("trainyard", path=options.bin)
    if not program:
        parser.error(f"`trainyard` is not in {options.bin or 'the PATH'}; name the directory of the programs with --bin")
    python = shutil.which(options.python)
    if not python:
        parser.error(f"{options.python} is not a program; name a Python with --python")
    if options.out and options.out.exists() and (not options.out.is_dir() or any(options.out.iterdir())):
        parser.error(f"{options.out} is not an empty directory; name another with --out")
    # A link to the interpreter is what selects a virtual environment, so it is not resolved.
    options.bin, options.python = Path(program).absolute().parent, os.path.abspath(python)
    return options, [check for check in CHECKS if not options.checks or names(check) & set(options.checks)]


def names(check: Check) -> set[str]:
    return {str(check.number), check.name, check.half}


def within(seconds: int, action: Callable[[], None]) -> str:
    """Why the action failed; empty if it did not."""

    def expire(*_: object) -> None:
        raise Failure(f"not finished after {seconds} s")

    signal.signal(signal.SIGALRM, expire)
    signal.alarm(seconds)
    try:
        action()
        return ""
    except Failure as failure:
        return "; ".join([str(failure), *failure.waits])
    except Exception:
        return traceback.format_exc()
    finally:
        signal.alarm(0)


def perform(check: Check, site: Site) -> dict[str, Any]:
    started = time.monotonic()
    site.begin(f"{check.number:02}-{check.name}")
    error = within(check.deadline_s * (REHEARSAL_PATIENCE if site.is_rehearsal else 1), lambda: check.run(site))
    errors = list(filter(None, [*site.wrong, error, within(30, site.clean_up)]))
    success = "rehearsed" if site.is_rehearsal else "passed"
    result = {
        "number": check.number,
        "name": check.name,
        "outcome": "failed" if errors else "incomplete" if site.lacks else success,
        "seconds": round(time.monotonic() - started, 1),
        "errors": errors,
        "lacks": site.lacks,
        "figures": site.figures,
    }
    print(f"{result['outcome']:10} {check.number:2} {check.name} ({result['seconds']} s)")
    lines = [f"{name}: {value}" for name, value in site.figures.items()]
    for line in [*lines, *(f"lacks {what}" for what in site.lacks), *(f"WRONG: {error}" for error in errors)]:
        print(f"{'':14}{line}")
    sys.stdout.flush()
    return result


def main(description: str) -> int:
    options, checks = parse(description)
    if options.rehearse:
        imitation.isolate()
    out = (options.out or Path(tempfile.mkdtemp(prefix="gpu-host-results-"))).absolute()
    out.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    results: list[dict[str, Any]] = []
    with tempfile.TemporaryDirectory(prefix="gpu-host-") as name:
        work = Path(name)
        work.chmod(0o755)
        driver = imitation.install(work / "driver") if options.rehearse else options.driver and options.driver.absolute()
        site = Site(work, out, options.bin, options.python, driver, options.rehearse)
        try:
            error = within(180, site.start)
            if error:
                print(f"tests/gpu-host: {error}", file=sys.stderr)
                return 1
            host = {**site.versions, "kernel": platform.release(), "cpus": os.cpu_count(), "rehearsal": options.rehearse}
            print(", ".join(f"{name} {value}" for name, value in host.items()), flush=True)
            for check in checks:
                results.append(perform(check, site))
                not_run = [later.name for later in checks[len(results) :]]
                (out / "results.json").write_text(json.dumps({"host": host, "checks": results, "not_run": not_run}, indent=1))
                site.save_logs()
        except KeyboardInterrupt:
            # The jobs would outlive their site.
            signal.signal(signal.SIGINT, signal.SIG_IGN)
            print(f"interrupted after {len(results)} of {len(checks)} checks; stopping the jobs", flush=True)
            within(30, site.clean_up)
            return 130
        finally:
            site.stop()
            site.save_logs()
            print(f"the results are in {out}")
    outcomes = [result["outcome"] for result in results]
    print(", ".join(f"{outcomes.count(outcome)} {outcome}" for outcome in dict.fromkeys(outcomes)))
    return 1 if "failed" in outcomes else 3 if "incomplete" in outcomes else 0
