"""Gets a credential from the agent of this host, for a user of a login node or for a job. The agent identifies the process."""

from __future__ import annotations

import json
import os
import random
import socket
import sys
import threading
import time
from pathlib import Path
from typing import Any

TIMEOUT_S = 30.0
RESTART_WAIT_S = 5.0
"""For how long a missing agent is assumed to be restarting."""
MAX_ADDRESS_BYTES = 100


def ask(path: Path) -> dict[str, Any]:
    """Returns the agent's answer. Raises PermissionError if it refuses, and ConnectionError if it does not respond."""
    started = time.monotonic()
    while True:
        try:
            answer = ask_once(path)
        except (OSError, ValueError) as error:
            if time.monotonic() - started > RESTART_WAIT_S:
                raise ConnectionError(
                    f"the agent of this host does not respond at {path}: {error}; ask an administrator to start trainyard-agent"
                ) from None
        else:
            if not answer.get("error"):
                return answer
            if not answer.get("retry") or time.monotonic() - started > TIMEOUT_S:
                raise PermissionError(answer["error"])
        time.sleep(random.uniform(0.1, 0.3))


def ask_once(path: Path) -> dict[str, Any]:
    """Connects, and reads one JSON object."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        if sys.platform == "linux" and len(os.fsencode(path)) > MAX_ADDRESS_BYTES:
            descriptor = os.open(path, os.O_PATH)
            try:
                connection.connect(f"/proc/self/fd/{descriptor}")
            finally:
                os.close(descriptor)
        else:
            connection.connect(str(path))
        with connection.makefile("rb") as reader:
            return dict(json.loads(reader.read(1 << 20)))


class Credential:
    """A credential that is renewed when it is due. Thread-safe."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._token = ""
        self._renew_at = 0.0
        self._lock = threading.Lock()

    def token(self) -> str:
        """Returns the value to send. If a renewal fails, the schedulers decide whether the old value is still valid."""
        with self._lock:
            if not self._token or time.monotonic() >= self._renew_at:
                try:
                    answer = ask(self._path)
                except ConnectionError:
                    if not self._token:
                        raise
                    answer = {"token": self._token, "refresh_seconds": RESTART_WAIT_S}
                self._token = str(answer["token"])
                self._renew_at = time.monotonic() + float(answer["refresh_seconds"])
            return self._token
