"""Unpacks a context as a node does, against tar."""

from statistics import median

from used_site import files
from used_site.site import Site

from .copies import scratch
from .measure import USER, Report, Timing, ratio, timed


def unpack_once(site: Site, command: str, directory: str) -> Timing:
    site.run(USER, f"mkdir -p {directory}; sync -f .")
    timing = timed(site, f"{command} {directory}")
    site.run(USER, f"diff -rq bench/data/src {directory}/src | head")
    return timing


def context(site: Site, count: int, repeats: int) -> Report:
    own, tar = [], []
    # Nothing is removed between the runs, because ext4 is slow to reuse inodes.
    with scratch(site):
        files.sources(site.directory / "home" / USER / "bench/data/src", count)
        digest = site.run(USER, "tar -cf bench/context.tar -C bench/data src; sha256sum bench/context.tar").split()[0]
        for number in range(repeats):
            tar.append(unpack_once(site, "tar -xf bench/context.tar -C", f"bench/tar{number}"))
            # The agent records what it has unpacked beside the directory, so each run needs its own parent.
            own.append(unpack_once(site, f"trainyard-agent unpack bench/context.tar {digest}", f"bench/own{number}/work"))
    seconds, tar_seconds = (round(median(timing.seconds for timing in timings), 4) for timings in (own, tar))
    peak = max(timing.peak_mib for timing in own)
    return {"unpack": {"seconds": seconds, "helper_peak_mib": peak, "tar_seconds": tar_seconds, "ratio": ratio(seconds, tar_seconds)}}
