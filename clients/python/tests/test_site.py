"""Tests of the client against the installation in `$TRAINYARD_CONFIG`, which must have one workspace with one cluster and a storage."""

import asyncio
import os
import pickle
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from trainyard import AsyncClient, AsyncJob, Client, FailedPreconditionError, InvalidArgumentError, JobFailedError, NotFoundError
from trainyard.v1 import services_pb2


@unittest.skipUnless(os.environ.get("TRAINYARD_CONFIG"), "needs a site")
class Site(unittest.TestCase):
    def setUp(self) -> None:
        self.client = Client()
        self.addCleanup(self.client.close)

    def test_a_command_runs_and_is_read(self) -> None:
        words = ["sh", "-c", "echo $0 $X on $TRAINYARD_NODE; echo ü >&2", "it's"]
        job = self.client.run(words, environment={"X": "$5"}, gpus=0)
        text = "".join(job.logs())
        self.assertEqual(job.wait().exit_code, 0)
        self.assertEqual(text, f"it's $5 on {job.nodes[0]}\n")
        files = {file.name: file.size for file in job.files()}
        self.assertEqual(files["stdout.txt"], len(text))
        self.assertEqual(b"".join(job.read("stderr.txt")).decode(), "ü\n")
        self.assertIn(job.name, [found.name for found in self.client.jobs.list("state = succeeded")])
        self.assertEqual(self.client.jobs.get(job.id).state, "succeeded")
        job.delete()
        with self.assertRaises(NotFoundError):
            self.client.jobs.get(job.name)

    def test_inside_a_job_a_short_name_is_of_its_experiment_unless_one_is_configured(self) -> None:
        own, other = (self.client.run("true", name="prepare", experiment=name, gpus=0).wait() for name in ("own", "other"))
        with mock.patch.dict(os.environ, TRAINYARD_JOB=own.name):
            later = self.client.run("true", depends_on="prepare", gpus=0).wait()
            self.assertEqual(later.message.spec.depends_on[0].job.id, own.name)
            with mock.patch.dict(os.environ, TRAINYARD_EXPERIMENT="other"), Client() as client:
                self.assertEqual(client.jobs.get("prepare").name, other.name)

    def test_a_mistake_in_a_file_names_its_line_or_cause(self) -> None:
        causes = {
            b'{\n"nodeCount" 1}': "job:2:",
            b"nodeCount: 1\na: b: c": "job:2:",
            b"resourcesPerNode:\n\xc2\xa0gpus: 1": "no-break",
            b"a:\nb: \xe4": "line 2",
            b"a:\nb\0": "UTF-16",
            b"<<: a": "merge key",
        }
        with tempfile.TemporaryDirectory() as directory:
            for data, cause in causes.items():
                Path(directory, "job").write_bytes(data)
                with self.subTest(cause), self.assertRaisesRegex(InvalidArgumentError, cause):
                    self.client.jobs.create("wrong", Path(directory, "job"))

    def test_usage_is_reported_for_a_job_a_month_and_over_time(self) -> None:
        job = self.client.run("true", gpus=0).wait()
        self.assertEqual([attempt.number for attempt in job.usage().attempts], [1])
        month = self.client.usage_report("month")[-1].name
        self.assertIn(job.name, [row.name for row in self.client.usage_report("job", month=month)])
        self.assertEqual(self.client.usage_report("gpu_model", month="2001-12"), [])
        self.assertEqual(self.client.usage_history().step.seconds, 300)
        with self.assertRaisesRegex(InvalidArgumentError, "month"):
            self.client.usage_report(month="November")

    def test_a_failure_is_an_exception_with_its_cause(self) -> None:
        job = self.client.run("exit 3", gpus=0)
        with self.assertRaisesRegex(JobFailedError, job.id) as caught:
            job.wait(60)
        self.assertEqual(caught.exception.job.exit_code, 3)
        self.assertEqual(job.wait(check=False).state, "failed")

    def test_a_job_that_never_started_has_no_logs(self) -> None:
        first = self.client.run("sleep 600", gpus=0)
        job = self.client.run("true", gpus=0, depends_on=first)
        self.assertEqual(list(job.logs(follow=False)), [])
        first.terminate()
        self.assertEqual((list(job.logs()), list(job.logs(all_ranks=True)), job.files()), ([], [], []))
        with self.assertRaisesRegex(JobFailedError, "never started"):
            job.wait()

    def test_the_logs_of_a_failed_job_have_every_attempt_and_the_last_stderr(self) -> None:
        job = self.client.run(
            "echo out $TRAINYARD_ATTEMPT; echo err $TRAINYARD_ATTEMPT >&2; exit 1", gpus=0, max_retries=1, setup="echo ready"
        )
        self.assertEqual("".join(job.logs()), "out 1\nout 2\nerr 2\n")
        self.assertEqual("".join(job.logs(stderr=False)), "out 2\n")
        self.assertEqual("".join(job.logs(stderr=True, attempt=1)), "out 1\nerr 1\n")
        self.assertEqual("".join(job.logs(all_ranks=True)), "[prep] ready\nout 2\nerr 2\n")

    def test_the_logs_of_all_ranks_are_merged(self) -> None:
        settings = {
            "pythonInterpreterPath": "/bin/bash",
            "pythonScriptFilePath": "rank.sh",
            "processCount": 2,
            "communicationBackend": "Gloo",
        }
        with tempfile.TemporaryDirectory() as project:
            Path(project, "rank.sh").write_text("printf 'a '; sleep 0.7; echo line; printf end >&2")
            job = self.client.jobs.create(
                "ranks", {"stdOutErrPathPrefix": "$AZ_BATCHAI_JOB_TEMP_DIR", "pyTorchSettings": settings}, context=project
            )
        self.assertEqual(sorted("".join(job.logs(all_ranks=True)).splitlines()), ["[0] a line", "[0] end", "[1] a line", "[1] end"])
        job.delete()

    def test_a_sweep_runs_in_its_context_and_its_results_are_downloaded(self) -> None:
        with tempfile.TemporaryDirectory() as name:
            project, to = Path(name, "project"), Path(name, "to")
            project.mkdir()
            (project / "data").write_bytes(os.urandom(300_000))
            (project / "train.sh").write_text('echo loss=9; echo loss=$1; mkdir -p out/a; cp data out/a; echo $1 >"$TRAINYARD_OUTPUT/m.pt"')
            jobs = self.client.sweep(["bash", Path("train.sh"), "$PARAM_LR"], {"LR": [0.5, 0.25]}, context=project, gpus=0).wait()
            best = jobs.best("loss")
            self.assertEqual((len(jobs), best.params, best.metrics), (2, {"LR": "0.25"}, {"loss": 0.25}))
            self.assertEqual(best.download(to=to), [to / "m.pt"])
            self.assertEqual((to / "m.pt").read_text(), "0.25\n")
            for path in ["out", "out/a/data", "**/a/d*"]:
                self.assertEqual([it.read_bytes() for it in best.download(path, to)], [(project / "data").read_bytes()])
            with self.assertRaisesRegex(NotFoundError, "no file missing"):
                best.download("missing", to)
            self.assertEqual(self.client.run("true", gpus=0, depends_on=jobs).wait().exit_code, 0)
            jobs.delete()

    def test_each_round_of_a_sweep_downloads_into_the_same_directories(self) -> None:
        with tempfile.TemporaryDirectory() as to:
            for text in ("old", "new"):
                jobs = self.client.sweep(f"echo {text} >$TRAINYARD_OUTPUT/r", {"K": [0, 1]}, name="round", if_exists="new", gpus=0).wait()
                self.assertEqual(jobs.download("r", to), [Path(to, "round-0/r"), Path(to, "round-1/r")])
                self.assertEqual(Path(to, "round-1/r").read_text(), f"{text}\n")

    def test_a_pickled_job_works_and_has_no_credentials(self) -> None:
        data = pickle.dumps(self.client.run(["echo", 0.1], gpus=0))
        self.assertNotIn(b"PRIVATE KEY", data)
        self.assertEqual("".join(pickle.loads(data).logs()), "0.1\n")

    def test_a_job_is_ended(self) -> None:
        job = self.client.run("sleep 600", gpus=0)
        with self.assertRaises(TimeoutError):
            job.wait(0.1)
        self.assertTrue(job.terminate().wait(check=False).has_ended)

    def test_jobs_are_changed(self) -> None:
        job = self.client.run("sleep 600", gpus=0)
        handler = self.client.run("true", gpus=0, depends_on=f"{job.id}:failure")
        self.assertEqual(job.update(time_limit=900).message.spec.constraints.max_wall_clock_time.seconds, 900)
        with self.assertRaisesRegex(FailedPreconditionError, "only a running job"):
            handler.signal("usr1")
        self.assertTrue(handler.hold().message.held)
        changes = self.client.jobs.change("terminate", job.id, "missing")
        self.assertEqual((changes.names, [it.refused for it in changes.skipped]), ([job.name], [True]))
        self.assertEqual(handler.release().wait(60).exit_code, 0)

    def test_mistakes_name_their_fields(self) -> None:
        with self.assertRaises(InvalidArgumentError) as caught:
            self.client.jobs.create("wrong", {"nodeCount": 0})
        self.assertIn("nodeCount", " ".join(caught.exception.fields))

    def test_hardware_that_no_node_has_is_refused(self) -> None:
        with self.assertRaisesRegex(InvalidArgumentError, "at least 4000 GB of GPU memory"):
            self.client.run("true", gpu_memory_gb=4000)

    def test_every_other_call_can_be_made(self) -> None:
        self.assertTrue(self.client.call(services_pb2.ListNodesRequest()).nodes)
        with self.assertRaises(TypeError):
            self.client.call(services_pb2.ListNodesResponse())

    def test_an_event_loop_waits_for_many_jobs_at_once(self) -> None:
        async def said(job: AsyncJob) -> str:
            return "".join([text async for text in job.logs()])

        async def run() -> None:
            async with AsyncClient() as client:
                jobs = await asyncio.gather(*(client.run(f"echo number {n}", gpus=0) for n in range(3)))
                texts = await asyncio.gather(*(said(job) for job in jobs))
                self.assertEqual(texts, [f"number {n}\n" for n in range(3)])
                ended = await asyncio.gather(*(job.wait() for job in jobs))
                self.assertEqual([job.exit_code for job in ended], [0, 0, 0])
                self.assertIn("stdout.txt", [file.name for file in await jobs[0].files()])
                found = [job.id async for job in client.jobs.list("state = succeeded")]
                self.assertIn(jobs[0].id, found)
                with tempfile.TemporaryDirectory() as project:
                    Path(project, "a").write_text("text")
                    array = await (await client.sweep("cp a b", {"N": range(1)}, context=project, gpus=0)).wait(60)
                    self.assertEqual([it.read_text() for it in await array[0].download("b", project)], ["text"])
                failed = await client.run("exit 3", gpus=0)
                with self.assertRaisesRegex(JobFailedError, failed.id):
                    await failed.wait()
                stuck = await client.run("sleep 600", gpus=0)
                with self.assertRaises(asyncio.TimeoutError):
                    await asyncio.wait_for(stuck.wait(), 0.1)
                await stuck.update(time_limit=900)
                await stuck.terminate()
                self.assertTrue((await stuck.wait(check=False)).has_ended)
                await stuck.delete()
                with self.assertRaises(NotFoundError):
                    await client.jobs.get(stuck.id)

        asyncio.run(run())


if __name__ == "__main__":
    unittest.main()
