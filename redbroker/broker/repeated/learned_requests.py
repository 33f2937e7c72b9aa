"""What a connection remembers of its Produce requests, because most clients repeat them.

A connection learns from a request that was read in full. If the client never repeats one, it soon stops learning.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.broker.repeated.produce import RepeatedProduce, repeated_produce

if TYPE_CHECKING:
    from redbroker.broker.dispatch import Request
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.broker.state.append_order import AppendOrder


PRODUCES_MAX = 8
"""How many different Produce requests it remembers: a producer sends one per partition."""
REPEATS_PER_LESSON = 8
"""It learns once for free for each of `PRODUCES_MAX`, and then once per so many repeated requests."""


class Repetition(Protocol):
    """`requests` requests that run without a task. `pipelined`: later Produce requests need not wait for them."""

    requests: int
    pipelined: bool

    def begin(self, done: Callable[[Any], object]) -> None:
        """Call `done` once, with the result for `respond`."""

    def respond(self, result: Any) -> list[Any] | None:
        """Return the segments of the responses, or None if the request must go the long way now."""

    def cancel(self) -> bool:
        """Stop if it only waits for an event, and return True. Then `done` is not called."""


class LearnedRequests:
    """`produces` are Produce requests by their repeated bytes. `repeats` counts those that were not read in full."""

    __slots__ = ("_broker", "_lessons", "produces", "repeats")

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._lessons = 0
        self.produces: dict[bytes, RepeatedProduce] = {}
        self.repeats = 0

    def forget(self) -> None:
        """Forget all requests: the client has other permissions now."""
        self.produces.clear()

    def find(self, frames: list[Any], order: AppendOrder) -> Repetition | None:
        """The first frames, if they repeat a request that may begin now. The caller must call its `begin` at once.

        A worker that leaves rejects Produce requests. It must not append a later batch that repeats one of them.
        """
        if not order.reserved and not self._broker.leaving:
            for produce in self.produces.values():
                if (repeats := produce.read(frames)) is not None:
                    self.repeats += repeats.requests
                    return repeats
        return None

    def learn(self, request: Request, session: Session) -> None:
        """Remember a request that has its response."""
        if self._lessons > PRODUCES_MAX + self.repeats // REPEATS_PER_LESSON:
            return
        produce = repeated_produce(self._broker, request, session)
        if produce is not None:
            self._lessons += 1
            self.produces[produce.around] = produce
            if len(self.produces) > PRODUCES_MAX:
                del self.produces[next(iter(self.produces))]
