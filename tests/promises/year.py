"""A site lives through a year without a manual step, while a node and a user are each away for two months and a node's address changes.
After longer absences, root on the scheduler's host needs nothing, and a node needs one join.

The daemons check their certificates when they start, so they are restarted every ten days of a clock that libfaketime moves.
"""

import contextlib
import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import dev_site
from dev_site import until

LIBRARY = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
SCHEDULER = "127.0.0.1:7400"


class Lab(dev_site.Site):
    def __init__(self, directory: Path) -> None:
        super().__init__(directory, {"TRAINYARD_CONFIG": f"{directory}/scheduler/client/config.toml"})
        directory.chmod(0o755)
        join = re.search("trainyard-agent join.*", self.run(f"trainyard-scheduler init --dir scheduler --listen {SCHEDULER}"))[0]
        self.run(f"trainyard-scheduler issue --authority scheduler/tls --client ann --scheduler {SCHEDULER} --out ann")
        with self.on_day(0, []):
            for port, node in enumerate(["n1", "n2"], 7501):
                self.run(f"{join} --node {node} --dir {node}")
                self.run(f"sed -i '/^address/d; s/^listen.*/listen = \"0.0.0.0:{port}\"/' {node}/agent.toml")
                self.run(f"sed -i 's/^shared_account_users.*/shared_account_users = [\"admin\", \"ann\"]/' {node}/agent.toml")
            self.run("trainyard workspace create lab --all-nodes; trainyard trusted-host add n2")
            self.run("trainyard user create ann --grant contributor:lab")

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(script, shell=True, cwd=self.directory, env=self.variables, capture_output=True, text=True, check=False)

    def node(self, name: str) -> dict:
        return json.loads(self.attempt(f"trainyard node show {name} -o json").stdout or "{}")

    @contextlib.contextmanager
    def daemon(self, line: str) -> Iterator[None]:
        with (self.directory / "daemons.log").open("a") as log:
            process = subprocess.Popen(line.split(), cwd=self.directory, env=self.variables, stdout=log, stderr=log)
        try:
            yield
        except Exception:
            print(self.run("tail -n 20 daemons.log"), flush=True)
            raise
        finally:
            process.terminate()
            process.wait()

    @contextlib.contextmanager
    def agent(self, name: str) -> Iterator[None]:
        session = self.node(name).get("sessionEpoch")
        with self.daemon(f"trainyard-agent run --config {name}/agent.toml --gpus 1"):
            until(lambda: self.node(name).get("sessionEpoch") != session, f"{name} connects")
            yield

    @contextlib.contextmanager
    def on_day(self, day: int, nodes: list[str]) -> Iterator[None]:
        self.variables |= {"LD_PRELOAD": str(LIBRARY), "FAKETIME": f"+{day}d", "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
        with contextlib.ExitStack() as running:
            running.enter_context(self.daemon("trainyard-scheduler run --config scheduler/scheduler.toml"))
            until(lambda: self.attempt("ss -Hltn 'sport = 7400' | grep -q .").returncode == 0, "the scheduler listens")
            for name in nodes:
                running.enter_context(self.agent(name))
                until(lambda name=name: self.days_left(name) > 80, f"{name} renews its certificate on day {day}")
            yield

    def days_left(self, holder: str) -> float:
        end = self.run(f"openssl x509 -noout -enddate -in {holder}/tls/cert.pem").partition("=")[2]
        return (int(self.run(f"date +%s -d '{end}'")) - int(self.run("date +%s"))) / 86_400


def a_year(lab: Lab) -> None:
    for day in range(10, 371, 10):
        nodes = ["n1"] if 100 < day < 170 else ["n1", "n2"]
        with lab.on_day(day, nodes):
            if not 200 < day < 270:
                lab.run("trainyard --config ann/config.toml ps")
            if day in (170, 270, 370):
                assert "ran" in lab.run("timeout 60 trainyard --config ann/config.toml run --exclude n1 -g 1 -- echo ran")


def new_addresses(lab: Lab) -> None:
    with lab.on_day(371, ["n1", "n2"]):
        lab.run("ip link add eth0 type veth peer name switch; ip link set eth0 up; ip link set switch up")
        for address in ["10.9.0.1", "10.9.0.2"]:
            lab.run(f"ip address flush dev eth0; ip address add {address}/24 dev eth0")
            until(lambda address=address: all(lab.node(it)["agentAddress"].startswith(f"{address}:") for it in ["n1", "n2"]), address)
            said = lab.run("timeout 60 trainyard run --nodes 2 -- 'echo $GLOO_SOCKET_IFNAME $AZ_BATCH_HOST_LIST'")
            assert f"eth0 {address}," in said, said


def long_absences(lab: Lab) -> None:
    with lab.on_day(500, []):
        place = lab.node("n2")["cluster"]
        until(lambda: "its certificate expired" in lab.attempt("trainyard status").stdout, "status names the expiry")
        assert "trainyard-agent join" in lab.attempt("trainyard-agent run --config n2/agent.toml").stderr
        assert "has expired" not in lab.run("trainyard node list 2>&1")
        assert "expired at" in lab.attempt("trainyard --config ann/config.toml ps").stderr
        join = re.search("trainyard-agent join.*", lab.run("trainyard node token create --uses 2 2>&1"))[0]
        lab.run(f"{join} --dir n2")
        with lab.agent("n2"):
            assert lab.node("n2")["cluster"] == place and "n2" in lab.run("trainyard trusted-host list")
            lab.run("timeout 60 trainyard run -g 1 --exclude n1 -- true")
        key = lab.run("trainyard cert revoke --yes node/n1 >/dev/null; cat n1/tls/key.pem")
        if lab.attempt(f"{join} --dir n1 --node n1").returncode == 0:
            assert lab.run("cat n1/tls/key.pem") != key, "a revoked key got a new certificate"
        # The revocation closes the connection that would carry its response.
        lab.attempt("trainyard cert revoke --yes client/admin")
    with lab.on_day(600, []):
        assert "was revoked" in lab.attempt("trainyard node list").stderr


def main() -> None:
    dev_site.isolate()
    with tempfile.TemporaryDirectory() as directory:
        lab = Lab(Path(directory))
        for part in (a_year, new_addresses, long_absences):
            part(lab)
            print(f"passed: {part.__name__}", flush=True)


main()
