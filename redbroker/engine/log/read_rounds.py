"""Sends one round of reads. Large rounds go in parts, which take turns with those of other readers.

Replies arrive in order, so each command of this process waits for all records that were requested before it. These are
about `PARTS_AT_ONCE` times `PART_BYTES` per master, however many consumers catch up. Small rounds need no turn.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from redbroker.base.errors import ErrorCode, KafkaError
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

    async def run(self, readings: Sequence[PartitionRead], results: Results) -> None:
        """Send one round of requests for these partitions. Add those that need no further round to `results`.

        A small round is sent in one pipeline. A large one is split into parts of about `PART_BYTES` per master, so that
        other commands of this process need not wait for all its replies.
        """
        sizes = [reading.estimate_bytes(self._notifications) for reading in readings]
        if sum(sizes) <= SMALL_BYTES:
            await self._read_at_once(readings, results)
            return
        parts_by_master: dict[Address, list[list[PartitionRead]]] = {}
        free_bytes: dict[Address, int] = {}  # in the last part of each master
        for reading, nbytes in zip(readings, sizes, strict=True):
            master = self._storage.master_of(reading.partition.keys.log)
            if free_bytes.get(master, 0) <= 0:
                parts_by_master.setdefault(master, []).append([])
                free_bytes[master] = PART_BYTES
            parts_by_master[master][-1].append(reading)
            free_bytes[master] -= nbytes
        coroutines = [self._read_in_turns(master, parts, results) for master, parts in parts_by_master.items()]
        if len(coroutines) == 1:
            await coroutines[0]  # a task would begin an iteration later
        else:
            await asyncio.gather(*coroutines)

    async def _read_in_turns(self, master: Address, parts: list[list[PartitionRead]], results: Results) -> None:
        """Read the parts of one master one after another. Each part is a list of partitions for one pipeline.

        A semaphore per master lets all readers of this process send only `PARTS_AT_ONCE` parts at a time. A part that
        has waited `TURN_S` for it is sent anyway, because the master may hang. If the master does not reply to a part,
        all later parts are sent together.
        """
        semaphore = self._turns.setdefault(master, asyncio.Semaphore(PARTS_AT_ONCE))
        for index, part in enumerate(parts):
            async with contextlib.AsyncExitStack() as exit_stack:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(TURN_S):
                        await exit_stack.enter_async_context(semaphore)
                await self._read_at_once(part, results)
            part_results = [results.get(reading) for reading in part]
            if any(isinstance(result, KafkaError) and result.code in NO_REPLY for result in part_results):
                # Sent one by one, each remaining part would wait for a timeout of its own.
                remaining = list(chain.from_iterable(parts[index + 1 :]))
                await self._read_at_once(remaining, results)
                return

    async def _read_at_once(self, readings: Sequence[PartitionRead], results: Results) -> None:
        """Send the requests of all partitions in one pipeline. Add those that need no further round to `results`."""
        for reading in readings:
            reading.send(self._notifications)
        for reading in readings:
            result = await reading.receive()
            if result is not None:
                results[reading] = result
