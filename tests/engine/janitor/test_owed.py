"""The default retention keeps what handlers and streams have yet to handle, and waits for no other reader."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from redbroker import Consumer, RedBroker
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.group_types import get_owed_topics, is_subscribed
from redbroker.engine.groups.maintenance import load_status
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.janitor import retention
from redbroker.engine.janitor.other_groups import OtherGroups
from redbroker.engine.keys import GroupKeys
from redbroker.engine.log.log import EpochEnd
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules import topic_readers
from tests.support import tiered
from tests.support.command import own_process
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.unread import DAY_S, commit, join, put, run_handler, stop_handler
from tests.support.waiting import until
from tests.support.worker_process import addresses_of, running_workers

pytestmark = pytest.mark.slow

OLD_S = 8 * DAY_S


@pytest.fixture
async def engine(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    monkeypatch.setattr(retention, "COMMIT_WAIT_S", 0)
    async with engine_on(valkey) as engine:
        yield engine


async def stop_behind(engine: Engine, configs: dict[str, str] | None = None) -> Topic:
    """Create `orders` with 100 old records. The stopped handler of `billing` has done 10."""
    topic = await engine.topics.create("orders", 1, configs or {})
    await put(engine, topic, 100, OLD_S)
    await run_handler(engine)
    await stop_handler(engine)
    await commit(engine, 10)
    return topic


async def retain(engine: Engine, topic: Topic) -> list[int]:
    """Run retention, and return the log start of each partition."""
    await engine.janitor.trim()
    results = await engine.log.bounds([(topic, index) for index in range(topic.partitions)])
    return [value_or_raise(bounds).log_start_offset for bounds in results]


async def let_a_month_pass(engine: Engine, group: str = "billing") -> None:
    keys = GroupKeys(engine.settings.key_prefix, group)
    status = await load_status(engine.groups, keys, group, renew=False, overdue_ms=0)
    later = status._replace(now_ms=status.now_ms + 30 * DAY_S * 1000)
    await engine.reading.group_maintenance._delete_old_offsets(group, later)


async def test_a_stopped_handler_keeps_its_records_and_offsets_and_a_kafka_client_does_not(engine: Engine) -> None:
    topic = await stop_behind(engine)
    await commit(engine, 5, "kafka")
    await let_a_month_pass(engine)
    assert await retain(engine, topic) == [10]
    counts = await engine.reading.deleted_unread.load(await engine.activity.cluster_now_ms())
    assert [(missed.group, missed.records) for missed in counts] == [("kafka", 5)]
    await let_a_month_pass(engine, "kafka")
    assert await engine.groups.get("kafka") is None
    await commit(engine, 70)
    assert await retain(engine, topic) == [70]


async def test_a_partition_without_a_commit_is_owed_from_its_start(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 2)
    await run_handler(engine)
    await stop_handler(engine)
    await let_a_month_pass(engine)
    for partition in (0, 1):
        await put(engine, topic, 5, OLD_S, partition)
    assert await retain(engine, topic) == [0, 0]
    await commit(engine, 5)
    assert await retain(engine, topic) == [5, 0]


@pytest.mark.parametrize(
    "end", ["topic", "cluster", "deleted", "forgotten", "taken over by a Kafka client", "renamed and caught up"]
)
async def test_what_ends_the_hold(engine: Engine, end: str) -> None:
    topic = await stop_behind(engine)
    assert await retain(engine, topic) == [10]
    if end == "topic":
        await engine.topics.configure("orders", {"retention.ms": topic.retention_ms})
    elif end == "cluster":
        await engine.topics.configs.change_broker({"log.retention.ms": str(topic.retention_ms)})
    elif end == "deleted":
        await engine.groups.delete(["billing"])
    elif end == "forgotten":
        await engine.offsets.delete("billing", [TopicPartition("orders", 0)])
    elif end == "taken over by a Kafka client":
        await join(engine)
    else:
        await commit(engine, 10, "invoices")
        await engine.reading.renames.store("billing", "invoices")
        await let_a_month_pass(engine)
        assert await retain(engine, topic) == [10]  # for the new name, which has never run
        await commit(engine, 100, "invoices")
    assert await retain(engine, topic) == [100]


async def test_a_size_limit_passes_owed_records_but_the_age_does_not(engine: Engine) -> None:
    topic = await stop_behind(engine, {"retention.bytes": "20000"})
    assert await retain(engine, topic) == [64]


async def test_a_handler_of_the_last_release_holds_nothing_and_ends_no_hold(engine: Engine) -> None:
    topic = await stop_behind(engine)
    for group in ("billing", "earlier"):
        await run_handler(engine, group, owes_topics=False)
    assert await retain(engine, topic) == [10]


async def test_a_topic_that_the_group_has_left_is_not_owed(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_readers, "SETTLE_MS", -60_000)
    topic = await engine.topics.create("orders", 1)
    await engine.topics.create("refunds", 1)
    await put(engine, topic, 5, OLD_S)
    await commit(engine, 1)
    for name in ("orders", "refunds"):
        await run_handler(engine, topic=name)
    for name in ("orders", "refunds"):
        await stop_handler(engine, topic=name)
    assert await retain(engine, topic) == [1]
    await run_handler(engine, topic="refunds", pid=2)
    assert await retain(engine, topic) == [5]
    await let_a_month_pass(engine)
    assert get_owed_topics(await engine.groups.get("billing")) == {"refunds"}


async def test_nothing_is_deleted_by_age_while_the_groups_are_unknown(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await stop_behind(engine)
    error = KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "away")
    monkeypatch.setattr(OtherGroups, "load_owing_groups", AsyncMock(side_effect=error))
    assert await retain(engine, topic) == [0]


async def test_a_commit_of_records_that_a_failover_has_lost_covers_no_new_ones(engine: Engine) -> None:
    topic = await stop_behind(engine)
    await engine.offsets.commit("billing", [Commit("orders", 0, 100, leader_epoch=0)])
    engine.log.epoch_end = AsyncMock(return_value=[EpochEnd(0, 40, 1)])  # type: ignore[method-assign]
    assert await retain(engine, topic) == [40]


async def test_owed_records_leave_redis_and_stay_in_the_bucket(valkey: Server, tmp_path: Path) -> None:
    async with tiered.tiered_engine(valkey.url, tmp_path) as engine:
        topic = await engine.topics.create("orders", 1, {"remote.storage.enable": "true"})
        await run_handler(engine)
        await stop_handler(engine)
        await tiered.put(engine, topic, 50)
        await tiered.copy(engine, topic)
        state = await engine.log.partitions.load_confirmed_state(engine.log.partitions.get(topic, 0))
        assert (state.log_start_offset, state.local_start_offset > 50) == (0, True)
        await commit(engine, 51)
        [log_start] = await retain(engine, topic)
        assert 0 < log_start <= 51
        await commit(engine, 100)
        assert await retain(engine, topic) == [100]


@pytest.mark.parametrize("way", ["redis", "worker"])
async def test_only_handlers_and_streams_with_a_lasting_name_say_that_they_owe(valkey: Server, way: str) -> None:
    async with AsyncExitStack() as stack:
        engine = await stack.enter_async_context(engine_on(valkey))
        url = valkey.url
        if way == "worker":
            url = f"kafka://{addresses_of(stack.enter_context(running_workers(valkey.url, count=1)))}"
        app = RedBroker(url, **({"application_id": "totals"} if way == "redis" else {}))
        orders = app.topic("orders", value=bytes, partitions=1)

        async def handle(order: bytes) -> None: ...

        orders.subscribe(group="billing")(handle)
        orders.subscribe(group="cache-3f2a9c1be7")(handle)
        owing = {"billing"}
        if way == "redis":
            app.stream("orders").to("copies")
            owing.add("totals")
        await stack.enter_async_context(app)
        consumer = await stack.enter_async_context(Consumer("orders", storage=url, group_id="look"))
        await consumer.getmany(1, timeout_ms=1)
        names = {*owing, "cache-3f2a9c1be7", "look"}

        async def have_all_joined() -> bool:
            return all(await engine.groups.describe(names))

        await until(have_all_joined)
        assert {name for name in names if get_owed_topics(await engine.groups.get(name))} == owing


async def test_a_stream_owes_its_input_after_a_reset_until_it_runs_without_that_source(
    engine: Engine, valkey: Server
) -> None:
    def build_app(source: str) -> RedBroker:
        app = RedBroker(valkey.url, application_id="totals")
        app.topic(source, value=bytes, partitions=1)
        app.stream(source).to("copies")
        return app

    async def is_reading(topic: str) -> bool:
        group = await engine.groups.get("totals")
        return group is not None and is_subscribed(group, topic)

    async with build_app("orders"):
        await until(lambda: is_reading("orders"))
    await engine.topics.reload()
    topic = engine.topics.all()["orders"]
    await put(engine, topic, 5, OLD_S)
    assert await retain(engine, topic) == [0]
    reset = ("streams", "reset", "totals", "--to", "start", "--yes", "--storage", valkey.url)
    assert (await asyncio.to_thread(own_process, *reset)).code == 0
    assert await retain(engine, topic) == [0]
    async with build_app("refunds"):
        await until(lambda: is_reading("refunds"))
        assert await retain(engine, topic) == [5]
