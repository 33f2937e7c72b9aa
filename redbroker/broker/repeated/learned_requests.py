"""What a connection remembers of its Produce requests, because most clients repeat them.

A connection learns from a request that was read in full. If the client never repeats one, it soon stops learning.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.broker.repeated.produce import RepeatedProduce, learn_produce
from redbroker.wire.frame import REQUEST_START

if TYPE_CHECKING:
    from redbroker.broker.dispatch import Request
    from redbroker.broker.request_context import Broker
    from redbroker.broker.session import Session
    from redbroker.broker.state.append_order import AppendOrder
    from redbroker.broker.state.connection_state import ConnectionState


PRODUCES_MAX = 8
"""How many different Produce requests it remembers: a producer sends one per topic."""
REPEATS_PER_LEARNED_REQUEST = 8
"""Learning costs time. After the first `PRODUCES_MAX` requests, it learns one more per so many repeated requests."""


class Repetition(Protocol):
    """Requests that run on the fast path, with callbacks instead of a task: one Fetch, or several Produce requests.

    `pipelined` is True for Produce requests: later Produce requests may begin while these are running.
    """

    request_count: int
    pipelined: bool

    def begin(self, done: Callable[[Any], object]) -> None:
        """Start the requests. When they have ended, call `done` once, with the result to pass to `respond`."""

    def respond(self, result: Any) -> list[Any] | None:
        """Return the segments of the responses, or None if the request must go to its normal handler after all."""

    def cancel(self) -> bool:
        """Cancel a request that only waits for records, and return True; `done` is then never called.

        Return False if the requests must run to their end.
        """


class LearnedRequests:
    """The recent Produce requests of one connection, so that later ones like them need not be decoded.

    A request repeats an earlier one if it differs only in its correlation id, partitions and batches. The keys of
    `produces` are the bytes that must be equal. `repeat_count` counts the recognised repetitions.
    """

    __slots__ = ("_broker", "_connection", "_learned_count", "produces", "repeat_count")

    def __init__(self, broker: Broker, connection: ConnectionState) -> None:
        self._broker = broker
        self._connection = connection
        self._learned_count = 0
        self.produces: dict[bytes, RepeatedProduce] = {}
        self.repeat_count = 0

    def forget(self) -> None:
        """Forget all remembered requests after a new login, because the permission for them must be checked again."""
        self.produces.clear()

    def find_repetition(self, frames: list[Any], order: AppendOrder) -> Repetition | None:
        """Return the leading `frames` that repeat a remembered Produce request, ready to be appended, or else None.

        The caller must call `begin` on the result at once.

        The result is also None while an earlier request waits to append, because the batches must stay in order. And it
        is None if the worker is stopping: it rejects Produce requests then, and must not append a batch after it has
        rejected an earlier one.
        """
        if order.reserved or self._broker.leaving:
            return None
        first_frame = frames[0]
        for repeated_bytes, produce in self.produces.items():
            if not first_frame.startswith(repeated_bytes, REQUEST_START.size):
                continue
            repeats = produce.read_repeats(frames)
            if repeats is not None:
                self.repeat_count += repeats.request_count
                return repeats
        return None

    def learn(self, request: Request, session: Session) -> None:
        """Remember an answered Produce request, so that later ones with other batches for its topic need no decoding.

        Beyond `PRODUCES_MAX` requests, the oldest is forgotten. Remembering a request costs time, so this does nothing
        if the client has rarely repeated the requests that were remembered so far.
        """
        learned_count_max = PRODUCES_MAX + self.repeat_count // REPEATS_PER_LEARNED_REQUEST
        written = self._connection.written  # its counts of records by topic; None until a request has reached the log
        if self._learned_count > learned_count_max or written is None:
            return
        produce = learn_produce(self._broker, request, session, written)
        if produce is None:
            return
        self._learned_count += 1
        self.produces[produce.repeated_bytes] = produce
        if len(self.produces) > PRODUCES_MAX:
            oldest = next(iter(self.produces))
            del self.produces[oldest]
