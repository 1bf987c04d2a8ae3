"""Performs an operation for each job of a sweep, many at a time, and keeps their order.

Only the effects run concurrently. The code of the operations runs in the caller's thread, so it needs no locks, and its warnings and
its cleanup after an interrupt work as they do for one job.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import islice
from typing import Any

from ._steps import Effect, Emit, Race, Steps, T

AT_ONCE = 24
"""A node serves 32 file requests at a time, and an operation has one stream at a time."""
MAX_HELD = 256 << 10
"""An operation that has emitted this many characters before its turn pauses. Its streams are closed, and resume later."""


class Operation:
    """An operation that has started."""

    def __init__(self, steps: Steps[Any]) -> None:
        self.steps = steps
        self.effect: Effect | None = None
        """What the operation waits for, or None once it has finished."""
        self.held: list[Emit] = []
        self.held_size = 0
        self.result: Any = None
        self.error: Exception | None = None
        self.advance(None, None)

    def advance(self, result: Any, error: Exception | None) -> None:
        """Passes the outcome of its effect to the operation, and runs it until its next effect."""
        try:
            self.effect = self.steps.throw(error) if error else self.steps.send(result)
            while isinstance(self.effect, Emit):
                self.held.append(self.effect)
                self.held_size += len(self.effect.value)
                self.effect = next(self.steps)
        except StopIteration as done:
            self.effect, self.result = None, done.value
        except Exception as failure:
            self.effect, self.error = None, failure


def in_order(operations: Iterable[Steps[T]]) -> Steps[list[T]]:
    """Emits the text and returns the results as if the operations ran one after another. An error is raised in its turn too."""
    waiting = iter(operations)
    results: list[T] = []
    started: deque[Operation] = deque()
    busy: list[Operation] = []
    """The started operations that are unfinished or hold text. A slow job does not stop later ones that only return a result."""
    try:
        while True:
            busy = [it for it in busy if it.effect is not None or it.held or it.error]
            new = [Operation(steps) for steps in islice(waiting, AT_ONCE - len(busy))]
            busy += new
            started += new
            if not started:
                return results
            first = started[0]
            while first.held:
                yield first.held.pop(0)
            first.held_size = 0
            if first.error:
                raise first.error
            if first.effect is None:
                results.append(started.popleft().result)
                continue
            operation, result, error = yield Race({it: it.effect for it in busy if it.effect is not None and it.held_size < MAX_HELD})
            operation.advance(result, error)
    finally:
        for operation in started:
            operation.steps.close()
