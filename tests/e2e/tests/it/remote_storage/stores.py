"""What only a real store shows of errors, of large copies and of the node's cache. The arguments are those of mounts.py."""

import errno
import os
import shutil
import subprocess
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from mounts import IS_S3, MIB, Case, main, rclone, seconds, until


class Errors(Case):
    def error(self, mount):
        path = mount.with_suffix(".record") / "error"
        return path.read_text() if path.exists() else ""

    def test_a_failed_page_is_repeated_alone(self):
        (self.work / "many").mkdir()
        for number in range(1100):
            (self.work / f"many/{number}").touch()
        rclone("copy", "--transfers=16", "--no-check-dest", self.work / "many", self.remote)
        mount = self.mount()
        for status, code in [(503, "SlowDown"), (403, "RequestTimeTooSkewed")]:
            self.relay.counts.clear()
            self.relay.reject(r"^GET \S*marker=[^& ]", status, code, times=3)
            self.assertEqual((len(os.listdir(mount)), self.relay.counts["GET"]), (1100, 5))

    def test_a_short_refusal_hides_no_checkpoint_and_a_long_one_ends_all_changes(self):
        (self.mount() / "last.pt").write_text("900")
        mount = self.mount()
        self.relay.reject("", 403, "RequestTimeTooSkewed", times=1000)
        threading.Timer(1, self.relay.rules.clear).start()
        self.assertEqual(((mount / "last.pt").read_text(), self.error(mount)), ("900", ""))

        self.relay.reject("", 403, "RequestTimeTooSkewed", times=1000)
        self.assertFalse(os.path.exists(mount / "last.pt"))
        self.relay.rules.clear()
        self.assertRaises(OSError, (mount / "last.pt").write_text, "100")
        self.assertEqual(self.stored("last.pt"), b"900")
        self.assertIn("last.pt", self.error(mount))

    def test_a_denial_of_one_object_is_an_ordinary_error(self):
        (self.mount() / "secret").write_text("text")
        mount = self.mount()
        self.relay.reject(r"^GET \S*/secret ", 403, "AccessDenied", times=1000)
        self.assertRaises(PermissionError, (mount / "secret").read_text)
        (mount / "result").write_text("done")
        self.assertEqual((self.stored("result"), self.error(mount)), (b"done", ""))

    def test_a_missing_bucket_is_an_error(self):
        self.assertEqual(self.probe(self.url().replace("data/", "other/"))[0], 3)
        for code in ["NoSuchBucket" if IS_S3 else "ContainerNotFound", ""]:
            self.relay.rules.clear()
            mount = self.mount()
            (mount / "log").write_text("lines")
            self.relay.reject("", 404, code, times=1000)
            for call in [lambda: os.listdir(mount), lambda: open(mount / "log", "a")]:  # noqa: B023, SIM115
                with self.assertRaises(OSError) as raised:
                    call()
                self.assertEqual(raised.exception.errno, errno.EIO)

    def test_a_lost_response_fails_no_rename(self):
        mount = self.mount()
        for request in ["^DELETE ", "(?i)^PUT .*copy-source"]:
            (mount / "tmp").write_text(request)
            self.relay.lose_response(request)
            (mount / "tmp").rename(mount / "last")
            self.assertEqual((os.listdir(mount), self.stored("last").decode(), self.relay.rules), (["last"], request, []))

    @unittest.skipUnless(IS_S3, "Azure discards blocks that were never committed")
    def test_the_next_mount_aborts_an_abandoned_upload_but_no_running_one(self):
        def unfinished():
            return rclone("backend", "list-multipart-uploads", ":s3:data").decode().count(self.prefix)

        mounts, held, go = [self.mount(), self.mount()], threading.Barrier(3), threading.Event()
        with ThreadPoolExecutor() as pool:
            for name in ["killed", "alive"]:
                self.relay.before(rf"^POST \S*/{name}\?uploadId", lambda: (held.wait(), go.wait()))
            killed = pool.submit((mounts[0] / "killed").write_bytes, bytes(20 * MIB))
            alive = pool.submit((mounts[1] / "alive").write_bytes, bytes(20 * MIB))
            try:
                held.wait(60)
                self.daemons[0].kill()
                self.daemons[0].wait()
                self.assertEqual(unfinished(), 2)
                self.mount()
                until(lambda: len(os.listdir(self.work / "uploads")) == 1)
                self.assertEqual(unfinished(), 1)
            finally:
                go.set()
            self.assertEqual((isinstance(killed.exception(), OSError), alive.result()), (True, 20 * MIB))
        self.assertEqual((unfinished(), os.listdir(self.work / "uploads")), (0, []))


class Dialects(Case):
    @unittest.skipUnless(IS_S3, "the strict relay compares quotes only for S3")
    def test_a_store_that_refuses_quotes_still_gets_conditions(self):
        mount = self.mount()
        for _ in range(4):
            self.relay.heads.clear()
            with open(mount / "log", "a") as file:
                file.write("line\n")
        (put,) = [head for head in self.relay.heads if head.startswith("PUT")]
        self.assertRegex(put, r"(?i)if-match: \w")

    def test_saving_through_a_temporary_name_takes_at_most_eight_requests(self):
        mount = self.mount()
        for text in ["new", "replaced"]:
            self.relay.heads.clear()
            (mount / "last.tmp").write_text(text)
            os.replace(mount / "last.tmp", mount / "last")
            self.assertLessEqual(len(self.relay.heads), 8, [head.splitlines()[0] for head in self.relay.heads])

    @unittest.skipUnless(IS_S3, "Azure copies with one request")
    def test_a_large_object_is_copied_whole_or_in_parts_as_the_store_allows(self):
        mount = self.mount()
        for size, takes_parts, copies in [(4 << 30, True, 1), (6 << 30, True, 6), (6 << 30, False, None), (6 << 30, False, 1)]:
            name = f"{time.monotonic_ns()}.tmp"
            (mount / name).write_text("small")
            # The relay makes it seem large, and answers the requests for its parts itself.
            head = f'HTTP/1.1 200 -\r\nETag: "large"\r\nContent-Length: {size}\r\nx-amz-meta-mtime: 5\r\nx-amz-version-id: 7\r\n\r\n'
            self.relay.rules[:] = [(rf"^HEAD \S*/{name} ", "reject", (head, ""))] * 9
            self.relay.answer("^DELETE .*if-match", "", times=1)
            if takes_parts:
                self.relay.answer(r"^PUT \S*partNumber", "<CopyPartResult><ETag>part</ETag></CopyPartResult>", times=6)
                completed = "<CompleteMultipartUploadResult><ETag>all</ETag></CompleteMultipartUploadResult>"
                self.relay.answer(r"^POST \S*uploadId", completed, times=1)
            self.relay.heads.clear()
            (mount / name).rename(mount / name.removesuffix(".tmp"))
            sent = [head for head in self.relay.heads if "x-amz-copy-source" in head]
            self.assertEqual(len(sent), copies or len(sent))
            self.assertEqual("partNumber" in sent[-1], copies == 6)
            self.assertNotIn("versionId", "".join(sent))
            for start in [head for head in self.relay.heads if "?uploads" in head]:
                self.assertIn("x-amz-meta-mtime: 5", start)

    @unittest.skipIf(IS_S3, "only Azure has such directories")
    def test_directories_of_blobfuse_and_of_a_hierarchical_namespace_are_removed(self):
        for top in ["flat", "hierarchical"]:
            for directory in ["old", "old/empty", "moved", "moved/empty"]:
                self.put_marker(f"{top}/{directory}")
            mount = self.mount() / top
            for directory in ["old", "moved"]:
                (mount / directory / "shard").write_text("data")
            shutil.rmtree(mount / "old")
            (mount / "moved").rename(mount / "final")
            self.assertEqual(os.listdir(self.mount() / top), ["final"])
            self.assertEqual(sorted(os.listdir(mount / "final")), ["empty", "shard"])


class Caching(Case):
    def upload(self, sizes):
        (self.work / "set").mkdir(exist_ok=True)
        files = {str(number): os.urandom(size) for number, size in enumerate(sizes)}
        for name, data in files.items():
            (self.work / "set" / name).write_bytes(data)
        rclone("copy", "--ignore-times", self.work / "set", self.remote)
        return files

    def read(self, mount):
        return {path.name: path.read_bytes() for path in mount.iterdir()}

    def downloads(self):
        return sum("range:" in head.lower() for head in self.relay.heads)

    def test_mounts_download_a_version_once_and_never_get_an_old_one(self):
        for _ in range(2):
            files, cache = self.upload([100] * 20 + [20 * MIB]), str(self.work / "cache")
            self.relay.heads.clear()
            with ThreadPoolExecutor() as pool:
                mounts = [self.mount(cache=cache, refresh=seconds(3600)) for _ in range(3)]
                self.assertTrue(list(pool.map(self.read, mounts)) == [files] * 3)
            self.assertTrue(self.read(self.mount(cache=cache)) == files)
            self.assertEqual(self.downloads(), 23)

    def test_a_killed_job_and_a_full_disk_leave_no_short_block(self):
        disk = self.work / "disk"
        disk.mkdir()
        subprocess.check_call(["mount", "-t", "tmpfs", "-o", "size=40m", "disk", disk])
        self.addCleanup(subprocess.call, ["umount", "-l", disk])
        files = self.upload([3 * MIB] * 4)
        for number, free in enumerate([MIB, 5 * MIB, None]):
            mount = self.mount(directory=str(disk / str(number)), cache=str(disk / "cache"))
            if free:
                (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - free))
            else:
                self.relay.cut_response(r"(?i)^GET .*range:", self.daemons[-1].kill)
            for name, data in files.items():
                try:
                    self.assertTrue((mount / name).read_bytes() == data)
                except OSError:
                    self.assertNotEqual(free, 5 * MIB)
            (disk / "filler").unlink(missing_ok=True)
        self.assertEqual(self.relay.rules, [])
        self.assertTrue(self.read(self.mount(directory=str(disk / "last"), cache=str(disk / "cache"))) == files)


if __name__ == "__main__":
    main()
