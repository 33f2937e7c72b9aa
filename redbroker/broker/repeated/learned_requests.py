"""What a connection remembers of its requests, because most clients repeat them.

A connection learns from a request that was read in full. If the client never repeats one, it soon stops learning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from redbroker.broker.repeated.fetch import FETCH, RepeatedFetch, repeated_fetch
from redbroker.broker.repeated.produce import PRODUCE, RepeatedProduce, Repeats, repeated_produce

if TYPE_CHECKING:
    from redbroker.broker.dispatch import Request
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session

__all__ = ["LearnedRequests"]

PRODUCES_MAX = 8
"""How many different Produce requests it remembers: a producer sends one per partition."""
REPEATS_PER_LESSON = 8
"""It learns once for free for each of `PRODUCES_MAX`, and then once per so many repeated requests."""


class LearnedRequests:
    """`produces` are Produce requests by their repeated bytes, and `fetch` is the last Fetch request.

    `repeats` is the number of requests that were not read in full.
    """

    __slots__ = ("_broker", "_lessons", "fetch", "produces", "repeats")

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._lessons = 0
        self.produces: dict[bytes, RepeatedProduce] = {}
        self.fetch: RepeatedFetch | None = None
        self.repeats = 0

    def forget(self) -> None:
        """Forget all requests: the client has other rights now."""
        self.produces.clear()
        self.fetch = None

    def find(self, frames: list[Any]) -> tuple[RepeatedProduce, Repeats] | None:
        """The Produce request that the first frames repeat, and their batches."""
        for produce in self.produces.values():
            repeats = produce.read(frames)
            if repeats is not None:
                self.repeats += len(repeats.batches)
                return produce, repeats
        return None

    def learn(self, request: Request, frame: Any, session: Session) -> None:
        """Remember a request that has its response."""
        if self._lessons > PRODUCES_MAX + self.repeats // REPEATS_PER_LESSON:
            return
        if request.api is PRODUCE:
            produce = repeated_produce(self._broker, request, session)
            if produce is not None:
                self._lessons += 1
                self.produces[produce.around] = produce
                if len(self.produces) > PRODUCES_MAX:
                    del self.produces[next(iter(self.produces))]
        elif request.api is FETCH and not (self.fetch and self.fetch.valid and self.fetch.asked(frame)):
            self._lessons += 1
            self.fetch = repeated_fetch(self._broker, request, frame, session)
