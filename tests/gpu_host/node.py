"""Checks what the node says about its GPU."""

from __future__ import annotations

import json
import shutil
import subprocess
import time

from .site import NODE, Site

QUERY_MAX_S = 2


def inventory(site: Site) -> None:
    """The node is ready, offers the GPU that the driver lists, and filters it."""
    answers, found = site.record("empty"), site.node()["inventory"]
    site.save("node.json", site.node())
    site.expect("this host's" in site.introduction, f"`trainyard dev` does not say that it uses the GPU: {site.introduction}")
    site.expect_healthy_node()
    is_persistent = answers["GetPersistenceMode"]["value"] != 0 or answers["GetDisplayActive"]["value"] == 1
    is_warned = "GpuPersistenceOff" in json.dumps(site.node())
    site.expect(is_warned != is_persistent, "the warning GpuPersistenceOff contradicts the driver")
    gpu = next(gpu for gpu in found["gpus"] if not gpu.get("index"))
    offered = [gpu["model"], gpu["uuid"], int(gpu["memoryBytes"]) >> 20]
    listed = [answers["GetName"]["value"], answers["GetUUID"]["value"], answers["GetMemoryInfo_v2"]["value"]["total"] >> 20]
    site.expect(offered == listed, f"the node offers {offered}, but NVML lists {listed}")
    smi = shutil.which("nvidia-smi", path=site.variables.get("PATH"))
    if smi and not site.is_rehearsal:
        query = [smi, "--id=0", "--query-gpu=name,uuid,memory.total", "--format=csv,noheader,nounits"]
        shown = subprocess.run(query, env=site.variables, capture_output=True, text=True, check=True).stdout.strip()
        site.expect(shown == ", ".join(map(str, offered)), f"the node offers {offered}, but nvidia-smi shows {shown}")
    elif not site.is_rehearsal:
        site.lacks.append("nvidia-smi on the PATH")
    if not found["gpuFilter"]["active"]:
        site.lacks.append(f"the GPU filter: {found['gpuFilter']['reason']}")
    started = time.monotonic()
    subprocess.run([site.programs / "trainyard-agent", "gpus"], env=site.variables, capture_output=True, check=True)
    query_s = time.monotonic() - started
    site.figures.update(query_s=round(query_s, 3), persistence_mode=is_persistent)
    site.expect(query_s < QUERY_MAX_S, f"a query of the driver takes {query_s:.1f} s")


def full_test(site: Site) -> None:
    """`node test --full` passes, with NCCL in its collective and its hang."""
    done = site.command("node", "test", NODE, "--full", "--python", site.python, "--report", str(site.directory / "report.json"))
    site.save("printed.txt", done.stdout + done.stderr)
    checks = json.loads((site.directory / "report.json").read_text())["nodes"][0]["checks"]
    for outcome in "passed", "skipped":
        site.figures[outcome] = " ".join(check["name"] for check in checks if check["outcome"] == outcome)
    for check in checks:
        words = f"the check `{check['name']}`: {check['message']}"
        site.expect(check["outcome"] != "failed", words)
        is_needed = check["name"] in ("cuda", "filter", "collective", "hang")
        if site.is_rehearsal:
            site.expect(not is_needed or "substitute passed" in words or "With gloo instead" in words, words)
        elif check["outcome"] == "skipped" and (is_needed or check["name"] == "container" and "not applicable" not in words):
            site.lacks.append(words)
    expected = (3,) if site.is_rehearsal else (0, 3) if site.lacks else (0,)
    site.expect(done.returncode in expected, f"the test exits with {done.returncode}: {done.stdout.splitlines()[-1:]}")
