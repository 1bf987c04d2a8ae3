"""Performs a `Race`: each of its keys has a lane, which is a thread or a task with its own streams."""

from __future__ import annotations

import asyncio
import queue
import threading
from collections.abc import AsyncGenerator, Awaitable, Generator
from typing import Any, Callable

from ._steps import Effect, Next, Outcome, Race

Streams = dict[Next, Generator[Any, None, None]]
AsyncStreams = dict[Next, AsyncGenerator[Any, None]]


class Lanes:
    """The lanes of the blocking client."""

    def __init__(self, apply: Callable[[Effect, Streams], Any]) -> None:
        self._apply = apply
        self._inboxes: dict[object, queue.SimpleQueue[Effect | None]] = {}
        self._outcomes: queue.SimpleQueue[Outcome] = queue.SimpleQueue()
        self._winner: object = None

    def race(self, race: Race) -> Outcome:
        """See `Race`."""
        for key in self._inboxes.keys() - race.effects.keys():
            self._inboxes.pop(key).put(None)
        for key, effect in race.effects.items():
            if key not in self._inboxes:
                self._inboxes[key] = queue.SimpleQueue()
                # A request that hangs must not keep an interrupted program from exiting.
                threading.Thread(target=self._serve, args=(key, self._inboxes[key]), daemon=True).start()
            elif key is not self._winner:
                continue
            self._inboxes[key].put(effect)
        outcome = self._outcomes.get()
        self._winner = outcome[0]
        return outcome

    def close(self) -> None:
        """Ends each lane after its current effect."""
        for inbox in self._inboxes.values():
            inbox.put(None)

    def _serve(self, key: object, inbox: queue.SimpleQueue[Effect | None]) -> None:
        streams: Streams = {}
        while (effect := inbox.get()) is not None:
            try:
                self._outcomes.put((key, self._apply(effect, streams), None))
            except Exception as error:
                self._outcomes.put((key, None, error))
        for stream in streams.values():
            stream.close()


class AsyncLanes:
    """The lanes of the asyncio client."""

    def __init__(self, apply: Callable[[Effect, AsyncStreams], Awaitable[Any]]) -> None:
        self._apply = apply
        self._streams: dict[object, AsyncStreams] = {}
        self._tasks: dict[object, asyncio.Future[Any]] = {}

    async def race(self, race: Race) -> Outcome:
        """See `Race`."""
        for key in self._streams.keys() - race.effects.keys():
            await self._end(key)
        for key, effect in race.effects.items():
            if key not in self._tasks:
                self._tasks[key] = asyncio.ensure_future(self._apply(effect, self._streams.setdefault(key, {})))
        if not any(task.done() for task in self._tasks.values()):
            await asyncio.wait(self._tasks.values(), return_when=asyncio.FIRST_COMPLETED)
        winner = next(key for key, task in self._tasks.items() if task.done())
        try:
            return winner, self._tasks.pop(winner).result(), None
        except Exception as error:
            return winner, None, error

    async def close(self) -> None:
        """Ends all lanes."""
        for task in self._tasks.values():
            task.cancel()
        await asyncio.gather(*self._tasks.values(), return_exceptions=True)
        for key in list(self._streams):
            await self._end(key)

    async def _end(self, key: object) -> None:
        for stream in self._streams.pop(key).values():
            await stream.aclose()
