"""Two mounts of one real store: mounts.py AGENT URL [TEST...], as root, with the keys in `STORE_*` and rclone on the path.

rclone stands for other tools, and for the objects that earlier releases wrote with it.
"""

import base64
import hashlib
import hmac
import json
import mmap
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.parse
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from relay import Relay

AGENT, URL = sys.argv[1:3]
ENDPOINT = URL.partition("endpoint=")[2]
IS_S3 = URL.startswith("s3:")
MIB = 1 << 20


def rclone(*arguments):
    if IS_S3:
        keys = ["--s3-access-key-id", os.environ["STORE_ACCESS_KEY_ID"], "--s3-secret-access-key", os.environ["STORE_SECRET_ACCESS_KEY"]]
        options = ["--s3-provider", "Other", "--s3-endpoint", ENDPOINT, "--s3-directory-markers", "--s3-no-check-bucket", *keys]
    else:
        keys = ["--azureblob-account", "account", "--azureblob-key", os.environ["STORE_ACCOUNT_KEY"]]
        options = ["--azureblob-endpoint", ENDPOINT, "--azureblob-directory-markers", *keys]
    return subprocess.check_output(["rclone", "-q", "--config", "/dev/null", *options, *map(str, arguments)])


def sas_token():
    fields = {"sp": "racwdl", "se": "2099-01-01T00:00:00Z", "sv": "2020-12-06", "sr": "c"}
    text = "\n".join([fields["sp"], "", fields["se"], "/blob/account/data", "", "", "", fields["sv"], "c", *[""] * 7])
    signature = hmac.digest(base64.b64decode(os.environ["STORE_ACCOUNT_KEY"]), text.encode(), hashlib.sha256)
    return urllib.parse.urlencode({**fields, "sig": base64.b64encode(signature)})


def until(holds, seconds=60):
    end = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.02)


def seconds(number):
    return {"secs": number, "nanos": 0}


class Case(unittest.TestCase):
    def setUp(self):
        self.work = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.work)
        self.prefix = uuid.uuid4().hex
        self.remote = f":{'s3' if IS_S3 else 'azureblob'}:data/{self.prefix}"
        self.daemons = []
        self.relay = Relay(urllib.parse.urlsplit(ENDPOINT).netloc)
        self.addCleanup(self.relay.close)

    def url(self, endpoint=None, options=""):
        endpoint = endpoint or f"http://127.0.0.1:{self.relay.port}{urllib.parse.urlsplit(ENDPOINT).path}"
        return f"{'s3://' if IS_S3 else 'azure://account/'}data/{self.prefix}?endpoint={endpoint}{options}"

    def mount(self, environment=None, endpoint=None, **settings):
        target = Path(tempfile.mkdtemp(dir=self.work))
        record = target.with_suffix(".record")
        settings = {
            "target": str(target),
            "directory": str(record),
            "owner": [0, 0],
            "allow_other": True,
            "file_mode": 0o700,
            "read_only": False,
            "is_for_requests": False,
            "cache": str(target.with_suffix(".cache")),
            "cache_scope": "",
            "cache_bytes": 1 << 30,
            "refresh": seconds(0),
            "own_directories": [],
            **settings,
        }
        os.mkdir(settings["directory"])
        arguments = {"settings": settings, "url": self.url(endpoint), "uploads": str(self.work / "uploads")}
        daemon = subprocess.Popen([AGENT, "bucket", json.dumps(arguments)], env=environment)
        self.daemons.append(daemon)
        self.addCleanup(daemon.wait)
        self.addCleanup(daemon.kill)
        until(lambda: os.path.ismount(target))
        self.addCleanup(subprocess.run, ["umount", "-l", target])
        return target

    def conflicts(self, mount):
        path = mount.with_suffix(".record") / "conflicts"
        return path.read_text() if path.exists() else ""

    def stored(self, name):
        return rclone("cat", f"{self.remote}/{name}")

    def put_marker(self, directory):
        """Creates a directory on Azure as blobfuse does."""
        headers = {"x-ms-blob-type": "BlockBlob", "x-ms-meta-hdi_isfolder": "true"}
        url = f"{ENDPOINT}/data/{self.prefix}/{directory}?{sas_token()}"
        urllib.request.urlopen(urllib.request.Request(url, b"", headers, method="PUT")).close()

    def probe(self, url, **variables):
        ran = subprocess.run([AGENT, "bucket", "probe", url], env={**os.environ, **variables}, capture_output=True, text=True)
        return ran.returncode, ran.stderr


class Objects(Case):
    NAMES = ["a b", " lead", "trail ", "é+%20&?#=<x>", "a／b", "a＼b", "dot.", "dot．", "日本", *([] if IS_S3 else ["a\\b"])]

    def test_names_links_times_and_directories_are_those_of_rclone(self):
        local = self.work / "local"
        (local / "empty").mkdir(parents=True)
        (local / "sub. ").mkdir()
        for name in [*self.NAMES, "sub. /x"]:
            (local / name).write_text(name)
        (local / "link").symlink_to("a b")
        os.utime(local / "a b", ns=(0, 1_500_000_000_123_000_000))
        rclone("copy", "--links", "--create-empty-src-dirs", local, f"{self.remote}/theirs")
        mount = self.mount(is_for_requests=True)
        subprocess.check_call(["diff", "-r", "--no-dereference", local, mount / "theirs"])
        self.assertEqual((mount / "theirs/a b").stat().st_mtime_ns, 1_500_000_000_123_000_000)
        self.assertEqual((self.mount() / "theirs/a b").stat().st_mtime < 1_600_000_000, not IS_S3)

        subprocess.check_call(["cp", "-a", local, mount / "new"])
        (mount / "new").rename(mount / "ours")
        rclone("copy", "--links", "--create-empty-src-dirs", f"{self.remote}/ours", self.work / "back")
        subprocess.check_call(["diff", "-r", "--no-dereference", local, self.work / "back"])
        self.assertEqual(int((self.work / "back/a b").stat().st_mtime), 1_500_000_000)
        rclone("copyto", local / "a b", f"{self.remote}/theirs/a‛b")
        self.assertEqual((mount / "theirs/a‛b").read_text(), "a b")
        shutil.rmtree(mount / "theirs")
        self.assertEqual(os.listdir(self.mount()), ["ours"])

    @unittest.skipIf(IS_S3, "only Azure has such tokens")
    def test_a_shared_access_signature_is_enough_to_rename(self):
        # Azurite fetches the source of a copy, and cannot reach the relay.
        mount = self.mount({"STORE_SAS_TOKEN": sas_token()}, ENDPOINT)
        (mount / "a").write_text("data")
        (mount / "a").rename(mount / "b")
        self.assertEqual(self.stored("b"), b"data")


class Versions(Case):
    def test_the_store_refuses_a_small_and_a_large_upload_after_the_comparison(self):
        first, second = self.mount(), self.mount()
        for name, base in [("small", b"head"), ("large", os.urandom(20 * MIB)), ("new-small", None), ("new-large", None)]:
            if base:
                (first / name).write_bytes(base)
            ours = os.urandom(20 * MIB) if name == "new-large" else b"ours"
            # Just before the request that completes the upload.
            self.relay.before(rf"(?i)^(PUT|POST) \S*/{name}\b.*if-(none-)?match", lambda: (first / name).write_bytes(b"theirs"))  # noqa: B023
            with open(second / name, "ab") as file:
                file.write(ours)
            (copy,) = first.glob(f"{name}.conflict-*")
            self.assertEqual((self.stored(name), copy.read_bytes()), (b"theirs", (base or b"") + ours))
            self.assertIn(copy.name, self.conflicts(second))

    def test_nodes_that_take_turns_see_each_others_changes_to_an_old_file(self):
        (self.mount() / "turns").write_text("old\n")
        time.sleep(1.1)
        mounts = [self.mount(), self.mount()]
        for turn in range(6):
            with open(mounts[turn % 2] / "turns", "a") as file:
                file.write(f"{turn}\n")
        self.assertEqual((mounts[0] / "turns").read_text().split(), ["old", *"012345"])

    def test_a_large_file_stays_readable_and_appendable_through_a_rename(self):
        mount, data = self.mount(cache_bytes=MIB), os.urandom(20 * MIB)
        (mount / "a").write_bytes(data)
        with open(mount / "a", "rb") as reader:
            (mount / "a").rename(mount / "b")
            os.posix_fadvise(reader.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            self.assertTrue(reader.read() == data)
        with open(mount / "b", "ab") as writer:
            (mount / "b").rename(mount / "c")
            writer.write(b"more")
            writer.flush()
            os.fsync(writer.fileno())
        self.assertEqual((os.listdir(mount), len(self.stored("c"))), (["c"], len(data) + 4))

    def test_a_lost_response_and_a_timeout_are_repeated(self):
        mount = self.mount()
        for name, data in [("small", b"1"), ("large", os.urandom(20 * MIB))]:
            self.relay.lose_response(r"(?i)^(PUT|POST) .*if-none-match")
            self.relay.reject(r"^PUT ", 400, "RequestTimeout", times=3)
            with open(mount / name, "ab") as file:
                file.write(data)
            self.assertEqual((self.stored(name), self.relay.rules), (data, []))
        self.assertEqual(self.conflicts(mount), "")

    def test_a_store_without_conditions_gets_uploads_without_them(self):
        mount = self.mount()
        self.relay.reject(r"(?i)^(PUT|DELETE) .*if-(none-)?match", 501, "NotImplemented", times=100)
        with open(mount / "log", "a") as file:
            file.write("line")
        (mount / "log").rename(mount / "old")
        self.assertEqual((os.listdir(mount), self.stored("old")), (["old"], b"line"))

    def test_each_open_sees_the_last_close_of_the_other_mount_although_requests_fail(self):
        chance, names = random.Random(1), ["a", "b", "d/a"]
        (self.mount() / "d").mkdir()
        model = dict.fromkeys(names, "old")
        for name in names:
            (self.mount() / name).write_text("old")
        time.sleep(1.1)
        mounts = [self.mount(cache=str(self.work / "cache")) for _ in range(2)]
        for step in range(150):
            request = chance.choice(["^HEAD ", "^GET .*prefix=", "(?i)^GET .*range:", "^PUT ", "(?i)^PUT .*copy-source", "^DELETE "])
            if fault := chance.choice([None, (503, "SlowDown"), (500, "InternalError"), (403, "RequestTimeTooSkewed")]):
                self.relay.reject(request, *fault, times=1)
            else:
                self.relay.lose_response(request)
            (writer, reader), name, action = chance.sample(mounts, 2), chance.choice(names), chance.randrange(4)
            # All versions have one size, unless something is appended.
            text = f"{step:03}"
            if action == 0:
                (writer / name).write_text(text)
            elif action == 1:
                (writer / "tmp").write_text(text)
                (writer / "tmp").replace(writer / name)
            elif action == 2:
                with open(writer / name, "a") as file:
                    file.write(text)
                text = model[name] + text
            else:
                (writer / name).unlink(missing_ok=True)
                text = ""
            model[name] = text
            self.assertEqual((reader / name).read_text() if (reader / name).exists() else "", text, step)
        self.assertEqual("".join(map(self.conflicts, mounts)), "")

    def test_random_calls_on_two_mounts_mix_no_versions_and_lose_nothing_unnoticed(self):
        mounts = [self.mount(cache_bytes=2 * MIB), self.mount()]
        for number in range(2):
            (mounts[0] / f"pt{number}").write_text("first;$")

        def use(seed):
            chance, mount, records = random.Random(seed), mounts[seed % 2], []
            for step in range(60):
                record, log, checkpoint = (f"{seed}-{step};", mount / f"log{chance.randrange(2)}", mount / f"pt{chance.randrange(2)}")
                action = chance.randrange(5)
                if action < 2:
                    with open(log, "a") as file:
                        file.write(record)
                        if action:
                            file.flush()
                            os.fsync(file.fileno())
                    records.append(record)
                elif action == 2:
                    (mount / f"new{seed}").write_text(record * chance.randrange(1, 90_000) + "$")
                    (mount / f"new{seed}").rename(checkpoint)
                else:
                    try:
                        parts = checkpoint.read_text().split(";")
                        self.assertEqual((len(set(parts)), parts[-1]), (2, "$"))
                    except OSError as error:
                        self.assertEqual(error.strerror, "Stale file handle")
            return records

        with ThreadPoolExecutor(4) as pool:
            written = sorted(record for records in pool.map(use, range(4)) for record in records)
        until(lambda: not any(os.listdir(mount.with_suffix(".record") / "unsent") for mount in mounts))
        named = "".join(map(self.conflicts, mounts))
        logs = [path for path in self.mount().glob("log*") if "." not in path.name or path.name in named]
        self.assertEqual(sorted({f"{part};" for path in logs for part in path.read_text().split(";") if part}), written)


class OneMount(Case):
    def test_random_calls_have_the_results_of_a_local_directory(self):
        def run(top, seed):
            chance, files, results = random.Random(seed), [], []
            for _ in range(400):
                name, other = (top / chance.choice(["a", "b", "c", "d/a", "d/b"]) for _ in range(2))
                offset, data = (chance.randrange(700_000), chance.randbytes(chance.randrange(1, 300_000)))
                flags = chance.choice([0, 0, os.O_CREAT, os.O_CREAT | os.O_APPEND, os.O_CREAT | os.O_TRUNC])
                file, action = chance.choice(files or [999_999]), chance.randrange(12)
                try:
                    if action < 2:
                        files.append(os.open(name, os.O_RDWR | flags))
                    elif action < 4:
                        os.close(file)
                        files.remove(file)
                    elif action == 4:
                        os.pwrite(file, data, offset)
                    elif action == 5:
                        os.ftruncate(file, offset * chance.randrange(2))
                    elif action == 6:
                        results.append(hash(os.pread(file, len(data), offset)))
                    elif action == 7:
                        name.rename(other)
                    elif action == 8:
                        name.unlink() if offset % 2 else os.fsync(file)
                    elif action == 9:
                        results.append(hash(name.read_bytes()))
                    elif action == 10:
                        os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
                    else:
                        with open(name, "ab") as log:
                            log.write(data)
                except OSError as error:
                    results.append(error.strerror)
            for file in files:
                os.close(file)
            return results

        mount = self.mount(cache_bytes=MIB)
        for seed in range(int(os.environ.get("SEEDS", "3"))):
            tops = [self.work / str(seed), mount / str(seed)]
            for top in tops:
                (top / "d").mkdir(parents=True)
            self.assertEqual(run(tops[0], seed), run(tops[1], seed), seed)
            (mount / "done").touch()
            (mount / "done").unlink()
            subprocess.check_call(["diff", "-r", tops[0], self.mount() / str(seed)])
        self.assertEqual(self.conflicts(mount), "")


class Closing(Case):
    def test_children_send_nothing_but_the_last_close_does(self):
        mount = self.mount()
        with open(mount / "open.bin", "wb", buffering=0) as file:
            for _ in range(5):
                file.write(b"\0data")
                subprocess.run(["true"])
                subprocess.run(["echo", "child"], stdout=file)
                if not (child := os.fork()):
                    os._exit(0)
                os.waitpid(child, 0)
            self.assertEqual(self.relay.counts["PUT"], 0)
        self.assertEqual((self.relay.counts["PUT"], self.stored("open.bin")), (1, b"\0datachild\n" * 5))

    def test_every_way_to_close_stores_the_file(self):
        mount = self.mount()
        (self.work / "f").write_text("copy")
        handed_over = (
            "from subprocess import *; f = open('f', 'w'); p = Popen('sleep .3; echo late', shell=1, stdout=f); f.close(); p.wait()"
        )
        replaced = "import os; f = open('f', 'w'); f.write('exec'); f.flush(); os.execvp('true', ['true'])"
        for command, expected in [
            (["sh", "-c", "/bin/echo one >f"], "one\n"),
            (["bash", "-c", "/bin/echo two >f; true"], "two\n"),
            (["sh", "-c", ": >f"], ""),
            (["cp", self.work / "f", "f"], "copy"),
            ([sys.executable, "-c", "open('f', 'w').close()"], ""),
            ([sys.executable, "-c", handed_over], "late\n"),
            ([sys.executable, "-c", replaced], "exec"),
        ]:
            self.relay.heads.clear()
            subprocess.check_call(command, cwd=mount)
            self.assertEqual(os.listdir(mount.with_suffix(".record") / "unsent"), [], command)
            self.assertEqual(self.stored("f").decode(), expected)
            # The strict relay refuses the first ETag in quotes.
            uploads = [head for head in self.relay.heads if head.startswith("PUT") and not (IS_S3 and 'if-match: "' in head)]
            self.assertEqual(len(uploads), 2 if handed_over in command else 1, command)

    def test_a_killed_program_does_not_replace_a_checkpoint_with_a_part(self):
        mount = self.mount()
        (mount / "last.pt").write_bytes(b"\0complete")
        save = "import os; f = open('last.pt', 'wb', 0); f.write(b'\\0ha'); os.kill(os.getpid(), 9)"
        self.assertEqual(subprocess.call([sys.executable, "-c", save], cwd=mount), -signal.SIGKILL)
        self.assertEqual((self.stored("last.pt"), self.stored("last.pt.trainyard-partial")), (b"\0complete", b"\0ha"))

    def test_open_logs_and_event_files_arrive_by_themselves(self):
        mount = self.mount()
        with open(mount / "loss.csv", "w", buffering=1) as log:
            for step in range(200):
                log.write(f"{step}\n")
                with open(mount / "events.out.tfevents.1", "ab") as events:
                    events.write(b"\0")
            until(lambda: not os.listdir(mount.with_suffix(".record") / "unsent"))
            self.assertEqual((self.stored("loss.csv").count(b"\n"), len(self.stored("events.out.tfevents.1"))), (200, 200))
            self.assertLess(self.relay.counts["PUT"], 8)

    def test_mapped_files_stay_within_the_cache(self):
        data = os.urandom(24 * MIB)
        (self.work / "shard").write_bytes(data)
        rclone("copy", self.work / "shard", self.remote)
        mount = self.mount(cache_bytes=4 * MIB)
        with open(mount / "shard", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ) as mapped:
            # Unlike a copy, this lets the relay's threads run.
            self.assertEqual(hashlib.sha256(mapped).digest(), hashlib.sha256(data).digest())
            self.assertLessEqual(sum(path.stat().st_blocks * 512 for path in mount.with_suffix(".cache").glob("blocks/*/*")), 5 * MIB)
        self.assertLessEqual(self.relay.counts["GET"], 24 * 4 + 8)


@unittest.skipUnless(IS_S3, "the same code connects to both")
class Connections(Case):
    def test_a_store_may_have_a_self_signed_certificate_if_the_agent_trusts_it(self):
        certificate, key = self.work / "store.pem", self.work / "key.pem"
        request = ["openssl", "req", "-x509", "-nodes", "-newkey", "rsa:2048", "-subj", "/CN=store"]
        request += ["-addext", "subjectAltName=DNS:localhost"]
        subprocess.run([*request, "-out", certificate, "-keyout", key], check=True, capture_output=True)
        secure = Relay(urllib.parse.urlsplit(ENDPOINT).netloc, (certificate, key))
        self.addCleanup(secure.close)
        self.assertEqual(self.probe(self.url(f"https://localhost:{secure.port}"), SSL_CERT_FILE=str(certificate)), (0, ""))
        for host, variables in [("localhost", {}), ("127.0.0.1", {"SSL_CERT_FILE": str(certificate)})]:
            status, message = self.probe(self.url(f"https://{host}:{secure.port}"), **variables)
            self.assertEqual(status, 1, message)
            self.assertIn("certificate", message)

    def test_a_proxy_is_used_except_for_the_node_itself(self):
        # The host's name starts like the bucket's.
        self.assertEqual(self.probe(self.url("http://data.store.test"), http_proxy=f"http://127.0.0.1:{self.relay.port}"), (0, ""))
        self.assertRegex(self.relay.heads[-1], r"^GET http://data\.store\.test/data")
        self.assertEqual(self.probe(self.url(), HTTP_PROXY="http://proxy.test"), (0, ""))

    def test_the_region_and_the_host_name_follow_the_store(self):
        self.relay.reject("/us-east-1/", 301, "PermanentRedirect", times=9, headers="x-amz-bucket-region: eu-west-3\r\n")
        self.assertEqual(self.probe(self.url()), (0, ""))
        self.assertIn("/eu-west-3/", self.relay.heads[-1])
        self.relay.rules.clear()
        self.relay.reject(r"^GET http://store\.test/", 403, "SecondLevelDomainForbidden", times=9)
        self.probe(self.url("http://store.test", "&provider=Alibaba"), http_proxy=f"http://127.0.0.1:{self.relay.port}")
        self.assertRegex(self.relay.heads[-1], r"^GET http://data\.store\.test/")


def main():
    unittest.main(argv=[sys.argv[0], *sys.argv[3:]])


if __name__ == "__main__":
    main()
