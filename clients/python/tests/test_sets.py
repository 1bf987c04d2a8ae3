"""Tests of job sets. Those of `Site` need the installation of `test_site.py`."""

import asyncio
import json
import os
import pickle
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

from trainyard import (
    AlreadyExistsError,
    AsyncClient,
    Client,
    Config,
    FailedPreconditionError,
    InvalidArgumentError,
    JobFailedError,
    JobSet,
    NotFoundError,
)
from trainyard._schedulers import Schedulers
from trainyard._submit import Created
from trainyard.v1 import job_pb2, services_pb2

OFFLINE = Config(servers=("127.0.0.1:1",), authority=b"", workspace="w")
NAME = "workspaces/w/experiments/runs/jobs/rl"


def entry(name: str, command: str = "true", **keys: Any) -> dict[str, Any]:
    """An entry that needs no GPU."""
    return {"name": name, "resourcesPerNode": {"gpus": 0}, "customToolkitSettings": {"commandLine": command}, **keys}


def member(name: str, state: str, *errors: dict[str, Any], phase: str = "UNSPECIFIED") -> job_pb2.Job:
    """A job of the set `NAME`."""
    states = {"execution_state": f"EXECUTION_STATE_{state}", "set_phase": f"SET_PHASE_{phase}"}
    return job_pb2.Job(name=f"{NAME}-{name}", array={"set": NAME}, execution_info={"errors": errors}, **states)


def set_of(*jobs: job_pb2.Job, later: tuple[job_pb2.Job, ...] = ()) -> JobSet:
    """A set whose scheduler lists these jobs, and then gives the `later` states of its only job."""
    for index, job in enumerate(jobs):
        job.array.index = index
    schedulers = Schedulers(OFFLINE, 0)
    listing = services_pb2.ListJobsResponse
    schedulers.call = mock.Mock(side_effect=[listing(jobs=jobs), *later, listing(jobs=later[-1:])])
    return JobSet(schedulers, Created(NAME, "uid", list(jobs)))


class Offline(unittest.TestCase):
    def test_a_mistake_names_its_key_before_any_request(self) -> None:
        for keys, options, key in [
            ({"jobs": {}}, {}, "jobs"),
            ({"jobs": ["a"]}, {}, "jobs[0]"),
            ({"jobs": [entry("a"), entry("b", replicas=-1)]}, {}, "jobs[1].replicas"),
            ({"jobs": [entry("a", nodeCount="some")]}, {}, "jobs[0].nodeCount"),
            ({"jobs": [entry("a")], "nodeCount": 2}, {}, "nodeCount"),
            ({"jobs": [entry("a")], "parameterSweep": {}}, {}, "parameterSweep"),
            ({"jobs": [entry("a", parameterSweep={})]}, {}, "jobs[0].parameterSweep"),
            ({"jobs": [entry("a")]}, {"params": {"A": [1, 2]}}, "params"),
            ({"jobs": [entry("a")]}, {"max_running": 1}, "max_running"),
        ]:
            with self.subTest(key), self.assertRaises(InvalidArgumentError) as caught:
                Client(OFFLINE, timeout=0).jobs.create("rl", keys, **options)
            self.assertEqual(list(caught.exception.fields), [key])

    def test_a_late_replica_has_not_succeeded_but_its_set_has(self) -> None:
        jobs = [member("r-0", "SUCCEEDED", {"code": "SetFinished"}), member("r-1", "SUCCEEDED")]
        found = set_of(*jobs)
        found.wait()
        self.assertEqual([job.state for job in found], ["failed", "succeeded"])

    def test_a_job_that_has_succeeded_is_awaited_until_it_cannot_restart(self) -> None:
        early = member("a", "RUNNING", phase="STARTED")
        jobs = set_of(early, later=(early, member("a", "QUEUED", phase="READY"), member("a", "FAILED")))
        self.assertRaises(JobFailedError, jobs.wait, 60)
        with self.assertRaisesRegex(TimeoutError, "jobs/rl-a is running after 0 s"):
            set_of(early, later=(early,)).wait(0)

    def test_the_error_is_of_the_job_that_stopped_the_others(self) -> None:
        details = [{"name": "job", "value": f"{NAME}-b"}]
        for consequence, cause in ("SetFailed", "JobFailed"), ("JobTerminated", "JobTerminated"):
            jobs = [member("a", "FAILED", {"code": consequence, "details": details}), member("b", "FAILED", {"code": cause})]
            with self.subTest(cause), self.assertRaisesRegex(JobFailedError, "rl-b failed"):
                set_of(*jobs).wait()


@unittest.skipUnless(os.environ.get("TRAINYARD_CONFIG"), "needs a site")
class Site(unittest.TestCase):
    def setUp(self) -> None:
        self.client, directory = Client(), tempfile.TemporaryDirectory()
        self.addCleanup(self.client.close)
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)

    def create(self, name: str, *entries: dict[str, Any], **options: Any) -> JobSet:
        return self.client.jobs.create(name, {"jobs": entries}, **options)

    def test_a_set_runs_in_its_context_and_its_output_is_downloaded_once(self) -> None:
        (self.directory / "work.sh").write_text("echo $X; echo $X >$TRAINYARD_OUTPUT/$TRAINYARD_REPLICA")
        entries = entry("server", "sleep 600", service=True), entry("worker", "bash work.sh", replicas=1)
        jobs = self.create("rl", *entries, context=self.directory, environment=iter(["X=x"]), output_storage=True)
        later = [self.client.run("true", gpus=0, depends_on=it) for it in (jobs, "rl")]
        self.assertEqual("".join(jobs.logs()), "==> rl-worker-0 <==\nx\n\n==> rl-server <==\n")
        self.assertEqual([job.state for job in (*jobs.wait(), *(it.wait(60) for it in later))], ["succeeded"] * 4)
        found, to = pickle.loads(pickle.dumps(self.client.jobs.get("rl"))), self.directory / "to"
        self.assertEqual((found.uid, found[0].id, found["worker-0"].id), (jobs.uid, "rl-server", "rl-worker-0"))
        self.assertEqual(self.client.jobs.get("rl-server").name, jobs[0].name)
        self.assertEqual(found.download(to=to), [to / "0"])
        self.assertRaisesRegex(KeyError, "worker-0", lambda: found["worker"])
        self.assertRaisesRegex(NotFoundError, "no file missing", found.download, "missing", to)
        self.assertRaisesRegex(InvalidArgumentError, "its own workdir", found.download, directory="workdir")
        found.delete(files=True)
        self.assertRaises(NotFoundError, self.client.jobs.get, "rl")

    def test_a_failure_names_its_job_and_the_set_is_retried(self) -> None:
        server = entry("server", "echo noise >&2; touch $TRAINYARD_OUTPUT/up; sleep 600", service=True)
        trainer = entry("trainer", "cd $TRAINYARD_OUTPUT; until [ -e up ]; do sleep 0.1; done; ! mkdir once || exit 3")
        jobs = self.create("fails", server, trainer, secrets={"S": "value"})
        with self.assertRaisesRegex(JobFailedError, "fails-trainer failed") as caught:
            jobs.wait(60)
        self.assertEqual(caught.exception.job.exit_code, 3)
        self.assertRaisesRegex(JobFailedError, "because fails-trainer", jobs["server"].wait)
        self.assertNotIn("noise", "".join(jobs.logs()))
        self.assertRaisesRegex(FailedPreconditionError, "secret", jobs.retry)
        self.assertEqual(jobs.retry(secrets={"S": "value"}).wait(60)["trainer"].exit_code, 0)
        self.assertRaises(FailedPreconditionError, jobs.retry)

    def test_a_restart_includes_a_job_that_has_succeeded(self) -> None:
        second = entry("second", "sleep 3; [ $TRAINYARD_ATTEMPT = 2 ]", constraints={"maxRetryCount": 1})
        jobs = self.create("again", entry("first", "echo run $TRAINYARD_ATTEMPT"), second)
        same = self.client.jobs.get("again")
        self.assertRegex("".join(same.logs()), "(?s)run 1.*run 2")
        self.assertEqual([len(job.message.attempts) for job in jobs.wait()], [2, 2])

    def test_a_name_that_is_used_again_means_the_newest_set(self) -> None:
        count = entry("a", "echo >>$TRAINYARD_OUTPUT/runs; wc -l <$TRAINYARD_OUTPUT/runs")
        self.create("twice", count).wait(60)
        self.assertRaises(AlreadyExistsError, self.create, "twice", count)
        for if_exists, runs in ("continue", "2\n"), ("new", "1\n"):
            jobs = self.create("twice", count, if_exists=if_exists).wait(60)
            self.assertEqual((jobs.id, "".join(jobs["a"].logs())), (f"twice-{jobs[0].number}", runs))
            self.assertEqual(self.client.jobs.get("twice").name, jobs.name)

    def test_a_sweep_is_repaired_with_its_dependent(self) -> None:
        write = "echo loss=$PARAM_X | tee -a $TRAINYARD_OUTPUT/losses"
        sweep = self.client.sweep(f"{write}; [ $PARAM_X = 2 ]", {"X": [1, 2]}, name="fixed", gpus=0)
        merge, crashed = self.client.run("true", gpus=0, depends_on=sweep), sweep[0]
        self.assertRaises(JobFailedError, sweep.wait, 60)
        self.client.sweep(write, {"X": [1, 2]}, name="fixed", gpus=0, if_exists="continue", with_dependents=True)
        self.assertEqual(sweep.wait(60).best("loss").name, crashed.refresh().continued_by)
        self.assertEqual(merge.refresh().wait(60).state, "succeeded")
        found = self.client.jobs.get("fixed")
        self.assertEqual("".join(found.logs()), f"==> {sweep[0].id} <==\nloss=1\n\n==> fixed-1 <==\nloss=2\n")
        copies = {path.parent.name: path.read_text() for path in found.download(to=self.directory)}
        self.assertEqual(copies, {"fixed-0": "loss=1\n" * 2, "fixed-1": "loss=2\n"})

    def test_a_download_from_a_set_without_storage_leaves_out_no_job(self) -> None:
        both = entry("a", "touch $TRAINYARD_OUTPUT/a"), entry("b", "touch $TRAINYARD_OUTPUT/b")
        jobs = self.create("local", *both, output_storage=False).wait(60)
        self.assertEqual(jobs.download("b", self.directory), [self.directory / "b"])
        with self.assertRaisesRegex(InvalidArgumentError, "local-a and local-b each have their own files"):
            jobs.download(to=self.directory)

    def test_an_event_loop_explains_cancels_and_retries_a_set(self) -> None:
        async def run() -> None:
            async with AsyncClient() as client:
                await client.jobs.create("loop", {"jobs": [entry("a"), entry("b")]}, begin="now+1hour")
                jobs = await client.jobs.get("loop")
                self.assertRegex(await jobs.explain(), "^loop-a: .+\nloop-b: .+$")
                self.assertEqual((await client.jobs.change("hold", "loop")).changed, 2)
                await jobs["b"].cancel()
                with self.assertRaisesRegex(JobFailedError, "loop-b failed"):
                    await jobs.wait()
                self.assertFalse((await jobs.retry())["a"].has_ended)
                self.assertTrue((await jobs.cancel())["a"].has_ended)
                self.assertEqual([text async for text in jobs.logs()], ["==> loop-a <==\n", "\n==> loop-b <==\n"])
                await jobs.delete()
                jobs = await (await client.jobs.create("loop", {"jobs": [entry("a", "touch $TRAINYARD_OUTPUT/a")]}, if_exists="new")).wait()
                self.assertEqual(await jobs.download(to=self.directory), [self.directory / "a"])

        asyncio.run(run())

    def test_the_schedulers_refuse_a_wrong_set(self) -> None:
        for entries, cause in ([], "needs one"), ([entry("a", service=True)], "needs one"), ([entry("a"), entry("A")], "same name"):
            with self.subTest(cause), self.assertRaisesRegex(InvalidArgumentError, cause):
                self.create("wrong", *entries)

    @unittest.skipUnless(os.environ.get("TRAINYARD_TEST_COMMAND"), "needs the command")
    def test_a_file_and_a_dictionary_give_the_jobs_that_the_command_gives(self) -> None:
        keys = {"x-note": 1, "jobs": [entry("a", replicas=1, restartAlone=True, **{"x-note": 1}), entry("b", service=True)]}
        file = self.directory / "set.json"
        file.write_text(json.dumps(keys))
        options = {"environment": {"A": 1}, "max_retries": 2, "begin": "2099-01-01T00:00:00Z", "experiment": "parity"}
        sets = [self.client.jobs.create(name, source, **options) for name, source in (("file", file), ("keys", keys))]
        flags = f"-n flags -e {sets[0].name.partition('/jobs/')[0]} --env A=1 --max-retries 2 --begin {options['begin']}".split()
        subprocess.run([os.environ["TRAINYARD_TEST_COMMAND"], "job", "create", "-f", file, *flags], check=True, capture_output=True)
        sets.append(self.client.jobs.get("flags", experiment="parity"))
        for jobs in sets:
            for job in jobs.cancel():
                job.message.spec.set_member.path_segment = ""
        for jobs in sets[:2]:
            self.assertEqual([job.message.spec for job in jobs], [job.message.spec for job in sets[2]])


if __name__ == "__main__":
    unittest.main()
