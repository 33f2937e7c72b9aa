"""Sends what handlers return to the topic `to`, and lets the next handlers run ahead while results are on their way.

So results share their round trips. Two rules keep this safe if results cannot be stored:

* Handlers run ahead for at most `AHEAD_S`. Then each partition waits for its results, and continues without running
  ahead while those of another partition are overdue. A result that fails counts until its retry or dead letter is
  stored.
* The time limit of a result must not pass while it waits behind others. If it does, the result is sent again when those
  have ended. So its record does not fail, although the result may be stored twice.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode
from redbroker.client.errors import DeliveryError

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.base.types import TopicPartition

AHEAD_S = 0.1
"""For how long handlers go on after the oldest result that is not stored. It spans many round trips."""


@dataclass(eq=False, slots=True)
class PendingResult:
    """The result of a record from `partition`. `ended` is set when this record and those before it are done.

    `resent_to` has the partitions of the topic `to` to which this result or one of those was sent again.
    """

    partition: TopicPartition
    sent_s: float = 0.0
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    resent_to: frozenset[int] = frozenset()


class ResultSender:
    """Sends the results of one subscription, in the order of each partition that it reads.

    confirm_session  returns when this process still has its partitions, and cancels the caller otherwise
    resends          whether results are sent again. That is useless if the first failure stops the subscription
    """

    def __init__(self, sender: Sender, confirm_session: Callable[[], Awaitable[None]], *, resends: bool) -> None:
        self._sender = sender
        self._confirm_session = confirm_session
        self._resends = resends
        # A set, the oldest first. A plain dict finds its first key slowly after many were deleted.
        self._pending: OrderedDict[PendingResult, None] = OrderedDict()
        self._newest: dict[TopicPartition, PendingResult] = {}
        self._resend_lock = asyncio.Lock()  # one at a time, so that their time limits do not pass together again
        self.start_next_handler: Callable[[], object] | None = None
        """Lets the next handler start before the caller ends. Without it, no handler runs ahead."""

    async def wait_if_overdue(self, partition: TopicPartition) -> None:
        """If a result of the subscription is overdue, wait until the results of this partition have ended."""
        newest = self._newest.get(partition)
        if newest is not None and self._is_overdue():
            await newest.ended.wait()

    async def send(self, result: PendingResult, topic: str, value: Any, key: Any) -> None:
        """Send a result, and return when it is stored. Raises as `Sender.send` does. In each case, call `end` later."""
        partition = result.partition
        await self.wait_if_overdue(partition)
        await self._confirm_session()
        previous = self._newest.get(partition)
        is_overdue_elsewhere = previous is None and self._is_overdue()
        if self.start_next_handler is None or is_overdue_elsewhere:
            await self._sender.send(topic, value, key=key)
            return
        result.sent_s = asyncio.get_running_loop().time()
        self._newest[partition] = result
        self._pending[result] = None
        await self._send_ahead(result, previous, topic, value, key)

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

    async def _send_ahead(
        self, result: PendingResult, previous: PendingResult | None, topic: str, value: Any, key: Any
    ) -> None:
        """Send a result, start the next handler, and wait for this result and the `previous` one of its partition.

        Send it again if it has timed out behind other results. Also do so if it was stored before an earlier result
        that was sent again: the newest result of a key must be the last one in the topic.
        """
        is_behind_others = len(self._pending) > 1
        sent = None
        try:
            sent = await self._sender.send(topic, value, key=key, on_accepted=self.start_next_handler)
        except Exception as error:
            has_timed_out = isinstance(error, DeliveryError) and error.code is ErrorCode.REQUEST_TIMED_OUT
            if not (has_timed_out and is_behind_others and self._resends):
                await _wait_for_previous(result, previous)
                raise
        await _wait_for_previous(result, previous)
        if sent is not None and sent.partition not in result.resent_to:
            return
        async with self._resend_lock:
            await self._confirm_session()
            sent = await self._sender.send(topic, value, key=key)
        result.resent_to |= {sent.partition}


async def _wait_for_previous(result: PendingResult, previous: PendingResult | None) -> None:
    """Wait until the result before `result` has ended, and take over where results were sent again."""
    if previous is not None:
        await previous.ended.wait()
        result.resent_to = previous.resent_to
