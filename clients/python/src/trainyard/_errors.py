"""Errors as exceptions. A refusal has the schedulers' own sentence, and typed facts for programs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Union

import grpc

if TYPE_CHECKING:
    # For annotations alone: `_jobs` raises these errors.
    from ._jobs import Known


class TrainyardError(Exception):
    """Whatever went wrong between this program and the schedulers."""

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
        """Tells refusals of one code apart, such as `QUOTA_EXCEEDED`."""
        self.facts: Mapping[str, str] = facts or {}
        """Numbers and names behind the message."""
        self.fields: Mapping[str, str] = fields or {}
        """What is wrong with each field of the request."""


class NotFoundError(TrainyardError):
    """There is no such resource."""


class AlreadyExistsError(TrainyardError):
    """The name is taken."""


class InvalidArgumentError(TrainyardError):
    """Something in the request is wrong: see `fields`."""


class FailedPreconditionError(TrainyardError):
    """Not as things are now."""


class PermissionDeniedError(TrainyardError):
    """This user may not do that."""


class UnauthenticatedError(TrainyardError):
    """The schedulers do not know who this is."""


class QuotaExceededError(TrainyardError):
    """A limit is reached: trying again does not help."""


class UnavailableError(TrainyardError):
    """No scheduler answered in time. Whether a change was made is not known then."""


class JobFailedError(TrainyardError):
    """A job ended otherwise than with 0."""

    def __init__(self, job: Known) -> None:
        super().__init__(f"{job.name} failed: {job.error or f'exit code {job.exit_code}'}", code="JOB_FAILED")
        self.job = job
        """As it ended."""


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


class Refusal:
    """A failed call: what its status and details say."""

    def __init__(self, error: grpc.RpcError) -> None:
        self.code: str = error.code().name
        self.message: str = error.details() or self.code
        self.reason = ""
        self.facts: dict[str, str] = {}
        self.fields: dict[str, str] = {}
        self.delay: float | None = None
        """Seconds after which the schedulers want to be asked again."""
        for key, value in error.trailing_metadata() or ():
            if key == "grpc-status-details-bin":
                self._read(value)

    def _read(self, status: bytes) -> None:
        # google.rpc.Status, whose modules few people have installed.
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
        """Whether the call has no answer yet, so that it may be tried again."""
        return (
            self.code == "UNAVAILABLE"
            or (self.code == "ABORTED" and self.reason == "LEADERSHIP_LOST")
            or (self.code == "RESOURCE_EXHAUSTED" and self.reason == "OVERLOADED")
        )

    def is_without_effect(self) -> bool:
        """Whether a call that has no answer was certainly not carried out."""
        return self.reason in ("OVERLOADED", "NOT_LEADER")

    def error(self) -> TrainyardError:
        """The exception for callers."""
        kind = QuotaExceededError if self.reason == "QUOTA_EXCEEDED" else KINDS.get(self.code, TrainyardError)
        return kind(self.message, code=self.code, reason=self.reason, facts=self.facts, fields=self.fields)


Part = Union[int, bytes]


def parts(message: bytes) -> Iterator[tuple[int, Part]]:
    """The fields of an encoded message. Ends where it cannot be read: details only add to the message that everybody gets."""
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
    """A field as text."""
    return part.decode("utf-8", "replace") if isinstance(part, bytes) else ""


def number_of(part: Any) -> int:
    """A field as a number."""
    return part if isinstance(part, int) else 0
