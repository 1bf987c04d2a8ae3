"""Checks that the package builds the same jobs as the command in `$TRAINYARD_TEST_COMMAND`: `python3 parity.py`.

The installation in `$TRAINYARD_CONFIG` must have one workspace, with one cluster and the storage `logs`. The tests bind more storages.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import tarfile
import tempfile
import unittest
import warnings
from datetime import timedelta
from pathlib import Path
from typing import Any

import yaml

from trainyard import Client, InvalidArgumentError
from trainyard._archive import pack
from trainyard._job_file import ACCOUNT_PLACEHOLDER, job_of
from trainyard._options import RunOptions, secret_files
from trainyard._units import duration
from trainyard.v1 import job_pb2, services_pb2

ENV_FILE = """# a comment
export A=1 # another
B = ' $x\ny'
C="a\\n\\"b\\$\\q" # c
HF_TOKEN=hf_1
D=
E=#e
FROM_SHELL
NOT_IN_SHELL # a comment
export\tF\xa0=\xa01\xa0# pasted
USE_AUTH_TOKEN=True
SORT_KEY=eval/top1_loss
MY_KEY=a81f03c2
EOT_TOKEN=<|endoftext|>
MYSQL_PWD=abc
NODE_RANK=0
MASTER_ADDR=localhost
RANK=0
CUDA_VISIBLE_DEVICES=0
HF_TOKEN_READ=madeupword
HF_TOKEN_PATH=my/token
HUB=hf_abcdefghijklmnopqrst
STORE="Name=a;AccountKey=b"
"""
RUNS: list[tuple[str, Any, dict[str, Any]]] = [
    ("-- echo 'a b' \"it's\" '$HOME' 0.1 /srv", ["echo", "a b", "it's", "$HOME", 0.1, Path("/srv")], {}),
    ("-g H100:2 -N 2 --each-node --image t:2 'a | b'", "a | b", {"gpus": "H100:2", "nodes": 2, "each_node": True, "image": "t:2"}),
    ("--cpus 2 --memory 1.5G --priority high true", "true", {"cpus": 2, "memory": "1.5G", "priority": "high"}),
    ("-g gpu:1 --memory 16G --time 90 true", "true", {"gpus": "gpu:1", "memory": 16, "time": 90}),
    ("-g 1 --memory 1000MiB --begin 2031-05-17 true", "true", {"gpus": 1, "memory": "1000MiB", "begin": "2031-05-17"}),
    ("--memory 1.5GiB true", "true", {"memory": "1.5GiB"}),
    ("--memory all --begin 2031-05-17T22:00:00+02:00 true", "true", {"memory": "all", "begin": "2031-05-17T22:00:00+02:00"}),
    ("-g all --time 4:30 true", "true", {"gpus": "all", "time": "4:30"}),
    ("--nodes 2 --segment 2 true", "true", {"nodes": 2, "segment": 2}),
    (
        "--gpu-model a100,h100 --gpu-memory 40G --node-label ib --exclude 'n1,gpu[1,3]' true",
        "true",
        {"gpu_model": ["a100", "h100"], "gpu_memory_gb": 40, "node_labels": "ib", "exclude": "n1,gpu[1,3]"},
    ),
    (
        "--max-wall-clock-time 2h --max-retries 2 --retry-on wallclock,mount --stop-grace-time 2m --stop-signal SIGINT true",
        "true",
        {"time_limit": 7200, "max_retries": 2, "retry_on": "wallclock,mount", "stop_grace_time": "2m", "stop_signal": signal.SIGINT},
    ),
    ("--credential none true", "true", {"credential": "none"}),
    ("--try true", "true", {"trial": True}),
    ("--stall-timeout 20m --fail-on-nan --retry-on stall,nan --max-retries 2 true", "true",
     {"stall_timeout": "20m", "fail_on_nan": True, "retry_on": ["stall", "nan"], "max_retries": 2}),
    ("--progress-file alive --progress-pattern ^step true", "true", {"progress_file": "alive", "progress_pattern": "^step"}),
    ("--stall-timeout none true", "true", {"stall_timeout": "none"}),
    ("--warning-time 5m --warning-signal SIGUSR2 true", "true", {"warning_time": timedelta(minutes=5), "warning_signal": "SIGUSR2"}),
    ("--notify failed,started --notify-to a@b.example,c true", "true", {"notify": "failed,started", "notify_to": ["a@b.example", "c"]}),
    ("--singleton 'a b' --depends-on a:start true", "true", {"singleton": "a b", "depends_on": "a:start"}),
    ("-n a --continue true", "true", {"if_exists": "continue"}),
    ("-n a --continue --with-dependents true", "true", {"if_exists": "continue", "with_dependents": True}),
    ("--context . --overwrite a --overwrite b/c true", "true", {"context": ".", "overwrite": ["a", Path("b/c")]}),
    ("--new true", "true", {"if_exists": "new"}),
    (
        r"--torchrun -- python -X '$PARAM_X' '$TRAINYARD_INPUTS/$a/t.py' '${TRAINYARD_OUTPUT}' '\$PARAM_X'",
        ["python", "-X", "$PARAM_X", "$TRAINYARD_INPUTS/$a/t.py", "${TRAINYARD_OUTPUT}", r"\$PARAM_X"],
        {"torchrun": True},
    ),
    (
        r"--env 'A=$TRAINYARD_OUTPUT/a ${TRAINYARD_CONTEXT} $TRAINYARD_OUTPUTS \$TRAINYARD_INPUTS' true",
        "true",
        {"environment": {"A": r"$TRAINYARD_OUTPUT/a ${TRAINYARD_CONTEXT} $TRAINYARD_OUTPUTS \$TRAINYARD_INPUTS"}},
    ),
    ("--notify all true", "true", {"notify": "all"}),
    ("--depends-on a --depends-on w/e/b:end true", "true", {"depends_on": ["a", "w/e/b:end"]}),
    ("--env 'A=$5' --env LR=0.1 --env FROM_SHELL true", "true", {"environment": {"A": "$5", "LR": 0.1, "FROM_SHELL": None}}),
    (
        "--set lr=0.1 --set 'B=$5 x' -- t '$PARAM_lr' '-b=${PARAM_B}' 'a $PARAM_B' '$PARAM_C'",
        ["t", "$PARAM_lr", "-b=${PARAM_B}", "a $PARAM_B", "$PARAM_C"],
        {"set_params": {"lr": 0.1, "B": "$5 x"}},
    ),
    (
        "--env 'A=$PARAM_X ${PARAM_Y:-$5}' --set X=2 -- t '${PARAM_X:-5}'",
        ["t", "${PARAM_X:-5}"],
        {"environment": {"A": "$PARAM_X ${PARAM_Y:-$5}"}, "set_params": {"X": 2}},
    ),
    ("--env-file .env --env A=2 true", "true", {"env_file": ".env", "environment": "A=2"}),
    ("--env-file .env -g 1 --each-node true", "true", {"env_file": ".env", "gpus": 1, "each_node": True}),
    ("--env-file .env --torchrun /srv/t.py", "/srv/t.py", {"env_file": ".env", "torchrun": True}),
    ("--secret FROM_SHELL --secret B=.env true", "true", {"secrets": ["FROM_SHELL", "B=.env"]}),
    ("--venv venv --setup 'uv sync' true", "true", {"venv": "venv", "setup": "uv sync"}),
    ("--directory '$HOME/a\"b' --setup a --setup b true", "true", {"directory": '$HOME/a"b', "setup": ["a", "b"]}),
    ("--directory . --logs /srv/logs true", "true", {"directory": ".", "logs": Path("/srv/logs")}),
    ("--here true", "true", {"here": True}),
    ("--no-here true", "true", {"here": False}),
    ("--mpi true", "true", {"mpi": True}),
    ("--mpi=4 true", "true", {"mpi": 4}),
    ("--torchrun python3 /srv/t.py --name 'a b'", "python3 /srv/t.py --name 'a b'", {"torchrun": True}),
    ("--torchrun /o/python3.12 -u -X dev -m p.t 1", ["/o/python3.12", "-u", "-X", "dev", "-m", "p.t", 1], {"torchrun": True}),
    ("--mount logs:/data:refreshSeconds=0 true", "true", {"mounts": {"logs": "/data:refreshSeconds=0"}}),
    ("--mount logs:/data/ true", "true", {"mounts": {"logs": "/data/"}}),
    ("--no-output-storage true", "true", {"output_storage": False}),
    ("--output-storage logs true", "true", {"output_storage": "logs"}),
    ("--venv ./new/ --setup 'make new' true", "true", {"venv": "./new/", "setup": "make new"}),
    ("--context . --setup 'uv sync' --venv venv true", "true", {"context": ".", "setup": "uv sync", "venv": "venv"}),
    ("--context . --context-storage logs --unpack-on node true", "true", {"context": ".", "context_storage": "logs", "unpack_on": "node"}),
    ("--context . --no-output-storage true", "true", {"context": ".", "output_storage": False}),
    (
        "--param A=1,2 --param B=1e-3:1:4:log --max-running 2 --sweep-mode grid echo '$PARAM_A'",
        ["echo", "$PARAM_A"],
        {"params": {"A": range(1, 3), "B": "1e-3:1:4:log"}, "max_running": 2, "sweep_mode": "grid"},
    ),
    ("--param A=1,2 --max-failures 2 --cancel-running true", "true", {"params": {"A": [1, 2]}, "max_failures": 2, "cancel_running": True}),
    ("--param A=0:1 --samples 3 --seed 7 true", "true", {"params": {"A": "0:1"}, "samples": 3, "seed": 7}),
]
NOT_IN_A_JOB_OF_RUN = {"name", "workspace", "experiment", "cluster", "registry_password_file", "registry_login"}
FLAGS_WITHOUT_ARGUMENT = {
    *("help", "config", "server", "tls-dir", "timeout", "output", "verbose", "name", "workspace", "experiment", "cluster"),
    *("detach", "dry-run", "interactive", "tty", "no-venv", "registry-password-file", "no-registry-login"),
    *("nfs", "nfs-mount-path", "afs-name", "afs-mount-path", "bfs-name", "bfs-mount-path"),
}
YAML = """$schema: any
stdOutErrPathPrefix: /srv/logs
schedulingPriority: Low
constraints: {maxWallClockTime: 1:30:00, retryOn: [wallclock], maxRetryCount: 0x10}
environmentVariables:
  - {name: A, value: &word no}
  - {name: B, value: *word}
  - {name: C, value: 2031-05-17}
jobPreparation:
x-small: &small {gpus: 1, cpus: 1}
resourcesPerNode:\t# a tab
  gpus:\t0
  <<: [*small, {cpus: 2}]
customToolkitSettings:
  commandLine: |
    true
"""
DURATIONS = (
    "P1W2DT3H4M5.5S pt1h 1.12:00:00 48:00:00 2-00:00:00 1-12 1-12:30 1h30m 1.5h 2days 90min 3600s 30 4:00 P1M 1:60:00 1.24:00:00 2H h"
)
GITIGNORE = "\ufeff.env\r\n/a/anchored\nrun[[:digit:]]\n\\[x]\n*.{c,h}\nopen[\n*.log\nout/\n\\#note\n**/deep/**\nx/**/y\nspace \n[!k]eep\n"
FILES = (
    "a/train.py a/.env a/anchored a/c/anchored a/run1 a/runx a/[x] a/m.c a/m.{c,h} a/open[ a/1.log a/kept.log a/tracked.log a/out/tracked "
    "a/out/other a/#note a/local a/c/deep/d/f a/x/y a/space a/keep a/peep a/big.csv a/init.log a/é a/ignored/sub/.env a/ignored/sub/f top "
    "lib/f lib/.env"
)


def command(*arguments: str) -> str:
    """Runs `trainyard` and returns its output."""
    done = subprocess.run([os.environ["TRAINYARD_TEST_COMMAND"], *arguments], capture_output=True, text=True, stdin=subprocess.DEVNULL)
    if done.returncode:
        raise RuntimeError(done.stderr)
    return done.stdout


def without_archive(job: object) -> str:
    """The two implementations of tar write different bytes."""
    return re.sub("[0-9a-f]{64}|(?<=size_bytes: )[0-9]+", "ARCHIVE", str(job))


class Parity(unittest.TestCase):
    maxDiff = None

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(directory.name)
        warnings.simplefilter("ignore")
        self.client = Client()
        self.workspace = self.client.call(services_pb2.ListWorkspacesRequest()).workspaces[0]
        self.cluster = self.client.call(services_pb2.ListClustersRequest(parent=self.workspace.name)).clusters[0].name
        os.environ.update(FROM_SHELL="$value", TRAINYARD_WORKSPACE=self.workspace.name.rpartition("/")[2], TRAINYARD_CLUSTER=self.cluster)
        for name in ("VIRTUAL_ENV", "CONDA_PREFIX"):
            os.environ.pop(name, None)

    def test_files_with_secrets_are_not_in_the_context(self) -> None:
        files = {".env": "URL=postgres://user:password@db/x", "plain.env": "A=1", "token": "value", "train.py": ""}
        for name, text in files.items():
            Path(name).write_text(text)
        archive = pack(Path(), secret_files({"env_file": [".env", "plain.env"], "secrets": {"T": Path("token")}}))
        with archive.file:
            archive.file.seek(0)
            self.assertEqual(tarfile.open(fileobj=archive.file).getnames(), ["plain.env", "train.py"])

    def test_arguments_give_the_jobs_that_flags_give(self) -> None:
        Path(".env").write_text(ENV_FILE)
        Path("venv/bin").mkdir(parents=True)
        for flags, words, options in RUNS:
            with self.subTest(flags):
                expected = job_of(json.loads(command("run", "--dry-run", "-o", "json", *shlex.split(flags))))
                self.assertEqual(without_archive(job_of(self.client.dry_run(words, **options))), without_archive(expected))

    def test_every_flag_and_every_argument_is_compared(self) -> None:
        flags = set(re.findall(r"^ +(?:-\w, )?--([\w-]+)", command("run", "--help"), re.MULTILINE))
        compared = set(re.findall(r"--([\w-]+)", " ".join(it[0] for it in RUNS))) | {"gpus", "nodes"}
        self.assertEqual(flags - compared - FLAGS_WITHOUT_ARGUMENT, set())
        self.assertEqual(RunOptions.__annotations__.keys() - {name for it in RUNS for name in it[2]}, NOT_IN_A_JOB_OF_RUN)

    def assert_same_run(self, flags: list[str], **options: Any) -> None:
        expected = job_of(json.loads(command("run", "--dry-run", "-o", "json", *flags, "true")))
        self.assertEqual(job_of(self.client.dry_run("true", **options)), expected)

    def test_a_reference_that_would_stay_text_is_refused(self) -> None:
        with self.assertRaisesRegex(InvalidArgumentError, "NODE_RANK would reach"):
            self.client.dry_run(["t", "--rank=${NODE_RANK}"])
        Path("saved").write_text("DATA=$HOME/data")
        with self.assertRaisesRegex(InvalidArgumentError, "DATA would be passed literally"):
            self.client.dry_run("true", env_file="saved")

    def test_parameters_are_the_same(self) -> None:
        for text in ["[1,[2]], (3,4)", "'1,2','3'", r"it's,a\,b", "0.0:1.0:4", "1.0:3:3", "0.00001:1:4:log"]:
            with self.subTest(text):
                self.assert_same_run([f"--param=A={text}"], params={"A": text})

    def test_encodings_and_line_endings_do_not_matter(self) -> None:
        Path("clean").write_text(ENV_FILE, "utf-8")
        for encoding, ending in [("utf-8-sig", "\r"), ("utf-8", "\r\n")]:
            with self.subTest(encoding):
                Path("saved").write_bytes(ENV_FILE.replace("\n", ending).encode(encoding))
                self.assert_same_run(["--env-file=saved"], env_file="clean")
                self.assert_same_run(["--env-file=clean"], env_file="saved")
        Path("saved").write_text(ENV_FILE, "utf-16")
        self.assert_same_run(["--env-file=saved"], env_file="clean")
        with self.assertRaisesRegex(InvalidArgumentError, "UTF-16; save the file as UTF-8"):
            self.client.dry_run("true", env_file="saved")

    def test_pyyaml_reads_what_the_command_writes(self) -> None:
        values = [*"no On 1:30 1e-3 1_000 017 0b1 2031-05-17 = << ~ .5 1.2.3 a:".split(), "", " a\n", "a\n\n b\n", "a\tb\x85"]
        flags = ["run", "--dry-run", "--param=A=1e-7:1e-6:2", *(f"--env=V{index}={value}" for index, value in enumerate(values))]
        self.assertEqual(yaml.safe_load(command(*flags, "true")), json.loads(command(*flags, "-o", "json", "true")))

    def test_durations_are_the_same(self) -> None:
        for text in [*DURATIONS.split(), "1h 30m", "1 hour, 5 mins"]:
            with self.subTest(text):
                try:
                    job = json.loads(command("run", "--dry-run", "-o", "json", "--max-wall-clock-time", text, "true"))
                except RuntimeError:
                    self.assertRaises(InvalidArgumentError, duration, text, "key")
                else:
                    self.assertEqual(duration(text, "key"), duration(job["constraints"]["maxWallClockTime"], "key"))

    def test_job_files_give_the_same_jobs(self) -> None:
        path = self.workspace.storage_bindings[0].host_path
        bindings = [f"--bind-storage={share}=hostPath:{path}" for share in ("scripts", "images")]
        command("workspace", "update", "-n", self.workspace.name, *bindings)
        command("experiment", "create", "-n", "files")
        Path("job.yaml").write_text(YAML)
        examples = sorted(Path(os.environ["TRAINYARD_TEST_EXAMPLES"]).glob("*.json"))
        self.assertGreater(len(examples), 8)
        for file in [*examples, Path("job.yaml")]:
            with self.subTest(file.name):
                flags = ["-e", "files", "-n", "j", "-c", self.cluster, "-f", str(file)]
                shown = job_of(json.loads(command("job", "create", "--dry-run", "-o", "json", *flags)))[0]
                # A printed job can be submitted again.
                specs = []
                for source in ({"job": job_pb2.Job(spec=shown)}, {"job_file": file.read_text().replace(ACCOUNT_PLACEHOLDER, "storage")}):
                    parent = f"{self.workspace.name}/experiments/files"
                    specs.append(self.client.call(services_pb2.CreateJobRequest(parent=parent, validate_only=True, **source)).spec)
                self.assertEqual(*specs)

    def test_a_context_has_the_same_files(self) -> None:
        subprocess.run(["git", "init", "-q"], check=True)
        texts = {".gitignore": GITIGNORE + "ignored/\n", ".git/info/exclude": "local\n", "a/.gitignore": "!kept.log\n"}
        for name, text in {**dict.fromkeys(FILES.split(), "x"), **texts, "a/.trainyardignore": "*.csv\n!init.log\n"}.items():
            Path(name).parent.mkdir(parents=True, exist_ok=True)
            Path(name).write_text(text, encoding="utf-8")
        subprocess.run(["git", "add", "-f", "a/tracked.log", "a/out/tracked", "a/big.csv"], check=True)
        Path("a/empty").mkdir()
        Path("a/train.py").chmod(0o700)
        Path("a/keep").chmod(0o600)
        for link, target in {
            "a/inside": "train.py",
            "a/outside": "../top",
            "a/absolute": "/usr/bin",
            "a/dangling": "missing",
            "a/lib": "../lib",
            "a/self": os.path.abspath("a/keep"),
        }.items():
            Path(link).symlink_to(target)
        listing = "find . -mindepth 1 -printf '%p %y %m %l\\n' | sort"
        for context, present in [("a", "./out/tracked f"), ("a/ignored", "./sub/f f")]:
            with self.subTest(context):
                expected = command("run", "-g", "0", "--context", context, "--", listing)
                self.assertIn(present, expected)
                self.assertEqual("".join(self.client.run(listing, gpus=0, context=context).logs()), expected)


if __name__ == "__main__":
    unittest.main()
