"""The delayed events that a process has stored in one partition, and whether Redis still has them.

lost_writes.py asks for them after a restart or a failover, and warns. Such a failure can only take the latest writes.
So nothing is lost if the partition knows the last call of each sender, and each call has found the one before it.
"""

import asyncio
import math
import time
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage

SENDERS_MAX = 1_000
"""With more, as in a worker, the calls of further senders are not watched until the next check."""
SENDERS_BEFORE_CHECK = 100


class LastCall(NamedTuple):
    """The number of a sender's last call, and when it has ended, by the event loop."""

    number: int
    ended_s: float


class StoredEvents:
    """Implements `DelayedWrites`. `producers_key` is that key of the partition."""

    noun = "events"

    def __init__(self, storage: Storage, producers_key: bytes) -> None:
        self.sent_ms = int(time.time() * 1000)
        self.are_doubtful = False
        self._storage = storage
        self._producers_key = producers_key
        self._calls: dict[int, LastCall] = {}
        self._last_due_s = -math.inf
        self._gap_s = -math.inf  # when a call has last missed its predecessor, which may only have expired

    @property
    def is_empty(self) -> bool:
        """Whether all calls are forgotten."""
        return not self._calls

    def note_predecessor(self, sender: int, previous_number: int) -> None:
        """Note which was the sender's last call that Redis knew when a new one came.

        If it is lower than the one remembered here, a call may be lost, and `_gap_s` makes `are_stored` return False.
        """
        last_call = self._calls.get(sender)
        if last_call is not None and previous_number < last_call.number:
            self._gap_s = asyncio.get_running_loop().time()

    def add(self, sender: int, number: int, wait_s: float) -> None:
        """Remember a call whose last event is due in `wait_s`."""
        now_s = asyncio.get_running_loop().time()
        self._last_due_s = max(self._last_due_s, now_s + wait_s)
        if sender in self._calls or len(self._calls) < SENDERS_MAX:
            self._calls[sender] = LastCall(number, now_s)

    def needs_check(self, checked_s: float, now_s: float) -> bool:
        """Return whether the calls must be looked up, or a check can forget some."""
        return self.are_doubtful or self._last_due_s < now_s or len(self._calls) > SENDERS_BEFORE_CHECK

    def forget_needless(self, checked_s: float) -> None:
        """Forget the calls that need no look-up after a failover. Redis must have had all events at `checked_s`.

        If all events were due by then, that is all calls. Otherwise, of the calls that ended before it, only the newest
        is kept: Redis loses its latest writes first, so that one stands for the earlier ones. A call that did not find
        its predecessor (`_gap_s`) before that time was a false alarm.
        """
        if self._gap_s < checked_s:
            self._gap_s = -math.inf
        if self._last_due_s < checked_s:
            self._calls.clear()
            return
        newest_s = max((call.ended_s for call in self._calls.values() if call.ended_s < checked_s), default=-math.inf)
        self._calls = {sender: call for sender, call in self._calls.items() if call.ended_s >= newest_s}

    async def are_stored(self) -> bool:
        """Ask Redis, and return whether it is certain that it has all events. Raises KafkaError.

        It has them if it knows the last call of each sender, and no call has missed its predecessor (`_gap_s`).
        """
        calls = dict(self._calls)
        if not calls:
            return True
        fields = [f"before sender {sender:016x}" for sender in calls]
        entries = await self._storage.call(self._producers_key, "HMGET", self._producers_key, *fields)
        for call, entry in zip(calls.values(), entries, strict=True):
            if entry is None or int(entry.split()[0]) < call.number:
                return False
        return self._gap_s == -math.inf
