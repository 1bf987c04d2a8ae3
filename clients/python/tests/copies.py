"""Checks copies of files that change meanwhile, with the command and the package: `python3 copies.py DIRECTORY`, as for `contexts.py`."""

import os
import subprocess
import sys
import unittest
import warnings
from pathlib import Path
from unittest import mock

from contexts import Project, command, write

from trainyard import TrainyardError

WRITER = """import itertools, os, time
os.chdir(os.environ.get("TRAINYARD_OUTPUT", "."))
open("done.pt", "w").write("done")
torn, paused, log = (open(name, "wb", buffering=0) for name in ("torn.pt", "paused.pt", "train.log"))
paused.write(b"half")
for step in itertools.count():
    os.pwrite(torn.fileno(), b"%9d" % step, 1 << 20)
    log.write(b"step %d\\n" % step)
    if step % 1000 == 0:
        os.utime("paused.pt")
        print("writing", flush=True)
    time.sleep(0.005)
"""
GOOD = {"torn.pt": "good", "paused.pt": "good"}


class Copies(Project):
    def check(self, directory: Path, message: str) -> None:
        """The changing files are named and have replaced nothing. The others have arrived."""
        self.assertRegex(message, "torn.pt (changed|is still being written)")
        self.assertIn("paused.pt is still being written", message)
        self.assertEqual({name: (directory / name).read_text() for name in [*GOOD, "done.pt"]}, {**GOOD, "done.pt": "done"})
        self.assertTrue((directory / "train.log").read_text().startswith("step 0\n"))
        self.assertEqual(list(directory.glob(".*")), [])

    def test_downloads(self) -> None:
        job = self.client.run([sys.executable, "-c", WRITER], gpus=0)
        self.addCleanup(job.terminate)
        next(iter(job.logs()))
        write({f"{to}/{name}": text for to in ("job", "storage", "python") for name, text in GOOD.items()})
        remote = f"logs:{job.message.job_output_directory_path_segment}/outputs/results/*"
        for to, arguments in {"job": ["job", "file", "get", job.name, "-d", "output"], "storage": ["file", "get", remote]}.items():
            done = command(*arguments, "--to", to)
            self.assertEqual(done.returncode, 1)
            self.check(Path(to), done.stderr)
            self.assertEqual(Path(to, "paused.pt.incomplete").read_text(), "half")
        with self.assertRaises(TrainyardError) as raised:
            job.download(to="python")
        self.check(Path("python"), str(raised.exception))
        for name in GOOD:
            self.assertWarnsRegex(UserWarning, f"{name} (changed|is still being written)", list, job.read(name, directory="output"))
        self.assertEqual(command("job", "file", "get", job.name, "train.log").returncode, 0)
        self.assertEqual(job.download("train.log"), [Path("train.log")])

    def test_a_file_that_is_deleted_after_the_listing_is_an_error(self) -> None:
        job = self.client.run("cd $TRAINYARD_OUTPUT; touch a b c", gpus=0).wait()
        results = Path(self.workspace.storage_bindings[0].host_path, job.message.job_output_directory_path_segment, "outputs/results")

        def delete_first(name):
            (results / "b").unlink(missing_ok=True)
            return name

        with mock.patch("trainyard._download.local_name", delete_first), self.assertRaisesRegex(TrainyardError, "b was not copied"):
            job.download()
        self.assertEqual([Path(name).exists() for name in "abc"], [True, False, True])

    def test_uploads(self) -> None:
        write(GOOD)
        self.assertEqual(command("file", "put", ".", f"logs:{self.top.name}").returncode, 0)
        with subprocess.Popen([sys.executable, "-c", WRITER], stdout=subprocess.PIPE) as writer:
            try:
                writer.stdout.readline()
                done = command("file", "put", ".", f"logs:{self.top.name}")
                self.assertEqual(done.returncode, 1)
                self.check(Path(self.workspace.storage_bindings[0].host_path, self.top.name), done.stderr)
                warnings.simplefilter("error", UserWarning)
                write({".trainyardignore": "paused.pt"})
                self.assertRegex(command("run", "--dry-run", "--context", ".", "true").stderr, "torn.pt (changed|is changing)")
                self.assertRaisesRegex((TrainyardError, UserWarning), "torn.pt", self.client.dry_run, "true", context=".")
                write({".trainyardignore": "*.pt"})
                said = command("run", "--dry-run", "--context", ".", "true").stderr
                self.assertEqual(said, "trainyard: not sent: done.pt, paused.pt, torn.pt\n")
                self.client.dry_run("true", context=".")
            finally:
                writer.kill()

    def test_files_are_found_and_deleted_by_the_name_of_the_job(self) -> None:
        job = self.client.run("mkdir -p out/1; touch out/1/a both $TRAINYARD_OUTPUT/both", gpus=0, context=".").wait().name
        self.assertIn("from the directory workdir", command("job", "file", "get", job, "out/1/a").stderr)
        self.assertIn("pass -d output or -d workdir", command("job", "file", "get", job, "both").stderr)
        for wrong in ("both", "nothing", ".", "../results", "/out"):
            self.assertNotEqual(command("job", "file", "rm", job, "-ry", "out/1", wrong).returncode, 0, wrong)
        self.assertEqual(command("job", "file", "rm", job, "-ry", "out/1").returncode, 0)
        self.assertEqual(command("job", "file", "get", job, "out", "--to", "after").returncode, 0)
        self.assertEqual(os.listdir("after/out"), [])


if __name__ == "__main__":
    unittest.main(argv=sys.argv[:1])
