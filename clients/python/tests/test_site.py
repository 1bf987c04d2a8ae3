"""Tests of the client against the installation in `$TRAINYARD_CONFIG`, which must have one workspace with one cluster."""

import asyncio
import os
import unittest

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

    def test_a_failure_is_an_exception_with_its_cause(self) -> None:
        job = self.client.run("exit 3", gpus=0)
        with self.assertRaisesRegex(JobFailedError, job.id) as caught:
            job.wait(60)
        self.assertEqual(caught.exception.job.exit_code, 3)
        self.assertEqual(job.wait(check=False).state, "failed")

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
