"""Tests of downloads and deletions against a fake scheduler in this process."""

import asyncio
import errno
import hashlib
import os
import tempfile
import unittest
import warnings
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import grpc

from trainyard import AsyncJob, Config, Job, JobArray, NotFoundError, PermissionDeniedError, TrainyardError, UnavailableError
from trainyard._protocol import METHODS
from trainyard._schedulers import AsyncSchedulers, Schedulers
from trainyard._submit import Created
from trainyard.v1 import job_pb2
from trainyard.v1 import services_pb2 as pb

Code = grpc.StatusCode
NAME = "workspaces/w/experiments/e/jobs/j"
ATTRIBUTES = pb.FileAttributes(mode=0o640, modified_seconds=1_000_000, modified_nanos=5)
LARGE = bytes(5000)


class Fake(grpc.GenericRpcHandler):
    """Serves `files`, where None is a directory. The first component of a path is also the name of its node."""

    def __init__(self):
        self.files, self.links, self.failures, self.checks = {}, {}, {}, {}
        self.requests, self.breaks, self.warnings = [], [], []
        self.changed_nanos, self.refusal = 1, None
        self.uids, self.lost_changes = [], 0

    def service(self, details):
        name = details.method.rpartition("/")[2]
        method = METHODS[f"trainyard.v1.{name}Request"]

        def handle(request, context):
            self.requests.append(request)
            return getattr(self, name)(request, context)

        handler = grpc.unary_stream_rpc_method_handler if method.is_stream else grpc.unary_unary_rpc_method_handler
        return handler(handle, getattr(pb, f"{name}Request").FromString, method.answer.SerializeToString)

    def info(self, path, name):
        data, node = self.files.get(path), path.partition("/")[0] if "/" in path else "top"
        link = pb.FileLink(target=self.links[path]) if path in self.links and name else None
        size, changed = len(data or b""), self.changed_nanos
        return pb.FileInfo(
            name=name, is_directory=data is None, size_bytes=size, node=node, attributes=ATTRIBUTES, changed_nanos=changed, link=link
        )

    def below(self, top, context):
        if top and top not in self.files:
            context.abort(Code.NOT_FOUND, "missing")
        prefix = top and f"{top}/"
        paths = (path for path in sorted(self.files) if path.startswith(prefix))
        return [(path, path.removeprefix(prefix)) for path in paths if top in self.links or path.rpartition("/")[0] not in self.links]

    def failure(self, path):
        return pb.FileBatch(failures=[pb.FileFailure(name=path, code=self.failures[path].value[0], message="cause")])

    def batches(self, request, context):
        if request.read.files:
            yield pb.FileBatch()
        else:
            entries = self.below(request.path, context)
            yield pb.FileBatch(requested=self.info(request.path, ""), warnings=self.warnings)
            for path, name in entries if request.read.depth else []:
                yield pb.FileBatch(files=[self.info(path, name)])
                if self.files[path] is None and path in self.failures:
                    yield self.failure(path)
        for index, path in enumerate(request.read.files):
            data = self.files[path]
            assert request.node == self.info(path, "").node
            yield pb.FileBatch(pieces=[pb.FilePiece(index=index, data=data[:1])])
            check = self.checks.get(path) or pb.FileCheck(sha256=hashlib.sha256(data).digest())
            last = pb.FilePiece(index=index, data=data[1:], check=check, attributes=ATTRIBUTES)
            yield self.failure(path) if path in self.failures else pb.FileBatch(pieces=[last])

    def CopyJobFiles(self, request, context):
        if self.refusal:
            context.abort(self.refusal, "cause")
        limit = self.breaks.pop(0) if self.breaks else None
        for count, batch in enumerate(self.batches(request, context)):
            if count == limit:
                context.abort(Code.UNAVAILABLE, "the leader is gone")
            yield batch

    def ListJobFiles(self, request, context):
        rest = [self.info(path, name) for path, name in self.below(request.directory, context) if "/" not in name and name > request.after]
        return pb.ListJobFilesResponse(files=rest[:1], continue_after=rest[0].name if rest[1:] else "", warnings=self.warnings)

    def StreamLogs(self, request, context):
        path = f"{request.directory}/{request.file}".lstrip("/")
        if path in self.failures:
            context.abort(self.failures[path], "cause")
        yield pb.StreamLogsResponse(data=self.files[path], check=pb.FileCheck(sha256=hashlib.sha256(self.files[path]).digest()))

    def GetJob(self, request, context):
        return job_pb2.Job(uid=self.uids.pop(0)) if self.uids else context.abort(Code.NOT_FOUND, "missing")

    def ListJobs(self, request, context):
        return pb.ListJobsResponse()

    def DeleteJob(self, request, context):
        context.abort(Code.NOT_FOUND, "missing")

    def ChangeJobs(self, request, context):
        if len(self.sent(pb.ChangeJobsRequest)) <= self.lost_changes:
            context.abort(Code.UNAVAILABLE, "the leader is gone")
        contexts = pb.ContextRemoval(jobs=1, removed_files=2, kept_jobs=1, reasons=["in use"]) if request.remove_contexts else None
        return pb.ChangeJobsResponse(changed=1, contexts=contexts)

    def sent(self, kind):
        return [request for request in self.requests if isinstance(request, kind)]

    def read(self):
        """The files of each batch, and the files that were requested alone."""
        batches = [list(request.read.files) for request in self.sent(pb.CopyJobFilesRequest) if request.read.files]
        return batches, [request.file for request in self.sent(pb.StreamLogsRequest)]


class Served(unittest.TestCase):
    FAKE = Fake

    def setUp(self):
        self.fake = self.FAKE()
        server = grpc.server(ThreadPoolExecutor(64), [self.fake])
        self.config = Config(servers=(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}",), authority=b"")
        server.start()
        self.addCleanup(server.stop, None)
        for module in grpc, grpc.aio:
            patch = mock.patch.object(module, "secure_channel", lambda to, _, options, module=module: module.insecure_channel(to, options))
            patch.start()
            self.addCleanup(patch.stop)
        self.schedulers = Schedulers(self.config, 1)
        self.addCleanup(self.schedulers.close)
        self.job = Job(self.schedulers, job_pb2.Job(name=NAME))


class Downloads(Served):
    def setUp(self):
        super().setUp()
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.to = Path(directory.name)
        self.fake.files = {"a": b"aa", "b": LARGE, "c": b""}

    def download(self, path="", **options):
        """Returns the relative paths of the copies, and keeps the warnings in `said`."""
        self.fake.requests.clear()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            copies = self.job.download(path, self.to, **options)
        self.said = [str(warning.message).removeprefix(f"{NAME}: ") for warning in caught]
        paths = [str(copy.relative_to(self.to)) for copy in copies]
        self.assertEqual([copy.read_bytes() for copy in copies], [self.fake.files[path] for path in paths])
        self.assertEqual(list(self.to.rglob(".*")), [])
        return paths

    def test_a_tree_takes_one_stream_for_each_node(self):
        self.fake.files |= {"d": None, "d/x": b"x", "empty": None, "link": None, "link/y": b"y", "up": None}
        self.fake.links, self.fake.warnings = {"link": "elsewhere", "up": ".."}, ["a node is silent"]
        self.assertEqual(self.download(), ["a", "b", "c", "d/x", "link/y"])
        self.assertEqual(self.fake.read(), ([["a", "b", "c"], ["d/x"], ["link/y"]], []))
        self.assertEqual(self.said, ["a node is silent", "up is skipped, because it links to a directory that contains it"])
        status = (self.to / "a").stat()
        self.assertEqual((status.st_mode & 0o777, status.st_mtime_ns, (self.to / "empty").is_dir()), (0o640, 10**15 + 5, True))

    def test_the_listing_starts_at_the_literal_part_of_the_pattern(self):
        self.fake.files |= {"d": None, "d/x": b"x", "d/y": b"y"}
        for pattern, top in {"d/x*": "d", "d/x": "d/x", "**/x": ""}.items():
            self.assertEqual((self.download(pattern), self.fake.requests[0].path), (["d/x"], top))
        for pattern in "d/z", "../a", "a/*":
            self.assertRaisesRegex(NotFoundError, "has no file", self.download, pattern)

    def test_batches_are_limited(self):
        for limit, value, expected in [
            ("BATCH_FILES", 2, ([["a", "b"], ["c"]], [])),
            ("BATCH_NAME_BYTES", 2, ([["a", "b"], ["c"]], [])),
            ("MAX_BATCHED_BYTES", 2, ([["a", "c"]], ["b"])),
        ]:
            with mock.patch(f"trainyard._download.{limit}", value):
                self.assertEqual((self.download(ignore_times=True), self.fake.read()), (["a", "b", "c"], expected))

    def test_a_repeat_skips_only_unchanged_files(self):
        self.download()
        self.assertEqual((self.download(), self.fake.read()[0]), (["a", "b", "c"], [["a", "c"]]))
        self.assertEqual((self.download("b"), len(self.fake.requests)), (["b"], 1))
        for change in lambda: (self.to / "b").chmod(0o600), lambda: os.utime(self.to / "b"):
            change()
            self.assertEqual((self.download("b"), self.fake.read()[0]), (["b"], [["b"]]))
        for self.fake.changed_nanos in 2, 0, 1 << 62:
            self.assertEqual((self.download("b"), self.fake.read()[0]), (["b"], [["b"]]))

    def test_a_file_with_a_flaw_is_copied_alone(self):
        self.fake.checks = {"a": pb.FileCheck(sha256=b"wrong"), "b": pb.FileCheck(sha256=hashlib.sha256(LARGE).digest(), is_changed=True)}
        self.assertEqual((self.download(), self.fake.read()), (["a", "b", "c"], ([["a", "b", "c"]], ["a", "b"])))

    def test_broken_streams_are_repeated_while_they_make_progress(self):
        self.fake.breaks = [2, None, 4, 2]
        self.assertEqual((self.download(), self.fake.read()), (["a", "b", "c"], ([["a", "b", "c"], ["b", "c"]], ["b", "c"])))
        self.fake.breaks = [2, 2]
        self.assertRaises(UnavailableError, self.download)

    def test_the_asyncio_client_repeats_a_broken_stream(self):
        async def download():
            schedulers = AsyncSchedulers(self.config, 1)
            copies = await AsyncJob(schedulers, self.job.message).download(to=self.to)
            await schedulers.close()
            return [copy.read_bytes() for copy in copies]

        self.fake.breaks = [None, 4]
        self.assertEqual((asyncio.run(download()), self.fake.read()), ([b"aa", LARGE, b""], ([["a", "b", "c"], ["b", "c"]], [])))

    def test_a_deleted_file_is_an_error_after_the_others_are_copied(self) -> None:
        self.fake.failures = {"a": Code.NOT_FOUND}
        self.assertRaisesRegex(TrainyardError, "a was not copied, because it was deleted", self.download)
        self.assertEqual(sorted(os.listdir(self.to)), ["b", "c"])

    def test_a_directory_that_is_gone_after_the_copy_is_an_error(self) -> None:
        self.fake.files |= {"d": None, "d/x": b"x"}
        with mock.patch("os.replace", lambda *_: self.fake.files.clear()):
            self.assertRaisesRegex(TrainyardError, "d may be incomplete", self.download, "*/x")

    def test_unreadable_entries_do_not_stop_the_others(self):
        self.fake.files |= {"d": None, **{f"b{number}": b"x" for number in range(25)}}
        self.fake.failures = dict.fromkeys(self.fake.files.keys() - {"b", "c"}, Code.PERMISSION_DENIED)
        self.assertRaisesRegex(PermissionDeniedError, r"not copied: d/ \(cause\), a \(cause\), .*, and 7 more", self.download)
        self.assertEqual(sorted(os.listdir(self.to)), ["b", "c", "d"])
        self.assertEqual(self.download("c*"), ["c"])

    def test_a_full_disk_stops_the_download(self):
        with mock.patch("os.replace", side_effect=[None, OSError(errno.ENOSPC, "No space")]), self.assertRaises(OSError) as raised:
            self.download()
        self.assertEqual(raised.exception.errno, errno.ENOSPC)
        self.assertIn("No space; not copied: b, c;", str(raised.exception))

    def test_a_name_cannot_leave_the_target(self):
        self.fake.files = {"..": b"x"}
        self.assertRaisesRegex(TrainyardError, "outside the target", self.download)

    def test_logs_and_refused_trees_are_read_file_by_file(self):
        self.fake.files |= {"d": None, "d/x": b"x"}
        self.fake.warnings = ["a node is silent"]
        self.fake.refusal = Code.FAILED_PRECONDITION
        for directory, refusals in ("stdouterr", 0), ("workdir", 1):
            paths = self.download(directory=directory, ignore_times=True)
            self.assertEqual((paths, self.said), (["a", "b", "c", "d/x"], self.fake.warnings))
            self.assertEqual(len(self.fake.sent(pb.CopyJobFilesRequest)), refusals)
        self.assertWarnsRegex(UserWarning, "a node is silent", self.job.files, attempt=1)


class Deletions(Served):
    def test_a_context_is_removed_unless_it_is_kept(self):
        self.job.delete()
        self.job.message.spec.context.sha256 = "0"
        self.job.delete(keep_context=True)
        self.assertEqual([type(request) for request in self.fake.requests], [pb.DeleteJobRequest] * 2)
        self.fake.uids = ["u"]
        with self.assertLogs("trainyard", "INFO") as logs:
            self.job.delete()
        self.assertEqual(logs.output, ["INFO:trainyard:context: removed 2 unchanged files of 1 job", "WARNING:trainyard:context: in use"])

    def test_a_lost_delete_is_repeated_only_for_the_same_job(self):
        self.job.message.spec.context.sha256, self.fake.lost_changes = "0", 1
        for self.fake.uids, expected in ([], 0), (["u"], 1), (["u", "new"], 1), (["u", "u"], 2):
            self.fake.requests.clear()
            with mock.patch("logging.Logger.warning"):
                self.job.delete()
            self.assertEqual(len(self.fake.sent(pb.ChangeJobsRequest)), expected)

    def test_an_array_is_selected_by_a_range_of_names(self):
        array = JobArray(self.schedulers, Created(NAME, "u", []))
        array.cancel()
        array.delete(keep_context=True)
        with self.assertLogs("trainyard"):
            array.delete()
        changes = self.fake.sent(pb.ChangeJobsRequest)
        self.assertEqual([request.remove_contexts for request in changes], [False, False, True])
        self.assertEqual({request.filter for request in changes}, {'array = "u" AND name >= "j-" AND name < "j."'})


if __name__ == "__main__":
    unittest.main()
