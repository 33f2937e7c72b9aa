"""The search of a trace: all its steps together find exactly the records that were written with the value."""

import itertools
import random
import zlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from redbroker.admin.cluster import Cluster
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.trace import partition_search
from redbroker.admin.trace import search as search_module
from redbroker.admin.trace.query import Query
from redbroker.admin.trace.search import Budget, Search, open_search
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.engine import Engine
from redbroker.engine.janitor.compaction import Compaction
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.loads import counting_loads
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.compression import CODECS
from redbroker.wire.partitioner import choose_partition
from redbroker.wire.records import HEADER_BYTES, Record, build_batch
from tests.support.engines import engine_on
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.repetitions import seeds
from tests.support.tiered import copied_topic, local_range, tiered_engine

pytestmark = [pytest.mark.slow, pytest.mark.anyio]

KEY = b"order-7"
QUERY = Query("order-7")
ONE_ROUND = Budget(nbytes=1)
EVERYTHING = Budget(seconds=600)
STEPS_MAX = 5_000

Position = tuple[str, int, int]
"""Topic, partition and offset."""

CONTENTS: list[tuple[str | None, bytes | None, bytes | None, list[tuple[str, bytes | None]]]] = [
    # where it matches, key, value, headers
    ("key", KEY, b"{}", []),
    ("key", KEY, None, [("correlation-id", KEY)]),
    ("key", b'"order-7"', b"{}", []),
    ("header correlation-id", b"other", b"{}", [("empty", None), ("correlation-id", KEY)]),
    ("value", None, b'{"order":"order-7"}', []),
    (None, b"order-77", b'{"order":"order-77"}', [("correlation-id", b"order-70")]),
    (None, b"other", b"{}", [("order-7", b"")]),
]


@pytest.fixture
async def engine(valkey: Any) -> AsyncIterator[Engine]:
    async with engine_on(valkey) as engine:
        yield engine


async def append(engine: Engine, topic: Topic, partition: int, *batches: bytes) -> int:
    """Append batches, and return the first offset."""
    entries = [Append.of(topic, partition, batch) for batch in batches]
    results = await engine.log.append(entries, acks=1, timeout_ms=30_000)
    assert all(isinstance(result, Appended) for result in results), results
    return results[0].base_offset


def build_keyed(*keys: bytes, at_ms: int = 1_000, size: int = 0) -> bytes:
    return build_batch([Record(index, at_ms, key, bytes(size)) for index, key in enumerate(keys)])


async def begin(cluster: Cluster, cursor: str | None = None, query: Query = QUERY) -> Search:
    return await open_search(cluster, query, cursor, may_read=cluster.is_readable)


async def search_all(cluster: Cluster, cursor: str | None = None, query: Query = QUERY) -> Search:
    search = await begin(cluster, cursor, query)
    await search.step(EVERYTHING)
    return search


def list_positions(search: Search) -> list[Position]:
    return [(found.topic, found.partition, found.record.offset) for found in search.found]


@dataclass
class DrawnTopics:
    """Writes random topics, and remembers where each committed record has the value."""

    engine: Engine
    draw: random.Random
    matches: dict[Position, str] = field(default_factory=dict)
    clock_ms: itertools.count[int] = field(default_factory=lambda: itertools.count(1_000))

    async def write_topic(self, name: str) -> None:
        topic = await self.engine.topics.create(name, self.draw.choice([1, 2, 5]), {"retention.ms": "-1"})
        writers = [LogWriter(self.engine.log, topic, producer_id) for producer_id in (1, 2)]
        uncommitted: dict[int, dict[Position, str]] = {writer.id: {} for writer in writers}
        for _ in range(self.draw.choice([0, 3, 60])):
            records, places = self._draw_records()
            codec = self.draw.choice(list(CODECS))
            writer = self.draw.choice([None, None, *writers])
            if writer is None:
                partition = self._draw_partition(topic)
                offset = await append(self.engine, topic, partition, build_batch(records, codec))
                self.matches |= {(name, partition, offset + index): place for index, place in places.items()}
                continue
            writer.number = writer.number or next(self.clock_ms)
            batch = build_batch(
                records,
                codec,
                producer_id=writer.id,
                producer_epoch=0,
                base_sequence=writer.sequence,
                transactional=True,
            )
            writer.sequence += len(records)
            offset = await writer.append(batch, b"write")
            uncommitted[writer.id] |= {(name, 0, offset + index): place for index, place in places.items()}
            if self.draw.random() < 0.4:
                await self._end_transaction(writer, uncommitted[writer.id])
        for writer in writers:
            if writer.number:
                await self._end_transaction(writer, uncommitted[writer.id])
        if self.draw.random() < 0.3:
            await self._trim(topic)

    def _draw_records(self) -> tuple[list[Record], dict[int, str]]:
        """Return the records of a batch, and by index where they have the value."""
        records = []
        places = {}
        size = self.draw.choice([0, 0, 30, 2_000])
        for index in range(self.draw.choice([1, 1, 4, 30])):
            place, key, value, headers = None, b"other", self.draw.randbytes(size), []
            if self.draw.random() < 0.2:
                place, key, value, headers = self.draw.choice(CONTENTS)
            is_late = self.draw.random() < 0.1
            records.append(Record(index, 1 if is_late else next(self.clock_ms), key, value, headers))
            if place:
                places[index] = place
        return records, places

    def _draw_partition(self, topic: Topic) -> int:
        of_java = choose_partition(KEY, topic.partitions)
        of_librdkafka = zlib.crc32(KEY) % topic.partitions
        return self.draw.choice([of_java, of_librdkafka, self.draw.randrange(topic.partitions)])

    async def _end_transaction(self, writer: LogWriter, matches: dict[Position, str]) -> None:
        commits = self.draw.random() < 0.5
        await writer.end(commit=commits)
        if commits:
            self.matches |= matches
        matches.clear()

    async def _trim(self, topic: Topic) -> None:
        [bounds] = await self.engine.log.bounds([(topic, 0)])
        start = self.draw.randint(0, bounds.high_watermark)
        await self.engine.log.trim([(topic, 0, start)])
        for offset in range(start):
            self.matches.pop((topic.name, 0, offset), None)


@pytest.mark.parametrize("seed", seeds(quick=12, total=300))
async def test_all_steps_together_find_each_match_once(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(partition_search, "WINDOW_BYTES_MIN", draw.choice([100, 2_000]))
    monkeypatch.setattr(partition_search, "WINDOW_BYTES_MAX", draw.choice([2_000, 100_000]))
    found_max = draw.choice([3, 20, 500])
    found_bytes_max = draw.choice([100, 1 << 20, 1 << 20])
    for module in (partition_search, search_module):
        monkeypatch.setattr(module, "FOUND_MAX", found_max)
        monkeypatch.setattr(module, "FOUND_BYTES_MAX", found_bytes_max)
    topics = DrawnTopics(engine, draw)
    for number in range(draw.randint(2, 4)):
        await topics.write_topic(f"topic-{number}")
    query = Query("order-7", in_values=draw.random() < 0.5)
    expected = {position: place for position, place in topics.matches.items() if query.in_values or place != "value"}
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)

    search = await begin(cluster, query=query)
    await append(engine, engine.topics.all()["topic-0"], 0, build_keyed(KEY))  # it is newer than the search
    earlier_pages = []
    for _ in range(STEPS_MAX):
        await search.step(Budget(nbytes=draw.choice([1, 5_000, 200_000])))
        positions = list_positions(search)
        assert len(positions) <= found_max
        for topic in search.progress.complete_topics:
            assert {position for position in expected if position[0] == topic} <= set(positions)
        if search.cursor is None:
            break
        if search.progress.is_full:
            earlier_pages += search.found
            search = await begin(cluster, search.cursor, query)
        elif draw.random() < 0.3:
            search = await begin(cluster, search.cursor, query)
            assert list_positions(search) == positions

    all_found = earlier_pages + search.found
    places = [((found.topic, found.partition, found.record.offset), found.matched_in) for found in all_found]
    assert sorted(places) == sorted(expected.items())
    assert search.progress.is_finished
    assert search.progress.faults == ()


async def test_progress_says_back_to_which_time_all_is_found(engine: Engine) -> None:
    hours = range(1, 21)
    for number in range(6):  # each topic ends at another time
        topic = await engine.topics.create(f"topic-{number}", 1, {"retention.ms": "-1"})
        await append(engine, topic, 0, *(build_keyed(KEY, at_ms=hour + 5 * number, size=60_000) for hour in hours))
    all_times_ms = sorted(hour + 5 * number for number in range(6) for hour in hours)
    search = await begin(OverRedis(engine, ADMIN_EXTENSIONS))
    assert (search.progress.searched_count, search.progress.unread_count) == (0, 120)

    reached = []
    while search.can_step:
        await search.step(ONE_ROUND)
        progress = search.progress
        assert (progress.searched_count, progress.unread_count) == (len(search.found), 120 - len(search.found))
        if (since_ms := progress.searched_back_to_ms) is not None:
            reached.append(since_ms)
            newer_ms = [found.record.timestamp for found in search.found if found.record.timestamp > since_ms]
            assert newer_ms == [time_ms for time_ms in all_times_ms if time_ms > since_ms]
    assert len(set(reached)) >= 3
    assert reached == sorted(reached, reverse=True)


async def test_the_topic_with_the_newest_records_is_finished_first(engine: Engine) -> None:
    for day in range(10):
        topic = await engine.topics.create(f"day-{day}", 1, {"retention.ms": "-1"})
        await append(engine, topic, 0, *[build_keyed(KEY, at_ms=day, size=60_000)] * 12)
    search = await begin(OverRedis(engine, ADMIN_EXTENSIONS))
    while "day-9" not in search.progress.complete_topics:
        await search.step(ONE_ROUND)
    assert sum(found.topic == "day-0" for found in search.found) == 1  # only to learn its time


async def test_a_step_ends_with_its_time_and_with_the_quota_of_a_page(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1)
    await append(engine, topic, 0, *[build_keyed(KEY, size=100_000)] * 30)
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    search = await open_search(cluster, QUERY, may_read=cluster.is_readable, now_s=itertools.count().__next__)
    await search.step(Budget(seconds=2))  # each look at the clock takes a second
    assert len(search.found) == 2
    with counting_loads() as loads:
        loads.page_bytes = 1
        await search.step(EVERYTHING)
    assert 2 < len(search.found) < 10


async def test_the_partitions_of_the_key_are_finished_first(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 30)
    key_partitions = {choose_partition(KEY, 30), zlib.crc32(KEY) % 30}
    for partition in range(30):
        if partition in key_partitions:
            await append(engine, topic, partition, build_keyed(KEY))
        await append(engine, topic, partition, *[build_keyed(b"other", size=50_000)] * 8)
    search = await begin(OverRedis(engine, ADMIN_EXTENSIONS))
    while not search.progress.has_searched_key_partitions:
        await search.step(ONE_ROUND)
    assert {found.partition for found in search.found} == key_partitions
    assert search.progress.unread_count > 4 * search.progress.searched_count


async def test_a_long_partition_of_the_key_does_not_hide_a_new_header_in_another(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 4)
    key_partitions = search_module.list_key_partitions([KEY], 4)
    await append(engine, topic, min(key_partitions), *[build_keyed(b"other", size=200_000)] * 30)
    other_partition = min(set(range(4)) - key_partitions)
    await append(engine, topic, other_partition, build_batch([Record(0, 1_000, None, b"", [("id", KEY)])]))
    search = await begin(OverRedis(engine, ADMIN_EXTENSIONS))
    while not search.found:
        await search.step(ONE_ROUND)
    assert not search.progress.has_searched_key_partitions


async def test_a_cursor_gives_no_access_to_a_topic_that_may_not_be_read(engine: Engine) -> None:
    for name in ("orders", "salaries"):
        topic = await engine.topics.create(name, 1)
        await append(engine, topic, 0, *[build_keyed(KEY, size=100_000)] * 2)
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    of_admin = await begin(cluster)
    await of_admin.step(ONE_ROUND)
    assert {found.topic for found in of_admin.found} == {"orders", "salaries"}
    search = await open_search(cluster, QUERY, of_admin.cursor, may_read=lambda name: name == "orders")
    await search.step(EVERYTHING)
    assert list_positions(search) == [("orders", 0, 0), ("orders", 0, 1)]
    assert search.progress.unreadable_topics == ("salaries",)


async def test_a_wrong_cursor_is_refused(engine: Engine) -> None:
    await append(engine, await engine.topics.create("orders", 1), 0, build_keyed(KEY))
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    cursor = (await begin(cluster)).cursor
    for wrong_cursor in ("", "x", cursor[:-3], cursor[:8], cursor + "+", cursor[:8] + "ä", cursor[:20] + cursor[24:]):
        with pytest.raises(UsageError, match="begin the trace again"):
            await begin(cluster, wrong_cursor)
    with pytest.raises(UsageError, match="another trace"):
        await begin(cluster, cursor, Query("order-7", in_values=True))


async def test_a_damaged_batch_is_reported_and_its_topic_is_never_complete(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1)
    compressed = build_batch([Record(0, 1_000, KEY, b"")], "gzip")
    damaged = compressed[:HEADER_BYTES].ljust(len(compressed), b"?")
    await append(engine, topic, 0, *[build_keyed(KEY, size=100_000)] * 3, damaged)
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    search = await begin(cluster)
    await search.step(ONE_ROUND)
    [fault] = search.progress.faults
    assert fault.startswith("Offsets 3 to 3 of orders:0 cannot be searched")
    search = await search_all(cluster, search.cursor)
    assert len(search.found) == 3
    assert search.progress.is_finished
    assert search.progress.complete_topics == set()
    assert search.progress.faults == ("An earlier step could not search a part of orders:0.",)


async def test_an_open_transaction_is_reported(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1)
    await append(engine, topic, 0, build_keyed(KEY))
    await LogWriter(engine.log, topic, 1).write((KEY, b"open"))
    search = await search_all(OverRedis(engine, ADMIN_EXTENSIONS))
    assert list_positions(search) == [("orders", 0, 0)]
    assert search.progress.faults == (
        "orders:0 had an open transaction when this trace began, so its records from offset 1 on are not searched.",
    )


async def test_a_cursor_remembers_what_a_transaction_has_hidden(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1)
    await append(engine, topic, 0, build_keyed(KEY))
    writer = LogWriter(engine.log, topic, 1)
    await writer.write((b"other", b"open"))
    await append(engine, topic, 0, build_keyed(KEY))
    first = await begin(OverRedis(engine, ADMIN_EXTENSIONS))
    await writer.end(commit=True)
    search = await search_all(OverRedis(engine, ADMIN_EXTENSIONS), first.cursor)
    assert list_positions(search) == [("orders", 0, 0)]
    [fault] = search.progress.faults
    assert "from offset 1 on are not searched" in fault


@pytest.mark.parametrize("method", ["read", "load_bounds"])
async def test_a_partition_that_fails_is_reported_and_tried_again_from_the_cursor(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    await append(engine, await engine.topics.create("orders", 1), 0, build_keyed(KEY))

    async def fail(*_arguments: Any, **_options: Any) -> list[KafkaError]:
        return [KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis does not respond.")]

    broken_cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    monkeypatch.setattr(broken_cluster, method, fail)
    search = await search_all(broken_cluster)
    assert not search.can_step
    assert not search.progress.is_finished
    assert search.progress.faults == ("orders:0 cannot be read: Redis does not respond.",)
    search = await search_all(OverRedis(engine, ADMIN_EXTENSIONS), search.cursor)
    assert list_positions(search) == [("orders", 0, 0)]


async def test_records_that_are_deleted_during_a_search_end_it(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1)
    await append(engine, topic, 0, *[build_keyed(KEY, size=20_000)] * 30)
    search = await begin(OverRedis(engine, ADMIN_EXTENSIONS))
    await search.step(ONE_ROUND)
    await engine.log.trim([(topic, 0, 25)])
    await search.step(EVERYTHING)
    assert [found.record.offset for found in search.found] == [25, 26, 27, 28, 29]
    assert search.progress.is_finished


async def test_a_cursor_is_not_used_for_a_new_topic_of_the_same_name(engine: Engine) -> None:
    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    await append(engine, await engine.topics.create("orders", 1), 0, build_keyed(b"other"))
    cursor = (await begin(cluster)).cursor
    await engine.topics.delete("orders")
    await append(engine, await engine.topics.create("orders", 1), 0, build_keyed(KEY), build_keyed(KEY))
    search = await search_all(cluster, cursor)
    assert search.found == []
    assert search.progress.complete_topics == set()


@pytest.mark.parametrize("seed", seeds(quick=2, total=40))
async def test_a_compacted_topic_gives_what_a_consumer_reads(
    valkey: Any, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    draw = random.Random(seed)
    monkeypatch.setattr(partition_search, "WINDOW_BYTES_MIN", 100)
    monkeypatch.setattr(partition_search, "WINDOW_BYTES_MAX", 1_000)
    async with engine_on(valkey, compaction_cpu_share=1) as engine:
        topic = await engine.topics.create("stock", 1, {"cleanup.policy": "compact"})
        for _ in range(60):
            key_count = draw.choice([2, 2, 10_000])  # most batches lose all their records
            keys = [b"%d" % draw.randrange(key_count) for _ in range(draw.randint(1, 20))]
            records = [Record(index, 1_000, key, b"x", [("id", KEY)]) for index, key in enumerate(keys)]
            await append(engine, topic, 0, build_batch(records, draw.choice(list(CODECS))))
        partition = engine.log.partitions.get(topic, 0)
        while await Compaction(engine.storage, engine.log.partitions, partition, engine.settings, JanitorStats()).run():
            pass
        offsets = [offset for offset, _ in await read_committed(engine.log, topic)]
        search = await search_all(OverRedis(engine, ADMIN_EXTENSIONS))
    assert len(offsets) < offsets[-1]
    assert [found.record.offset for found in search.found] == offsets


async def test_records_in_the_bucket_are_found(valkey: Any, tmp_path: Path) -> None:
    async with tiered_engine(valkey.url, tmp_path) as engine:
        topic = await copied_topic(engine, batches=100)
        _, local_start, _ = await local_range(engine, topic)
        assert local_start > 100
        search = await search_all(OverRedis(engine, ADMIN_EXTENSIONS), query=Query("k"))
    assert [found.record.offset for found in search.found] == list(range(200))
