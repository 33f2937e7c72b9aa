"""Each group has dead letters, and one that is refused stops nothing. The referees are the calls, and the topics."""

import asyncio
import logging
from typing import Any

import pytest

from redbroker import Connection, Context, Producer, RedBroker, Retry
from redbroker.client.failure_headers import parse_history
from redbroker.client.types import ConsumerRecord
from redbroker.engine.metadata.topic import check_name
from tests.app.handlers.commit.test_fast_recovery import lose_partitions, store_backlog, wait_for_commits
from tests.support.reading import reader
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

TWICE = Retry(attempts=2, backoff_s=0.1)
TOO_SMALL = {"max.message.bytes": 100}
LARGE_ENOUGH = {"max.message.bytes": 2_000_000}


async def read_all(connection: Connection, topic: str) -> list[ConsumerRecord]:
    records: list[ConsumerRecord] = []
    async with reader(connection, topic) as consumer:
        while chunk := await consumer.getmany(timeout_ms=1_000):
            records += chunk
    return records


def count_dead(app: RedBroker) -> int:
    return sum(subscription["dead"] for subscription in app.health()["subscriptions"])


async def fail(value: Any) -> None:
    raise ValueError("no tax")


@pytest.mark.parametrize("options", [{}, {"exactly_once": True}, {"batch": 10}], ids=str)
async def test_the_topic_of_a_group_is_created_for_its_first_dead_letter_like_a_named_one(
    valkey: Server, connection: Connection, options: dict[str, Any], caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(valkey.url, auto_create_topics=False)
    sources = [
        app.topic("orders", value=bytes, partitions=2),
        app.topic("refunds", value=bytes, partitions=3, configs={"max.message.bytes": 200_000_000}),
    ]
    for source in sources:
        source.subscribe(group="billing", retry=TWICE, **options)(fail)
        source.subscribe(group="shipping", dlq="named", **options)(fail)
    topics = connection.engine.topics
    with caplog.at_level(logging.DEBUG):
        async with app:
            await until(lambda: all(row["partitions"] for row in app.health()["subscriptions"]))
            assert await topics.find("billing.dlq") is None
            assert "billing.dlq" not in caplog.text
            for source in sources:
                await source.send(b"tea")
            await until(lambda: count_dead(app) == 4)
    await topics.reload()
    own, named = topics.all()["billing.dlq"], topics.all()["named"]
    assert (own.partitions, own.configs) == (named.partitions, named.configs)
    origins = [parse_history(record) for record in await read_all(connection, "billing.dlq")]
    assert sorted((origin.topic, origin.attempts) for origin in origins) == [("orders", 2), ("refunds", 2)]


async def test_a_deleted_topic_of_a_group_is_created_again_with_its_configs(connection: Connection) -> None:
    app = RedBroker(connection)
    orders = app.topic("orders", value=bytes)
    orders.subscribe(group="billing", retry=Retry(attempts=1))(fail)
    topics = connection.engine.topics
    async with app:
        await orders.send(b"tea")
        await until(lambda: count_dead(app) == 1)
        configs = topics.all()["billing.dlq"].configs
        await topics.delete("billing.dlq")
        await orders.send(b"milk")
        await until(lambda: count_dead(app) == 2)
    assert topics.all()["billing.dlq"].configs == configs


async def test_no_group_writes_to_a_topic_that_serves_something_else(connection: Connection) -> None:
    topics = connection.engine.topics
    await topics.create("compacted.dlq", 1, {"cleanup.policy": "compact"})
    await topics.create("collides_dlq", 1)
    app = RedBroker(connection)
    source = app.topic("loop.dlq", value=bytes, partitions=1)
    groups = ["compacted", "collides", "loop", "a b", "a/b", "a-b", "ä", "x" * 300, "x" * 301]
    for group in groups:
        source.subscribe(group=group, retry=Retry(attempts=1))(fail)
    async with app:
        earlier_names = set(topics.all())
        await source.send(b"tea", key=b"kim")
        await until(lambda: count_dead(app) == len(groups))
    groups_by_topic = {}
    for name in topics.all().keys() - earlier_names:
        check_name(name)
        [dead_letter] = await read_all(connection, name)
        groups_by_topic[name] = parse_history(dead_letter).group
    assert sorted(groups_by_topic.values()) == sorted(groups)
    assert groups_by_topic["a-b.dlq"] == "a-b"
    assert topics.all()["compacted.dlq"].configs == {"cleanup.policy": "compact"}


@pytest.mark.parametrize(
    ("bad_value", "options", "call_count"),
    [
        pytest.param(b"-1", {"retry": TWICE}, 2, id="the topic of the group"),
        pytest.param(b"-1", {"dlq": "g.dlq"}, 1, id="a named topic"),
        pytest.param(b"-1", {"retry": TWICE, "exactly_once": True}, 2, id="exactly once"),
        pytest.param(b"-1", {"retry": Retry(attempts=2, keep_order=False)}, 2, id="a retry topic"),
        pytest.param(b"tea", {"retry": TWICE}, 0, id="undecodable"),
        pytest.param(b"-2", {"delivery_limit": 1}, 2, id="delivery limit"),
    ],
)
async def test_a_record_whose_copy_is_refused_waits_with_its_key_until_that_is_stored(
    connection: Connection, bad_value: bytes, options: dict[str, Any], call_count: int, caplog: pytest.LogCaptureFixture
) -> None:
    topics = connection.engine.topics
    for name in ("g.dlq", "work.g.retry-1"):
        await topics.create(name, 1, TOO_SMALL)
    app = RedBroker(connection)
    calls = []

    @app.topic("work", value=int, partitions=1).subscribe(group="g", **options)
    async def handle(number: int) -> None:
        calls.append(number)
        if number == -2:
            await lose_partitions(connection)
        assert number > 0

    async with app:
        async with Producer(connection) as producer:
            for key, value in [(b"kim", bad_value), (b"kim", b"1"), (b"ann", b"2")]:
                await producer.send("work", value, key=key)
        await until(lambda: "cannot be stored in g.dlq" in caplog.text, timeout_s=300)
        await asyncio.sleep(10)
        assert [number for number in calls if number > 0] == [2]
        await topics.configure("g.dlq", LARGE_ENOUGH)
        await until(lambda: 1 in calls, timeout_s=70)
    assert len(calls) == call_count + 2
    [dead_letter] = await read_all(connection, "g.dlq")
    assert dead_letter.value == bad_value
    assert parse_history(dead_letter).attempts == (call_count if bad_value == b"-1" else 1)
    assert (b"assert number > 0" in dict(dead_letter.headers).get("redbroker-traceback", b"")) == (bad_value == b"-1")


@pytest.mark.parametrize(
    ("options", "is_buried"),
    [({}, False), ({"retry": Retry(attempts=3)}, False), ({"delivery_limit": 3}, True)],
    ids=str,
)
async def test_a_crash_loop_buries_a_record_only_if_the_program_asks_for_that(
    connection: Connection, options: dict[str, Any], is_buried: bool
) -> None:
    end_offsets = await store_backlog(connection, 3)
    app = RedBroker(connection)
    attempts = []

    @app.topic("work", value=int).subscribe(group="g", **options)
    async def handle(number: int, ctx: Context) -> None:
        if number == 1:
            attempts.append(ctx.attempt)
            if len(attempts) < 8:
                await lose_partitions(connection)

    async with app:
        await wait_for_commits(connection, end_offsets)
    if is_buried:
        assert attempts == [1] * 3
        assert [record.value for record in await read_all(connection, "g.dlq")] == [b"1"]
    else:
        assert attempts == [1] * 8
        assert await connection.engine.topics.find("g.dlq") is None


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_a_batch_goes_on_without_the_keys_whose_dead_letters_are_refused(
    connection: Connection, exactly_once: bool
) -> None:
    topics = connection.engine.topics
    await topics.create("g.dlq", 1, TOO_SMALL)
    app = RedBroker(connection)
    handled = []
    failed_batches = []

    @app.topic("work", value=int, partitions=1).subscribe(group="g", batch=10, retry=TWICE, exactly_once=exactly_once)
    async def handle(numbers: list[int]) -> None:
        if -1 in numbers:
            failed_batches.append(numbers)
            raise ValueError("no tax")
        handled.extend(numbers)

    async with app, Producer(connection) as producer:
        records = [(b"kim", b"-1"), (b"eve", b"tea"), (b"kim", b"1"), (b"eve", b"2"), (b"ann", b"3")]
        await asyncio.gather(*(producer.send("work", value, key=key) for key, value in records))
        await asyncio.sleep(10)
        assert handled == [3]
        await topics.configure("g.dlq", LARGE_ENOUGH)
        await until(lambda: len(handled) == 3, timeout_s=70)
    assert failed_batches.count([-1]) <= 2
    assert sorted(record.value for record in await read_all(connection, "g.dlq")) == [b"-1", b"tea"]
