"""Sends one round of reads. Large rounds go in parts, which take turns with those of other readers.

Replies arrive in order, so each command of this process waits for all records that were requested before it. These are
about `PARTS_AT_ONCE` times `PART_BYTES` per master, however many consumers catch up. Small rounds need no turn.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.engine.log.reading import PartitionRead, ReadResult

if TYPE_CHECKING:
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Address, Storage

SMALL_BYTES = 262_144
PART_BYTES = 4 << 20
PARTS_AT_ONCE = 2
TURN_S = 1.0
"""A part that has waited for so long is sent without a turn: its master may hang."""
NO_REPLY = (ErrorCode.REQUEST_TIMED_OUT, ErrorCode.NOT_LEADER_OR_FOLLOWER)

Results = dict[PartitionRead, ReadResult | KafkaError]


class ReadRounds:
    """The reads of one process."""

    def __init__(self, storage: Storage, notifications: Notifications) -> None:
        self._storage = storage
        self._notifications = notifications
        self._turns: WeakValueDictionary[Address, asyncio.Semaphore] = WeakValueDictionary()

    async def run(self, due: Sequence[PartitionRead], results: Results) -> None:
        """Add the results of the partitions that need no further round."""
        sizes = [reading.expected_bytes(self._notifications) for reading in due]
        if sum(sizes) <= SMALL_BYTES:
            await self._at_once(due, results)
            return
        parts: dict[Address, list[list[PartitionRead]]] = {}
        room: dict[Address, int] = {}
        for reading, nbytes in zip(due, sizes, strict=True):
            master = self._storage.master_of(reading.partition.keys.log)
            if room.get(master, 0) <= 0:
                parts.setdefault(master, []).append([])
                room[master] = PART_BYTES
            parts[master][-1].append(reading)
            room[master] -= nbytes
        work = [self._in_turns(master, some, results) for master, some in parts.items()]
        await (work[0] if len(work) == 1 else asyncio.gather(*work))  # a task would begin an iteration later

    async def _in_turns(self, master: Address, parts: list[list[PartitionRead]], results: Results) -> None:
        turns = self._turns.setdefault(master, asyncio.Semaphore(PARTS_AT_ONCE))
        for done, part in enumerate(parts, 1):
            async with contextlib.AsyncExitStack() as turn:
                with contextlib.suppress(TimeoutError):
                    async with timeout(TURN_S):
                        await turn.enter_async_context(turns)
                await self._at_once(part, results)
            if any(isinstance(each, KafkaError) and each.code in NO_REPLY for each in map(results.get, part)):
                # The others must not time out one after another.
                await self._at_once([reading for later in parts[done:] for reading in later], results)
                return

    async def _at_once(self, due: Sequence[PartitionRead], results: Results) -> None:
        for reading in due:
            reading.send(self._notifications)
        for reading in due:
            if (result := await reading.receive()) is not None:
                results[reading] = result
