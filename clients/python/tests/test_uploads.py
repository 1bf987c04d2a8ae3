"""Tests of packing a context, and of its upload to a fake node in this process."""

import hashlib
import io
import os
import tarfile
import tempfile
import time
import unittest
import zlib
from pathlib import Path

import grpc
from test_transfers import Code, Served

from trainyard import TrainyardError
from trainyard._archive import DIRECTORY_TIME, pack
from trainyard._upload import upload
from trainyard.v1 import inside_pb2 as pb


def field(number, value):
    """Encodes a short field of a message."""
    return bytes([number << 3 | 2, len(value)]) + value


OVERLOADED = field(3, field(1, b"/google.rpc.ErrorInfo") + field(2, field(1, b"OVERLOADED")))
AFTER_200_MS = field(3, field(1, b"/google.rpc.RetryInfo") + field(2, field(1, b"\x10\x80\x84\xaf\x5f")))


class Node(grpc.GenericRpcHandler):
    """Takes the ranges `skipped` from the archive `earlier`. Ends a stream as overloaded after `budget` bytes."""

    def __init__(self):
        self.earlier, self.skipped, self.budget = b"", [], 1 << 30
        self.stored, self.received, self.has_pieces, self.is_broken = b"", 0, [], False

    def service(self, details):
        return grpc.stream_stream_rpc_method_handler(self.write, pb.StorageRequest.FromString, pb.StorageResponse.SerializeToString)

    def write(self, requests, context):
        write, limit = next(requests).start.write, self.received + self.budget
        self.has_pieces.append(write.HasField("pieces"))
        skipped = {start: end for start, end in self.skipped if write.HasField("pieces") and start >= len(self.stored)}
        ranges = [{"start": start, "end": end} for start, end in skipped.items()]
        yield pb.StorageResponse(begin={"offset": len(self.stored), "skipped": ranges})
        while (offset := len(self.stored)) < write.size:
            if offset in skipped:
                self.stored += self.earlier[offset : skipped[offset]]
            elif self.received >= limit:
                context.set_trailing_metadata([("grpc-status-details-bin", OVERLOADED + AFTER_200_MS)])
                context.abort(Code.RESOURCE_EXHAUSTED, "overloaded")
            else:
                self.stored += (data := next(requests).data)
                self.received += len(data)
        if self.is_broken or hashlib.sha256(self.stored).digest() != write.sha256:
            self.stored = b""
            context.abort(Code.DATA_LOSS, "wrong digest")
        yield pb.StorageResponse(end={})


class Uploads(Served):
    FAKE = Node

    def setUp(self):
        super().setUp()
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.root = Path(directory.name)
        for name, size in {"a/large": 600_000, "a.b": 0, "ü" * 60: 513}.items():
            (self.root / name).parent.mkdir(exist_ok=True)
            (self.root / name).write_bytes(os.urandom(size))
        (self.root / "link").symlink_to("ü" * 60)
        self.archive = pack(self.root, [])
        self.addCleanup(self.archive.file.close)
        self.archive.file.seek(0)
        self.data = self.fake.earlier = self.archive.file.read()

    def upload(self):
        self.fake.stored, self.fake.received = b"", 0
        upload(self.schedulers, pb.StorageStart(write=self.archive.write), self.archive.file)
        self.assertTrue(self.fake.stored == self.data)
        return self.fake.received

    def test_the_archive_has_the_bytes_that_tarfile_writes(self):
        def plain(info):
            info.uid, info.gid, info.uname, info.gname = 0, 0, "", ""
            info.mode, info.mtime = info.mode & 0o777, DIRECTORY_TIME if info.isdir() else int(info.mtime)
            return info

        expected = io.BytesIO()
        with tarfile.open(fileobj=expected, mode="w", format=tarfile.GNU_FORMAT) as archive:
            for name in sorted(os.listdir(self.root)):
                archive.add(self.root / name, name, filter=plain)
        self.assertTrue(self.data == expected.getvalue())

    def test_pieces_follow_the_headers(self):
        pieces, rest = self.archive.write.pieces, io.BytesIO(self.data)
        self.assertEqual(pieces.blocks[:29], [1, 1, *[64] * 18, 20, 1, *[1, 1, 1] * 2, 2])
        for blocks, checksum in zip(pieces.blocks, pieces.checksums):
            piece = rest.read(blocks * 512)
            self.assertEqual(divmod(checksum, 1 << 32), (zlib.crc32(piece), zlib.adler32(piece)))
        self.assertEqual(rest.read(), b"")

    def test_only_what_the_node_lacks_is_sent(self):
        size = len(self.data)
        for self.fake.skipped, sent in ([], size), ([(0, 512), (1024, 2048), (200_192, size)], 198_656), ([(0, size)], 0):
            self.assertEqual(self.upload(), sent)

    def test_all_is_sent_if_the_earlier_archive_is_damaged(self):
        self.fake.earlier, self.fake.skipped = bytes(len(self.data)), [(0, len(self.data))]
        self.assertEqual((self.upload(), self.fake.has_pieces), (len(self.data), [True, False]))

    def test_a_second_loss_is_an_error(self):
        self.fake.is_broken = True
        self.assertRaisesRegex(TrainyardError, "wrong digest", self.upload)
        self.assertEqual(self.fake.has_pieces, [True, False])

    def test_an_overloaded_upload_resumes_for_as_long_as_it_makes_progress(self):
        self.fake.budget, self.fake.skipped, started = 1, [(300_032, 310_272)], time.monotonic()
        self.assertEqual(self.upload(), len(self.data) - 10_240)
        self.assertGreater(time.monotonic() - started, 1.5 * self.schedulers.timeout)
        self.fake.budget = 0
        self.assertRaisesRegex(TrainyardError, "overloaded", self.upload)


if __name__ == "__main__":
    unittest.main()
