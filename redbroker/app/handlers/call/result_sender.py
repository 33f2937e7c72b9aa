"""Sends what handlers return to the topic `to`, and lets the next handlers run ahead while results are on their way.

So results share their round trips. Handlers run ahead for at most `AHEAD_S`. Then each partition waits for its results,
and continues without running ahead while those of another partition are overdue. A result waits for Redis without a
time limit. One that is rejected counts until its retry or dead letter is stored.

With `keep_order`, only records with other keys run ahead: see `Executor.release`.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.base.types import TopicPartition

AHEAD_S = 0.1
"""For how long handlers go on after the oldest result that is not stored. It spans many round trips."""


@dataclass(eq=False, slots=True)
class PendingResult:
    """The result of a record from `partition`. `ended` is set when this record and those before it are done."""

    partition: TopicPartition
    sent_s: float = 0.0
    ended: asyncio.Event = field(default_factory=asyncio.Event)


class ResultSender:
    """Sends the results of one subscription, in the order of each partition that it reads.

    confirm_session     returns when this process still has its partitions, and cancels the caller otherwise
    start_next_handler  lets the next handler start before the caller ends, and returns whether one did. If it is None,
                        none runs ahead
    """

    def __init__(
        self,
        sender: Sender,
        confirm_session: Callable[[], Awaitable[None]],
        start_next_handler: Callable[[], bool] | None,
    ) -> None:
        self._sender = sender
        self._confirm_session = confirm_session
        self._start_next_handler = start_next_handler
        # A set, the oldest first. A plain dict finds its first key slowly after many were deleted.
        self._pending: OrderedDict[PendingResult, None] = OrderedDict()
        self._newest: dict[TopicPartition, PendingResult] = {}

    async def wait_if_overdue(self, partition: TopicPartition) -> None:
        """If any result has been on its way for over `AHEAD_S`, wait until those of this partition have ended."""
        newest = self._newest.get(partition)
        if newest is not None and self._is_overdue():
            await newest.ended.wait()

    async def send(self, result: PendingResult, topic: str, value: Any, key: Any) -> None:
        """Send a result, and return when it is stored. Raises as `Sender.send` does. In each case, call `end` later.

        The next handler starts meanwhile, unless that is turned off, or a result of another partition is overdue: it
        has been on its way for over `AHEAD_S`. If results of this partition are on their way then, wait for them first.
        """
        partition = result.partition
        await self.wait_if_overdue(partition)
        await self._confirm_session()
        previous = self._newest.get(partition)  # the last result of this partition that is still on its way
        is_overdue_elsewhere = previous is None and self._is_overdue()
        if self._start_next_handler is None or is_overdue_elsewhere:
            await self._sender.send(topic, value, key=key)
            return
        result.sent_s = asyncio.get_running_loop().time()
        self._newest[partition] = result
        self._pending[result] = None
        await self._send_ahead(previous, topic, value, key)

    def end(self, result: PendingResult) -> None:
        """Let the records behind a result go on, because its record is done or cancelled."""
        result.ended.set()
        self._pending.pop(result, None)
        if self._newest.get(result.partition) is result:
            del self._newest[result.partition]

    def _is_overdue(self) -> bool:
        """Return whether a result has been on its way for longer than `AHEAD_S`."""
        if not self._pending:
            return False
        oldest = next(iter(self._pending))
        return asyncio.get_running_loop().time() - oldest.sent_s > AHEAD_S

    async def _send_ahead(self, previous: PendingResult | None, topic: str, value: Any, key: Any) -> None:
        """Send a result, start the next handler, and wait for this result and the `previous` one of its partition.

        So the records of a partition end in their order, also if this send fails.
        """
        try:
            await self._sender.send(topic, value, key=key, on_accepted=self._start_next_handler)
        except Exception:
            await _wait_until_ended(previous)
            raise
        await _wait_until_ended(previous)


async def _wait_until_ended(result: PendingResult | None) -> None:
    """Wait until the record of a result is done or cancelled, if there is a result."""
    if result is not None:
        await result.ended.wait()
