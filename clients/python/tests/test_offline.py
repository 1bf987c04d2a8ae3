"""Tests of the client that need no scheduler."""

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import grpc

from trainyard import Config, QuotaExceededError
from trainyard._client import name_of
from trainyard._errors import Refusal
from trainyard._hardware import require, set_clusters
from trainyard._protocol import METHODS
from trainyard._scope import all_clusters, only
from trainyard.v1 import job_pb2


def field(number: int, value: bytes) -> bytes:
    """A field of an encoded message, shorter than 128 bytes."""
    return bytes([number << 3 | 2, len(value)]) + value


class Refused(grpc.RpcError):
    """A rejected request with error details."""

    def __init__(self, code: grpc.StatusCode, *details: tuple[str, bytes]) -> None:
        packed = [field(1, f"type.googleapis.com/google.rpc.{kind}".encode()) + field(2, value) for kind, value in details]
        self._code, self._status = code, b"\x08\x05" + b"".join(field(3, detail) for detail in packed)

    def code(self) -> grpc.StatusCode:
        return self._code

    def details(self) -> str:
        return "a sentence"

    def trailing_metadata(self) -> list[tuple[str, bytes]]:
        return [("grpc-status-details-bin", self._status)]


class Offline(unittest.TestCase):
    def test_a_job_with_hardware_requirements_waits_in_all_clusters(self) -> None:
        spec = job_pb2.JobSpec()
        require(spec, (), 0, (), ())
        self.assertEqual(all_clusters(spec, ["a", "b"]), [])
        require(spec, "a100,h100", 40, ["ib"], "n1,gpu[1,3]")
        set_clusters(spec, all_clusters(spec, ["a", "b"]))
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


if __name__ == "__main__":
    unittest.main()
