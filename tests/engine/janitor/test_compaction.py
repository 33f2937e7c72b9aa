"""Compaction, compared with a simple model and interrupted between its steps."""

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import KafkaError
from redbroker.engine.janitor.compaction import Compaction, digest_key
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.log import reading
from redbroker.engine.log.log import Append, Log, Read, ReadResult
from redbroker.engine.log.partition import Partition
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.scripts import script
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch, iter_records, read_header
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.repetitions import in_long, quick_and_long
from tests.support.storages import on_masters

Row = tuple[int, bytes, bytes | None]


class CompactedLog:
    """The only partition of a compacted topic, on a real server."""

    def __init__(self, storage: RedisStorage, config: Settings, **configs: str) -> None:
        self.storage = storage
        self.config = config
        self.notifications = RedisNotifications(storage, config)
        self.log = Log(storage, self.notifications, config)
        self.topic = Topic(f"t{uuid.uuid4().hex}", uuid.uuid4(), 1, {"cleanup.policy": "compact", **configs}, 1)
        self.partition = self.log.partitions.get(self.topic, 0)
        self.stats = JanitorStats()

    async def put(self, rows: list[tuple[bytes | None, bytes | None]], codec: str = "none", time: int = 1000) -> None:
        batch = build_batch([Record(i, time + i, key, value, []) for i, (key, value) in enumerate(rows)], codec)
        [result] = await self.log.append([Append.of(self.topic, 0, batch)], acks=1, timeout_ms=1000)
        assert not isinstance(result, KafkaError)

    def compaction(self) -> Compaction:
        return Compaction(self.storage, self.log.partitions, self.partition, self.config, self.stats)

    async def compact(self) -> None:
        while await self.compaction().run():
            pass

    async def rows(self, offset: int = 0) -> list[Row]:
        """All records from an offset on, read as a consumer does."""
        found: list[Row] = []
        while True:
            [result] = await self.log.read([Read(self.topic, 0, offset, 5_000)], max_bytes=5_000)
            assert not isinstance(result, KafkaError)
            for each in result.batches:
                shift = each.base_offset
                found += [
                    (record.offset + shift, record.key or b"", record.value)
                    for record in iter_records(each.batch)
                    if record.offset + shift >= offset
                ]
            if not result.batches:
                assert offset == result.high_watermark, "a consumer would never reach the end"
                return found
            last = result.batches[-1]
            offset = last.base_offset + read_header(last.batch).last_offset_delta + 1

    async def entries(self) -> list[Any]:
        """The stream of the log, as it is stored."""
        return list(await self.storage.call(self.partition.keys.log, "XRANGE", self.partition.keys.log, "-", "+"))

    async def state(self, *fields: str) -> list[Any]:
        return list(await self.storage.call(self.partition.keys.state, "HMGET", self.partition.keys.state, *fields))


@contextlib.asynccontextmanager
async def compacted_log(url: str, configs: dict[str, str] | None = None, **options: Any) -> AsyncIterator[CompactedLog]:
    config = Settings(storage_url=url, compaction_cpu_share=1, **options)
    storage = await RedisStorage.open(config, EXTENSIONS)
    compacted = CompactedLog(storage, config, **(configs or {}))
    try:
        yield compacted
    finally:
        await compacted.log.close()
        await compacted.notifications.close()
        await storage.close()


@pytest.fixture
async def compacted(valkey: Any) -> AsyncIterator[CompactedLog]:
    async with compacted_log(valkey.url) as compacted:
        yield compacted


def reference(rows: list[Row], untouched: int, gone: frozenset[bytes] = frozenset()) -> list[Row]:
    """What a compaction keeps, if it ends at offset `untouched`."""
    newest = {key: offset for offset, key, _ in rows if offset < untouched and key}
    return [row for row in rows if row[0] >= untouched or (newest.get(row[1]) == row[0] and row[1] not in gone)]


KEYS = [b"a", b"b", b"c", b"d" * 40, b"e" * 40]
BATCHES = st.lists(
    st.tuples(
        st.lists(
            st.tuples(st.sampled_from(KEYS), st.one_of(st.none(), st.binary(max_size=30))), min_size=1, max_size=6
        ),
        st.sampled_from(["none", "gzip", "lz4", "zstd", "snappy"]),
    ),
    min_size=2,
    max_size=25,
)


@pytest.mark.parametrize("keys_bytes", [1 << 26, 4_096])
@pytest.mark.parametrize("examples", quick_and_long(3, 12))
def test_the_newest_record_of_each_key_is_kept_at_its_offset(valkey: Any, keys_bytes: int, examples: int) -> None:
    async def agrees(rounds: list[list[Any]]) -> None:
        async with compacted_log(valkey.url, compaction_keys_bytes_max=keys_bytes) as compacted:
            for batches in rounds:
                for rows, codec in batches:
                    await compacted.put(rows, codec)
                before = await compacted.rows()
                newest = len(batches[-1][0])
                await compacted.compact()
                next_offset = int((await compacted.state("next"))[0])
                after = await compacted.rows()
                assert after == reference(before, next_offset - newest)
                for offset in range(next_offset):
                    assert await compacted.rows(offset) == [row for row in after if row[0] >= offset]
                [bounds] = await compacted.log.bounds([(compacted.topic, 0)])
                entries = await compacted.entries()
                assert not isinstance(bounds, KafkaError)
                assert bounds.nbytes == sum(len(fields[1]) for _, fields in entries)

    @settings(max_examples=examples, suppress_health_check=list(HealthCheck))
    @given(st.lists(BATCHES, min_size=1, max_size=2))
    def model(rounds: list[list[Any]]) -> None:
        asyncio.run(agrees(rounds))

    model()


async def test_a_tombstone_is_deleted_after_delete_retention_ms(valkey: Any) -> None:
    async with compacted_log(valkey.url, {"delete.retention.ms": "0"}) as compacted:
        await compacted.put([(b"a", b"1"), (b"b", b"1"), (b"a", None)])
        await compacted.put([(b"z", b"end")])
        await compacted.compact()
        assert [row[:2] for row in await compacted.rows()] == [(1, b"b"), (2, b"a"), (3, b"z")]
        assert await compacted.state("tombstones") == [b"1"]
        await asyncio.sleep(0.01)
        await compacted.compact()
        assert [row[:2] for row in await compacted.rows()] == [(1, b"b"), (3, b"z")]
        assert await compacted.state("tombstones") == [b"0"]
    async with compacted_log(valkey.url, {"delete.retention.ms": "60000"}) as compacted:
        await compacted.put([(b"a", b"1"), (b"a", None)])
        await compacted.put([(b"z", b"end")])
        await compacted.compact()
        await compacted.compact()
        assert [row[:2] for row in await compacted.rows()] == [(1, b"a"), (2, b"z")]


async def test_young_batches_and_open_transactions_are_not_compacted(valkey: Any) -> None:
    async with compacted_log(valkey.url, {"min.compaction.lag.ms": "60000"}) as compacted:
        now = 1000 * int((await on_masters(compacted.storage, "TIME"))[0][1][0])
        await compacted.put([(b"a", b"1"), (b"a", b"2")])
        await compacted.put([(b"a", b"3"), (b"a", b"4")], time=now)
        await compacted.put([(b"z", b"end")])
        await compacted.compact()
        assert [row[0] for row in await compacted.rows()] == [1, 2, 3, 4]
    async with compacted_log(valkey.url) as compacted:
        await compacted.put([(b"a", b"1"), (b"a", b"2")])
        await compacted.put([(b"b", b"end")])
        writer = LogWriter(compacted.log, compacted.topic, 7)
        await writer.write((b"a", b"3"))
        await compacted.put([(b"a", b"4")])
        await compacted.put([(b"z", b"end")])
        await compacted.compact()
        assert [row[0] for row in await compacted.rows()] == [1, 2, 3, 4, 5]
        await writer.end(commit=True)
        await compacted.compact()
        assert [row[0] for row in await compacted.rows()] == [2, 4, 5, 6]


async def test_a_compaction_removes_aborted_records_and_markers(compacted: CompactedLog) -> None:
    first, second = (LogWriter(compacted.log, compacted.topic, each) for each in (1, 2))
    await compacted.put([(b"a", b"old"), (b"b", b"kept")])
    await first.write((b"a", b"committed"))
    await second.write((b"a", b"aborted"), (b"b", None))
    await first.end(commit=True)
    await second.end(commit=False)
    assert await second.write((b"c", b"aborted later")) == 7
    await compacted.put([(b"d", b"kept"), (b"d2", b"kept")])
    await compacted.compact()
    await second.end(commit=False)
    assert await read_committed(compacted.log, compacted.topic) == [
        (1, b"kept"),
        (2, b"committed"),
        (8, b"kept"),
        (9, b"kept"),
    ]
    assert [row[0] for row in await compacted.rows()] == [1, 2, 6, 7, 8, 9, 10], "6 is the last one before 7"
    await compacted.put([(b"z", b"end")])
    await compacted.compact()
    assert [row[0] for row in await compacted.rows()] == [1, 2, 8, 9, 11]
    keys = compacted.partition.keys
    assert await compacted.storage.call(keys.aborted, "EXISTS", keys.aborted) == 0
    assert (await second.write((b"c", b"new")), second.sequence) == (12, 4), "the producer continues"


async def test_a_compaction_amid_a_read_does_not_reveal_aborted_records(
    compacted: CompactedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first round has records of an aborted transaction. The next one no longer finds its marker."""
    writer = LogWriter(compacted.log, compacted.topic, 1)
    for value in (b"aborted", b"too"):
        await writer.write((value, value))
    await writer.end(commit=False)
    await writer.write((b"a", b"committed"))
    await writer.end(commit=True)
    await compacted.put([(b"z", b"end")])
    monkeypatch.setattr(Partition, "estimate_entry_count", lambda *_: 1)
    call = compacted.storage.call
    rounds = 0

    async def counted(key: bytes, command: str, *words: Any, **options: Any) -> Any:
        nonlocal rounds
        reply = await call(key, command, *words, **options)
        rounds += command == "XRANGE"
        if (command, rounds) == ("XRANGE", 1):
            monkeypatch.undo()
            await compacted.compact()
        return reply

    monkeypatch.setattr(
        compacted.storage, "call", lambda *words, **more: asyncio.ensure_future(counted(*words, **more))
    )
    assert await read_committed(compacted.log, compacted.topic) == [(3, b"committed"), (5, b"end")]
    assert compacted.stats.compactions == 1


async def test_producer_state_and_timestamps_survive_a_compaction(compacted: CompactedLog) -> None:
    sent = [
        build_batch([Record(0, 5_000 - i, b"a", b"%d" % i, [])], producer_id=9, producer_epoch=0, base_sequence=i)
        for i in range(200)
    ]
    for batch in sent:
        await compacted.log.append([Append.of(compacted.topic, 0, batch)], acks=1, timeout_ms=1000)
    await compacted.put([(b"z", b"end")])
    await compacted.log.bounds([(compacted.topic, 0)])
    epoch = compacted.partition.leader_epoch
    assert await compacted.log.find_max_time([(compacted.topic, 0)]) == [(0, 5_000, epoch)]
    await compacted.compact()
    assert [row[0] for row in await compacted.rows()] == [199, 200]
    assert await compacted.log.find_max_time([(compacted.topic, 0)]) == [(199, 4_801, epoch)]
    assert await compacted.log.find_time([(compacted.topic, 0, 4_000)]) == [(199, 4_801, epoch)]
    [again] = await compacted.log.append([Append.of(compacted.topic, 0, sent[-1])], acks=1, timeout_ms=1000)
    assert not isinstance(again, KafkaError)
    assert (again.base_offset, again.duplicate) == (199, True)


async def test_find_max_time_works_after_its_record_was_compacted(compacted: CompactedLog) -> None:
    await compacted.put([(b"a", b"old")], time=9_000)
    await compacted.put([(b"b", b"kept"), (b"a", b"new")], time=5_000)
    await compacted.put([(b"c", b"kept"), (b"d", b"old")], time=9_998)
    await compacted.put([(b"d", b"new")], time=7_000)
    await compacted.put([(b"z", b"end")], time=1_000)
    [before] = await compacted.log.find_max_time([(compacted.topic, 0)])
    assert isinstance(before, tuple)
    assert before[:2] == (4, 9_999)
    await compacted.compact()
    [after] = await compacted.log.find_max_time([(compacted.topic, 0)])
    assert isinstance(after, tuple)
    assert after[:2] == (3, 9_998)


async def test_appends_and_reads_continue_during_a_compaction(compacted: CompactedLog) -> None:
    for number in range(300):
        await compacted.put([(b"%d" % (number % 20), b"%d" % number)])
    done = asyncio.create_task(compacted.compact())
    written = 300
    while not done.done():
        await compacted.put([(b"new%d" % written, b"%d" % written)])
        written += 1
        got = await compacted.rows(150)
        assert got[-1][0] == written - 1
        assert [row[0] for row in got] == sorted({row[0] for row in got})
    await done
    rows = await compacted.rows()
    assert [row[0] for row in rows][-(written - 300) :] == list(range(300, written))
    assert {key: value for _, key, value in rows} == {
        **{b"%d" % (number % 20): b"%d" % number for number in range(300)},
        **{b"new%d" % number: b"%d" % number for number in range(300, written)},
    }


async def test_an_entry_of_a_later_version_keeps_its_form(
    compacted: CompactedLog, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Appended during a compaction, it is copied as it is. The next compaction cannot read it, and changes nothing."""
    for number in range(5):
        await compacted.put([(b"key", b"%d" % number)])
    storage = compacted.storage
    key = compacted.partition.keys.log
    swap = Compaction._swap

    async def append_first(compaction: Compaction, end: int) -> None:
        batch = build_batch([Record(0, 1000, b"key", b"5", [])])
        await storage.call(key, "XADD", key, f"{compacted.partition.leader_epoch}-5", "later", batch)
        await storage.call(compacted.partition.keys.state, "HSET", compacted.partition.keys.state, "next", 6)
        await swap(compaction, end)

    with monkeypatch.context() as patched:
        patched.setattr(Compaction, "_swap", append_first)
        assert not await compacted.compaction().run()
    entries = await compacted.entries()
    assert [(id_[-2:], fields[0]) for id_, fields in entries] == [(b"-3", b"b"), (b"-4", b"b"), (b"-5", b"later")]
    await compacted.put([(b"key", b"6")])
    with pytest.raises(KafkaError, match="a form that this one cannot read"):
        await compacted.compaction().run()
    assert (await compacted.entries())[:3] == entries


async def test_a_second_compaction_and_one_without_a_lease_write_nothing(compacted: CompactedLog) -> None:
    for number in range(50):
        await compacted.put([(b"k", b"%d" % number)])
    keys = compacted.partition.keys
    paused = compacted.compaction()
    swap = paused._swap

    async def meanwhile(end: int) -> None:
        assert await compacted.compaction().run() is False, "another compaction has the lease"
        assert compacted.stats.compactions == 0
        await compacted.storage.call(keys.janitor, "HSET", keys.janitor, "until", 1)  # the lease has expired
        await compacted.compact()
        assert compacted.stats.compactions == 1
        for number in range(5):
            await compacted.put([(b"later", b"%d" % number)])
        await swap(end)

    paused._swap = meanwhile  # type: ignore[method-assign]
    assert await paused.run() is False
    assert (compacted.stats.compactions, compacted.stats.leases_lost) == (1, 1)
    assert [row[0] for row in await compacted.rows()] == [48, 49, 50, 51, 52, 53, 54]


async def test_a_failover_ends_a_compaction_without_any_change(compacted: CompactedLog) -> None:
    for number in range(50):
        await compacted.put([(b"k", b"%d" % number)])
    before = await compacted.rows()
    paused = compacted.compaction()
    swap = paused._swap

    async def meanwhile(end: int) -> None:
        paused._lease = paused._lease._replace(replication_id=b"0" * 40)
        await swap(end)

    paused._swap = meanwhile  # type: ignore[method-assign]
    await paused.run()
    assert await compacted.rows() == before
    assert not await compacted.storage.call(
        compacted.partition.keys.log, "EXISTS", *compacted.partition.keys.compaction
    )


@pytest.mark.parametrize("step", ["compact_write", "compact_copy", "compact_index", "compact_swap"])
@pytest.mark.parametrize("executed", [*in_long(False), True])
async def test_the_next_compaction_deletes_what_a_crashed_one_has_left(
    valkey: Any, step: str, executed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with compacted_log(valkey.url) as compacted:
        for number in range(150):
            await compacted.put([(b"%d" % (number % 70), b"%d" % number)])
        before = await compacted.rows()
        run = compacted.storage.run
        keys = compacted.partition.keys

        def dies(called: Any, *words: Any, **more: Any) -> Any:
            if called.name == "release_lease" or (called is script(step) and not executed):
                raise ConnectionAbortedError
            result = run(called, *words, **more)
            if called is script(step):
                monkeypatch.setattr(compacted.storage, "run", crash)
            return result

        def crash(*words: Any, **more: Any) -> Any:
            raise ConnectionAbortedError

        monkeypatch.setattr(compacted.storage, "run", dies)
        with pytest.raises(ConnectionAbortedError):
            await compacted.compaction().run()
        monkeypatch.setattr(compacted.storage, "run", run)
        assert (await compacted.rows())[-1] == before[-1]
        await on_masters(compacted.storage, "SCRIPT", "FLUSH")
        await compacted.storage.call(keys.janitor, "HSET", keys.janitor, "until", 1)
        await compacted.compact()
        assert await compacted.rows() == reference(before, 149)
        assert not await compacted.storage.call(keys.log, "EXISTS", *keys.compaction)


@pytest.mark.parametrize("kind", ["valkey", *in_long("redis7")])
async def test_a_step_that_runs_twice_changes_nothing_more(
    kind: str, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with compacted_log(request.getfixturevalue(kind).url) as compacted:
        for number in range(150):
            await compacted.put([(b"%d" % (number % 70), b"%d" % number)])
        before = await compacted.rows()
        run = compacted.storage.run

        async def twice(called: Any, *words: Any, **more: Any) -> Any:
            if called.name in ("compact_write", "compact_index", "compact_swap", "take_lease"):
                await run(called, *words, **more)
            return await run(called, *words, **more)

        monkeypatch.setattr(compacted.storage, "run", twice)
        await compacted.compact()
        monkeypatch.setattr(compacted.storage, "run", run)
        assert compacted.stats.compactions == 1
        assert await compacted.rows() == reference(before, 149)


async def test_records_without_a_key_are_deleted_and_undecodable_batches_are_kept(compacted: CompactedLog) -> None:
    await compacted.put([(None, b"x"), (b"a", b"1"), (None, b"y")])
    good = bytearray(build_batch([Record(0, 1, b"k", b"v", [])]))
    good[61] = 200  # a length that reaches past the end
    await compacted.log.append([Append.of(compacted.topic, 0, bytes(good))], acks=1, timeout_ms=1000)
    await compacted.put([(b"z", b"end")])
    await compacted.compact()
    entries = await compacted.entries()
    assert [id_.partition(b"-")[2] for id_, _ in entries] == [b"2", b"3", b"4"]
    assert entries[1][1][1] == bytes(good)


def test_only_long_keys_are_hashed() -> None:
    assert digest_key(b"short") == b"short"
    assert len({digest_key(b"x" * n) for n in range(40)}) == 40
    assert len(digest_key(b"x" * 1000)) == 16


@pytest.mark.parametrize("after_wait", [False, True], ids=["with a request", "right after an append"])
async def test_a_worker_does_not_serve_from_its_memory_what_a_compaction_has_removed(
    valkey: Any, monkeypatch: pytest.MonkeyPatch, after_wait: bool
) -> None:
    """Another process compacts, so only Redis knows of it."""
    monkeypatch.setattr(reading, "PROVEN_S", 60)
    async with compacted_log(valkey.url) as worker, compacted_log(valkey.url) as other:
        other.topic, other.partition = worker.topic, other.log.partitions.get(worker.topic, 0)
        worker.log.keep_recent(1 << 20)
        await worker.log.open_partitions(worker.topic)

        async def read(offset: int) -> ReadResult:
            wanted = Read(worker.topic, 0, offset, 5_000, recent=True)
            [result] = await worker.log.read([wanted], max_bytes=5_000, after_wait=after_wait)
            assert isinstance(result, ReadResult)
            return result

        for row in (b"a", b"secret"), (b"a", None), (b"b", b"1"):
            await worker.put([row])
        await worker.rows()
        assert [each.records for each in (await read(0)).slices] == [3]
        await other.compact()
        await worker.put([(b"c", b"2")])
        result = await read(0)
        assert ([each.base_offset for each in result.batches], result.slices) == ([1, 2, 3], ())
        assert [each.records for each in (await read(2)).slices] == [2], "the others still come from memory"
