"""Runs a job that continues another, and one that has a sweep as its input, against the same job without that."""

from statistics import median

from used_site import files
from used_site.site import Site

from .copies import scratch
from .measure import USER, Report, ratio, timed

RUN = "trainyard run -c debug -g 0"
FILES_PER_INPUT = 100


def compare(site: Site, command: str, reference: str, repeats: int) -> Report:
    pairs = [(timed(site, command).seconds, timed(site, reference).seconds) for _ in range(repeats)]
    seconds, without = (round(median(column), 4) for column in zip(*pairs, strict=True))
    return {"seconds": seconds, "reference_seconds": without, "ratio": ratio(seconds, without)}


def jobs(site: Site, count: int, repeats: int) -> Report:
    with scratch(site):
        files.sources(site.directory / "home" / USER / "bench/data/src", count)
        edited = f"cd bench/data; date +%N >version; {RUN} --context ."
        site.run(USER, f"{edited} -n continued --new -- true")
        continued = compare(site, f"{edited} -n continued --continue -- true", f"{edited} -n fresh --new -- true", repeats)
    inputs = max(2, count // FILES_PER_INPUT)
    site.run(USER, f"{RUN} -d -n sweep --new --set x=$(seq -s, {inputs}) -- true; trainyard job wait sweep")
    read = compare(site, f"{RUN} --depends-on sweep -- true", f"{RUN} -- true", repeats)
    return {"continue": continued, "inputs": {"inputs": inputs, **read}}
