"""Frees consumers that wait for the same transaction for a long time.

Most of these transactions are only long, and end by themselves. But their worker may be dead, or Redis may have lost
what ends them. A read notes its partition, and OffsetFetch its group, only if it is held up. So other reads cost
nothing.

A consumer may not wait for so long, or come only later. So each process also watches the partitions to which it has
written in transactions.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.base.types import split_into_chunks

if TYPE_CHECKING:
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.transactions.abandoned import Abandoned
    from redbroker.engine.transactions.maintenance import Maintenance
    from redbroker.engine.transactions.markers import OpenTransaction

log = logging.getLogger(__name__)


WAIT_S = 5.0
"""Consumers that wait for longer are looked after."""
ROUND_S = 1.0
AT_ONCE = 50
WATCH_S = 10.0
"""The time between two checks of a partition that this process has written to. A round checks at most `AT_ONCE`."""
WATCHED_MAX = 10_000


class HeldUp:
    """Watches the partitions and groups whose consumers are blocked by an open transaction, and tries to end it."""

    def __init__(
        self, partitions: Partitions, offsets: Offsets, maintenance: Maintenance, abandoned: Abandoned
    ) -> None:
        self._partitions = partitions
        self._offsets = offsets
        self._maintenance = maintenance
        self._abandoned = abandoned
        self._loop = asyncio.get_running_loop()
        self._readers_since_s: dict[tuple[Partition, int], float] = {}  # by partition and first open offset
        self._groups_since_s: dict[str, float] = {}
        self._next_check_s: dict[Partition, float] = {}  # the watched partitions, the earliest check first
        self._oldest_open: dict[Partition, OpenTransaction] = {}  # what their last check has found

    async def run(self) -> None:
        """Check every second what consumers wait for. Never returns."""
        await repeat("The check of waiting consumers", self.run_round, lambda: ROUND_S * random.uniform(0.8, 1.2))

    async def run_round(self) -> None:
        """Try to end the transactions for which readers or groups have waited for `WAIT_S`.

        Reads that an open transaction blocks add their partition or group to a set `held_up`. Each round empties these
        sets. It also checks the written partitions that are due.
        """
        held_partitions = self._partitions.held_up
        self._partitions.held_up = set()
        held_groups = self._offsets.held_up
        self._offsets.held_up = set()

        held_positions = [(partition, partition.first_open_offset) for partition in held_partitions]
        attempts: list[Callable[[], Awaitable[None]]] = []
        for partition, offset in self._take_overdue(self._readers_since_s, held_positions):
            if partition.first_open_offset == offset:  # they still wait for the same transaction
                attempts.append(partial(self._free_readers, partition))
        overdue_groups = self._take_overdue(self._groups_since_s, held_groups)
        attempts += [partial(self._free_group, group) for group in overdue_groups]
        attempts += [partial(self._check_written, partition) for partition in self._take_due_written()]
        for chunk in split_into_chunks(attempts, AT_ONCE):
            await asyncio.gather(*map(self._run_logging_errors, chunk))

    def forget_deleted(self, existing: Mapping[bytes, Topic]) -> None:
        """Stop watching the partitions whose topic is not in `existing`, by `Topic.hex`."""
        deleted = [partition for partition in self._next_check_s if partition.topic.hex not in existing]
        for partition in deleted:
            self._stop_watching(partition)

    def _stop_watching(self, partition: Partition) -> None:
        del self._next_check_s[partition]
        self._oldest_open.pop(partition, None)

    def _take_overdue[T](self, waiting_since_s: dict[T, float], waiters: Iterable[T]) -> list[T]:
        """Add new waiters to `waiting_since_s`. Remove and return those that have been there for `WAIT_S`.

        If a returned waiter is still blocked, a later call adds it again, and its time starts over.
        """
        now_s = self._loop.time()
        for waiter in waiters:
            waiting_since_s.setdefault(waiter, now_s)
        overdue = [waiter for waiter, since_s in waiting_since_s.items() if now_s - since_s >= WAIT_S]
        for waiter in overdue:
            del waiting_since_s[waiter]
        return overdue

    def _take_due_written(self) -> list[Partition]:
        """Begin to watch newly written partitions. Return those whose check is due, and schedule their next one.

        These are the partitions to which this process has written in transactions. `_next_check_s` is in the order of
        its times, so a rescheduled partition is moved to its end.
        """
        now_s = self._loop.time()
        written = self._partitions.written_in_transactions
        self._partitions.written_in_transactions = set()
        for partition in sorted(written.difference(self._next_check_s), key=attrgetter("name")):
            self._next_check_s[partition] = now_s + WATCH_S
        surplus = max(0, len(self._next_check_s) - WATCHED_MAX)
        for partition in list(islice(self._next_check_s, surplus)):  # the next write to one adds it again
            self._stop_watching(partition)

        earliest = islice(self._next_check_s.items(), AT_ONCE)
        due = [partition for partition, check_s in earliest if check_s <= now_s]
        for partition in due:
            del self._next_check_s[partition]
            self._next_check_s[partition] = now_s + WATCH_S
        return due

    async def _check_written(self, partition: Partition) -> None:
        """Try to end the oldest open transaction of a partition, if the check before has found the same one."""
        oldest_before = self._oldest_open.pop(partition, None)
        oldest = await self._abandoned.find_oldest_open(partition.topic, partition.name.partition)
        if oldest is None:
            return
        self._oldest_open[partition] = oldest
        if oldest == oldest_before:
            await self._free_readers(partition)

    async def _run_logging_errors(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except KafkaError as error:
            log.debug("Consumers still wait for a transaction: %s", error)
        except Exception:
            log.exception("Consumers still wait for a transaction")

    async def _free_readers(self, partition: Partition) -> None:
        """End the open transactions of a partition that have timed out or lost their marker, the oldest first.

        Stop at the first one that stays open, because read_committed consumers cannot pass it anyway.
        """
        topic = partition.topic
        partition_number = partition.name.partition
        while transaction := await self._abandoned.find_oldest_open(topic, partition_number):
            await self._maintenance.end_if_due(transaction.transactional_id)
            if not await self._abandoned.end(topic, partition_number, transaction.producer_id):
                return

    async def _free_group(self, group: str) -> None:
        """End the transactions with pending offsets in a group that have timed out or lost their marker."""
        for transaction in await self._abandoned.end_offsets(group):
            await self._maintenance.end_if_due(transaction.transactional_id)
