"""The lab's workspace, clusters, roles and login profiles."""

import json

from .site import ADMIN, INSIDE, NODES, USERS, Site, until

WORKSPACE = {
    "name": "lab",
    "retention": {"maxAge": "P365D"},
    "storageBindings": [{"share": "files", "hostPath": str(INSIDE / "storage")}],
}
# `debug` stays free, for jobs that need two whole nodes.
CLUSTERS = {
    "debug": {
        "schedulingPolicy": {"order": "fifo", "backfillDepth": 2},
        "jobLimits": {"defaultTime": "PT2H", "maxTime": "PT12H"},
    },
    "gpu": {
        "schedulingPolicy": {"order": "multifactor", "backfillDepth": 8, "preemption": {"byPriority": True, "minimumRunTime": "PT30M"}},
        "jobLimits": {"defaultTime": "P1D", "maxTime": "P14D", "stallTimeout": "PT2H"},
        "idleGpuPolicy": {"timeout": "PT8H"},
    },
}


def await_nodes(site: Site, text: str, count: int) -> None:
    until(lambda: site.run(ADMIN, "trainyard node list").count(text) == count, f"{count} nodes are listed with '{text}'")


def sign_in(site: Site, user: str) -> None:
    until(lambda: site.attempt(user, "trainyard cluster show -w lab gpu").returncode == 0, f"{user} can sign in")
    site.run(user, "trainyard config set cluster gpu")


def apply(site: Site) -> None:
    (site.directory / "storage").mkdir()
    (site.directory / "storage").chmod(0o1777)
    await_nodes(site, " ready ", len(NODES))
    shared = {"workspaces": [WORKSPACE], "groups": [{"name": "unix:lab", "roles": ["contributor:lab"]}], "trustedHosts": ["login1"]}
    # One at a time, so that `debug` gets the first two nodes.
    for name, settings in CLUSTERS.items():
        cluster = {"name": f"lab/{name}", "scaleSettings": {"manual": {"targetNodeCount": 2}}, **settings}
        site.run(ADMIN, "trainyard apply -f -", json.dumps({**shared, "clusters": [cluster]}))
        await_nodes(site, f"lab/{name}", 2)
    for user in *USERS, ADMIN:
        sign_in(site, user)
    site.run(ADMIN, "trainyard experiment create runs; trainyard experiment create ablations")


def write_profiles(site: Site, seconds: float) -> None:
    """As with conda, the profile is slow, and only it puts the user's `python` on the PATH."""
    for user in USERS:
        profile = f'sleep {seconds}\nexport PATH="$HOME/conda/bin:$PATH"\n'
        site.run(user, "mkdir -p conda/bin; ln -s /usr/bin/python3 conda/bin/python; cat >.profile", profile)
