"""Tests of reading the jobs of a sweep at once, with both clients, against a fake scheduler in this process."""

import asyncio
import contextlib
import hashlib
import tempfile
import threading
import time
import unittest
from pathlib import Path

from test_transfers import ATTRIBUTES, NAME, Code, Fake, Served

from trainyard import AsyncJobArray, JobArray, JobSet, NotFoundError, UnauthenticatedError
from trainyard._concurrent import MAX_HELD
from trainyard._schedulers import AsyncSchedulers
from trainyard._submit import Created
from trainyard.v1 import job_pb2
from trainyard.v1 import services_pb2 as pb

JOBS, CHUNK = 60, 64 << 10


class Sweep(Fake):
    """Each job has a log, and the file `result` with its index. Earlier jobs respond later."""

    def __init__(self):
        super().__init__()
        spec, state = {"output_storage": "s"}, job_pb2.EXECUTION_STATE_SUCCEEDED
        self.jobs = [
            job_pb2.Job(name=f"{NAME}-{index}", array={"index": index}, spec=spec, execution_state=state, attempts=[{"number": 1}])
            for index in range(JOBS)
        ]
        self.logs = [f"ü{index}\n".encode() for index in range(JOBS)]
        self.active, self.most, self.lock, self.directory = 0, 0, threading.Lock(), "output"
        self.on_first_log = lambda: None

    @contextlib.contextmanager
    def serving(self, request, context):
        index = int(request.name.rpartition("-")[2])
        with self.lock:
            self.active += 1
            self.most = max(self.most, self.active)
        try:
            time.sleep(0.05 + (JOBS - index) / 1000)
            if index in self.failures:
                context.abort(self.failures[index], f"cause {index}")
            yield index
        finally:
            with self.lock:
                self.active -= 1

    def ListJobs(self, request, context):
        return pb.ListJobsResponse(jobs=self.jobs)

    def GetJob(self, request, context):
        """An unfinished job finishes with all the jobs before it."""
        index = int(request.name.rpartition("-")[2])
        for job in self.jobs[: index + 1]:
            job.execution_state = job_pb2.EXECUTION_STATE_SUCCEEDED
        return self.jobs[index]

    def ExplainJob(self, request, context):
        with self.serving(request, context) as index:
            return pb.JobExplanation(summary=str(index))

    def StreamLogs(self, request, context):
        with self.serving(request, context) as index:
            if index == 0:
                self.on_first_log()
            for offset in range(request.offset, len(self.logs[index]), CHUNK):
                yield pb.StreamLogsResponse(offset=offset, data=self.logs[index][offset : offset + CHUNK])

    def CopyJobFiles(self, request, context):
        with self.serving(request, context) as index:
            data = str(index).encode()
            if request.output_directory_id != self.directory:
                context.abort(Code.NOT_FOUND, "missing")
            elif request.read.files:
                check = pb.FileCheck(sha256=hashlib.sha256(data).digest())
                yield pb.FileBatch(pieces=[pb.FilePiece(data=data, check=check, attributes=ATTRIBUTES)])
            else:
                yield pb.FileBatch(requested=pb.FileInfo(size_bytes=len(data), attributes=ATTRIBUTES))


class Blocking(Served):
    FAKE = Sweep

    def setUp(self):
        super().setUp()
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.to, self.created = Path(directory.name), Created(NAME, "uid", self.fake.jobs)
        self.schedulers.timeout = 30

    def call(self, method, *arguments, **options):
        result = getattr(JobArray(self.schedulers, self.created), method)(*arguments, **options)
        return "".join(result) if method == "logs" else result

    def all_logs(self):
        return "\n".join(f"==> j-{index} <==\n{log.decode()}" for index, log in enumerate(self.fake.logs))

    def assert_at_once(self, requests):
        self.assertTrue(8 < self.fake.most <= 24, self.fake.most)
        self.assertEqual(len(self.fake.requests), requests)

    def test_a_result_takes_two_requests_and_keeps_its_place(self):
        copies = self.call("download", "result", self.to)
        self.assertEqual([(copy.parent.name, copy.read_text()) for copy in copies], [(f"j-{it}", str(it)) for it in range(JOBS)])
        self.assert_at_once(1 + 2 * JOBS)

    def test_a_directory_without_the_result_costs_one_request(self):
        self.fake.directory = "workdir"
        self.assertEqual(len(self.call("download", "result", self.to)), JOBS)
        self.assert_at_once(1 + 3 * JOBS)

    def test_a_job_without_its_result_does_not_stop_the_others(self):
        self.fake.failures = {3: Code.NOT_FOUND, 20: Code.NOT_FOUND}
        self.assertRaisesRegex(NotFoundError, "^cause 3; .* 2 of 60 jobs", self.call, "download", "result", self.to)
        self.assertEqual(len(list(self.to.glob("*/result"))), JOBS - 2)

    def test_an_error_that_concerns_all_jobs_stops_the_download(self):
        self.fake.failures = dict.fromkeys(range(JOBS), Code.UNAUTHENTICATED)
        self.assertRaisesRegex(UnauthenticatedError, "^cause 0$", self.call, "download", "result", self.to)
        self.assertLessEqual(len(self.fake.requests), 1 + 24)

    def test_logs_take_one_request_and_are_in_order(self):
        self.assertEqual(self.call("logs", follow=False), self.all_logs())
        self.assert_at_once(1 + JOBS)

    def test_unfinished_jobs_are_followed_in_their_turn(self):
        for job in self.fake.jobs[30:]:
            job.execution_state = job_pb2.EXECUTION_STATE_RUNNING
        self.assertEqual(self.call("logs"), self.all_logs())

    def test_a_large_log_is_not_read_far_ahead(self):
        self.fake.logs[1] = "€".encode() * 10 * MAX_HELD
        self.fake.on_first_log = lambda: time.sleep(1)
        self.assertTrue(self.call("logs", follow=False) == self.all_logs())
        first, resumed = (request.offset for request in self.fake.sent(pb.StreamLogsRequest) if request.name == f"{NAME}-1")
        self.assertTrue(first == 0 and 0 < resumed <= 3 * MAX_HELD + CHUNK, resumed)

    def test_waiting_takes_no_request_for_each_job(self):
        for job in self.fake.jobs[10:]:
            job.execution_state = job_pb2.EXECUTION_STATE_RUNNING
        for requests in 4, 1:
            self.fake.requests.clear()
            self.assertEqual({job.state for job in self.call("wait", timeout=60)}, {"succeeded"})
            self.assertEqual(len(self.fake.requests), requests)


class Asynchronous(Blocking):
    def call(self, method, *arguments, **options):
        async def run():
            schedulers = AsyncSchedulers(self.config, 30)
            try:
                result = getattr(AsyncJobArray(schedulers, self.created), method)(*arguments, **options)
                return "".join([text async for text in result]) if method == "logs" else await result
            finally:
                self.assertEqual([task for task in asyncio.all_tasks() if "AsyncSchedulers" in repr(task)], [])
                await schedulers.close()

        return asyncio.run(run())


class Others(Served):
    FAKE = Sweep

    def test_a_set_is_explained_in_order(self):
        lines = JobSet(self.schedulers, Created(NAME, "uid", self.fake.jobs)).explain().split("\n")
        self.assertEqual(lines, [f"j-{index}: {index}" for index in range(JOBS)])
        self.assertGreater(self.fake.most, 8)

    def test_a_reader_that_stops_early_leaves_no_stream_open(self):
        self.fake.logs = [bytes(32 << 20)] * JOBS
        texts = JobArray(self.schedulers, Created(NAME, "uid", self.fake.jobs)).logs(follow=False)
        self.assertEqual((next(texts), next(texts)), ("==> j-0 <==\n", "\0" * CHUNK))
        texts.close()
        deadline = time.monotonic() + 10
        while self.fake.active and time.monotonic() < deadline:
            time.sleep(0.05)
        self.assertEqual(self.fake.active, 0)


if __name__ == "__main__":
    unittest.main()
