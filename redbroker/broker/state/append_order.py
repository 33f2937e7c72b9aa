"""Keeps the Produce requests of one connection in order if some of them must wait before they append.

Produce requests run at the same time. Requests that need not wait append in the order of arrival. If a request must
wait, for example to look up an unknown topic in Redis, it reserves its turn first. All later requests must then
reserve a turn, too, until no turn is reserved:

    request 1 reserves, asks Redis      request 2 reserves, waits for 1      request 3 appends at once
    request 1 appends, releases ──────► request 2 appends, releases
"""

import asyncio
from collections import deque

Turn = asyncio.Future[None]
"""Is done when all earlier requests have appended."""


class AppendOrder:
    """Makes the Produce requests of one connection append in their order of arrival, even if some must wait first.

    A request that must wait reserves a turn: a future that is done when all earlier requests have appended.
    """

    __slots__ = ("_turns",)

    def __init__(self) -> None:
        self._turns: deque[Turn] = deque()

    @property
    def reserved(self) -> bool:
        """True if an earlier request still waits to append. A new request must then queue behind it, with `reserve`."""
        return bool(self._turns)

    def reserve(self) -> Turn:
        """Queue a request, and return a future that is done when all earlier requests have appended.

        Await the future before the append, and always pass it to `release` afterwards.
        """
        turn: Turn = asyncio.get_running_loop().create_future()
        if not self._turns:
            turn.set_result(None)
        self._turns.append(turn)
        return turn

    def release(self, turn: Turn) -> None:
        """Remove a request's future, from `reserve`, from the queue, and let the oldest remaining request append."""
        self._turns.remove(turn)
        if self._turns and not self._turns[0].done():
            self._turns[0].set_result(None)
