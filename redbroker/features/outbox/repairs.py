"""Finds out what Redis has lost of the events that were sent, and puts these back at the start of the outbox.

    closed ── none of its keys is busy ─► check the receipts, put back ─► open, in the leader epochs of the check
       ▲                                                                    │
       └──────── a send is fenced, or a look finds another epoch ◄──────────┘

The relay sends only to open topics, and each begins closed. `relay_producer.py` keeps a send from passing a loss.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from typing import TYPE_CHECKING, cast

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.producer.partition_queue import TOPIC_CHANGED
from redbroker.features.outbox.database import Database, Statements
from redbroker.features.outbox.kept_runs import KeptRuns
from redbroker.features.outbox.loss_reports import LossReports
from redbroker.features.outbox.ownership import Ownership, create_witnesses
from redbroker.features.outbox.reader import Row
from redbroker.features.outbox.receipts import ALL, NO_EPOCH, CheckedTopic, Receipt, Run, find_first_lost
from redbroker.features.outbox.relay_producer import RelayProducer
from redbroker.features.outbox.sent_rows import SentRows, StoredRow

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.metadata.topic import Topic

WATCH_S = 5.0
"""How often the relay looks for a loss that no send has shown."""
PARTITIONS_PER_S = 100
"""It looks at very many partitions less often."""
RETRY_S = 0.25
SILENT_S = 1.0
"""How often it looks while a partition does not respond, or expired rows are left."""
EPOCH_S = 1.0
"""A topic stays closed for so long after a repair. Leader epochs count seconds, so a second loss within this time can
begin the same epoch again, and no receipt would prove it."""

type Place = tuple[str, int]
"""The name of a topic, and a partition."""


class Repairs:
    """Keeps the stored rows of one relay, and decides to which topics it may send.

    list_busy_topics  returns the topics with rows that are being sent, or are not kept yet
    on_open           is called when rows should be read again
    """

    def __init__(
        self,
        sender: Sender,
        sql: Statements,
        database: Database,
        ownership: Ownership,
        list_busy_topics: Callable[[], set[str]],
        on_open: Callable[[], None],
    ) -> None:
        self.checked: dict[str, CheckedTopic] = {}
        self.producer: RelayProducer | None = None
        """Sends the rows that are to be kept. None on old tables, in a test, and if the table has another cluster."""
        self.is_due = asyncio.Event()
        """Is set when `watch` should not wait."""
        self._sender = sender
        self._rows = SentRows(sql, database, sender)
        self._ownership = ownership
        self._list_busy_topics = list_busy_topics
        self._on_open = on_open
        self._runs = KeptRuns(self._rows)
        self.reports = LossReports(sender)
        self._opened_producer: RelayProducer | None = None
        self._closed: set[str] = set()
        self._repaired_s: dict[str, float] = {}  # when each topic was last repaired
        self._lock = asyncio.Lock()
        self._next_look_s = -math.inf

    def is_closed(self, name: str) -> bool:
        """Return whether the events of a topic must wait for a check."""
        return self.producer is not None and (name in self._closed or name not in self.checked)

    def has_earlier_epoch(self, name: str) -> bool:
        """Return whether Redis may have gone back since the relay has sent a kept event to this topic."""
        checked = self.checked.get(name)
        return checked is not None and not all(map(checked.is_current, self._runs.list_runs(name)))

    def list_closed(self) -> list[str]:
        """Return the topics that wait for a check."""
        return [] if self.producer is None else list(self._closed)

    def close_topic(self, name: str) -> None:
        """Have a topic checked before more is sent to it."""
        self._closed.add(name)
        self.is_due.set()

    def take_over(self) -> None:
        """Trust no earlier check, because another relay may have sent meanwhile."""
        self._runs.forget()
        self._closed.update(self.checked)
        self._next_look_s = -math.inf
        self.is_due.set()

    def expect_rows(self) -> None:
        """Note that another relay may have kept rows."""
        self._runs.expect_rows()

    async def read_open(self, read: Awaitable[list[Row]]) -> list[Row]:
        """Await a read, and return the rows of the topics that were open throughout. The others are checked soon."""
        checked_before = {name: checked for name, checked in self.checked.items() if name not in self._closed}
        rows = await read
        if not rows or not await self._is_keeping():
            return rows
        open_names = set()
        for name in {row.event.topic for row in rows}:
            if self.is_closed(name):
                self.close_topic(name)
            elif self.checked[name] is checked_before.get(name):
                open_names.add(name)
            else:  # the read may have missed rows that were put back
                self._on_open()
        return [row for row in rows if row.event.topic in open_names]

    async def keep(self, stored_rows: Sequence[StoredRow]) -> None:
        """Delete stored rows from the outbox, and keep them. After an error, call it again."""
        if any(receipt is not None for _, receipt in stored_rows):
            if not create_witnesses(self._sender.engine).is_supported:
                stored_rows = await self._confirm_epochs(stored_rows)
            await self._runs.keep(stored_rows)
        else:
            await self._rows.keep(stored_rows, whole_ms=0)

    async def watch(self) -> float:
        """Check the closed topics, and now and then look at all others. Return the seconds until the next call."""
        if not await self._is_keeping():
            return WATCH_S
        if time.monotonic() < self._next_look_s:
            await self._check(self._closed)
        else:
            doubtful_places = await self._look()
            await self._check(self._closed)
            await self._expire(doubtful_places)
        return RETRY_S if self._closed else max(0, self._next_look_s - time.monotonic())

    async def check_on_standby(self, names: Iterable[str]) -> None:
        """Check topics to which this relay is about to send, although another one holds the lock."""
        self._runs.forget()
        await self._check(names)

    async def hand_over(self) -> None:
        """Store what the next relay needs. The time since the last look counts, or a script would never expire rows."""
        self._runs.advance_clock(step_max_s=WATCH_S)
        await self._runs.store()

    async def close(self) -> None:
        """Close the producer. Events that it has not stored stay in the outbox."""
        if self._opened_producer is not None:
            await self._opened_producer._close(timeout_s=0)

    async def _is_keeping(self) -> bool:
        """Return whether sent rows are kept now, and set `producer`."""
        is_keeping = self._ownership.cluster_id is not None and await self._rows.is_usable()
        if is_keeping and self._opened_producer is None:
            async with self._lock:
                if self._opened_producer is None:
                    producer = RelayProducer(self._sender, self, create_witnesses(self._sender.engine))
                    await producer.open()
                    self._opened_producer = producer
        self.producer = self._opened_producer if is_keeping else None
        return is_keeping

    async def _load_runs(self) -> None:
        """Read what was kept lately. If another relay has sent it in an epoch that is not checked, close its topic."""
        for span in await self._runs.load():
            checked = self.checked.get(span.topic)
            if checked is None or not (checked.is_current(span.run) or span.run.epoch == NO_EPOCH):
                self._closed.add(span.topic)

    # --- checking ------------------------------------------------------------------------------------------------

    async def _check(self, names: Iterable[str]) -> None:
        """Put back what these topics have lost, and open them. One stays closed if it is busy, or Redis fails."""
        names = set(names)
        if not names or not await self._is_keeping():
            return
        self._closed |= names
        async with self._lock:
            names -= self._list_busy_topics()
            if not names:
                return
            await self._load_runs()
            began_s = time.monotonic()
            try:
                await self._sender.engine.topics.refresh()
                for name in sorted(names):
                    await self._check_topic(name)
            except KafkaError as error:
                self.reports.note_failed_check(error, waited_s=time.monotonic() - began_s)
            else:
                self.reports.end_failed_check()

    async def _check_topic(self, name: str) -> None:
        """Put back what a topic has lost, and open it. Raises KafkaError."""
        # An empty Redis lacks all events, but gets none without `redbroker outbox move`. It can be emptied or restored
        # at any time, so the evidence counts only if the cluster was ours before and after it.
        witnesses = create_witnesses(self._sender.engine)
        cluster_id = await witnesses.load_cluster_id()
        checked = await self._describe(name)
        if cluster_id != checked.cluster_id:
            return
        runs = self._runs.list_runs(name)
        firsts = await asyncio.gather(*(self._find_first_lost(name, checked, run) for run in runs))
        if await witnesses.load_cluster_id() != cluster_id:
            return
        first_by_run = {
            run: first
            for run, first in zip(runs, firsts, strict=True)
            if first is not None and first <= self._runs.get_span(name, run).last
        }
        if first_by_run:
            await self._repair(name, first_by_run)
            self._repaired_s[name] = time.monotonic()
        if time.monotonic() - self._repaired_s.get(name, -math.inf) < EPOCH_S:
            return
        self.checked[name] = checked
        self._closed.discard(name)
        if checked.topic is not None and len(checked.epochs) < checked.topic.partitions:
            self._next_look_s = min(self._next_look_s, time.monotonic() + SILENT_S)
        self._on_open()

    async def _describe(self, name: str) -> CheckedTopic:
        """Return a topic as it is now, and let Redis remember its id. An error that lasts is left to the sends."""
        engine = self._sender.engine
        cluster_id = self._ownership.cluster_id
        if cluster_id is None:
            raise KafkaError(ErrorCode.INCONSISTENT_CLUSTER_ID)
        topic = None
        is_witnessed = False
        try:
            topic = await engine.topics.find(name)
            is_witnessed = topic is not None and await create_witnesses(engine).witness_topic(name, topic.id)
        except KafkaError as error:
            if error.retriable:
                raise
        if topic is None:
            return CheckedTopic(cluster_id, topic=None, is_witnessed=False, epochs={})
        results = await self._load_epochs([(topic, partition) for partition in range(topic.partitions)])
        epochs = {partition: epoch for partition, epoch in enumerate(results) if not isinstance(epoch, KafkaError)}
        return CheckedTopic(cluster_id, topic, is_witnessed, epochs)

    async def _find_first_lost(self, name: str, checked: CheckedTopic, run: Run) -> int | None:
        """Return from which position on a run must be sent again. If its partition fails, it loses its epoch."""
        if run.cluster_id != checked.cluster_id:
            return ALL if self._ownership.resends else None
        engine = self._sender.engine
        try:
            return await find_first_lost(engine, create_witnesses(engine), name, checked, run)
        except KafkaError as error:
            if error.retriable and not checked.has_topic_of(run):
                raise
            if error.retriable:
                checked.epochs.pop(run.partition, None)
            return None

    async def _repair(self, name: str, first_by_run: dict[Run, int]) -> None:
        """Put the lost events of a topic back into the outbox, and report that."""
        count = await self._rows.put_back(name, first_by_run)
        if count:
            self.reports.note_repair(name, count)
        if any(first <= self._runs.get_span(name, run).last_expired for run, first in first_by_run.items()):
            self.reports.note_older_loss(name)
        await self._runs.cut(name, first_by_run)

    async def _load_epochs(self, partitions: Sequence[tuple[Topic, int]]) -> list[int | KafkaError]:
        """Return the leader epoch of each partition, or a retriable error. After any other, it is `NO_EPOCH`."""
        queries = [(topic, partition, NO_EPOCH) for topic, partition in partitions]
        epochs: list[int | KafkaError] = []
        for result in await self._sender.engine.log.epoch_end(queries, fail_fast=True):
            if not isinstance(result, KafkaError):
                epochs.append(result.leader_epoch)
            else:
                epochs.append(result if result.retriable else NO_EPOCH)
        return epochs

    # --- looking -------------------------------------------------------------------------------------------------

    async def _look(self) -> set[Place]:
        """Close the topics whose leader epochs have changed, and let time pass. Return the partitions in doubt."""
        async with self._lock:
            if self._runs.has_new_rows:
                await self._load_runs()
            places = self._list_watched_places()
            whole_places = await self._find_unchanged(places)
            interval_s = max(WATCH_S, len(places) / PARTITIONS_PER_S)
            is_waiting = any(partition not in self.checked[name].epochs for name, partition in places)
            self._next_look_s = time.monotonic() + (SILENT_S if is_waiting else interval_s)
            if places and not whole_places:
                self._runs.stop_clock()
            else:
                self._runs.advance_clock(step_max_s=2 * interval_s)
            return places - whole_places

    async def _expire(self, doubtful_places: set[Place]) -> None:
        """Delete the rows that are old enough, unless Redis may have lost them."""

        def has_topic(name: str, run: Run) -> bool:
            return name in self.checked and self.checked[name].has_topic_of(run)

        def is_doubtful(name: str, run: Run) -> bool:
            if name in self._closed or name not in self.checked or (name, run.partition) in doubtful_places:
                return True
            return has_topic(name, run) and run.partition not in self.checked[name].epochs

        async with self._lock:
            if not await self._runs.expire(is_doubtful, has_topic):
                self._next_look_s = min(self._next_look_s, time.monotonic() + SILENT_S)

    def _list_watched_places(self) -> set[Place]:
        """Return the partitions that have kept events, or that did not respond when their topic was checked."""
        places: set[Place] = set()
        for name, checked in self.checked.items():
            if checked.topic is not None:
                partitions = {run.partition for run in self._runs.list_runs(name) if checked.has_topic_of(run)}
                partitions |= set(range(checked.topic.partitions)) - checked.epochs.keys()
                places.update((name, partition) for partition in partitions)
        return places

    async def _find_unchanged(self, places: Collection[Place]) -> set[Place]:
        """Return the partitions that are still in their checked epoch. Close the topics of those that are not."""
        places = sorted(places)
        checks = [self.checked[name] for name, _ in places]
        partitions = [(cast("Topic", checked.topic), place[1]) for checked, place in zip(checks, places, strict=True)]
        unchanged = set()
        with contextlib.suppress(KafkaError):
            epochs = await self._load_epochs(partitions)
            for (name, partition), checked, epoch in zip(places, checks, epochs, strict=True):
                if epoch == checked.epochs.get(partition):
                    unchanged.add((name, partition))
                elif not isinstance(epoch, KafkaError) or epoch.code in TOPIC_CHANGED:
                    self.close_topic(name)
        return unchanged

    async def _confirm_epochs(self, stored_rows: Sequence[StoredRow]) -> list[StoredRow]:
        """Return the rows without the epochs that have ended since the check, for brokers that pin no batch.

        Such an event may be in the next epoch, where its receipt would prove a loss that has not happened.
        """
        places = {(row.event.topic, receipt.run.partition) for row, receipt in stored_rows if receipt is not None}
        unchanged = await self._find_unchanged(places)
        confirmed_rows = []
        for row, receipt in stored_rows:
            if receipt is not None and (row.event.topic, receipt.run.partition) not in unchanged:
                receipt = Receipt(receipt.run._replace(epoch=NO_EPOCH), receipt.position)
            confirmed_rows.append(StoredRow(row, receipt))
        return confirmed_rows
