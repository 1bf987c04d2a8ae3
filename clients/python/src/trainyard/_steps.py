"""Operations without I/O, which the blocking and the asyncio client share.

An operation is a generator. It yields a request or one of the effects below, and is sent the result or thrown the error.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Callable, Optional, TypeVar, Union

from google.protobuf.message import Message

if TYPE_CHECKING:
    from ._schedulers import Schedulers


@dataclass(frozen=True)
class Once:
    """Sends a request that is retried only if it certainly had no effect."""

    request: Message


@dataclass(frozen=True, eq=False)
class Next:
    """Returns the next message of a stream, or None at its end. Yield the same object again to continue the stream."""

    request: Message
    resumes: bool = True
    """Whether the request is sent again if the stream breaks after its first message. Otherwise the error is thrown."""


@dataclass(frozen=True)
class Pause:
    """Sleeps."""

    seconds: float


@dataclass(frozen=True)
class Emit:
    """Yields a value to the caller of a method that returns an iterator."""

    value: Any


@dataclass(frozen=True)
class Blocking:
    """Calls a function that may block. The asyncio client calls it in a thread."""

    function: Callable[[Schedulers], Any]


@dataclass(frozen=True)
class Race:
    """Performs effects concurrently, and returns the `Outcome` of the first to finish. Only `in_order` uses it.

    The other effects continue, and the next race must have them again. The streams of a key that it lacks are closed.
    """

    effects: Mapping[Any, Effect]


T = TypeVar("T")
Outcome = tuple[Any, Any, Optional[Exception]]
"""The key of an effect, its result and its error."""
Effect = Union[Message, Once, Next, Pause, Emit, Blocking, Race]
Steps = Generator[Effect, Any, T]
