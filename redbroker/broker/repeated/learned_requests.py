"""What a connection remembers of its Produce requests, because most clients repeat them.

A connection learns from a request that was read in full. If the client never repeats one, it soon stops learning.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.broker.repeated.produce import RepeatedProduce, learn_produce

if TYPE_CHECKING:
    from redbroker.broker.dispatch import Request
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.broker.state.append_order import AppendOrder


PRODUCES_MAX = 8
"""How many different Produce requests it remembers: a producer sends one per partition."""
REPEATS_PER_LEARNED_REQUEST = 8
"""Learning costs time. After the first `PRODUCES_MAX` requests, it learns one more per so many repeated requests."""


class Repetition(Protocol):
    """Requests that run on the fast path, without a task. If `pipelined`, later Produce requests need not wait."""

    request_count: int
    pipelined: bool

    def begin(self, done: Callable[[Any], object]) -> None:
        """Call `done` once, with the result for `respond`."""

    def respond(self, result: Any) -> list[Any] | None:
        """Return the segments of the responses, or None if the request must go to its normal handler after all."""

    def cancel(self) -> bool:
        """Stop if it only waits for an event, and return True. Then `done` is not called."""


class LearnedRequests:
    """The Produce requests that one connection has sent, so that it can recognise their repetitions.

    `produces` has them by the bytes that a repetition must share. `repeat_count` counts the requests that were
    recognised, and so not decoded in full.
    """

    __slots__ = ("_broker", "_learned_count", "produces", "repeat_count")

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._learned_count = 0
        self.produces: dict[bytes, RepeatedProduce] = {}
        self.repeat_count = 0

    def forget(self) -> None:
        """Forget all requests: the client has other permissions now."""
        self.produces.clear()

    def find_repetition(self, frames: list[Any], order: AppendOrder) -> Repetition | None:
        """Return the first frames as a `Repetition` if they repeat a learned request and may begin now, or else None.

        The caller must call its `begin` at once. They may not begin while an earlier request waits to append. Nor may
        they in a worker that leaves: it rejects Produce requests, and must not append a later batch that repeats one.
        """
        if order.reserved or self._broker.leaving:
            return None
        for produce in self.produces.values():
            repeats = produce.read_repeats(frames)
            if repeats is not None:
                self.repeat_count += repeats.request_count
                return repeats
        return None

    def learn(self, request: Request, session: Session) -> None:
        """Remember a Produce request that has its response, if it can be repeated. Beyond the limit, forget the oldest.

        Do nothing if the client has repeated too few of the requests that were learned so far.
        """
        if self._learned_count > PRODUCES_MAX + self.repeat_count // REPEATS_PER_LEARNED_REQUEST:
            return
        produce = learn_produce(self._broker, request, session)
        if produce is None:
            return
        self._learned_count += 1
        self.produces[produce.repeated_bytes] = produce
        if len(self.produces) > PRODUCES_MAX:
            oldest = next(iter(self.produces))
            del self.produces[oldest]
