"""Runs a job that continues another, and one that has a sweep as its input, against the same job without that. Also times long
chains of continuations.
"""

from statistics import median

from used_site import files
from used_site.site import Site

from .copies import scratch
from .measure import USER, Report, processes, ratio, timed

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


def chain(site: Site, submit: str, name: str, length: int) -> Report:
    """A failed dependency ends each link at once, so that only the schedulers' work counts."""
    site.attempt(USER, f"{RUN} -n broken --new -- false")
    link = f"{submit} -n {name} --depends-on broken --continue"
    link += "" if " -f " in submit else " -- true"
    site.run(USER, f"{link} 2>/dev/null")
    scheduler = [pid for pid, process in processes(site).items() if process.program == "trainyard-scheduler"]
    samples = max(3, length // 20)
    first = median(timed(site, link).seconds for _ in range(samples))
    site.run(USER, f"for _ in $(seq {length - 2 * samples}); do {link} >/dev/null; done")
    last = median(timed(site, link).seconds for _ in range(samples))
    before = max(processes(site)[pid].resident_mib for pid in scheduler)
    deletion = timed(site, f"trainyard job delete -y --files --filter 'name >= {name} AND name < {name}.'").seconds
    growth = max(processes(site)[pid].resident_mib for pid in scheduler) - before
    deleted = {"deletion_seconds": deletion, "deletion_mib": round(growth, 1)}
    return {"links": length, "seconds": last, "reference_seconds": first, "ratio": ratio(last, first), **deleted}


def chains(site: Site, links: int) -> Report:
    entry = "{name: worker, replicas: 200, resourcesPerNode: {gpus: 0}, customToolkitSettings: {commandLine: 'true'}}"
    site.run(USER, "cat >set.yaml", f"jobs: [{entry}]")
    return {
        "job": chain(site, f"{RUN} -d", f"chain{links}", links),
        "set": chain(site, "trainyard job create -f set.yaml", f"sets{links}", max(6, links // 100)),
    }
