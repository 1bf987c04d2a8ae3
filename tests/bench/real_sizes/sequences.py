"""Runs a job that continues another, and one that has a sweep as its input, against the same job without that. Also times long
chains of continuations.
"""

from statistics import median

from used_site import files
from used_site.site import Site

from .copies import scratch
from .measure import USER, Report, ratio, timed

RUN = "trainyard run -c debug -g 0"
FILES_PER_INPUT = 100
OWN_SITE = "TRAINYARD_CONFIG=$HOME/chains/clients/admin/config.toml"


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
    """A failed dependency ends each link at once, so that only the scheduler's work counts."""
    link = f"{OWN_SITE} trainyard {submit.format(f'-n {name} --depends-on broken --continue')}"
    site.run(USER, link)
    samples = max(3, length // 20)
    first = median(timed(site, link).seconds for _ in range(samples))
    site.run(USER, f"for _ in $(seq {length - 2 * samples}); do {link} >/dev/null 2>&1 || exit; done")
    last = median(timed(site, link).seconds for _ in range(samples))
    peak = "awk '/VmHWM/ {print $2}' /proc/$(cat chains/pids/scheduler-1.pid)/status"
    before = int(site.run(USER, peak))
    deletion = timed(site, f"{OWN_SITE} trainyard job delete -y --files --filter 'name >= {name} AND name < {name}.'").seconds
    deleted = {"deletion_seconds": deletion, "deletion_mib": round((int(site.run(USER, peak)) - before) / 1024, 1)}
    return {"links": length, "seconds": last, "reference_seconds": first, "ratio": ratio(last, first), **deleted}


def chains(site: Site, links: int) -> Report:
    """A set of 200 jobs needs more GPUs than the site has, so this starts a `trainyard dev` in it."""
    entry = "{name: worker, replicas: 200, resourcesPerNode: {gpus: 1}, customToolkitSettings: {commandLine: 'true'}}"
    site.run(USER, "cat >set.yaml", f"jobs: [{entry}]")
    dev = "trainyard dev --schedulers 1 --nodes 4 --gpus 50 --no-http --port 7600 --data chains"
    site.run(USER, f"setsid {dev} >chains.log 2>&1 & echo $! >chains.pid")
    site.run(USER, "timeout 60 sh -c 'until grep -q ^ready chains.log; do sleep 0.2; done'")
    try:
        site.attempt(USER, f"{OWN_SITE} trainyard run -g 1 -n broken -- false")
        return {
            "job": chain(site, "run -d -g 1 {} -- true", "chain", links),
            "set": chain(site, "job create -f set.yaml {}", "sets", max(6, links // 100)),
        }
    finally:
        site.run(USER, "kill $(cat chains.pid); tail --pid=$(cat chains.pid) -f /dev/null; rm -rf chains chains.log")
