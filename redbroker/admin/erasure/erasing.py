"""Erases a key from a topic and from the topics with its copies, or only counts what that would remove.

    sweep ──► mark the topics ──► wait for running handlers ──► sweep again, until one finds nothing

A sweep goes the way of a record: delayed events, the log, retries, dead letters. A record that moves forward meanwhile
is met again. One that a handler or a resend had in memory is found by the next sweep. Nothing stores how far an erasure
has come, so after a crash it is simply repeated.
"""

import asyncio
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from redbroker.admin.erasure.places import Place, find_places, list_declared, require_erasable
from redbroker.admin.erasure.readers import (
    FoundRecord,
    count_unhandled,
    find_first_offsets,
    load_progress,
    load_readers,
    remove_old_reports,
)
from redbroker.admin.erasure.request import Erasure
from redbroker.admin.erasure.unreached import describe_unreached
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.erasure.delayed import count_delayed, erase_delayed
from redbroker.engine.erasure.records import erase_records, find_offsets
from redbroker.engine.log.dead_letter_states import store_letter_states
from redbroker.engine.log.offset_ranges import LEASE_MS, take_resend_lease
from redbroker.engine.reports.service_reports import load_reports

if TYPE_CHECKING:
    from redbroker.admin.caller import Caller
    from redbroker.admin.extensions import AdminExtensions
    from redbroker.engine import Engine
    from redbroker.engine.erasure.selection import Selection
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.reports.service_reports import ServiceReport

SWEEPS_MAX = 5
FOLLOW_S = 4.0
"""Within this time, a running handler has noticed an erasure (`app/handlers/erasures.py`), and renewed its reports."""
RESEND_WAIT_S = 60.0
LEASE_POLL_S = 0.5
COUNTS = ("records", "retries", "dead_letters", "delayed_events")


class Eraser:
    """One erasure, or its preview. No log line, audit line or error has the key. Calls raise KafkaError."""

    def __init__(
        self, engine: Engine, extensions: AdminExtensions, caller: Caller, topic: Topic, keys: Collection[bytes]
    ) -> None:
        self._engine = engine
        self._extensions = extensions
        self._caller = caller
        self._topic = topic
        self._keys = keys
        self._bucket = engine.extensions.create_bucket_eraser(engine)
        self._services: list[ServiceReport] = []
        self._counts = Counter[str]()
        self._swept_ends: dict[tuple[int, Selection], tuple[int, int]] = {}  # of the topic: leader epoch and offset

    async def preview(self) -> Erasure:
        """Count what `erase` would remove now. This changes nothing."""
        places = await self._begin()
        source = places[0]
        records = await self._find_records(source, first_offsets=dict.fromkeys(range(source.topic.partitions), 0))
        self._counts["records"] = sum(map(len, records.values()))
        for place in places:
            with self._hiding_name(place.topic):
                for index, selection in _iter_searches(place):
                    self._counts["delayed_events"] += await count_delayed(self._engine, place.topic, index, selection)
                    if place.kind != "records":
                        self._counts[place.kind] += len(await self._find_offsets(place.topic, index, selection))
        unhandled = count_unhandled(await load_progress(self._engine, self._topic.name), records)
        return await self._build_result(places, unhandled)

    async def erase(self) -> Erasure:
        """Erase the records and their copies, and write the audit line."""
        places = await self._begin()
        progress = await load_progress(self._engine, self._topic.name)
        unhandled = count_unhandled(progress, await self._find_records(places[0], find_first_offsets(progress)))
        async with self._caller.audit_block("erase key", topic=self._topic.name) as audit_fields:
            try:
                await self._sweep_until_clean(places)
            finally:
                audit_fields |= {name: str(self._counts[name]) for name in COUNTS}
        return await self._build_result(places, unhandled)

    # --- searching ---------------------------------------------------------------------------------------------------

    async def _begin(self) -> list[Place]:
        """Return the places to search. Raises if one of them cannot be erased, before anything has changed."""
        await require_erasable(self._engine, self._extensions, self._topic)
        self._services = [seen.report for seen in await load_reports(self._engine.activity, "services")]
        places = await self._find_places()
        for place in places:
            with self._hiding_name(place.topic):
                for index in range(place.topic.partitions):
                    await self._bucket.check(self._engine.log.partitions.get(place.topic, index))
        return places

    async def _find_places(self) -> list[Place]:
        """Return the places as they are now. The first is the topic itself, which may have got more partitions."""
        topic = await self._engine.topics.load_current(self._topic)
        if topic is None:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"The topic {self._topic.name} was deleted.")
        return await find_places(self._engine, topic, self._keys, list_declared(self._services))

    async def _find_records(self, place: Place, first_offsets: Mapping[int, int]) -> dict[int, list[FoundRecord]]:
        """Return the selected records of the partitions in `first_offsets`, from these offsets on."""
        records = defaultdict[int, list[FoundRecord]](list)
        for index, selection in _iter_searches(place):
            if index in first_offsets:
                offsets = await self._find_offsets(place.topic, index, selection, first_offsets[index])
                records[index] += [FoundRecord(offset, selection.key) for offset in offsets]
        return records

    async def _find_offsets(self, topic: Topic, index: int, selection: Selection, first_offset: int = 0) -> list[int]:
        """Return the offsets of the selected records in Redis, and then in the bucket, to which they may move."""
        offsets = set(await find_offsets(self._engine, topic, index, selection, first_offset))
        partition = self._engine.log.partitions.get(topic, index)
        state = await self._engine.log.partitions.load_state(partition)
        if first_offset < state.local_start_offset:
            offsets |= {offset async for offset in self._bucket.find(partition, selection) if offset >= first_offset}
        return sorted(offsets)

    async def _build_result(self, places: Sequence[Place], unhandled: dict[str, int]) -> Erasure:
        visible = {group: count for group, count in unhandled.items() if self._caller.sees_group(group)}
        return Erasure(
            records=self._counts["records"],
            retries=self._counts["retries"],
            dead_letters=self._counts["dead_letters"],
            delayed_events=self._counts["delayed_events"],
            unhandled=visible,
            hidden_groups=len(unhandled) - len(visible),
            remaining=await describe_unreached(self._engine, self._extensions, self._caller, self._services, places),
        )

    # --- erasing -----------------------------------------------------------------------------------------------------

    async def _sweep_until_clean(self, places: Sequence[Place]) -> None:
        """Sweep until nothing is left. The topic is marked even if the first sweep finds nothing, as after a crash."""
        changed_topics = [self._topic, *await self._sweep(places, is_first=True)]
        for _ in range(SWEEPS_MAX):
            await self._let_readers_follow({topic.name: topic for topic in changed_topics})
            changed_topics = await self._sweep(await self._find_places(), is_first=False)
            if not changed_topics:
                return
        raise KafkaError(
            ErrorCode.POLICY_VIOLATION,
            f"Records with this key keep arriving in {self._topic.name}. Those so far are erased. Fix: stop the service"
            " from sending them, and repeat the erasure.",
        )

    async def _sweep(self, places: Sequence[Place], *, is_first: bool) -> list[Topic]:
        """Erase in each place, and return the topics that have had something."""
        changed_topics = []
        for place in places:
            earlier_total = self._counts.total()
            with self._hiding_name(place.topic):
                for index, selection in _iter_searches(place):
                    await self._erase_in_partition(place, index, selection, is_first=is_first)
            if self._counts.total() > earlier_total:
                changed_topics.append(place.topic)
        return changed_topics

    async def _erase_in_partition(self, place: Place, index: int, selection: Selection, *, is_first: bool) -> None:
        topic = place.topic
        delayed_count, end_offset = await erase_delayed(self._engine, topic, index, selection)
        self._counts["delayed_events"] += delayed_count
        if place.kind == "records" and not await self._may_have_more(topic, index, selection, end_offset):
            return
        if place.has_dead_letters and (offsets := await self._find_offsets(topic, index, selection)):
            await self._close_dead_letters(topic, [(index, offset) for offset in offsets if offset < end_offset])
        count = await erase_records(self._engine, topic, index, selection, end_offset)
        self._counts[place.kind] += count
        if is_first or count:  # this reads all objects. What has arrived since the first sweep is also in Redis
            partition = self._engine.log.partitions.get(topic, index)
            self._counts[place.kind] += await self._bucket.erase(partition, selection, end_offset)

    async def _may_have_more(self, topic: Topic, index: int, selection: Selection, end_offset: int) -> bool:
        """Return whether a partition of the topic itself needs this sweep, which goes up to `end_offset`.

        After the first sweep, only the new records are read: the log can be large. A failover can undo a sweep.
        """
        leader_epoch = self._engine.log.partitions.get(topic, index).leader_epoch
        swept_epoch, swept_end = self._swept_ends.get((index, selection), (None, 0))
        self._swept_ends[index, selection] = (leader_epoch, end_offset)
        return swept_epoch != leader_epoch or bool(await find_offsets(self._engine, topic, index, selection, swept_end))

    async def _close_dead_letters(self, topic: Topic, positions: Collection[tuple[int, int]]) -> None:
        """Dismiss dead letters, so that their offsets do not count as open, and no resend takes them.

        This first waits for a running resend, which may have read them already.
        """
        storage = self._engine.storage
        first_partition = self._engine.log.partitions.get(topic, 0)  # it has the lease of the whole topic
        holder = secrets.token_hex(8)
        deadline_s = time.monotonic() + RESEND_WAIT_S
        while await take_resend_lease(storage, first_partition, holder, LEASE_MS):
            if time.monotonic() > deadline_s:
                message = f"Another process resends dead letters of {topic.name}. Fix: repeat the erasure after that."
                raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message)
            await asyncio.sleep(LEASE_POLL_S)
        try:
            await store_letter_states(storage, self._engine.log, topic, positions, "dismissed")
        finally:
            await take_resend_lease(storage, first_partition, holder, lease_ms=0)

    async def _let_readers_follow(self, topics: dict[str, Topic]) -> None:
        """Let running handlers forget what was erased in these topics, wait for that, and clean up the reports."""
        topics = topics | {self._topic.name: self._topic}  # a handler follows only its topic, also for its retries
        now_ms = await self._engine.activity.cluster_now_ms()  # the clock of the reports
        for topic in topics.values():
            with self._hiding_name(topic):
                await self._engine.topics.mark_erased(topic, now_ms)
        readers = await load_readers(self._engine, topics)
        if readers:
            await asyncio.sleep(FOLLOW_S)
        await remove_old_reports(self._engine, topics, readers)

    @contextmanager
    def _hiding_name(self, topic: Topic) -> Iterator[None]:
        """Take the name of a topic out of an error, if the caller may not see it."""
        try:
            yield
        except KafkaError as error:
            if self._caller.sees_topic(topic.name):
                raise
            raise KafkaError(error.code, error.message.replace(topic.name, "(a hidden topic)")) from None


def _iter_searches(place: Place) -> Iterator[tuple[int, Selection]]:
    """Yield each selection for each partition: the number of partitions, or the partitioner, may have changed."""
    for index in range(place.topic.partitions):
        for selection in place.selections:
            yield index, selection
