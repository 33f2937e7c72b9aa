"""Scans return every message exactly once, in both directions, whatever the log looks like."""

import random
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.base.types import TopicPartition
from redbroker.console.search import scanning
from redbroker.console.search.matching import EVERYTHING, Pattern, build_pattern
from redbroker.console.search.scanning import Match, Page, Scan
from redbroker.engine import Engine
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log.log import Append, Appended, Bounds
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.records import HEADER_BYTES, Record, build_batch
from tests.support.engines import engine_on
from tests.support.log_transactions import LogWriter
from tests.support.repetitions import seeds
from tests.support.servers import Server

pytestmark = pytest.mark.slow


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with engine_on(valkey) as engine:
        yield engine


async def append(engine: Engine, topic: Topic, partition: int, records: list[Record], **options: Any) -> int:
    """Store a batch. Returns its first offset."""
    batch = build_batch(records, **options)
    [stored] = await engine.log.append([Append.of(topic, partition, batch)], acks=1, timeout_ms=5_000)
    assert isinstance(stored, Appended)
    return stored.base_offset


async def scan(
    engine: Engine, topic: Topic, wanted: Pattern = EVERYTHING, *, backwards: bool = True, positions: Any = None
) -> Scan:
    """A scan from one end, or from the positions where another one has ended."""
    found = await engine.log.bounds([(topic, index) for index in range(topic.partitions)])
    bounds: Any = dict(enumerate(found))
    if positions is None:
        positions = {index: each.log_end_offset if backwards else 0 for index, each in bounds.items()}
    return Scan(engine, topic, positions, bounds, wanted, backwards=backwards)


async def pages(engine: Engine, topic: Topic, wanted: Pattern, *, backwards: bool, count: int = 70) -> list[Page]:
    """All pages of a scan. Each one begins where the last one has ended."""
    result: list[Page] = []
    while not result or result[-1].unread_count:
        positions = result[-1].positions if result else None
        result.append(
            await (await scan(engine, topic, wanted, backwards=backwards, positions=positions)).read_page(count, 5)
        )
        assert len(result) < 1_000
    return result


def places(found: list[Match]) -> list[tuple[int, int]]:
    return [(partition, record.offset) for partition, record in found]


@pytest.mark.parametrize("backwards", [True, False])
@pytest.mark.parametrize("seed", seeds(quick=1, total=2))
async def test_pages_have_each_message_once(
    engine: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch, backwards: bool, seed: int
) -> None:
    """Batches of all sizes and codecs, with gaps inside and between them, as compaction leaves them."""
    monkeypatch.setattr(scanning, "WINDOW_BYTES_MIN", 300)
    monkeypatch.setattr(scanning, "WINDOW_BYTES_MAX", 3_000)
    dice = random.Random(seed)
    expected = []
    wanted = []
    topic = await engine.topics.create("orders", 3)
    time_ms = 1_000_000
    for _ in range(90):
        partition = dice.randrange(3)
        count = dice.choice((1, 1, 3, 40))
        kept = [number for number in range(count) if dice.random() < 0.8] or [0]
        records = []
        for number in kept:
            time_ms += 1
            value = bytes(dice.choice((0, 10, 2_000))) + (b"needle" if dice.random() < 0.1 else b"straw")
            records.append(Record(number, time_ms, b"k%d" % number, value))
        codec = dice.choice(("none", "gzip", "snappy", "lz4", "zstd"))
        base = await append(engine, topic, partition, records, codec=codec, last_offset_delta=count - 1)
        if dice.random() < 0.1:
            keys = PartitionKeys(engine.settings.key_prefix, TopicPartition("orders", partition))
            entries = valkey.command("XREVRANGE", keys.log, "+", "-", "COUNT", 1)
            valkey.command("XDEL", keys.log, entries[0][0])
            continue
        expected += [(partition, base + record.offset) for record in records]
        wanted += [(partition, base + record.offset) for record in records if b"needle" in (record.value or b"")]
    for looked_for, right in ((EVERYTHING, expected), (build_pattern("NEEDLE"), wanted)):
        got = [each for part in await pages(engine, topic, looked_for, backwards=backwards) for each in part.matches]
        assert sorted(places(got)) == sorted(right)
        for partition in range(3):
            offsets = [record.offset for index, record in got if index == partition]
            assert offsets == sorted(offsets, reverse=backwards)
    first = await (await scan(engine, topic, backwards=backwards)).read_page(10, 5)
    assert places(first.matches) == (expected[::-1] if backwards else expected)[:10]


async def test_a_search_reads_for_a_limited_time_and_says_how_far_it_came(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scanning, "WINDOW_BYTES_MAX", scanning.WINDOW_BYTES_MIN)
    topic = await engine.topics.create("orders", 1)
    for start in range(0, 10_000, 100):
        await append(engine, topic, 0, [Record(each, start, None, b"x" * 100) for each in range(100)])
    part = await (await scan(engine, topic, build_pattern("needle"))).read_page(10, 0)
    assert 100 <= part.read_count < 1_000
    assert part.unread_count == 10_000 - part.read_count == part.positions[0]


async def test_aborted_and_open_transactions_are_not_shown(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1)
    await append(engine, topic, 0, [Record(0, 1, None, b"plain")])
    for number, commit in enumerate((False, True), 1):
        writer = LogWriter(engine.log, topic, number)
        await writer.write((None, b"commit" if commit else b"abort"), (None, b"second"))
        await writer.end(commit=commit)
    await LogWriter(engine.log, topic, 3).write((None, b"open"))
    for backwards in (True, False):
        part = await (await scan(engine, topic, backwards=backwards)).read_page(10, 5)
        values = [record.value for _, record in part.matches]
        assert sorted(filter(None, values)) == [b"commit", b"plain", b"second"]
        assert part.aborted_count == 2
        assert part.unread_count == 0


async def test_damaged_batches_are_named_and_skipped(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1)
    good = [Record(each, each, None, b"good") for each in range(10)]
    await append(engine, topic, 0, good)
    whole = build_batch(good, "zstd")
    for broken in (whole[:-20] + bytes(20), build_batch(good)[:HEADER_BYTES] + b"\xff" * 90):
        [stored] = await engine.log.append([Append.of(topic, 0, broken)], acks=1, timeout_ms=5_000)
        assert isinstance(stored, Appended)
    await append(engine, topic, 0, good)
    for backwards in (True, False):
        part = await (await scan(engine, topic, backwards=backwards)).read_page(100, 5)
        assert len(part.matches) == 20
        assert sorted(fault.partition(" cannot")[0] for fault in part.faults) == [
            "Offsets 10 to 19 of partition 0",
            "Offsets 20 to 29 of partition 0",
        ]


@pytest.mark.parametrize("backwards", [True, False])
async def test_retention_may_delete_messages_during_a_scan(engine: Engine, backwards: bool) -> None:
    topic = await engine.topics.create("orders", 1)
    for start in range(5):
        await append(engine, topic, 0, [Record(each, start, None, b"x" * 50_000) for each in range(2)])
    late = await scan(engine, topic, backwards=backwards)
    await engine.log.trim([(topic, 0, 7)])
    part = await late.read_page(100, 5)
    assert sorted(places(part.matches)) == [(0, 7), (0, 8), (0, 9)]
    assert part.unread_count == 0
    assert not part.faults


async def test_the_newest_messages_of_a_topic_with_large_values_need_few_bytes(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 2)
    for start in range(20):
        for partition in range(2):
            await append(engine, topic, partition, [Record(0, start, None, b"x" * 1_000_000)])
    reading = await scan(engine, topic)
    assert len((await reading.read_page(5, 5)).matches) == 5
    assert reading.nbytes < 9_000_000


async def test_batches_with_many_messages_or_100_mb_open_quickly(engine: Engine) -> None:
    """The event loop serves all users, and a process that it blocks for 20 s ends."""
    topic = await engine.topics.create("orders", 3)
    small = build_batch([Record(each, each, None, b"a%d" % (each % 10)) for each in range(100_000)], "zstd")
    large = build_batch([Record(0, 1_000_000, None, bytes(80 << 20))], "zstd")
    headers = build_batch([Record(0, 1, None, b"", [("", None)] * 100_000)], "zstd")
    for partition, batch in enumerate((small, large, headers)):
        for _ in range(3):
            await engine.log.append([Append.of(topic, partition, batch)], acks=1, timeout_ms=5_000)
    [bound] = [each for each in await engine.log.bounds([(topic, 0)]) if isinstance(each, Bounds)]
    for backwards in (True, False):
        began_s = time.thread_time()
        reading = Scan(
            engine, topic, {0: 300_000 * backwards}, {0: bound}, build_pattern("^a7$", "regex"), backwards=backwards
        )
        part = await reading.read_page(50, 5)
        assert [record.offset % 10 for _, record in part.matches] == [7] * 50
        assert len({record.offset for _, record in part.matches}) == 50
        assert 490 <= part.read_count < 600
        assert time.thread_time() - began_s < 2
    part = await (await scan(engine, topic)).read_page(50, 5)
    assert not part.faults
    assert 1 <= sum(partition == 1 for partition, _ in part.matches) < 3, "the others are on the next page"
