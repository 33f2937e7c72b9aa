"""Storing delayed events, with and without transactions. The tests deliver them by hand."""

import hashlib
import time
from collections.abc import AsyncIterator
from functools import partial

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys
from redbroker.engine.log.delayed_events import DelayedEvent
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.roles import moving
from redbroker.engine.rules.transaction import COMMITTED_MAX
from redbroker.engine.scripts import Script, script
from redbroker.wire.records import build_batch, read_header
from tests.support.command import as_json_in_process
from tests.support.delayed_events import HOUR_MS, an_event, count_waiting, read_values, store
from tests.support.engines import either_engine, read_partition, records_in
from tests.support.errors import error_of
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def no_movers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def list_none(*arguments: object, **options: object) -> list[tuple[Topic, int]]:
        return []

    monkeypatch.setattr(moving, "_list_maintained", list_none)


@pytest.fixture(params=["valkey", "memory", *in_long("redis7", "cluster")])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with either_engine(request) as engine:
        yield engine


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    return await engine.topics.create("orders", 2)


async def deliver(engine: Engine, topic: Topic) -> list[int]:
    await engine.movers.deliver_due()
    return await read_values(engine, topic)


async def list_stored(engine: Engine, topic: Topic) -> list[bytes]:
    """Return all that events have left in partition 0."""
    keys = engine.log.partitions.get(topic, 0).keys
    members = await engine.storage.call(keys.delayed, "ZRANGE", keys.delayed, 0, -1)
    batches = await engine.storage.call(keys.delayed, "HKEYS", keys.delayed_batches)
    fields = await engine.storage.call(keys.state, "HKEYS", keys.state)
    return [*members, *batches, *(field for field in fields if field.startswith(b"staged"))]


async def test_only_due_events_are_appended_in_the_order_of_their_sends(engine: Engine, topic: Topic) -> None:
    assert await engine.delayed_events.summarize(topic) == []
    later_ms = int(time.time() * 1000) + HOUR_MS
    await store(engine, topic, [an_event(-1, due_ms=later_ms), *map(an_event, range(450))])
    await store(engine, topic, [an_event(450, due_ms=1), an_event(-2, 2 * HOUR_MS)])
    first, second = await engine.delayed_events.summarize(topic)
    assert (first.count, first.overdue_count) == (453, 451)
    assert second == (1, 0, 0, None, 0, 0)
    assert await engine.movers.deliver_due() == later_ms
    assert await read_values(engine, topic) == list(range(451))
    assert len(await list_stored(engine, topic)) == 4


async def test_a_repeated_call_stores_nothing_also_after_the_delivery(engine: Engine, topic: Topic) -> None:
    await store(engine, topic, [an_event(1)], sender=7, number=0)
    await store(engine, topic, [an_event(1)], sender=7, number=0)
    assert await deliver(engine, topic) == [1]
    await store(engine, topic, [an_event(2)], sender=7, number=1)
    await store(engine, topic, [an_event(1)], sender=7, number=0)
    await store(engine, topic, [an_event(3)], sender=8, number=0)
    assert await deliver(engine, topic) == [1, 2, 3]
    assert await engine.log.load_producers([(topic, 0)], limit=10) == [[]]


async def test_what_could_not_be_appended_later_is_rejected(engine: Engine, topic: Topic) -> None:
    records = [(0, 1, None, b"1", ()), (1, 1, None, b"2", ())]
    for batch in (build_batch(records), build_batch(records[:1], producer_id=5, producer_epoch=0, base_sequence=0)):
        assert await error_of(store(engine, topic, [DelayedEvent(0, 1, batch)])) is ErrorCode.INVALID_RECORD
    for event in (an_event(1, -1), an_event(1, 10**15), an_event(1, due_ms=10**15)):
        assert await error_of(store(engine, topic, [event])) is ErrorCode.INVALID_REQUEST
    assert await error_of(store(engine, topic, [an_event(1)], 2)) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


@pytest.mark.parametrize("commits", [True, False])
async def test_events_end_as_their_transaction(engine: Engine, topic: Topic, commits: bool) -> None:
    producer = await engine.transactions.init_producer("billing", 60_000)
    other = await engine.transactions.init_producer("other", 60_000)
    await store(engine, topic, [an_event(-1)], transaction=("other", other))
    await store(engine, topic, map(an_event, range(300)), transaction=("billing", producer))
    await store(engine, topic, [an_event(300), an_event(-2, HOUR_MS)], transaction=("billing", producer))
    assert await deliver(engine, topic) == []
    assert await count_waiting(engine, topic) == 0
    assert await engine.delayed.list_waiting(topic, 0, 1_000) == []
    assert await engine.delayed.has_all(topic, 0, [])
    await engine.transactions.end("billing", producer, commit=commits)
    assert await deliver(engine, topic) == (list(range(301)) if commits else [])
    await engine.transactions.end("other", other, commit=False)
    assert await deliver(engine, topic) == (list(range(301)) if commits else [])
    assert await count_waiting(engine, topic) == commits
    assert len(await list_stored(engine, topic)) == 2 * commits
    result = await read_partition(engine, topic, committed=True)
    assert result.last_stable_offset == result.high_watermark


async def test_a_fenced_or_expired_transaction_stores_no_event(engine: Engine, topic: Topic) -> None:
    fenced = await engine.transactions.init_producer("billing", 60_000)
    await store(engine, topic, [an_event(1)], transaction=("billing", fenced))
    expiring = await engine.transactions.init_producer("billing", 300)
    call = store(engine, topic, [an_event(2)], transaction=("billing", fenced))
    assert await error_of(call) is ErrorCode.PRODUCER_FENCED
    await store(engine, topic, [an_event(3)], transaction=("billing", expiring))

    async def is_settled() -> bool:
        return not await deliver(engine, topic) and not await list_stored(engine, topic)

    await until(is_settled)


@pytest.mark.parametrize("engine", ["valkey"], indirect=True)
@pytest.mark.parametrize("trims", [False, True])
@pytest.mark.parametrize("has_bare_markers", [False, True])
async def test_outcomes_outlast_markers_that_do_not_note_them_and_trims(
    engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch, has_bare_markers: bool, trims: bool
) -> None:
    if has_bare_markers:
        monkeypatch.setattr(engine.log._appends, "_script", build_append_without_outcomes())
    producer = await engine.transactions.init_producer("billing", 60_000)
    for value in range(5):
        await store(engine, topic, [an_event(value)], transaction=("billing", producer))
        producer = await engine.transactions.end("billing", producer, commit=value % 2 == 0)
    monkeypatch.setattr(engine.log._appends, "_script", script("append"))
    if trims:
        assert await engine.log.trim([(topic, 0, -1)]) == [5]
    if not (has_bare_markers and trims):  # the partition knows it, and the coordinator may not
        await engine.transactions.forget("billing")
    assert await deliver(engine, topic) == [0, 2, 4]
    assert await list_stored(engine, topic) == []


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["valkey"], indirect=True)
@pytest.mark.parametrize("outcome", ["commit", "abort"])
async def test_events_with_a_forgotten_outcome_are_kept_until_an_operator_decides(
    valkey: Server, engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch, outcome: str
) -> None:
    run = partial(as_json_in_process, valkey.url)
    monkeypatch.setattr(engine.log._appends, "_script", build_append_without_outcomes())
    producer = await engine.transactions.init_producer("billing", 60_000)
    forgotten_values = list(range(1_200))  # more than one call settles
    await store(engine, topic, map(an_event, forgotten_values), transaction=("billing", producer))
    producer = await engine.transactions.end("billing", producer, commit=True)
    for commits in [*[True] * COMMITTED_MAX, False]:
        await store(engine, topic, [an_event(-1)], transaction=("billing", producer))
        producer = await engine.transactions.end("billing", producer, commit=commits)
    monkeypatch.setattr(engine.log._appends, "_script", script("append"))
    await engine.log.trim([(topic, 0, -1)])
    remembered_values = [-1] * COMMITTED_MAX
    assert await deliver(engine, topic) == remembered_values

    [problem] = (await run("services"))["problems"]
    assert problem["sentence"] == "Topic orders has 1,200 undecided events"
    assert problem["fix"] == "redbroker transaction settle orders --outcome commit"
    assert (await run("transaction", "settle", "orders", "--outcome", outcome, "--yes"))["events"] == 1_200
    settled_values = forgotten_values if outcome == "commit" else []
    assert await read_values(engine, topic) == remembered_values + settled_values
    assert await list_stored(engine, topic) == []
    assert (await run("services"))["problems"] == []


def build_append_without_outcomes() -> Script:
    """Return a script whose markers do not note the outcome of their transaction for its staged events."""
    name = "append"
    source = script(name).source.replace(b"note_outcome(state, string.format(", b"tostring(state, string.format(")
    assert source != script(name).source
    return Script(name, source, hashlib.sha1(source).hexdigest().encode())


@pytest.mark.parametrize("engine", ["valkey"], indirect=True)
async def test_retention_spares_waiting_events_and_counts_from_their_delivery(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1, {"retention.ms": HOUR_MS})
    day_old = an_event(1, due_ms=int(time.time() * 1000) - 24 * HOUR_MS)
    await engine.log.append([Append.of(topic, 0, day_old.batch)], acks=-1, timeout_ms=5_000)
    await store(engine, topic, [day_old, an_event(2, HOUR_MS)])
    await engine.janitor.trim()
    assert await records_in(engine, "orders") == 0
    await engine.movers.deliver_due()
    await engine.janitor.trim()
    assert await records_in(engine, "orders") == 1
    await engine.log.trim([(topic, 0, -1)])
    assert await count_waiting(engine, topic) == 1


@pytest.mark.parametrize("engine", ["valkey"], indirect=True)
async def test_a_compaction_keeps_the_outcome_of_staged_events(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1, {"cleanup.policy": "compact"})
    producer = await engine.transactions.init_producer("billing", 60_000)
    for value in (1, 2):
        await store(engine, topic, [an_event(value)], transaction=("billing", producer))
        producer = await engine.transactions.end("billing", producer, commit=value == 1)
    await engine.log.append([Append.of(topic, 0, an_event(0).batch)], acks=-1, timeout_ms=5_000)
    assert await engine.janitor.compact_one(engine.log.partitions.get(topic, 0))
    assert await deliver(engine, topic) == [0, 1]


async def test_a_topic_keeps_its_mark_when_it_is_changed(engine: Engine, topic: Topic) -> None:
    await store(engine, topic, [an_event(1, HOUR_MS)])
    await engine.topics.configure("orders", {"retention.ms": 1_000})
    assert (await engine.topics.grow("orders", 3)).has_delayed_events


@pytest.mark.parametrize("has_events", [False, True])
async def test_a_topic_that_is_created_with_its_surviving_logs_gets_its_mark_again(
    engine: Engine, topic: Topic, has_events: bool
) -> None:
    await engine.topics.create("other", 1)
    await store(engine, topic, [an_event(1)] if has_events else [], partition=1)
    key = MetaKeys(engine.settings.key_prefix).topics
    await engine.storage.call(key, "HDEL", key, "orders")
    assert (await engine.topics.create("orders")).has_delayed_events == has_events


@pytest.mark.parametrize("timestamp_type", ["CreateTime", "LogAppendTime"])
async def test_with_log_append_time_the_sender_cannot_choose_the_timestamp(engine: Engine, timestamp_type: str) -> None:
    topic = await engine.topics.create("orders", 1, {"message.timestamp.type": timestamp_type})
    sent_ms = int(time.time() * 1000)
    await store(engine, topic, [an_event(1, due_ms=1)])
    await engine.movers.deliver_due()
    [stored] = (await read_partition(engine, topic)).batches
    header = read_header(stored.batch)
    assert header.log_append_time == (header.max_timestamp >= sent_ms) == topic.log_append_time
