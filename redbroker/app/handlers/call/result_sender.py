"""Sends what handlers return to the topic `to`, and lets the next handlers run ahead while results are on their way.

So results share their round trips. Handlers run ahead for at most `AHEAD_S`. Then each partition waits for its results,
and continues without running ahead while those of another partition are overdue. A result waits for Redis without a
time limit. One that is rejected counts until its retry or dead letter is stored.

Later records of the same key run ahead, too, but their results are stored only if the earlier ones are. If the broker
rejects a result, and its record waits for that, they run again after it: see `Executor.take_back_later_calls`.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from redbroker.app.handlers.order.partition_work import NotDone

if TYPE_CHECKING:
    from redbroker.app.handlers.order.executor import Executor
    from redbroker.app.handlers.order.item import Key
    from redbroker.app.sending.queued_result import QueuedResult
    from redbroker.app.sending.sender import Sender
    from redbroker.base.types import TopicPartition
    from redbroker.client.types import ConsumerRecord

AHEAD_S = 0.1
"""For how long handlers go on after the oldest result that is not stored. It spans many round trips."""
KEYLESS_IN_A_ROW_MAX = 500
"""Results without a key go to the partition of the one that they depend on. After so many, they may choose another."""


@dataclass(eq=False, slots=True)
class PendingResult:
    """The result of a `record` from `partition`."""

    record: ConsumerRecord
    partition: TopicPartition
    key: Key
    sent_s: float = 0.0
    queued: QueuedResult | None = None
    """What the next result of its key depends on."""
    earlier_count: int = 0
    """On how many results of its key it depends, directly or not."""
    has_ended: bool = False
    """Whether this record and those before it have ended."""
    ended: asyncio.Event | None = None
    """It exists only if a call has had to wait for that. Mostly, results end in their order anyway."""

    async def wait_for_end(self) -> None:
        """Return when `has_ended` is True."""
        if not self.has_ended:
            self.ended = self.ended or asyncio.Event()
            await self.ended.wait()


class ResultSender:
    """Sends the results of one subscription, in the order of each partition that it reads.

    confirm_session  returns when this process still has its partitions, and cancels the caller otherwise
    """

    def __init__(self, sender: Sender, executor: Executor, confirm_session: Callable[[], Awaitable[None]]) -> None:
        self._sender = sender
        self._executor = executor
        self._confirm_session = confirm_session
        # A set, the oldest first. A plain dict finds its first key slowly after many were deleted.
        self._pending: OrderedDict[PendingResult, None] = OrderedDict()
        self._newest: dict[TopicPartition, PendingResult] = {}
        self._newest_of_key: dict[tuple[TopicPartition, Key], PendingResult] = {}

    def find_overdue(self, partition: TopicPartition) -> PendingResult | None:
        """If any result has been on its way for over `AHEAD_S`, return the last one of this partition, to wait for."""
        newest = self._newest.get(partition)
        return newest if newest is not None and self._is_overdue() else None

    async def send(self, result: PendingResult, topic: str, value: Any, key: Any, *, may_run_ahead: bool) -> None:
        """Send a result, and return when it is stored. Raises as `Sender.send` does. In each case, call `end` later.

        With `may_run_ahead`, the next handler starts meanwhile, unless a result of another partition is overdue: it has
        been on its way for over `AHEAD_S`. If results of this partition are on their way then, wait for them first.

        Raises `NotDone` if the record must run again, because an earlier one of its key waits.
        """
        if overdue := self.find_overdue(result.partition):
            await overdue.wait_for_end()
        await self._confirm_session()
        self._raise_if_in_vain(result)
        previous = self._newest.get(result.partition)  # the last result of this partition that is still on its way
        earlier = self._newest_of_key.get((result.partition, result.key))
        is_overdue_elsewhere = previous is None and self._is_overdue()
        is_row_full = key is None and earlier is not None and earlier.earlier_count >= KEYLESS_IN_A_ROW_MAX
        is_stored = False
        try:
            if may_run_ahead and not is_overdue_elsewhere and not is_row_full:
                after = None if earlier is None else earlier.queued
                result.queued = await self._sender.queue_result(topic, value, key, after)
            if result.queued is None:
                self._sender.stop_gathering(topic)
            else:
                previous = self._newest.get(result.partition)  # a parallel call may have passed during a registration
                self._run_ahead(result, earlier, topic)
                is_stored = await result.queued.wait()
        except Exception:
            await self._wait_for_turn(result, previous)  # so the records of a partition end in their order
            raise
        await self._wait_for_turn(result, previous)
        if not is_stored:
            await self._sender.send(topic, value, key=key)

    async def skip(self, result: PendingResult, topic: str) -> None:
        """Return when the earlier results of its key are stored, for a record without a result. Call `end` later.

        The next handler starts meanwhile. Raises `NotDone` if the record must run again.
        """
        earlier = self._newest_of_key.get((result.partition, result.key))
        previous = None
        if earlier is not None:
            previous = self._newest.get(result.partition) or earlier
            result.queued = earlier.queued
            self._run_ahead(result, earlier, topic)
        await self._wait_for_turn(result, previous)

    def end(self, result: PendingResult) -> None:
        """Let the records behind a result go on, because the call of its record ends."""
        if result.queued is None:  # no record has run ahead of it
            return
        result.has_ended = True
        if result.ended is not None:
            result.ended.set()
        self._pending.pop(result, None)
        if self._newest.get(result.partition) is result:
            del self._newest[result.partition]
        if self._newest_of_key.get((result.partition, result.key)) is result:
            del self._newest_of_key[result.partition, result.key]

    def _is_overdue(self) -> bool:
        """Return whether a result has been on its way for longer than `AHEAD_S`."""
        if not self._pending:
            return False
        oldest = next(iter(self._pending))
        return asyncio.get_running_loop().time() - oldest.sent_s > AHEAD_S

    def _run_ahead(self, result: PendingResult, earlier: PendingResult | None, topic: str) -> None:
        """Note that a result is on its way, behind the `earlier` one of its key, and start the next handler."""
        assert result.queued is not None
        result.sent_s = asyncio.get_running_loop().time()
        if earlier is not None:
            result.earlier_count = earlier.earlier_count + 1
        self._pending[result] = None
        self._newest[result.partition] = result
        self._newest_of_key[result.partition, result.key] = result
        if self._executor.release():  # keep the batch open: sending one costs more CPU time than a handler
            result.queued.producer_state.gather(topic)
        else:
            result.queued.producer_state.stop_gathering(topic)
            result.queued.producer_state.send_if_alone()

    async def _wait_for_turn(self, result: PendingResult, previous: PendingResult | None) -> None:
        """Wait until the `previous` result of the partition has ended. Raises `NotDone` if this one must run again."""
        if previous is not None and not previous.has_ended:
            await previous.wait_for_end()
        self._raise_if_in_vain(result)

    def _raise_if_in_vain(self, result: PendingResult) -> None:
        """Raise `NotDone` if the record of a result must run again, because an earlier one of its key waits."""
        if self._executor.is_in_vain():
            raise NotDone([], [result.record]) from None
