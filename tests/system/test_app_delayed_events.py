"""`delay=` and `at=` in each way in which an app sends to a topic, in `app.test()` and with a server."""

import asyncio
import secrets
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from prometheus_client import CollectorRegistry

from redbroker import BatchContext, Context, RedBroker, Retry
from tests.support.command import as_json_in_process
from tests.support.outbox_service import METADATA
from tests.support.reading import reader, records
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

START = datetime(2026, 1, 1, tzinfo=UTC)
START_MS = round(START.timestamp() * 1000)
ONCE = Retry(attempts=1)
GUARANTEES = ["at least once", "exactly_once", "inbox"]


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[sa.Engine]:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(engine)
    yield engine
    engine.dispose()


class Shop:
    """An app whose handler notes each deadline with the second at which it comes, by the clock of the app."""

    def __init__(self, storage: str | None = None) -> None:
        self.app = RedBroker() if storage is None else RedBroker(storage)
        self.orders = self.app.topic("orders", key=str, value=str, partitions=1)
        self.deadlines = self.app.topic("deadlines", key=str, value=str, partitions=3)
        self.handled: list[tuple[str, float]] = []

        @self.deadlines.subscribe(group="watch", auto_offset_reset="earliest")
        async def note(value: str) -> None:
            self.handled.append((value, (self.deadlines._sender.clock.now_ms() - START_MS) / 1000))

    def build_options(self, guarantee: str, engine: sa.Engine) -> dict[str, Any]:
        if guarantee == "inbox":
            self.app.outbox(engine)
            return {"inbox": self.app.inbox(engine)}
        return {"exactly_once": guarantee == "exactly_once"}


async def test_advance_delivers_each_event_at_its_time_and_settle_does_not_wait() -> None:
    shop = Shop()

    @shop.deadlines.subscribe(group="repeat")
    async def repeat(value: str, ctx: Context) -> None:
        if value == "topic":
            await ctx.send(shop.deadlines, "handler", key="eve", delay=5)

    async with shop.app.test() as t:
        sent = await shop.deadlines.send("topic", key="ann", delay="20s")
        await shop.app.send("deadlines", "app", key="bob", at=START + timedelta(seconds=30))
        await shop.app.send_bytes("deadlines", b"bytes", delay=timedelta(seconds=10))
        await t.send("deadlines", "test", delay=60)
        await t.settle()
        assert (sent.offset, sent.timestamp_ms) == (-1, START_MS + 20_000)
        assert await t.sent("deadlines") == shop.handled == []
        await t.advance(60)
        assert shop.handled == [("bytes", 10), ("topic", 20), ("handler", 25), ("app", 30), ("test", 60)]
        timestamps = [record.timestamp_ms - START_MS for record in await t.records("deadlines")]
        assert sorted(timestamps) == [10_000, 20_000, 25_000, 30_000, 60_000]


def test_a_synchronous_test_delivers_the_events_of_blocking_sends_and_jobs() -> None:
    shop = Shop()

    @shop.app.queue("jobs").function
    def remind() -> None:
        shop.deadlines.blocking.send("job", delay=3)

    with shop.app.test() as t:
        shop.deadlines.blocking.send("topic", delay=2)
        shop.app.blocking.send("deadlines", "app", at=START + timedelta(seconds=1))
        remind.blocking.send()
        t.send("deadlines", "test", delay=4)
        assert t.sent("deadlines") == []
        t.advance(10)
    assert shop.handled == [("app", 1), ("topic", 2), ("job", 3), ("test", 4)]


async def test_a_topic_without_a_handler_gets_its_events_also_in_a_backlog() -> None:
    shop = Shop()
    async with shop.app.test() as t:
        await shop.orders.send("first", delay=5)
        await shop.orders.send("past", at=START - timedelta(days=1))
        await shop.orders.send("zero", delay=0)
        await t.advance(5)
        assert sorted(await t.sent("orders")) == ["first", "past", "zero"]
        async with t.backlog():
            await shop.deadlines.send("overdue", key="ann", delay=5)
            await t.advance(6)
            await t.send("deadlines", "paid late", key="ann")
        assert [value for value, _ in shop.handled] == ["overdue", "paid late"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"delay": -1}, "delay = "),
        ({"at": datetime(2030, 1, 1)}, "no time zone"),
        ({"delay": 1, "at": START}, "cannot be combined"),
        ({"delay": 1, "timestamp_ms": 5}, "cannot be combined"),
    ],
)
async def test_a_wrong_time_is_rejected(options: dict[str, Any], message: str) -> None:
    shop = Shop()
    async with shop.app.test():
        with pytest.raises(ValueError, match=message):
            await shop.deadlines.send("overdue", **options)


@pytest.mark.parametrize("guarantee", GUARANTEES)
async def test_an_event_of_a_failed_attempt_is_sent_only_without_a_transaction(
    engine: sa.Engine, guarantee: str
) -> None:
    shop = Shop()
    options = shop.build_options(guarantee, engine)

    @shop.orders.subscribe(group="ordering", retry=Retry(attempts=2), dlq="orders.dlq", **options)
    def order(value: str, ctx: Context) -> None:
        ctx.blocking.send(shop.deadlines, f"context {ctx.attempt}", delay="1h")
        shop.deadlines.blocking.send(f"topic {ctx.attempt}", at=START + timedelta(hours=2))
        if ctx.attempt == 1:
            raise ConnectionError

    async with shop.app.test() as t:
        await t.send("orders", "tea")
        await t.advance("59m")
        assert shop.handled == []
        await t.advance("2h")
        assert t.failures
    attempts = [1, 2] if guarantee == "at least once" else [2]
    expected = [(f"context {attempt}", 3_599 + attempt) for attempt in attempts]
    expected += [(f"topic {attempt}", 7_200) for attempt in attempts]
    assert sorted(shop.handled) == expected


async def test_a_batch_discards_the_event_of_a_failed_record() -> None:
    shop = Shop()

    @shop.orders.subscribe(group="ordering", batch=10, exactly_once=True, dlq="orders.dlq")
    async def order(values: list[str], ctx: BatchContext) -> None:
        for value, record in zip(values, ctx.records, strict=True):
            with record:
                await ctx.send(shop.deadlines, value, delay=5)
                assert value != "bad"

    async with shop.app.test() as t:
        async with t.backlog():
            await t.send("orders", "bad")
            await t.send("orders", "good")
        await t.advance(10)
        assert t.failures
    assert shop.handled == [("good", 5)]


async def test_retries_dead_letters_and_forwarded_headers_are_not_delayed_again() -> None:
    shop = Shop()

    @shop.orders.subscribe(group="ordering", retry=Retry(attempts=2), dlq="orders.dlq")
    async def order(value: str, ctx: Context) -> None:
        await ctx.send(shop.deadlines, f"attempt {ctx.attempt}", headers=ctx.headers)
        raise ConnectionError

    async with shop.app.test() as t:
        await shop.orders.send("tea", headers={"source": "web"}, delay="1h")
        await t.advance("65m")
        [record] = await t.records("orders")
        assert list(record.headers) == [("source", b"web")]
        assert len(await t.records("orders.dlq")) == 1
    assert [value for value, _ in shop.handled] == ["attempt 1", "attempt 2"]


@pytest.mark.parametrize("guarantee", GUARANTEES)
async def test_with_a_server_the_event_of_a_handler_comes_once_and_not_early(
    valkey: Server, engine: sa.Engine, guarantee: str
) -> None:
    shop = Shop(valkey.url)
    options = shop.build_options(guarantee, engine)

    @shop.orders.subscribe(group="ordering", auto_offset_reset="earliest", **options)
    def order(value: str, ctx: Context) -> None:
        ctx.blocking.send(shop.deadlines, "overdue", key="ann", delay=2)
        ctx.blocking.send(shop.deadlines, "paid", key="ann")

    async with shop.app:
        sent_s = time.time() - START.timestamp()
        await shop.orders.send("tea")
        await until(lambda: len(shop.handled) >= 2)
        await asyncio.sleep(0.3)
    assert [value for value, _ in shop.handled] == ["paid", "overdue"]
    assert shop.handled[1][1] >= sent_s + 1.999


async def test_a_rejected_event_fails_only_its_record_in_a_transaction(valkey: Server) -> None:
    shop = Shop(valkey.url)

    @shop.orders.subscribe(group="ordering", auto_offset_reset="earliest", exactly_once=True, retry=ONCE, dlq="dead")
    async def order(value: str, ctx: Context) -> None:
        await ctx.send(shop.deadlines, value, key="ann", delay="10ms")
        if value == "large":
            await ctx.send(shop.deadlines, secrets.token_hex(20_000), key="ann", delay="10ms")
            await shop.app.connection.engine.topics.configure("deadlines", {"max.message.bytes": 5_000})

    async with shop.app:
        await asyncio.gather(*map(shop.orders.send, ["tea", "large", "milk"]))
        await until(lambda: len(shop.handled) >= 2, 30)
        await asyncio.sleep(0.3)
        async with reader(shop.app.connection, "dead") as consumer:
            [letter] = await records(consumer, 1)
    assert b"max.message.bytes" in b" ".join(value for _, value in letter.headers)
    assert [value for value, _ in shop.handled] == ["tea", "milk"]


async def test_waiting_events_are_no_lag(valkey: Server) -> None:
    shop = Shop(valkey.url)
    registry = CollectorRegistry()
    shop.app.metrics(registry)

    @shop.orders.subscribe(group="ordering", auto_offset_reset="earliest", exactly_once=True)
    async def order(value: str, ctx: Context) -> None:
        await ctx.send(shop.deadlines, "overdue", key="ann", delay="1h")

    async with shop.app:
        await shop.deadlines.send("overdue", key="bob", delay="1h")
        await shop.orders.send("tea")
        await until(lambda: has_waiting_events(valkey, 2))
        for words in (("lag", "--max", "0"), ("doctor",)):
            await as_json_in_process(valkey.url, *words)
        assert (await as_json_in_process(valkey.url, "services"))["problems"] == []
        assert not any(subscription["lag_records"] for subscription in shop.app.health()["subscriptions"])
        samples = [sample for metric in registry.collect() for sample in metric.samples if "lag" in sample.name]
        assert not any(sample.value for sample in samples)
        assert samples
    await as_json_in_process(valkey.url, "lag", "--max", "0")


async def test_the_dead_letter_of_an_event_is_sent_again_at_once(valkey: Server) -> None:
    shop = Shop(valkey.url)
    attempts: list[str] = []

    @shop.orders.subscribe(group="ordering", auto_offset_reset="earliest", retry=ONCE, dlq="orders.dlq")
    async def order(value: str) -> None:
        attempts.append(value)
        if len(attempts) == 1:
            raise ValueError

    async with shop.app:
        await shop.orders.send("tea", delay="100ms")
        await until(lambda: shop.app.health()["subscriptions"][1]["dead"])
        await as_json_in_process(valkey.url, "dlq", "resend", "orders.dlq", "--all", "--yes")
        await until(lambda: attempts == ["tea", "tea"])


async def test_a_backup_keeps_waiting_events(valkey: Server) -> None:
    sender = RedBroker(valkey.url)
    deadlines = sender.topic("deadlines", key=str, value=str, partitions=3)
    async with sender:
        await deadlines.send("overdue", key="ann", delay=2)
        valkey.command("SAVE")
    with Server("--dir", str(valkey.directory)) as restored:
        (valkey.directory / "dump.rdb").unlink()
        shop = Shop(restored.url)
        async with shop.app:
            await until(lambda: shop.handled)
    assert [value for value, _ in shop.handled] == ["overdue"]


async def has_waiting_events(valkey: Server, count: int) -> bool:
    description = await as_json_in_process(valkey.url, "topic", "describe", "deadlines")
    return sum(row["delayed_events"]["count"] for row in description["partitions"]) == count
