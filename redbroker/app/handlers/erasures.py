"""Lets a running subscription follow `redbroker topic erase`.

The rule: a record that was read before an erasure is looked up in the log before its call. If it is gone, it is done.
So this process need not know the key. A call that has begun is not stopped. With `exactly_once`, the record is
also looked up before its results are stored.
"""

import asyncio
import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.admin.reports import ReportRequest, catalog
from redbroker.admin.reports.topics import load_erased_ms
from redbroker.app.handlers.reports import load_report
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.base.types import TopicPartition
from redbroker.client.types import ConsumerRecord

if TYPE_CHECKING:
    from redbroker.app.handlers.order.executor import Executor
    from redbroker.app.handlers.order.record_loader import RecordLoader
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.engine.interface import ClientEngine

LOOK_S = 1.0
"""How often a busy subscription looks for an erasure. `FOLLOW_S` in `admin/erasure/erasing.py` relies on it."""
REFUSED_S = 60.0
CATCH_UP_S = 1.0

Positions = set[tuple[str, int, int]]


class Erasures:
    """Looks for erasures while records arrive or wait. Otherwise it has no timer. On Redis, it sends nothing.

    on_erasure  called after an erasure, with the positions of the records that are gone and for which keys have waited
    """

    def __init__(
        self,
        engine: ClientEngine,
        topic: str,
        *,
        consumer: Consumer,
        executor: Executor,
        loader: RecordLoader,
        on_erasure: Callable[[Positions], None],
    ) -> None:
        self._engine = engine
        self._topic = topic
        self._consumer = consumer
        self._executor = executor
        self._loader = loader
        self._on_erasure = on_erasure
        cached_topic = engine.topics.get(topic)
        self._followed_ms = 0 if cached_topic is None else cached_topic.erased_ms
        self._is_busy = asyncio.Event()

    def wake(self) -> None:
        """Begin to look for erasures. Call it when records were polled."""
        self._is_busy.set()

    async def run(self) -> None:
        """Follow each erasure of the topic, until cancelled."""
        await repeat_after(f"The check for erasures in {self._topic}", self._look, self._wait)

    @property
    def has_followed_any(self) -> bool:
        """Whether there has been an erasure since this subscription has started."""
        return bool(self._loader.distrusted_ends)

    async def catch_up(self) -> None:
        """Follow an erasure now, also one that this process has missed while it was cut off.

        It gives up after `CATCH_UP_S`, because one master that hangs must not stop all results.
        """
        with contextlib.suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(CATCH_UP_S):
                await self._engine.topics.refresh()
                await self._follow()

    async def is_erased(self, record: ConsumerRecord) -> bool:
        """Return whether an erasure has removed a record since it was read."""
        return await self._loader.is_erased(record)

    async def _wait(self) -> None:
        await self._is_busy.wait()
        self._is_busy.clear()
        await asyncio.sleep(LOOK_S)
        if self._executor.in_flight:
            self.wake()

    async def _look(self) -> None:
        if not await self._follow():  # the server cannot erase, but may be updated
            await asyncio.sleep(REFUSED_S)

    async def _follow(self) -> bool:
        """After a new erasure in the topic, distrust all that was read so far, and end the waits of erased records.

        Return whether the server can erase.
        """
        request = ReportRequest(self._topic)
        erased_ms = await load_report(self._engine, catalog.TOPIC_ERASED_MS, load_erased_ms, request)
        if not erased_ms or erased_ms == self._followed_ms:
            return erased_ms is not None
        self._loader.distrust(self._consumer._discard_fetched())
        self._on_erasure(await self._end_erased_waits())
        self._followed_ms = erased_ms
        return True

    async def _end_erased_waits(self) -> Positions:
        """Let the keys go on whose failed record is erased, without their backoff. Return the positions of those."""
        waits = [
            (work.partition, wait.offset, work.backlog.lines[key][0].record)
            for work, key, wait in self._executor.iter_waits()
            if key in work.backlog.lines
        ]
        positions: Positions = set()
        for partition, offset, record in sorted(waits, key=lambda wait: wait[:2]):  # so that each chunk is read once
            if record.offset == offset and await self._loader.is_erased(record):
                positions.add((*partition, offset))
        for topic, number, offset in positions:
            self._executor.run_soon(TopicPartition(topic, number), offset)
        return positions
