"""Expired records behind an owed one are deleted, and no owed one is."""

import asyncio
import time
from collections.abc import AsyncIterator
from random import Random

import pytest

from redbroker import Consumer, Producer, RedBroker, Retry
from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.janitor import retention
from redbroker.engine.janitor.thinning import Thinning, load_thinned
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.done_records import DoneRecords, format_done, name_key
from redbroker.engine.rules.ranges import collect_ranges
from redbroker.wire.records import Record, build_batch
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.transactions import TransactionalProducer
from tests.support.unread import DAY_S, commit, run_handler, stop_handler
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ORDERS = TopicPartition("orders", 0)
DAY_MS = DAY_S * 1000


@pytest.fixture
async def engine(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    monkeypatch.setattr(retention, "COMMIT_WAIT_S", 0)
    async with engine_on(valkey, compaction_cpu_share=1.0) as engine:
        yield engine


async def create_orders(engine: Engine, *groups: str, configs: dict[str, str] | None = None) -> Topic:
    topic = await engine.topics.create("orders", 1, configs or {})
    for group in groups:
        await run_handler(engine, group)
        await stop_handler(engine, group)
    return topic


async def append(engine: Engine, topic: Topic, keys: list[bytes], time_ms: int, codec: str = "none") -> None:
    batch = build_batch([Record(index, time_ms, key, bytes(100), []) for index, key in enumerate(keys)], codec)
    [result] = await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=30_000)
    value_or_raise(result)


async def commit_all_but(
    engine: Engine, group: str, end: int, offsets: list[int], names: dict[bytes, int] | None = None
) -> None:
    """Commit as a handler that has done all before `end`, except these offsets, and these keys from their offset."""
    names = names or {}
    first_open = min([end, *offsets, *names.values()])
    open_names = {name_key(key): offset for key, offset in names.items()}
    note = format_done(first_open, DoneRecords(end, -1, collect_ranges(offsets), open_names, {}).pack())
    await engine.offsets.commit(group, [Commit("orders", 0, first_open, metadata=note)])


async def read_offsets(url: str) -> list[int]:
    offsets = []
    async with Consumer(storage=url, auto_offset_reset="earliest") as consumer:
        consumer.assign([ORDERS])
        while not consumer.at_end(ORDERS):
            offsets += [record.offset for record in await consumer.getchunk()]
    return offsets


def expire_before(topic: Topic, time_ms: int) -> None:
    """Let time pass: shorten the default retention so that it ends at this timestamp."""
    object.__setattr__(topic, "retention_ms", round(time.time() * 1000) - time_ms)


async def load_losses(engine: Engine) -> list[tuple[str, bool]]:
    counts = await engine.reading.deleted_unread.load(await engine.activity.cluster_now_ms())
    return [(missed.group, missed.is_exact) for missed in counts]


@pytest.mark.parametrize("seed", range(3))
async def test_under_steady_traffic_the_log_has_all_that_is_needed_and_stays_small(
    engine: Engine, valkey: Server, seed: int
) -> None:
    """Each day has 100 records. One group waits for a key for good, and the other for changing keys, or is stopped."""
    random = Random(seed)
    topic = await create_orders(engine, "billing", "mails")
    first_day_ms = round(time.time() * 1000) - 100 * DAY_MS
    keys: list[bytes] = []
    mails_open: list[int] = []
    mails_end = 0
    for day in range(45):
        for _ in range(10):
            new_keys = [b"%d" % random.randrange(40) for _ in range(10)]
            await append(engine, topic, new_keys, first_day_ms + day * DAY_MS, random.choice(["none", "gzip"]))
            keys += new_keys
        billing_open = [offset for offset, key in enumerate(keys) if key == keys[0]]
        if random.random() < 0.5:
            await commit_all_but(engine, "billing", len(keys), billing_open)
        else:
            await commit_all_but(engine, "billing", len(keys), [], {keys[0]: 0})
        if not 10 <= day < 22:
            mails_open = [offset for offset in mails_open if random.random() < 0.9]
            mails_open += sorted(random.sample(range(mails_end, len(keys)), 2))
            mails_end = len(keys)
            await commit_all_but(engine, "mails", mails_end, mails_open)
        expire_before(topic, first_day_ms + (day - 7) * DAY_MS + DAY_MS // 2)
        await engine.janitor.trim()

        first_young = max(0, day - 6) * 100
        needed = {*billing_open, *mails_open, *range(min(mails_end, first_young), len(keys))}
        stored = await read_offsets(valkey.url)
        assert needed <= set(stored)
        assert len(stored) <= 1.4 * len(needed)
    assert await load_losses(engine) == []
    assert 5 <= engine.janitor.stats.compactions <= 20

    await engine.janitor.trim()
    compactions = engine.janitor.stats.compactions
    await engine.janitor.trim()
    assert engine.janitor.stats.compactions == compactions  # without traffic, nothing is read again


async def test_a_group_that_joins_during_a_thinning_loses_nothing(
    engine: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await create_orders(engine, "billing")
    for _ in range(10):
        await append(engine, topic, [b"ann"], round(time.time() * 1000) - 30 * DAY_MS)
    await commit_all_but(engine, "billing", 10, [0])
    flush = Thinning._flush

    async def join_and_flush(thinning: Thinning) -> None:
        await run_handler(engine, "totals")
        await flush(thinning)

    monkeypatch.setattr(Thinning, "_flush", join_and_flush)
    await engine.janitor.trim()
    assert await engine.groups.get("totals") is not None
    assert await read_offsets(valkey.url) == list(range(10))
    assert (await load_thinned(engine.storage, engine.log.partitions.get(topic, 0))).end == 0


async def test_markers_and_aborted_records_go_and_only_a_group_without_a_hold_has_a_loss(
    engine: Engine, valkey: Server
) -> None:
    topic = await create_orders(engine, "billing")
    producer = TransactionalProducer(engine)
    for is_committed in (True, False, True):
        await producer.begin()
        await producer.write(topic, 0, b"1", b"2", b"3")
        await producer.end(commit=is_committed)
    await commit_all_but(engine, "billing", 12, [1, 9])
    await commit(engine, 1, "kafka")
    await asyncio.sleep(0.01)
    expire_before(topic, round(time.time() * 1000))
    await engine.janitor.trim()
    assert await read_offsets(valkey.url) == [1, 9]
    assert await load_losses(engine) == [("kafka", False)]

    await commit_all_but(engine, "billing", 12, [1])  # no estimate shows that, so the age of the last thinning counts
    await asyncio.sleep(0.01)
    await engine.janitor.trim()
    assert await read_offsets(valkey.url) == [1]


async def test_a_compacted_topic_is_thinned_and_still_keeps_only_the_newest_record_of_a_key(
    engine: Engine, valkey: Server
) -> None:
    topic = await create_orders(engine, "billing", configs={"cleanup.policy": "compact,delete"})
    for key in (b"a", b"b", b"c", b"d", b"b"):
        await append(engine, topic, [key], time_ms=1_000)
    await append(engine, topic, [b"e"], time_ms=round(time.time() * 1000))
    await commit_all_but(engine, "billing", 6, [0, 1, 4])
    await engine.janitor.trim()
    assert await read_offsets(valkey.url) == [0, 4, 5]


async def test_a_fixed_handler_gets_exactly_the_records_that_have_waited(
    engine: Engine, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    handled: list[int] = []

    def build_app(*, is_fixed: bool) -> RedBroker:
        app = RedBroker(valkey.url)

        @app.topic("orders", key=str, value=int, partitions=1).subscribe(group="billing", retry=Retry(attempts=None))
        async def bill(order: int) -> None:
            if order % 10 == 3 and not is_fixed:
                raise KeyError("IT")
            handled.append(order)

        return app

    async with build_app(is_fixed=False), Producer(valkey.url) as producer:
        await asyncio.gather(
            *(producer.send("orders", b"%d" % n, key=b"%d" % (n % 10), timestamp_ms=1_000) for n in range(200))
        )
        await until(lambda: len(handled) == 180)
    await engine.topics.reload()
    await engine.janitor.trim()
    waiting = list(range(3, 200, 10))
    assert await read_offsets(valkey.url) == waiting
    async with build_app(is_fixed=True):
        await until(lambda: len(handled) == 200)
    assert handled[180:] == waiting
    await engine.janitor.trim()
    assert await read_offsets(valkey.url) == []
    assert await load_losses(engine) == []
    assert "deleted" not in caplog.text
