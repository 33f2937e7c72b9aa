"""Records that wait for their time, in Redis and in memory."""

import asyncio
import random
import re
import time
from functools import partial

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares import reader
from redbroker.engine.shares.delayed import NewRecord, new_id
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.schedules import Schedule
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.engine.shares.members import GROUP, SETTINGS, Member, a_record, collect, put
from tests.support.clusters import a_master
from tests.support.errors import error_of
from tests.support.failures import configured, paused
from tests.support.servers import Server
from tests.support.waiting import at_best_within


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    return await engine.topics.create("jobs", 1)


async def add(engine: Engine, topic: Topic, number: int, delay_ms: int = 0, id: str = "", unique: str = "") -> bool:
    due_ms = int(time.time() * 1000) + delay_ms if delay_ms else 0
    id = id or new_id()
    return await engine.delayed.add(topic, 0, GROUP, a_record(number), due_ms, id=id, unique=unique) == id


async def test_the_next_records_are_listed(engine: Engine, topic: Topic) -> None:
    now_ms = int(time.time() * 1000)
    member = Member(engine, topic)
    assert await engine.delayed.list_waiting(topic, 0, 5) == []
    assert await member.read() == []
    await add(engine, topic, 0)  # it is due, so it leaves the list
    for number in (3, 2, 1):
        await add(engine, topic, number, number * 60_000, unique="é" * 100 if number == 2 else "")
    assert [value for value, _ in await collect([member], 1)] == [0]
    found = await engine.delayed.list_waiting(topic, 0, 2)
    assert [(round((each.due_ms - now_ms) / 60_000), each.unique) for each in found] == [(1, ""), (2, "é" * 100)]
    assert [each.batch for each in found] == [a_record(1), a_record(2)]
    assert len({each.id for each in await engine.delayed.list_waiting(topic, 0, 5)}) == 3


@pytest.mark.parametrize(
    "engine",
    [
        pytest.param("memory", marks=pytest.mark.virtual_time),
        "valkey",
        pytest.param("cluster", marks=pytest.mark.long),
    ],
    indirect=True,
)
async def test_records_arrive_at_their_time_and_once(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    ben = Member(engine, topic, "ben")
    assert await ann.read() == await ben.read() == []

    async def latest_of_thirty() -> float:
        waiting = asyncio.create_task(collect([ann, ben], 30))
        due_s = []
        for number in range(30):
            due_s.append(time.monotonic() + 0.3 + number / 100)
            assert await add(engine, topic, number, 300 + 10 * number)
        found = await waiting
        assert sorted(value for value, _ in found) == [*range(30)]
        assert await engine.delayed.count(topic, 0) == 0
        late_s = [at_s - due_s[value] for value, at_s in found]
        assert min(late_s) > -0.01
        return max(late_s)

    await at_best_within(0.5, latest_of_thirty)


async def test_records_that_no_member_appends_are_late(engine: Engine, topic: Topic) -> None:
    share = engine.shares.of(topic, 0, GROUP)
    ann = Member(engine, topic)
    for delay_ms in (0, 50, 60_000):
        await add(engine, topic, 1, delay_ms)
    await asyncio.sleep(0.1)
    state = await share.describe()
    assert (state.later, state.late) == (1, 2)
    assert 100 <= state.late_ms < 10_000
    assert await ann.next() == [1, 1]
    assert (await share.describe())[4:7] == (1, 0, 0)


async def test_a_repeated_call_adds_nothing(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    id = new_id()
    for _ in range(2):
        assert await add(engine, topic, 1, id=id, unique="one")
    assert await ann.next() == [1]
    assert await add(engine, topic, 1, id=id, unique="one")
    await ann.say("accept", 0)
    assert await add(engine, topic, 1, id=id, unique="one")
    assert await ann.read() == []


async def test_other_records_do_not_wait_for_one_that_cannot_be_appended(
    engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = Member(engine, topic)
    calls = 0
    append_due = engine.log.append_due

    async def failing(topic: Topic, number: int, held: bytes) -> int:
        nonlocal calls
        calls += 1
        if calls == 1:
            raise KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS)
        return await append_due(topic, number)

    monkeypatch.setattr(engine.log, "append_due", failing)
    assert await ann.read() == []
    await put(engine, topic, 1)
    await add(engine, topic, 2)
    assert await ann.next() == [1]
    assert await ann.next() == [2]
    assert calls == 2


@pytest.mark.parametrize(
    ("code", "level"), [(ErrorCode.KAFKA_STORAGE_ERROR, "DEBUG"), (ErrorCode.UNKNOWN_SERVER_ERROR, "INFO")]
)
async def test_an_append_that_fails_in_an_outage_is_logged_only_for_debugging(
    engine: Engine,
    topic: Topic,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    code: ErrorCode,
    level: str,
) -> None:
    async def failing(topic: Topic, number: int, held: bytes) -> int:
        raise KafkaError(code)

    monkeypatch.setattr(engine.log, "append_due", failing)
    caplog.set_level("DEBUG", logger=reader.log.name)
    await add(engine, topic, 1)
    ann = Member(engine, topic)
    assert await ann.read() == []  # finds that a record is due
    assert await ann.read() == []
    assert {record.levelname for record in caplog.records if "appended later" in record.getMessage()} == {level}


async def test_a_call_can_be_repeated_after_its_record_was_appended(engine: Engine, topic: Topic) -> None:
    """Its first reply was lost, and meanwhile the record is finished and its unique key has another record."""
    ann = Member(engine, topic)
    id = new_id()
    other = new_id()
    assert await add(engine, topic, 1, id=id)
    assert await add(engine, topic, 2, id=other, unique="invoice")
    assert sorted(await ann.next()) == [1, 2]
    await ann.say("accept", 0, 1)
    assert await add(engine, topic, 3, 60_000, unique="invoice")
    assert await add(engine, topic, 1, id=id)
    assert await add(engine, topic, 2, id=other, unique="invoice")
    assert await engine.delayed.count(topic, 0) == 1


async def test_a_unique_key_is_free_when_its_record_is_finished(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    assert await add(engine, topic, 1, 200, unique="invoice")
    assert not await add(engine, topic, 2, unique="invoice")
    assert await ann.next() == [1]
    assert not await add(engine, topic, 3, unique="invoice")
    await ann.say("release", 0)
    assert not await add(engine, topic, 4, unique="invoice")
    assert await ann.next() == [1]
    await ann.say("accept", 0)
    assert await add(engine, topic, 5, unique="invoice")
    assert await ann.next() == [5]


async def test_a_waiting_record_can_be_cancelled(engine: Engine, topic: Topic) -> None:
    added = new_id()
    id = new_id()
    assert await add(engine, topic, 1, 60_000, id=added, unique="invoice")
    assert await engine.delayed.count(topic, 0) == 1
    assert await engine.delayed.cancel(topic, 0, GROUP, "invoice", id=id)
    assert await add(engine, topic, 1, 60_000, id=added, unique="invoice")  # repeated: it stores nothing
    assert await engine.delayed.count(topic, 0) == 0
    assert await engine.delayed.cancel(topic, 0, GROUP, "invoice", id=id)  # repeated, because the reply was lost
    assert not await engine.delayed.cancel(topic, 0, GROUP, "invoice", id=new_id())
    assert await add(engine, topic, 2, unique="invoice")


async def test_a_record_in_the_log_can_be_cancelled_until_a_member_handles_it(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    delayed = engine.delayed

    async def cancel() -> bool:
        return await delayed.cancel(topic, 0, GROUP, "invoice", id=new_id())

    for number, when in enumerate(("new", "acquired", "released")):
        id = new_id()
        assert await add(engine, topic, number, id=id, unique="invoice")
        await engine.log.append_due(topic, 0)
        if when != "new":
            assert await ann.next() == [number]
        if when == "released":
            assert await delayed.begin(topic, 0, number, id)
            assert not await cancel(), "a member handles it"
            await ann.say("release", number)
        assert await cancel()
        assert not await cancel()
        assert not await delayed.begin(topic, 0, number, id)
        if when != "acquired":
            assert await ann.next() == [number]
        await ann.say("accept", number)
    assert await add(engine, topic, 3, unique="invoice")
    assert await ann.next() == [3]
    await ann.say("accept", 3)
    assert not await cancel(), "it is finished"


async def test_a_deleted_topic_takes_its_waiting_records_with_it(engine: Engine, topic: Topic) -> None:
    await add(engine, topic, 1, 60_000)
    await engine.topics.delete("jobs")
    with pytest.raises(KafkaError) as caught:
        await add(engine, topic, 1, 60_000)
    assert caught.value.code in (ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)
    assert await engine.delayed.count(await engine.topics.create("jobs", 1), 0) == 0


async def test_a_thousand_records_that_are_due_together_arrive_once(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    await asyncio.gather(*(add(engine, topic, number) for number in range(1000)))
    assert sorted(value for value, _ in await collect([ann], 1000)) == [*range(1000)]


async def test_large_records_that_are_due_together_are_appended_in_several_calls(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, **SETTINGS)) as engine:
        topic = await engine.topics.create("jobs", 1)
        batch = build_batch([Record(0, 1000, None, bytes(200_000))])
        for _ in range(7):
            await engine.delayed.add(topic, 0, GROUP, batch, 0, id=new_id())
        assert [await engine.log.append_due(topic, 0) for _ in range(4)] == [3, 3, 1, 0]
        keys = PartitionKeys(engine.settings.key_prefix, TopicPartition("jobs", 0))
        assert valkey.command("EXISTS", keys.delayed_batches) == 0


async def test_a_delay_begins_by_the_clock_of_redis(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    assert await ann.read() == []
    began_s = time.monotonic()
    await engine.delayed.add(topic, 0, GROUP, a_record(1), 0, delay_ms=300, id=new_id())
    assert await ann.next() == [1]
    assert time.monotonic() - began_s > 0.29


async def test_a_full_redis_takes_no_new_records_but_lets_members_work(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, **SETTINGS)) as engine:
        topic = await engine.topics.create("jobs", 1)
        ann = Member(engine, topic)
        for number in range(3):
            assert await add(engine, topic, number, 1 + number)
        await engine.part(JobParts).schedules.store(topic, "tick", Schedule("every 1", 1, a_record(3)))
        valkey.command("CONFIG", "SET", "maxmemory", "1mb")
        try:
            await engine.pressure.check()
            with pytest.raises(KafkaError, match=r"memory\.refuse\.share"):
                await add(engine, topic, 4, 1000)
            with pytest.raises(KafkaError, match=r"memory\.refuse\.share"):
                await engine.part(JobParts).schedules.store(topic, "tock", Schedule("every 1", 1, a_record(3)))
            assert await engine.part(JobParts).schedules.delete(topic, "tick", id=new_id())
            assert await ann.next() == [0, 1, 2]
            await ann.say("release", 0)
            assert await ann.next() == [0]
            await ann.say("accept", 0, 2)
            assert (await engine.shares.of(topic, 0, GROUP).describe()).in_flight == 0
        finally:
            valkey.command("CONFIG", "SET", "maxmemory", "0")


async def test_a_repeated_call_writes_so_that_wait_covers_the_first_one(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        topic = await engine.topics.ensure("jobs", 1)
        batch = build_batch([(0, 0, None, b"x", ())])
        add = partial(engine.delayed.add, topic, 0, "jobs", batch, 1 << 42, id=new_id(), unique="u")
        cancel = partial(engine.delayed.cancel, topic, 0, "jobs", "u", id=new_id())
        await add()
        for call in (add, cancel, cancel, add):
            before = int(valkey.info("rdb_changes_since_last_save"))
            await call()
            assert int(valkey.info("rdb_changes_since_last_save")) > before
        assert await engine.delayed.count(topic, 0) == 0


async def test_run_now_writes_so_that_wait_covers_a_first_call_whose_record_has_moved(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, **SETTINGS)) as engine:
        topic = await engine.topics.create("jobs", 1)
        assert await add(engine, topic, 0, 3_600_000)
        [record] = await engine.delayed.list_waiting(topic, 0, 1)
        assert await engine.delayed.make_due_now(topic, 0, record)
        assert await engine.log.append_due(topic, 0) == 1
        changes_before = int(valkey.info("rdb_changes_since_last_save"))
        assert not await engine.delayed.make_due_now(topic, 0, record)
        assert int(valkey.info("rdb_changes_since_last_save")) > changes_before


async def test_a_unique_record_begins_while_redis_is_full(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, storage_retry_ms=0, **SETTINGS)) as engine:
        topic = await engine.topics.create("jobs", 1)
        record_id = new_id()
        assert await add(engine, topic, 0, id=record_id, unique="a")
        assert await Member(engine, topic).next() == [0]
        with configured(valkey, "maxmemory", "1"):
            assert await engine.delayed.begin(topic, 0, 0, record_id, "a")
        assert await engine.delayed.cancel(topic, 0, GROUP, "a", id=new_id()) is None


async def test_a_unique_record_is_skipped_only_when_the_replicas_have_its_cancellation() -> None:
    with a_master() as (master, replica):
        async with open_engine(Settings(storage_url=master.url, replicas=1)) as engine:
            topic = await engine.topics.create("jobs", 1)
            cancelled_id = new_id()
            other_id = new_id()
            assert await add(engine, topic, 0, id=cancelled_id, unique="a")
            assert await add(engine, topic, 1, id=other_id, unique="b")
            assert await Member(engine, topic).next() == [0, 1]
            timeout_ms = engine.shares.timeout_ms
            engine.shares.timeout_ms = 100
            with paused(replica):
                cancel = engine.delayed.cancel(topic, 0, GROUP, "a", id=new_id())
                assert await error_of(cancel) is ErrorCode.REQUEST_TIMED_OUT
                changes_before = int(master.info("rdb_changes_since_last_save"))
                begin = engine.delayed.begin(topic, 0, 0, cancelled_id, "a")
                assert await error_of(begin) is ErrorCode.REQUEST_TIMED_OUT
                assert int(master.info("rdb_changes_since_last_save")) > changes_before  # WAIT covers only writes
                assert await engine.delayed.begin(topic, 0, 1, other_id, "b")
            engine.shares.timeout_ms = timeout_ms
            assert not await engine.delayed.begin(topic, 0, 0, cancelled_id, "a")


async def test_an_id_with_another_unique_key_does_not_replace_a_record(engine: Engine, topic: Topic) -> None:
    id = new_id()
    for number, unique in enumerate(("a", "b", "")):
        await add(engine, topic, number, 60_000, id, unique)
    assert [(each.unique, each.batch) for each in await engine.delayed.list_waiting(topic, 0, 5)] == [
        ("a", a_record(0))
    ]


async def test_records_that_begin_together_share_a_call_and_only_the_cancelled_ones_are_skipped(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, **SETTINGS)) as engine:
        topic = await engine.topics.create("jobs", 1)
        ids = [new_id() for _ in range(30)]
        for number, id in enumerate(ids):
            await add(engine, topic, number, id=id, unique=f"key{number}")
        assert await engine.log.append_due(topic, 0) == 30
        assert await Member(engine, topic).next() == [*range(30)]

        async def cancel(number: int) -> bool:
            return await engine.delayed.cancel(topic, 0, GROUP, f"key{number}", id=new_id()) is not None

        cancelled = {0, 7, 8, 29}
        for number in cancelled:
            assert await cancel(number)
        begins = [engine.delayed.begin(topic, 0, number, id, f"key{number}") for number, id in enumerate(ids)]
        valkey.command("CONFIG", "RESETSTAT")
        assert await asyncio.gather(*begins) == [number not in cancelled for number in range(30)]
        stats = valkey.command("INFO", "commandstats")
        assert sum(map(int, re.findall(rb"cmdstat_evalsha:calls=(\d+)", stats))) < 15  # the engine has its own, too
        assert [number for number in range(30) if await cancel(number)] == []


@pytest.mark.parametrize(
    ("due_count", "max_records", "appended_counts"),
    [(1, 1000, [1]), (650, 10, [200]), (650, 300, [200, 200]), (650, 1000, [200, 200, 200])],
)
async def test_a_read_appends_as_many_due_records_as_it_can_lock(
    engine: Engine,
    topic: Topic,
    monkeypatch: pytest.MonkeyPatch,
    due_count: int,
    max_records: int,
    appended_counts: list[int],
) -> None:
    monkeypatch.setattr(reader, "APPENDS_MAX", 3)
    counts = []
    append_due = engine.log.append_due

    async def counting(topic: Topic, number: int, held: bytes) -> int:
        counts.append(await append_due(topic, number))
        return counts[-1]

    monkeypatch.setattr(engine.log, "append_due", counting)
    await asyncio.gather(*(add(engine, topic, number) for number in range(due_count)))
    ann = Member(engine, topic)
    assert await ann.read(max_records) == []  # its reply says that records are due
    values = await ann.read(max_records)
    assert counts == appended_counts
    assert len(set(values)) == min(max_records, sum(counts))
    assert counts[0] == min(due_count, reader.DUE_MAX)


async def test_records_of_earlier_appends_are_delivered_if_a_later_one_fails(
    engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = 0
    append_due = engine.log.append_due

    async def failing(topic: Topic, number: int, held: bytes) -> int:
        nonlocal calls
        calls += 1
        if calls == 2:
            raise KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS)
        return await append_due(topic, number)

    monkeypatch.setattr(engine.log, "append_due", failing)
    await asyncio.gather(*(add(engine, topic, number) for number in range(250)))
    ann = Member(engine, topic)
    assert await ann.read(1000) == []
    first_values = await ann.read(1000)
    assert len(first_values) == 200
    assert sorted(first_values + await ann.next()) == [*range(250)]


async def test_many_records_are_stored_as_one_after_another(engine: Engine, topic: Topic) -> None:
    """Ids and unique keys repeat, within a call and between calls. All records have the same time."""
    draw = random.Random(1)
    records = [
        NewRecord(new_id(), 1, 0, draw.choice(["", f"u{draw.randrange(20)}"]), a_record(number)) for number in range(60)
    ]
    id_by_key: dict[str, str] = {}
    stored_numbers = []
    for _ in range(8):
        numbers = draw.choices(range(60), k=draw.randint(1, 25))
        batch = [records[number] for number in numbers]
        expected_ids = []
        for number, record in zip(numbers, batch, strict=True):
            expected_ids.append(id_by_key.setdefault(record.unique or record.id, record.id))
            if expected_ids[-1] == record.id and number not in stored_numbers:
                stored_numbers.append(number)
        assert await engine.delayed.add_many(topic, 0, GROUP, batch) == expected_ids
    delivered = await collect([Member(engine, topic)], len(stored_numbers))
    assert [value for value, _ in delivered] == stored_numbers


async def test_a_duplicate_does_not_let_new_records_into_a_full_redis(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url, storage_retry_ms=0, **SETTINGS)) as engine:
        topic = await engine.topics.create("jobs", 1)
        assert await add(engine, topic, 0, 60_000, unique="taken")
        records = [NewRecord(new_id(), 0, 60_000, unique, a_record(1)) for unique in ("taken", "new")]
        valkey.command("CONFIG", "SET", "maxmemory", "1")
        try:
            with pytest.raises(KafkaError):
                await engine.delayed.add_many(topic, 0, GROUP, records)
        finally:
            valkey.command("CONFIG", "SET", "maxmemory", "0")
        assert await engine.delayed.count(topic, 0) == 1


async def test_batches_delete_the_unique_keys_of_finished_records(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    for first in range(0, 500, 50):
        records = [NewRecord(new_id(), 1, 0, f"u{number}", a_record(number)) for number in range(first, first + 50)]
        await engine.delayed.add_many(topic, 0, GROUP, records)
        await collect([ann], 50)
    key = PartitionKeys(engine.settings.key_prefix, TopicPartition("jobs", 0)).unique
    assert await engine.storage.call(key, "HLEN", key) < 150
