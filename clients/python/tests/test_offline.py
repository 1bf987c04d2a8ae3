"""Tests of the client that need no scheduler."""

import json
import math
import os
import pickle
import re
import tempfile
import time
import unittest
from pathlib import Path
from unittest import mock

import grpc

from trainyard import Client, Config, InvalidArgumentError, Job, JobArray, JobFailedError, QuotaExceededError, _direction, _registry, best
from trainyard._command import name_of
from trainyard._errors import Refusal
from trainyard._hardware import require, set_clusters
from trainyard._job_file import job_of
from trainyard._metrics import metrics_of
from trainyard._protocol import METHODS
from trainyard._schedulers import ESTABLISHED_S, Backoff, Schedulers
from trainyard._scope import only
from trainyard._submit import Created
from trainyard._units import filter_in_utc
from trainyard.v1 import job_pb2, services_pb2


def field(number: int, value: bytes) -> bytes:
    """A field of an encoded message, shorter than 128 bytes."""
    return bytes([number << 3 | 2, len(value)]) + value


class Refused(grpc.RpcError):
    """A rejected request with error details."""

    def __init__(self, code: grpc.StatusCode, *details: tuple[str, bytes], message: str = "a sentence") -> None:
        self._message = message
        packed = [field(1, f"type.googleapis.com/google.rpc.{kind}".encode()) + field(2, value) for kind, value in details]
        self._code, self._status = code, b"\x08\x05" + b"".join(field(3, detail) for detail in packed)

    def code(self) -> grpc.StatusCode:
        return self._code

    def details(self) -> str:
        return self._message

    def trailing_metadata(self) -> list[tuple[str, bytes]]:
        return [("grpc-status-details-bin", self._status)]


OFFLINE = Config(servers=("127.0.0.1:1",), authority=b"")


def printing(name: str, *attempts: dict[str, tuple[float, float, float]]) -> job_pb2.Job:
    """A job whose attempts have printed metrics with these last, lowest and highest values."""
    job = job_pb2.Job(name=name)
    for metrics in attempts:
        status = job.attempts.add().nodes.add().status
        for metric, (last, lowest, highest) in metrics.items():
            status.metrics.add(name=metric, last=last, lowest=lowest, highest=highest, last_is_nan=math.isinf(last))
    return job


class Offline(unittest.TestCase):
    def test_retries_of_a_delete_share_an_id(self) -> None:
        schedulers, send = Schedulers(None, 60), mock.Mock()
        done = (None, mock.Mock(initial_metadata=tuple))
        send.with_call.side_effect = [Refused(grpc.StatusCode.UNAVAILABLE), done, done]
        with mock.patch.multiple(schedulers, _stub=lambda *_: (-1, send), metadata=tuple):
            for _ in range(2):
                schedulers.call(services_pb2.DeleteJobRequest(name="j"))
        first, retry, other = (dict(call.kwargs["metadata"])["trainyard-request-id"] for call in send.with_call.call_args_list)
        self.assertEqual(first, retry)
        self.assertNotEqual(first, other)

    def test_a_loss_that_diverges_on_another_node_counts(self) -> None:
        for other, is_finite in ((math.inf, 0.3, 0.3), False), ((math.inf, math.inf, -math.inf), True):
            gang = printing("a", {"loss": (0.1, 0.1, 0.1)})
            gang.attempts[0].nodes.extend(printing("a", {"loss": other}).attempts[0].nodes)
            self.assertEqual(math.isfinite(metrics_of(gang)["loss"]), is_finite)

    def test_hardware_requirements_and_clusters_are_lists(self) -> None:
        spec = job_pb2.JobSpec()
        require(spec, "a100,h100", 40, ["ib"], "n1,gpu[1,3]")
        set_clusters(spec, ["a", "b"])
        self.assertEqual([cluster.id for cluster in spec.clusters], ["a", "b"])
        self.assertEqual(list(spec.node_selector.gpu_models), ["a100", "h100"])
        self.assertEqual(list(spec.node_selector.exclude_nodes), ["n1", "gpu[1,3]"])

    def test_refusals_have_typed_facts(self) -> None:
        info = field(1, b"QUOTA_EXCEEDED") + field(3, field(1, b"limit") + field(2, b"8"))
        error = Refusal(Refused(grpc.StatusCode.RESOURCE_EXHAUSTED, ("ErrorInfo", info))).error()
        self.assertIsInstance(error, QuotaExceededError)
        self.assertEqual((str(error), error.reason, error.facts), ("a sentence", "QUOTA_EXCEEDED", {"limit": "8"}))

        wrong = field(1, field(1, b"nodeCount") + field(2, b"required"))
        refusal = Refusal(Refused(grpc.StatusCode.INVALID_ARGUMENT, ("BadRequest", wrong)))
        self.assertEqual(refusal.error().fields, {"nodeCount": "required"})
        self.assertFalse(refusal.is_unanswered())

        busy = ("ErrorInfo", field(1, b"OVERLOADED")), ("RetryInfo", field(1, b"\x08\x02\x10\x80\xca\xb5\xee\x01"))
        refusal = Refusal(Refused(grpc.StatusCode.RESOURCE_EXHAUSTED, *busy))
        self.assertEqual(refusal.delay, 2.5)
        self.assertTrue(refusal.is_unanswered() and refusal.is_without_effect())

    def test_damaged_details_cost_only_themselves(self) -> None:
        refused = Refused(grpc.StatusCode.NOT_FOUND)
        refused._status = b"\x1a\x7f\xff\xff"
        self.assertEqual(Refusal(refused).message, "a sentence")

    def test_each_request_has_one_method(self) -> None:
        self.assertGreater(len(METHODS), 50)
        method = METHODS["trainyard.v1.StreamLogsRequest"]
        self.assertEqual((method.path, method.is_stream), ("/trainyard.v1.JobService/StreamLogs", True))

    def test_jobs_are_called_as_their_scripts(self) -> None:
        for line, stem in [
            ("python3 -u /srv/train.py --lr 1", "train"),
            ("FOO=1 bash run.sh", "run"),
            ("nvidia-smi | head", "nvidia-smi"),
            ("$X", "X"),
            ("", "run"),
        ]:
            self.assertRegex(name_of(line), f"^{stem}-[0-9a-f]{{6}}$")

    def test_one_is_taken_and_several_are_a_question(self) -> None:
        self.assertEqual(only("workspace", ["workspaces/a"]), "workspaces/a")
        with self.assertRaisesRegex(ValueError, r"several workspaces \(a, b\)"):
            only("workspace", ["workspaces/a", "workspaces/b"])
        with self.assertRaisesRegex(ValueError, "workspace create"):
            only("workspace", [])

    def test_a_reset_stream_is_retried_and_an_internal_error_is_not(self) -> None:
        reset = Refusal(Refused(grpc.StatusCode.INTERNAL, message="Received RST_STREAM with error code 2"))
        self.assertTrue(reset.is_unanswered() and not reset.is_without_effect())
        self.assertFalse(Refusal(Refused(grpc.StatusCode.INTERNAL)).is_unanswered())
        self.assertFalse(Refusal(Refused(grpc.StatusCode.CANCELLED, message="Channel closed!")).is_unanswered())

    def test_the_next_scheduler_is_tried_unless_the_leader_is_overloaded(self) -> None:
        schedulers = Schedulers(Config(servers=("a:1", "b:1"), authority=b""), 30)
        for code, reason, switches in [("UNAVAILABLE", b"NOT_LEADER", True), ("RESOURCE_EXHAUSTED", b"OVERLOADED", False)]:
            index, _ = schedulers.channel(mock.Mock())
            details = ("ErrorInfo", field(1, reason)), ("RetryInfo", field(1, b"\x08\x02"))
            schedulers.retry_delay(index, Refusal(Refused(grpc.StatusCode[code], *details)), Backoff(30))
            self.assertEqual(schedulers.channel(mock.Mock())[0] != index, switches)

    def test_an_idle_stream_has_the_whole_timeout_after_each_break(self) -> None:
        schedulers, expired = Schedulers(OFFLINE, 30), Backoff(0)
        self.assertIs(schedulers.stream_backoff(expired, time.monotonic()), expired)
        self.assertGreater(schedulers.stream_backoff(expired, time.monotonic() - ESTABLISHED_S).remaining(), 20)

    def test_protobufs_json_mapping_is_a_job_file_too(self) -> None:
        keys = {"node_count": "2", "schedulingPriority": "SCHEDULING_PRIORITY_HIGH", "constraints": {"maxWallClockTime": "1.5s"}}
        limits = {"max_wall_clock_time": {"seconds": 1, "nanos": 500_000_000}}
        self.assertEqual(job_of(keys)[0], job_pb2.JobSpec(node_count=2, scheduling_priority=3, constraints=limits))

    def test_a_mistake_in_a_job_file_names_its_key(self) -> None:
        for keys, key in [
            ({"nodeCount": -1}, "nodeCount"),
            ({"nodeCount": True}, "nodeCount"),
            ({"properties": []}, "properties"),
            ({"nodeCuont": 2}, "nodeCuont"),
            ({"constraints": {"colour": 2}}, "constraints.colour"),
            ({"constraints": {"maxWallClockTime": "P1M"}}, "constraints.maxWallClockTime"),
            ({"constraints": {"retryOn": "wallclock"}}, "constraints.retryOn"),
            ({"constraints": {"retryOn": ["mount", "always"]}}, "constraints.retryOn[1]"),
            ({"secrets": [{"name": "A", "value": ["hunter2"]}]}, "secrets[0].value"),
            ({"parameterSweep": {"parameters": [{"start": "low"}]}}, "parameterSweep.parameters[0].start"),
        ]:
            with self.subTest(key), self.assertRaises(InvalidArgumentError) as caught:
                job_of(keys)
            self.assertEqual(list(caught.exception.fields), [key])
            self.assertNotIn("hunter2", str(caught.exception))
        with self.assertWarnsRegex(UserWarning, "toolType: ignored"):
            self.assertEqual(job_of({"toolType": "custom", "constraints": {"x-owner": "ann"}})[0].node_count, 1)

    def test_a_wrong_argument_is_named_before_any_request(self) -> None:
        client = Client(OFFLINE, timeout=0)
        for command, options, named in [
            (["echo", None], {}, "command[1]"),
            ("true", {"environment": {"A": [1]}}, "environment[A]"),
            ("true", {"time": "soon"}, "time"),
            ("true", {"memory": "much"}, "memory"),
            ("true", {"priority": "urgent"}, "priority"),
            ("true", {"secrets": ["NO_SUCH_VARIABLE"]}, "secrets"),
            ("true", {"samples": 3}, "samples"),
            ("accelerate launch train.py", {"torchrun": True}, "command"),
            ("python train.py | tee log", {"torchrun": True}, "command"),
        ]:
            with self.subTest(named), self.assertRaises(InvalidArgumentError) as caught:
                client.run(command, **options)
            self.assertEqual(list(caught.exception.fields), [named])
        with self.assertRaisesRegex(TypeError, "did you mean 'gpus'"):
            client.run("true", gpu=1)

    def test_metrics_span_attempts_and_a_diverged_job_is_not_the_best(self) -> None:
        resumed = printing("resumed", {"loss": (0.4, 0.3, 0.9), "acc": (0.7, 0.1, 0.7)}, {"loss": (0.5, 0.5, 0.6)})
        diverged = printing("diverged", {"loss": (math.inf, 0.1, 0.9), "acc": (0.9, 0.1, 0.9)})
        plain = printing("plain", {"loss": (0.4, 0.4, 2), "acc": (0.8, 0.1, 0.8)})
        jobs = JobArray(Schedulers(OFFLINE, 0), Created("sweep", "uid", [diverged, resumed, plain]))
        loss = pickle.loads(pickle.dumps(jobs[1].metrics))["loss"]
        self.assertEqual((loss, loss.lowest, loss.highest), (0.5, 0.3, 0.9))
        self.assertTrue(math.isnan(jobs[0].metrics["loss"]))
        self.assertEqual([jobs.best(it).name for it in ("loss", "acc", "loss:max")], ["resumed", "plain", "plain"])

    def test_registry_logins_are_those_of_the_command(self) -> None:
        root = Path(os.environ.get("TRAINYARD_TEST_REPOSITORY") or Path(__file__).resolve().parents[3])
        for case in json.loads((root / "tests/data/registry-logins.json").read_text()):
            with tempfile.TemporaryDirectory() as home, mock.patch.dict(os.environ, {"HOME": home, "PATH": "/usr/bin:/bin"}, clear=True):
                for name, content in case["files"].items():
                    Path(home, name).parent.mkdir(parents=True, exist_ok=True)
                    Path(home, name).write_text(content if isinstance(content, str) else json.dumps(content))
                for image, expected in case["logins"].items():
                    with mock.patch.object(_registry, "warn") as warn, mock.patch.object(_registry, "say_once"):
                        logins = [f"{it.registry} {it.username} {it.password}" for it in _registry.search([image, image])]
                    self.assertEqual(", ".join(["warning"] * warn.called + logins), expected, image)
                    self.assertNotIn("geheim", str(warn.call_args_list))

    def test_directions_are_those_of_the_command(self) -> None:
        root = Path(os.environ.get("TRAINYARD_TEST_REPOSITORY") or Path(__file__).resolve().parents[3])
        for line in (root / "tests/data/metric-directions.txt").read_text().splitlines()[1:]:
            expected, *names = line.split()
            for name in names:
                self.assertEqual({True: "lowest", False: "highest", None: "unknown"}[_direction.is_lower_better(name)], expected, name)
        lists = re.findall(r'const (\w+): &str =\s*"([^"]*)"', (root / "shared/src/job/log_metrics/direction.rs").read_text())
        ours = {name: words for name, words in vars(_direction).items() if name.isupper()}
        self.assertEqual(ours, {name: words.replace("\\", " ").split() for name, words in lists})

    def test_single_jobs_are_ranked_and_doubts_are_warnings(self) -> None:
        def jobs(*messages: job_pb2.Job) -> list[Job]:
            return [Job(Schedulers(OFFLINE, 0), message) for message in messages]

        unfinished = printing("unfinished", {"val_acc": (1, math.inf, -math.inf), "own": (2, 2, 2)})
        plain = printing("plain", {"val_acc": (0.6, 0.5, 0.6), "own": (1, 1, 1), "loss": (3, 3, 3)})
        plain.spec.environment_variables.add(name="PARAM_lr", value="0.1")
        winner = best(jobs(unfinished, plain), "acc")
        self.assertEqual((winner.params, winner.metrics["train/loss"]), ({"lr": "0.1"}, 3))
        self.assertEqual(best(jobs(unfinished, plain), "own:min").name, "plain")
        with self.assertRaisesRegex(InvalidArgumentError, "own:min"):
            best(jobs(unfinished, plain), "own")
        with self.assertWarnsRegex(UserWarning, "not finished a pass"):
            best(jobs(unfinished), "acc")
        with self.assertRaisesRegex(InvalidArgumentError, "available metrics are: val_acc, own"):
            best(jobs(unfinished), "wer")

    def test_errors_can_be_pickled(self) -> None:
        failed = pickle.loads(pickle.dumps(JobFailedError(Job(Schedulers(OFFLINE, 0), job_pb2.Job(name="j")))))
        self.assertEqual((str(failed), failed.job.name), ("j failed: exit code None", "j"))
        quota = pickle.loads(pickle.dumps(QuotaExceededError("full", facts={"limit": "8"})))
        self.assertEqual((type(quota), str(quota), quota.facts), (QuotaExceededError, "full", {"limit": "8"}))

    def test_the_configuration_is_that_of_the_command(self) -> None:
        with tempfile.TemporaryDirectory() as name, mock.patch.dict(os.environ, clear=True):
            folder = Path(name)
            (folder / "ca.pem").write_text("authority")
            file = folder / "config.toml"
            file.write_text('servers = ["s1:7400"]\n')
            with self.assertRaisesRegex(ValueError, "neither a certificate"):
                Config.load(file)
            file.write_text('servers = ["s1:7400"]\ntoken = "ty_a_b"\n')
            (folder / "defaults.toml").write_text('workspace = "w"\ncluster = "c"\n')
            os.environ["TRAINYARD_CLUSTER"] = "other"
            config = Config.load(file)
            self.assertEqual((config.workspace, config.cluster, config.experiment), ("w", "other", None))
            self.assertEqual((config.token, config.certificate), ("ty_a_b", None))
            self.assertNotIn("ty_a_b", repr(config))
            file.write_text("servers = ")
            with self.assertRaisesRegex(ValueError, "config.toml"):
                Config.load(file)


class SavedText(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.file = Path(directory.name, "file")

    def test_a_configuration_from_windows_is_read(self) -> None:
        for name, text in {"file": 'servers = ["a:1"]\r\ntoken_file = "token"', "token": "ty_a\r\n", "ca.pem": "pem\r\n"}.items():
            self.file.with_name(name).write_bytes(text.encode("utf-8-sig"))
        with mock.patch.dict(os.environ, {"TRAINYARD_TOKEN": "\n"}):
            config = Config.load(self.file)
        self.assertEqual((config.servers, config.token, config.authority), (("a:1",), "ty_a", b"pem\n"))

    def test_times_in_filters_are_local(self) -> None:
        self.addCleanup(time.tzset)
        with mock.patch.dict(os.environ, {"TZ": "CET-1CEST,M3.5.0,M10.5.0/3"}):
            time.tzset()
            self.assertEqual(filter_in_utc("creation_time>'2031-05-17 10:00'"), 'creation_time>"2031-05-17T08:00:00+00:00"')
            self.assertRaisesRegex(InvalidArgumentError, "clocks change", filter_in_utc, "creation_time < 2031-10-26T02:30")


if __name__ == "__main__":
    unittest.main()
