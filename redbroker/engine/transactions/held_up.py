"""Frees consumers that wait for the same transaction for a long time.

Most of these transactions are only long, and end by themselves. But their worker may be dead, or Redis may have lost
what ends them. A read notes its partition, and OffsetFetch its group, only if it is held up. So other reads cost
nothing.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks

if TYPE_CHECKING:
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.transactions.abandoned import Abandoned
    from redbroker.engine.transactions.maintenance import Maintenance

log = logging.getLogger(__name__)

T = TypeVar("T")

WAIT_S = 5.0
"""Consumers that wait for longer are looked after."""
ROUND_S = 1.0
AT_ONCE = 50


class HeldUp:
    """The partitions and groups whose consumers wait."""

    def __init__(
        self, partitions: Partitions, offsets: Offsets, maintenance: Maintenance, abandoned: Abandoned
    ) -> None:
        self._partitions = partitions
        self._offsets = offsets
        self._maintenance = maintenance
        self._abandoned = abandoned
        self._loop = asyncio.get_running_loop()
        self._readers: dict[tuple[Partition, int], float] = {}  # (partition, first open offset) -> since when
        self._groups: dict[str, float] = {}

    async def run(self) -> None:
        """Check every second what consumers wait for. Never returns."""
        while True:
            await asyncio.sleep(ROUND_S * random.uniform(0.8, 1.2))
            await self.round()

    async def round(self) -> None:
        """Look after those that have waited for `WAIT_S`."""
        readers = self._partitions.held_up
        self._partitions.held_up = set()
        groups = self._offsets.held_up
        self._offsets.held_up = set()
        partitions = self._due(self._readers, ((each, each.first_open_offset) for each in readers))
        work = [partial(self._free_readers, each) for each, offset in partitions if each.first_open_offset == offset]
        work += [partial(self._free_group, name) for name in self._due(self._groups, groups)]
        for some in split_into_chunks(work, AT_ONCE):
            await asyncio.gather(*map(self._try, some))

    def _due(self, since: dict[T, float], noted: Iterable[T]) -> list[T]:
        """Add what was noted, and remove what was noted `WAIT_S` ago. If it still waits, it will be noted again."""
        now_s = self._loop.time()
        for each in noted:
            since.setdefault(each, now_s)
        due = [each for each, since_s in since.items() if now_s - since_s >= WAIT_S]
        for each in due:
            del since[each]
        return due

    async def _try(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except KafkaError as error:
            log.debug("Consumers still wait for a transaction: %s", error)
        except Exception:
            log.exception("Consumers still wait for a transaction")

    async def _free_readers(self, partition: Partition) -> None:
        topic = partition.topic
        number = partition.name.partition
        while found := await self._abandoned.oldest_in(topic, number):
            await self._maintenance.end_if_due(found.transactional_id)
            if not await self._abandoned.end(topic, number, found.producer_id):
                return

    async def _free_group(self, group: str) -> None:
        for found in await self._abandoned.end_offsets(group):
            await self._maintenance.end_if_due(found.transactional_id)
