"""Exceptions. Errors from the schedulers carry the original message and machine-readable details."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Union

import grpc

from ._status import JobStatus

BROKEN_STREAM = re.compile("RST_STREAM|GOAWAY|Stream removed|Socket closed|h2 protocol error|transport error", re.IGNORECASE)
"""How gRPC describes a stream that broke."""


class TrainyardError(Exception):
    """Base class of the errors of requests and jobs."""

    def __init__(
        self,
        message: str,
        *,
        code: str = "",
        reason: str = "",
        facts: Mapping[str, str] | None = None,
        fields: Mapping[str, str] | None = None,
    ) -> None:
        super().__init__(message)
        self.code = code
        """Name of the gRPC status, such as `NOT_FOUND`."""
        self.reason = reason
        """Distinguishes errors that have the same code, such as `QUOTA_EXCEEDED`."""
        self.facts: Mapping[str, str] = facts or {}
        """The values mentioned in the message, by name."""
        self.fields: Mapping[str, str] = fields or {}
        """The problem with each invalid field of the request."""


class NotFoundError(TrainyardError):
    """The resource does not exist."""


class AlreadyExistsError(TrainyardError):
    """A resource with this name already exists."""


class InvalidArgumentError(TrainyardError, ValueError):
    """The request, an argument or a job file is invalid; see `fields`."""


def invalid(field: str, problem: str) -> InvalidArgumentError:
    """Returns the error for an argument or a key that the client itself refuses."""
    return InvalidArgumentError(f"{field}: {problem}", code="INVALID_ARGUMENT", fields={field: problem})


class FailedPreconditionError(TrainyardError):
    """The operation is not possible in the resource's current state."""


class PermissionDeniedError(TrainyardError):
    """The user does not have permission for the operation."""


class UnauthenticatedError(TrainyardError):
    """The client's credentials are missing or invalid."""


class QuotaExceededError(TrainyardError):
    """A quota has been reached. Retrying does not help."""


class UnavailableError(TrainyardError):
    """No scheduler responded in time. A requested change may or may not have been made."""


class JobFailedError(TrainyardError):
    """A job finished without succeeding."""

    def __init__(self, job: JobStatus) -> None:
        super().__init__(f"{job.name} failed: {job.error or f'exit code {job.exit_code}'}", code="JOB_FAILED")
        self.job = job
        """The job in its final state."""

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.job,), self.__dict__


KINDS: Mapping[str, type[TrainyardError]] = {
    "NOT_FOUND": NotFoundError,
    "ALREADY_EXISTS": AlreadyExistsError,
    "INVALID_ARGUMENT": InvalidArgumentError,
    "FAILED_PRECONDITION": FailedPreconditionError,
    "PERMISSION_DENIED": PermissionDeniedError,
    "UNAUTHENTICATED": UnauthenticatedError,
    "UNAVAILABLE": UnavailableError,
    "DEADLINE_EXCEEDED": UnavailableError,
}


def error_of(code: str, message: str) -> TrainyardError:
    """Returns the exception for the name of a gRPC status."""
    return KINDS.get(code, TrainyardError)(message, code=code)


class Refusal:
    """The decoded status and details of a failed request."""

    def __init__(self, error: grpc.RpcError) -> None:
        self.code: str = error.code().name
        self.message: str = error.details() or self.code
        self.reason = ""
        self.facts: dict[str, str] = {}
        self.fields: dict[str, str] = {}
        self.delay: float | None = None
        """The retry delay that the schedulers requested, in seconds."""
        self.has_details = False
        """Whether the status has details. Only the schedulers' own refusals do."""
        metadata: Iterable[Any] = error.trailing_metadata() or ()
        for key, value in metadata:
            if key == "grpc-status-details-bin":
                self.has_details = bool(value)
                self._read(value)

    def _read(self, status: bytes) -> None:
        # Decodes google.rpc.Status by hand, to avoid a dependency on its generated modules.
        for number, detail in parts(status):
            if number != 3 or not isinstance(detail, bytes):
                continue
            content = dict(parts(detail))
            kind = text(content.get(1)).rpartition("/")[2]
            value = content.get(2, b"")
            if isinstance(value, bytes):
                self._detail(kind, value)

    def _detail(self, kind: str, value: bytes) -> None:
        if kind == "google.rpc.ErrorInfo":
            for number, part in parts(value):
                if number == 1:
                    self.reason = text(part)
                elif number == 3 and isinstance(part, bytes):
                    fact = dict(parts(part))
                    self.facts[text(fact.get(1))] = text(fact.get(2))
        elif kind == "google.rpc.BadRequest":
            for _, part in parts(value):
                if isinstance(part, bytes):
                    violation = dict(parts(part))
                    self.fields[text(violation.get(1))] = text(violation.get(2))
        elif kind == "google.rpc.RetryInfo":
            for _, part in parts(value):
                if isinstance(part, bytes):
                    time = dict(parts(part))
                    self.delay = number_of(time.get(1)) + number_of(time.get(2)) / 1e9

    def is_unanswered(self) -> bool:
        """Whether the error is transient, so that a retry may succeed."""
        return (
            self.code == "UNAVAILABLE"
            or self._is_broken()
            or (self.code == "ABORTED" and self.reason == "LEADERSHIP_LOST")
            or (self.code == "RESOURCE_EXHAUSTED" and self.reason == "OVERLOADED")
        )

    def _is_broken(self) -> bool:
        return self.code in ("INTERNAL", "UNKNOWN", "CANCELLED") and not self.reason and bool(BROKEN_STREAM.search(self.message))

    def is_without_effect(self) -> bool:
        """Whether a request that failed with a transient error was certainly not carried out."""
        return self.reason in ("OVERLOADED", "NOT_LEADER")

    def error(self) -> TrainyardError:
        """Returns the exception to raise."""
        kind = QuotaExceededError if self.reason == "QUOTA_EXCEEDED" else KINDS.get(self.code, TrainyardError)
        if self._is_broken():
            kind = UnavailableError
        return kind(self.message, code=self.code, reason=self.reason, facts=self.facts, fields=self.fields)


Part = Union[int, bytes]


def parts(message: bytes) -> Iterator[tuple[int, Part]]:
    """Yields the fields of an encoded message. Stops at malformed data, because the details only supplement the error message."""
    at = 0

    def varint() -> int:
        nonlocal at
        value = shift = 0
        while True:
            byte = message[at]
            at += 1
            value |= (byte & 0x7F) << shift
            shift += 7
            if byte < 0x80:
                return value

    try:
        while at < len(message):
            key = varint()
            wire = key & 7
            if wire == 0:
                yield key >> 3, varint()
            elif wire == 2:
                length = varint()
                yield key >> 3, message[at : at + length]
                at += length
            else:
                at += {1: 8, 5: 4}[wire]
    except (IndexError, KeyError):
        return


def text(part: Any) -> str:
    """Returns a field's value as a string."""
    return part.decode("utf-8", "replace") if isinstance(part, bytes) else ""


def number_of(part: Any) -> int:
    """Returns a field's value as an integer."""
    return part if isinstance(part, int) else 0
