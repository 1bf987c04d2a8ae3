"""Checks that jobs of the command and of the package run their context, and that both name what it lacks: `python3 contexts.py DIRECTORY`.

Needs the installation of `parity.py`, whose jobs can read DIRECTORY. With a second argument, the environment `editable` of
`tests/setup/frameworks`, it tests the editable installs of real build backends instead.
"""

import asyncio
import hashlib
import json
import os
import re
import subprocess
import sys
import tempfile
import unittest
import uuid
import warnings
from pathlib import Path
from typing import Any
from unittest import mock

from trainyard import AsyncClient, Client, InvalidArgumentError, Job, _upload
from trainyard.v1 import services_pb2

SITE = f"lib/python3.{sys.version_info.minor}/site-packages"
GIT = "git -c user.name=t -c user.email=t@example.org -c commit.gpgSign=false"
PROJECT = {
    ".gitignore": "*local*\n*.so\n/data/\n/wandb/\n/runs/\n",
    "plain.py": "import wandb\r\nopen('local.yaml', 'w')\r\n",
    "outer.sh": "cd conf && . ./local.sh\n",
    "dos.sh": "#!/bin/sh\r\ntrue\r\n",
    "bom.sh": "\ufeff#!/bin/sh\n",
    **dict.fromkeys("local.py conf/local.sh conf/base.yaml data/words.txt wandb/debug.log runs/1 built/a.so built/b.so".split(), ""),
}
NEEDS = {
    "python plain.py --report_to wandb --output_dir runs/ >local.yaml": "",
    "python local.py": "uses local.py, which is ignored",
    "bash dos.sh": "dos.sh has DOS line breaks",
    "true && ./bom.sh": "bom.sh starts with a byte-order mark",
    "python ROOT/plain.py": "uses the context's copy",
}


def write(files: dict[str, str]) -> None:
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_bytes(text.encode())


def shell(line: str) -> str:
    return subprocess.run(line, shell=True, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def command(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([os.environ["TRAINYARD_TEST_COMMAND"], *arguments], capture_output=True, text=True, stdin=subprocess.DEVNULL)


class Project(unittest.TestCase):
    """Runs each test in an empty directory."""

    maxDiff = None

    def setUp(self) -> None:
        self.top = Path(tempfile.mkdtemp(dir=sys.argv[1])).resolve()
        self.top.chmod(0o755)
        self.root = self.top / "project"
        self.root.mkdir()
        os.chdir(self.root)
        warnings.simplefilter("ignore")
        self.client = Client()
        self.workspace = self.client.call(services_pb2.ListWorkspacesRequest()).workspaces[0]
        cluster = self.client.call(services_pb2.ListClustersRequest(parent=self.workspace.name)).clusters[0].name
        os.environ.update(TRAINYARD_WORKSPACE=self.workspace.name.rpartition("/")[2], TRAINYARD_CLUSTER=cluster, TRAINYARD_EXPERIMENT="e")
        for name in ("VIRTUAL_ENV", "CONDA_PREFIX"):
            os.environ.pop(name, None)
        # A client reads the variables when it is created.
        self.client = Client()
        self.addCleanup((self.top / "go").touch)

    def submit(self, line: str, **options: Any) -> list[Job]:
        """Submits the directory with each client. The command starts when `outputs` is called."""
        line, name = f"until [ -e {self.top}/go ]; do sleep 0.1; done; {line}", f"j{uuid.uuid4().hex}"
        job = self.client.run(line, gpus=0, context=".", **options)
        flags = [f"--{key.replace('_', '-')}={value}" for key, value in options.items()]
        done = command("run", "-d", "-n", name, "-g", "0", "--context", ".", *flags, "--", line)
        self.assertEqual(done.returncode, 0, done.stderr)
        return [job, self.client.jobs.get(name)]

    def outputs(self, jobs: list[Job]) -> set[str]:
        (self.top / "go").touch()
        return {" ".join("".join(job.wait().logs()).split()) for job in jobs}


class Contexts(Project):
    def warned(self, line: str) -> list[str]:
        """Returns the warnings about a command, on which both clients must agree, as on the job."""
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            job = self.client.dry_run(line, context=".")
        texts = [str(warning.message).removeprefix("context: ") for warning in caught]
        done = command("run", "--dry-run", "-o", "json", "--context", ".", "--", line)
        self.assertEqual(re.findall("^(?:warning|trainyard): (?!not sent)(.*)", done.stderr, re.MULTILINE), texts)
        for key in ("context", "customToolkitSettings"):
            self.assertEqual(json.loads(done.stdout)[key], job[key])
        return texts

    def test_what_the_context_lacks_is_named(self) -> None:
        write(PROJECT)
        left_out = "not sent: built/, data/, runs/, wandb/, local.py, conf/local.sh"
        with self.assertLogs("trainyard") as logged:
            self.client.dry_run("true", context=".")
        self.assertEqual(logged.records[0].getMessage(), f"context: {left_out}")
        created, _ = command("run", "-g", "0", "--context", ".", "true").stderr.splitlines()
        self.assertTrue(created.endswith(left_out), created)
        for line, text in NEEDS.items():
            with self.subTest(line):
                found = self.warned(line.replace("ROOT", str(self.root)))
                self.assertEqual([text in warning for warning in found], [True] if text else [], found)
        for line, text in {"python local.py": "is ignored", "./dos.sh": "line breaks", "./outer.sh": "not executable"}.items():
            self.assertRaisesRegex(InvalidArgumentError, text, self.client.run, line, context=".")
            self.assertRegex(command("run", "--context", ".", "--", line).stderr, f"error: .*{text}")

    def test_arguments_with_a_variable_name_the_copy_too(self) -> None:
        write({**PROJECT, "where.sh": 'echo "$0 $1"'})
        words, name = ["bash", f"{self.root}/where.sh", "--lr=$PARAM_LR"], f"j{uuid.uuid4().hex}"
        job = self.client.run(words, gpus=0, context=".", environment={"PARAM_LR": "a b"})
        done = command("run", "-d", "-n", name, "-g", "0", "--context", ".", "--set", "LR=a b", "--", *words)
        self.assertEqual(done.returncode, 0, done.stderr)
        for output in self.outputs([job, self.client.jobs.get(name)]):
            self.assertRegex(output, f"^(?!{self.root})/.*/where.sh --lr=a b$")
        ignored = ["python", "local.py", "$TRAINYARD_OUTPUT"]
        self.assertRaisesRegex(InvalidArgumentError, "is ignored", self.client.run, ignored, context=".")
        self.assertRegex(command("run", "--context", ".", "--", *ignored).stderr, "error: .*is ignored")

    def test_the_commit_and_content_that_was_not_fetched(self) -> None:
        write({"init.pt": "version https://git-lfs.github.com/spec/v1\n", ".gitignore": "*.log\n", "a.log": ""})
        shell(f"git init -q && git add . && mkdir vendor && git update-index --add --cacheinfo 160000,{'1' * 40},vendor")
        commit = shell(f"{GIT} commit -qm first && git rev-parse HEAD")
        self.assertRegex(" ".join(self.warned("true")), "vendor is a submodule.*init.pt is a Git LFS pointer")
        for change, is_dirty in [("true", 0), ("touch new", 1), ("rm new init.pt", 1)]:
            shell(change)
            jobs = self.submit("echo $TRAINYARD_GIT_COMMIT $TRAINYARD_GIT_DIRTY")
            self.assertEqual(self.outputs(jobs), {f"{commit} {is_dirty}"})
            self.assertIn(f"{commit} ({'dirty' if is_dirty else 'clean'}", command("job", "show", jobs[0].name).stdout)

    def test_later_edits_do_not_reach_the_job(self) -> None:
        shell(f"{sys.executable} -m venv --without-pip .venv")
        modules = ["src/pkg/__init__.py", "src/space/part.py", "extra/by_variable.py", "more/by_code.py", "site/sitecustomize.py"]
        script = f"""import importlib.util, sys
sys.path.insert(0, '{self.root}/more')
import pkg.generated, space.part, by_variable, by_code, installed
print(importlib.util.find_spec('pkg.later'), open(sys.argv[2]).read())"""
        write({**dict.fromkeys(modules, "print('old')"), "bin/train.py": script, "a b.yaml": "old", ".gitignore": ".venv\ngenerated.py"})
        write({f".venv/{SITE}/pkg.pth": f"{self.root}/src", f".venv/{SITE}/installed.py": "", "src/pkg/generated.py": ""})
        line = f"PYTHONPATH={self.root}/extra:site python {self.root}/bin/train.py --config '{self.root}/a b.yaml'"
        line += "; ls -A | grep -c trainyard; true"
        jobs = self.submit(line, venv=".venv") + self.submit(line, venv=".venv", unpack_on="node")
        write(dict.fromkeys([*modules, "bin/train.py", "a b.yaml", "src/pkg/later.py"], "print('new')"))
        self.assertEqual(self.outputs(jobs), {"old old old old old None old 0"})

    def test_only_an_edit_is_sent_and_the_job_gets_all_of_the_context(self) -> None:
        files = {f"data/{index:03}": os.urandom(1000 * index).hex() for index in range(50)}
        sizes, requests, line = [], _upload.requests, "cat data/* | sha256sum"

        def counted(*arguments: Any) -> Any:
            for request in requests(*arguments):
                sizes.append(request.ByteSize())
                yield request

        async def run() -> Any:
            async with AsyncClient() as client:
                return await client.run(line, gpus=0, context=".")

        def submit(edited: str, *, is_async: bool = False) -> tuple[int, Path]:
            """Returns the bytes that were sent, and the stored archive."""
            files[edited] = uuid.uuid4().hex * 20 + files[edited]
            write(files)
            sizes.clear()
            with mock.patch.object(_upload, "requests", counted):
                job = self.client.jobs.get((asyncio.run(run()) if is_async else self.client.run(line, gpus=0, context=".")).name)
            self.assertEqual(self.outputs([job]), {hashlib.sha256("".join(files.values()).encode()).hexdigest() + " -"})
            storage = Path(self.workspace.storage_bindings[0].host_path)
            return sum(sizes), next(storage.glob(f".trainyard/contexts/*/{job.message.spec.context.sha256}.tar"))

        first = submit("data/000")
        edits = [submit("data/001"), submit("data/002", is_async=True)]
        self.assertGreater(first[0], 2_450_000)
        self.assertLess(max(sent for sent, _ in edits), 50_000)
        for _, archive in first, *edits:
            archive.write_bytes(archive.read_bytes().replace(b"a", b"b"))
        self.assertGreater(submit("data/003")[0], 2_450_000)

    def test_the_context_is_imported_without_the_hook(self) -> None:
        shell(f"{sys.executable} -m venv --without-pip .venv")
        modules = ["src/pkg/__init__.py", "src/pkg/sub/part.py", "src/plain/__init__.py", "src/named/__init__.py", "flat.py"]
        script = "import importlib.util, pkg.sub.part, pkg.sub.generated, plain, named, flat; print(importlib.util.find_spec('pkg.later'))"
        run = f"python -I bin/t.py; PYTHONPATH= python bin/t.py; touch {self.root}/result {self.root}/src/pkg/out/result"
        write({**dict.fromkeys(modules, "print('old')"), "bin/t.py": script, "run.sh": run, ".gitignore": ".venv\ngenerated.py"})
        write({f".venv/{SITE}/pkg.pth": f"{self.root}/src\n{self.root}", "src/pkg/sub/generated.py": "", "src/pkg/out/.gitkeep": ""})
        shell("chmod 777 . src/named src/pkg/out")
        line = f"sh run.sh; touch {self.root}/src/named/result"
        jobs = self.submit(line, venv=".venv") + self.submit(line, venv=".venv", unpack_on="node")
        write(dict.fromkeys([*modules, "src/pkg/later.py"], "print('new')"))
        shell("sed -i s/new/replaced/ src/pkg/sub/part.py src/plain/__init__.py")
        self.assertEqual(self.outputs(jobs), {"old old old old old None old old old old old None"})
        shell("ls result src/named/result src/pkg/out/result")

    def test_data_in_a_package_stays_the_original(self) -> None:
        run = f"cat {self.root}/data/a.csv {self.root}/pkg/tables/b.csv {self.root}/data/__init__.py; touch {self.root}/data/lock"
        files = ["data/__init__.py", "data/a.csv", "pkg/__init__.py", "pkg/tables/b.csv"]
        write({**dict.fromkeys(files, "old\n"), "run.sh": run})
        shell("chmod 777 data")
        jobs = self.submit("sh run.sh")
        write(dict.fromkeys(files, "new\n"))
        self.assertEqual(self.outputs(jobs), {"new new old"})
        shell("ls data/lock")

    def test_a_job_fails_without_its_environment(self) -> None:
        job = self.client.run("true", gpus=0, venv="/no/such/env", setup="exit 0").wait(check=False)
        self.assertEqual(job.state, "failed")

    def test_an_editable_install_of_another_checkout_is_named(self) -> None:
        shell(f"{sys.executable} -m venv --without-pip ../env")
        packages = [f"{top}/{name}/__init__.py" for top in (".", "../other") for name in ("src/pkg", "flat", "lib/renamed")]
        write({**dict.fromkeys(packages, ""), "beside.py": "import flat", "bin/below.py": "import flat"})
        write({f"../env/{SITE}/pkg.pth": f"{self.top}/other/src\n{self.top}/other"})
        write({f"../env/{SITE}/__editable___mapped_finder.py": f"MAPPING = {{'mapped': '{self.top}/other/lib/renamed'}}"})
        (output,) = self.outputs(self.submit(f". {self.top}/env/bin/activate; python -c 'import flat, pkg' 2>&1"))
        self.assertEqual(re.findall(r"not the context's (\w+)", output), ["pkg"])

    def test_a_saved_job_runs_its_upload_unless_it_gets_a_new_one(self) -> None:
        write({"t.sh": "echo old"})
        dry, saved = self.top / "dry.yaml", self.top / "saved.yaml"
        dry.write_text(command("run", "--dry-run", "--context", ".", "sh", "t.sh").stdout)
        saved.write_text(command("job", "show", "-o", "yaml", self.client.run("sh t.sh", context=".").name).stdout)
        write({"t.sh": "echo new"})
        for index, (file, context, said) in enumerate([(dry, None, "new"), (saved, None, "old"), (saved, ".", "new")]):
            done = command("job", "create", "-n", f"c{index}", "-f", str(file), "--follow", *(["--context", context] if context else []))
            self.assertEqual((done.stdout, "earlier upload" in done.stderr), (f"{said}\n", said == "old"))
            self.assertEqual(self.outputs([self.client.jobs.create(f"p{index}", file, context=context)]), {said})

    def test_an_ignored_module_of_another_account_is_not_imported(self) -> None:
        write({".gitignore": "generated.py", "generated.py": "print('ran')", "t.py": "import generated"})
        jobs = self.submit(f"{sys.executable} t.py 2>&1 | grep -o '^ran\\|^ImportError'")
        os.chown(self.root, 4321, 4321)
        self.assertEqual(self.outputs(jobs), {"ImportError"})

    def test_the_source_may_be_gone_and_the_path_gains_no_entry(self) -> None:
        script = "import os, sys, pkg; print(os.getcwd() in sys.path)"
        write({"src/pkg.py": "print('old')", "bin/train.py": script, f"../user/{SITE}/pkg.pth": f"{self.root}/src"})
        jobs = self.submit(f"PYTHONUSERBASE={self.top}/user {sys.executable} bin/train.py")
        self.root.rename(self.top / "moved")
        self.assertEqual(self.outputs(jobs), {"old False"})


class Backends(Project):
    def test_every_editable_install_imports_the_context(self) -> None:
        tools = sys.argv[2]
        pip = "python -m pip -q install --no-index --no-deps --no-build-isolation -e ."
        for backend, package, settings, install in [
            ("setuptools.build_meta", "src/pkg", "", pip),
            ("setuptools.build_meta", "pkg", "", pip),
            ("setuptools.build_meta", "src/pkg", "", f"{pip} --config-settings editable_mode=strict"),
            ("setuptools.build_meta", "src/pkg", "", "python -W ignore setup.py -q develop --no-deps"),
            ("hatchling.build", "src/pkg", "", pip),
            ("hatchling.build", "pkg", "[tool.hatch.build]\ndev-mode-exact = true", pip),
            ("poetry.core.masonry.api", "pkg", "", pip),
            ("flit_core.buildapi", "src/pkg", "", pip),
            ("pdm.backend", "src/pkg", "", pip),
            ("uv_build", "src/pkg", "", f"{tools}/bin/uv -q pip install --offline --no-cache --no-build-isolation -e ."),
        ]:
            with self.subTest(backend=backend, package=package, install=install):
                self.setUp()
                system = f"[build-system]\nrequires = []\nbuild-backend = '{backend}'"
                project = "[project]\nname = 'pkg'\nversion = '1'\ndescription = ''\nscripts = {fit = 'pkg.cli:main'}"
                cli = "import importlib.metadata as m\ndef main(): print('old', m.version('pkg'))"
                files = {f"{package}/__init__.py": "print('old')", f"{package}/cli.py": cli}
                write({"pyproject.toml": f"{system}\n{project}\n{settings}", ".gitignore": ".venv\nbuild\n*.egg-info\n*.so", **files})
                if backend.startswith("setuptools"):
                    native = '{static PyModuleDef m = {PyModuleDef_HEAD_INIT, "native"}; return PyModule_Create(&m);}'
                    setup = "from setuptools import *\nsetup(ext_modules=[Extension('pkg.native', ['native.c'])])"
                    write({"native.c": f"#include <Python.h>\nPyMODINIT_FUNC PyInit_native(void) {native}", "setup.py": setup})
                    write({f"{package}/cli.py": f"from . import native\n{cli}"})
                shell(f"{sys.executable} -m venv --without-pip .venv && cp -r {tools}/{SITE}/editables .venv/{SITE}")
                shell(f". .venv/bin/activate && PATH=$PATH:{tools}/bin PYTHONPATH={tools}/{SITE} {install}")
                jobs = self.submit("fit", venv=".venv")
                write({name: text.replace("old", "edited") for name, text in files.items()})
                self.assertEqual(shell(".venv/bin/fit").split(), ["edited", "edited", "1"])
                self.assertEqual(self.outputs(jobs), {"old old 1"})


if __name__ == "__main__":
    unittest.main(argv=[sys.argv[0], "Backends" if sys.argv[2:] else "Contexts"])
