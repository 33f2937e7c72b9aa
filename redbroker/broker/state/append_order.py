"""Keeps the Produce requests of one connection in order if some of them must wait before they append.

Produce requests run at the same time. Requests that need not wait append in the order of arrival. If a request must
wait, for example to look up an unknown topic in Redis, it reserves its turn first. All later requests must then
reserve a turn, too, until no turn is reserved:

    request 1 reserves, asks Redis      request 2 reserves, waits for 1      request 3 appends at once
    request 1 appends, releases ──────► request 2 appends, releases
"""

from __future__ import annotations

import asyncio
from collections import deque

Turn = asyncio.Future[None]
"""Is done when all earlier requests have appended."""


class AppendOrder:
    """The reserved turns of one connection, in order."""

    __slots__ = ("_turns",)

    def __init__(self) -> None:
        self._turns: deque[Turn] = deque()

    @property
    def reserved(self) -> bool:
        """True if an earlier request has not appended yet, so that the next one must reserve a turn."""
        return bool(self._turns)

    def reserve(self) -> Turn:
        """Return a turn after all others. Await it before the append, and always release it afterwards."""
        turn: Turn = asyncio.get_running_loop().create_future()
        if not self._turns:
            turn.set_result(None)
        self._turns.append(turn)
        return turn

    def release(self, turn: Turn) -> None:
        """Remove a turn, and let the first of the others append."""
        self._turns.remove(turn)
        if self._turns and not self._turns[0].done():
            self._turns[0].set_result(None)
