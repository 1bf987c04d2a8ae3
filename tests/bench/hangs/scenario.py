"""All that the programs know about the benchmark: how long to be quiet, and how to mark the start of a hang."""

import itertools
import os
import time

# How long a healthy program is quiet, in seconds.
QUIET = float(os.environ.get("BENCH_QUIET_SECONDS", "36"))


def hangs_now():
    """Creates an empty file outside the job's directories. The file keeps the time of the first call."""
    os.close(os.open(os.environ.get("BENCH_MARK", os.devnull), os.O_CREAT | os.O_RDONLY, 0o644))


def lasting(items=None, seconds=QUIET):
    """Repeats the items, or counts, for a fixed time. Stands for an input that is large on a machine of any speed."""
    end = time.monotonic() + seconds
    for item in itertools.count() if items is None else itertools.cycle(items):
        if time.monotonic() > end:
            return
        yield item
