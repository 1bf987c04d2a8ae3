"""No option of a command changes a setting that it does not name, and the same command changes nothing a second time.

The commands and options are read from `--help`, so new ones are covered without being listed. Each option runs alone, on a site on which
every setting has a value, and may change as many settings as its command line has options.
"""

import json
import re
import shlex
import subprocess
from collections.abc import Iterator
from typing import Any

import dev_site

SITE = """
workspaces:
- name: lab
  tags: {kept: a, old: b}
  storageBindings: [{share: logs, hostPath: /tmp}, {share: old, hostPath: /tmp}]
  imageBindings: [{image: kept, host: {}}, {image: old, host: {}}]
  defaultStorage: logs
  defaultCluster: lab/auto
  allowRoot: true
  retention: {maxAge: 50d, maxFinishedJobs: 500}
  weight: 2
  guaranteedNodes: 1
- name: guest
- name: old
clusters:
- name: guest/own
- name: old/own
- name: lab/fixed
  scaleSettings: {manual: {targetNodeCount: 0, nodeDeallocationOption: waitforjobcompletion}}
  SETTINGS
- name: lab/auto
  scaleSettings: {autoScale: {minimumNodeCount: 0, maximumNodeCount: 9, initialNodeCount: 0, nodeIdleTimeBeforeScaleDown: 5m}}
  SETTINGS
quotas:
- {name: lab, clusters: 50, nodes: 50, gpus: 50, runningJobs: 50, queuedJobs: 50, gpuHours: 50, gpuHoursPeriod: 5d,
   eachUser: LIMITS, users: {ann: LIMITS}, gpuModels: {old: {gpus: 50, eachUser: 50, users: {ann: 50}}}}
users:
- {name: ann, description: kept, roles: [reader:lab, owner:old]}
groups:
- {name: "unix:ml", roles: [reader:lab, owner:old]}
""".replace(
    "SETTINGS",
    """sharedWith: [old]
  schedulingPolicy: {order: multifactor, backfillDepth: 8, halfLife: 3d, maxSetBack: 9d, preemption: {byPriority: true, minimumRunTime: 5m}}
  jobLimits: {defaultTime: 1h, maxTime: 9d, cpusPerGpu: 1, memoryGBPerGpu: 1, stallTimeout: 9h, stallWarningTime: 9m}
  idleGpuPolicy: {timeout: 9h, warning: 1h, dryRun: true, exemptions: [{name: workspaces/old}, {name: users/ann}]}""",
).replace("LIMITS", "{gpus: 50, runningJobs: 50, queuedJobs: 50, storedMib: 50, maxPriority: high}")
# What a site file does not cover.
NODE = [
    "node reserve node-1 --for old --reason course",
    "node drain node-1 --reason disks --deadline 9h",
    "node drain node-1 --gpu 0 --reason fan",
    "pause --reason switches",
]
# The commands below these words, with the arguments that choose a resource.
TARGETS = {
    "workspace": ["-n lab", "-w lab"],
    "cluster": ["-w lab -n fixed", "-w lab -n auto"],
    "node": ["-n node-1"],
    "usage quota": ["-w lab", "-w lab --each-user", "-w lab --user ann", "-w lab --gpu-model old"],
    "user": ["-n ann"],
    "group": ["-n unix:ml"],
    "pause": [""],
}
CHOOSING = {"--name", "--workspace", "--filter", "--help", "--each-user", "--user", "--gpu-model"}
# These read, or act on a resource as a whole. `cluster policy` is documented to reset.
SKIPPED = re.compile(r"\b(list|show|top|create|delete|invite|token|enforce|exec|test|reboot|lost|link|undrain|policy)\b")
# By option, or else by the name of its value.
VALUES = {
    "--with": ["guest", "old"],
    "--for": ["guest"],
    "--from": ["2099-01-01T00:00"],
    "--to": ["2099-01-02T00:00"],
    "--grant": ["owner:guest"],
    "--revoke": ["owner:old"],
    "--gpu": ["0", "1"],
    "--min": ["1"],
    "--target": ["1"],
    "--default-cluster": ["fixed"],
    "--idle-unexempt": ["workspace:old"],
    "SHARE=hostPath:/DIR": ["new=hostPath:/tmp"],
    "IMAGE=host": ["new=host"],
    "--unix-uid": ["4100"],
    "KIND:NAME": ["workspace:guest"],
    "KEY=VALUE": ["new=c"],
    "DURATION": ["2h"],
    "COUNT": ["7"],
    "GB": ["7"],
    "MIB": ["7"],
    "HOURS": ["7"],
    "WEIGHT": ["7"],
    **dict.fromkeys(["TEXT", "SHARE", "STORAGE", "IMAGE", "KEY"], ["old"]),
}


def attempt(site: dev_site.Site, line: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["trainyard", *shlex.split(line)], env=site.variables, input="", capture_output=True, text=True, check=False)


def commands(site: dev_site.Site, words: str) -> Iterator[tuple[str, str]]:
    """Each command below these words, with its help."""
    text = attempt(site, f"{words} --help").stdout
    if "<COMMAND>" not in text:
        yield words, text.partition("Global options:")[0]
        return
    for verb in re.findall(r"^  ([a-z-]+)  ", text, re.MULTILINE):
        if verb != "help" and not SKIPPED.search(verb):
            yield from commands(site, f"{words} {verb}")


def options(text: str) -> dict[str, list[str]]:
    """The ways to pass each option."""
    found = {}
    for entry in re.split(r"^ {2}(?:-\w, | {4})(?=--)", text, flags=re.MULTILINE)[1:]:
        flag, value = re.match(r"(--[\w-]+)(?:[ \[=]{1,3}<([^>]+)>)?", entry).groups()
        listed = re.search(r"\[possible values: (.*?)\]", " ".join(entry.split()))
        if flag in CHOOSING:
            continue
        if value is None:
            found[flag] = [flag]
            continue
        values = VALUES.get(flag) or (listed and listed[1].split(", ")) or VALUES.get(value.partition("|")[0])
        assert values, f"add a value for {flag} <{value}> to VALUES"
        found[flag] = [f"{flag}={one}" for one in [*values, *["none"] * value.endswith("|none")]]
    return found


def state(site: dev_site.Site) -> dict[str, Any]:
    node = json.loads(attempt(site, "node show node-1 -o json").stdout)
    kind = ["workspace", "endTime", "immediate", "endsOnRelease"]
    reservations = {" ".join(str(it.get(key)) for key in kind): it for it in node.get("reservations", [])}
    pause = re.findall("switches|old", "".join(line for line in attempt(site, "status").stdout.splitlines() if "paused" in line))
    gpus = {it["uuid"]: it for it in node.get("gpuDrains", [])}
    return json.loads(attempt(site, "export -o json").stdout) | {"reservations": reservations, "gpus": gpus, "pause": pause}


def differences(old: Any, new: Any, path: str = "") -> list[str]:
    """The settings that differ. A new or removed entry is one setting, and so is a change between kinds of scaling."""
    if isinstance(old, list) and isinstance(new, list):
        old, new = ({it["name"] if "name" in it else json.dumps(it): it for it in entries} for entries in (old, new))
        return differences(old, new, path) if "/pause" not in path else [path] * (old != new)
    if not (isinstance(old, dict) and isinstance(new, dict)) or (path.endswith("scaleSettings") and old.keys() != new.keys()):
        return [f"{path}: {old} -> {new}"] * (old != new)
    return [found for key in sorted(old.keys() | new.keys()) for found in differences(old.get(key), new.get(key), f"{path}/{key}")]


def restore(site: dev_site.Site, changed: str = "/reservations /site") -> None:
    if re.search("/(reservations|gpus|pause)\\b", changed):
        for line in ["node undrain node-1"] * 2 + ["node release node-1", "node undrain node-1 --gpu 0", "node undrain node-1 --gpu 1"]:
            attempt(site, line)
        site.run("; ".join(f"trainyard {line}" for line in NODE))
    site.run("trainyard apply -f site.yaml --prune --yes; trainyard user resume ann || true")


def lines(site: dev_site.Site) -> Iterator[tuple[str, list[str]]]:
    """Each option of each command, with command lines that have only it and the required options."""
    for words, targets in TARGETS.items():
        for command, text in commands(site, words):
            known = options(text)
            required = [flag for flag in re.findall(r"--[\w-]+", re.search("Usage: .*", text)[0]) if flag in known]
            for flag, ways in (known | {"": [""]}).items():
                others = " ".join(known[other][0] for other in required if other != flag)
                yield f"{command} {flag}", [f"{command} {target} {others} {way}" for target in targets for way in ways]


def main() -> None:
    dev_site.isolate()
    with dev_site.start() as site:
        (site.directory / "site.yaml").write_text(SITE)
        site.run("trainyard apply -f site.yaml; trainyard export >site.yaml")
        restore(site)
        # What an unset variable leaves.
        for line in ["run -d -n '' -- true", "node reserve node-1 --for ''", "user update ann --grant reader:", "cancel --filter ''"]:
            assert attempt(site, line).returncode == 2, line
        before, wrong, effective = state(site), [], set()
        for option, variants in lines(site):
            for line in variants:
                done = attempt(site, line)
                after = before if done.returncode == 2 else state(site)
                changed = differences(before, after)
                named = max(1, len(set(re.findall(r"--[\w-]+", line)) - CHOOSING))
                if len(changed) > named:
                    wrong.append(f"{line} changed {changed}")
                if changed:
                    effective.add(option)
                    attempt(site, line)
                    # A deadline counts from now.
                    again = [it for it in differences(after, state(site)) if "--deadline=2h" not in line or "/deadline" not in it]
                    wrong += [f"{line} changed {again} the second time"] * bool(again)
                    restore(site, " ".join(changed))
                    before = state(site)
        print(f"{len(effective)} options changed a setting")
        assert not wrong, "\n".join(wrong)
        expected = {"cluster update --preempt", "cluster resize --target", "node release ", "node drain --reason", "pause --reason"}
        assert len(effective) > 50 and expected <= effective, expected - effective


main()
