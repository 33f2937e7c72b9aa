"""Tests of an app without a server."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any
from unittest import mock

import pytest

from redbroker import Connection
from redbroker.app.app import RedBroker
from redbroker.app.calls.context import Context
from redbroker.app.retries import Retry
from redbroker.app.testing import app_test
from redbroker.base.errors import KafkaError
from redbroker.client.errors import DeserializationError, SerializationError
from redbroker.engine.memory.server import MemoryServer
from redbroker.engine.shares.shares import SharePartition
from redbroker.features.schemas.avro import Avro
from tests.support.repetitions import quick_and_long

pytestmark = pytest.mark.slow


@dataclass
class Order:
    id: int


@dataclass
class Invoice:
    order: int


def service(**options: object) -> RedBroker:
    app = RedBroker("redis://nowhere.invalid:1")
    app.topic("invoices", key=str, value=Invoice)

    @app.topic("orders", key=str, value=Order, partitions=3).subscribe(
        group="billing",
        **{"retry": Retry(attempts=3, backoff_s=10), "dlq": "dead", "to": "invoices", **options},  # type: ignore[arg-type]
    )
    async def bill(order: Order, ctx: Context) -> Invoice | None:
        if order.id == 13 or (order.id == 7 and ctx.attempt == 1):
            raise ValueError("unlucky")
        return Invoice(order.id) if order.id else None

    return app


async def test_the_result_of_a_handler_is_sent() -> None:
    async with service().test() as t:
        sent = await t.send("orders", Order(1), key="42")
        assert (sent.topic, sent.offset) == ("orders", 0)
        await t.send("orders", Order(0), key="42")
        [record] = await t.records("invoices")
        assert (record.key, record.value) == ("42", Invoice(1))


async def test_a_retry_runs_at_its_time() -> None:
    async with service().test() as t:
        await t.send("orders", Order(7), key="a")
        await t.send("orders", Order(8), key="b")
        assert await t.sent("invoices") == [Invoice(8)]  # another key does not wait for the failed record
        assert [str(error) for _, error in t.failures] == ["unlucky"]
        await t.advance(9.9)
        assert await t.sent("invoices") == [Invoice(8)]
        await t.advance(0.1)
        assert sorted(invoice.order for invoice in await t.sent("invoices")) == [7, 8]


async def test_a_record_becomes_a_dead_letter_after_its_last_attempt() -> None:
    app = service()
    async with app.test() as t:
        sent = await t.send("orders", Order(13), key="a", headers=[("trace", b"7f")])
        for wait_s in (10, 20):
            assert await t.records("dead") == []
            await t.advance(wait_s)
        [dead] = await t.records("dead")
        assert (dead.key, dead.value) == (b"a", b'{"id":13}')
        headers = dict(dead.headers)
        assert headers["trace"] == b"7f"
        assert headers["redbroker-attempt"] == b"3"
        assert headers["redbroker-cause"] == b"ValueError: unlucky"
        assert (headers["redbroker-origin"] or b"").startswith(f"orders/{sent.partition}/{sent.offset}/".encode())
        [health] = app.health()["subscriptions"]
        assert (health["handled"], health["retried"], health["dead"]) == (0, 2, 1)


async def test_a_dead_letter_that_is_handled_or_resent_has_all_attempts_again() -> None:
    app = service()
    seen = []

    @app.topic("dead", key=bytes, value=bytes).subscribe(group="undertaker", retry=Retry(attempts=2, backoff_s=10))
    async def bury(order: bytes, ctx: Context) -> None:
        seen.append((ctx.attempt, ctx.origin.topic))
        if ctx.attempt == 1:
            raise ValueError("not yet")

    async with app.test() as t:
        await t.send("orders", Order(13))
        for _ in range(4):
            await t.advance(30)
        assert seen == [(1, "orders"), (2, "orders")]
        [dead] = await t.records("dead")
        await t.send("orders", Order(7), headers=dead.headers)
        await t.advance(10)
        assert await t.sent("invoices") == [Invoice(7)]
        assert t.failures


async def test_an_exception_that_is_not_retried_makes_a_dead_letter_at_once() -> None:
    async with service(retry=Retry(on=(OSError,))).test() as t:
        await t.send("orders", Order(13))
        assert len(await t.records("dead")) == 1


@pytest.mark.parametrize(("policy", "dead"), [("skip", 0), ("dead-letter", 1), (None, 1)])
async def test_a_value_that_cannot_be_decoded_does_not_stop_other_records(policy: str | None, dead: int) -> None:
    app = service(undecodable=policy)
    async with app.test() as t:
        await app.send_bytes("orders", b"{", partition=0)
        await app.send_bytes("orders", b'{"id": 5}', partition=0)
        await t.settle()
        assert await t.sent("invoices") == [Invoice(5)]
        assert len(await t.records("dead")) == dead
        assert len(t.failures) == 1
        assert app.health()["subscriptions"][0]["skipped"] == 1 - dead


async def test_a_value_that_cannot_be_decoded_fails_the_test() -> None:
    app = service(dlq=None)
    with pytest.raises(DeserializationError, match=r"The value of orders:\d:0 cannot be decoded"):
        async with app.test() as t:
            await app.send_bytes("orders", b"{")
            await t.settle()


async def test_plain_functions_and_several_groups() -> None:
    app = RedBroker("redis://nowhere.invalid:1")
    seen = []
    numbers = app.topic("numbers", value=int)

    @numbers.subscribe(group="one")
    def one(number: int) -> None:
        seen.append(("one", number))

    @numbers.subscribe(group="two")
    def two(number: int, ctx: Context) -> None:
        seen.append(("two", number))

    async with app.test() as t:
        await t.send("numbers", 5)
    assert sorted(seen) == [("one", 5), ("two", 5)]


async def test_advance_runs_each_retry_and_time_limit_at_its_own_time() -> None:
    app = RedBroker("redis://nowhere.invalid:1")
    tries = list[int]()
    lines = app.topic("lines", value=str, partitions=1)

    @lines.subscribe(group="g", timeout_s=30, retry=Retry(attempts=4, backoff_s=100), dlq="dead")
    async def fails(line: str, context: Context) -> None:
        tries.append((t.clock.now_ms() - began_ms) // 1000)
        if context.attempt == 2:
            await asyncio.sleep(3600)
        raise ValueError(line)

    async with app.test() as t:
        began_ms = t.clock.now_ms()
        await t.send("lines", "first")
        await t.advance(3600)
        assert tries == [0, 100, 100 + 30 + 200, 330 + 300]
        assert "took longer than timeout_s (30)" in str(t.failures[1][1])
        [dead] = await t.records("dead")
        assert (dead.timestamp_ms - began_ms, t.clock.now_ms() - began_ms) == (630_000, 3_600_000)


async def test_each_test_starts_without_records_and_restores_the_app() -> None:
    app = service()
    before = app.connection
    for _ in range(2):
        async with app.test() as t:
            await t.send("orders", Order(1))
            assert await t.sent("invoices") == [Invoice(1)]
    assert app.connection is before


async def test_an_app_with_a_shared_connection_does_not_use_it_in_a_test() -> None:
    app = RedBroker(Connection("redis://nowhere.invalid:1"))
    lines = app.topic("lines", value=str)
    async with app.test() as t:
        await lines.send("first")
        assert await t.sent("lines") == ["first"]


async def test_settings_of_the_app_apply_in_a_test() -> None:
    storage = {"replicas": 2, "min_insync_replicas": 3}  # ignored: the engine in memory has no replicas
    app = RedBroker("redis://nowhere:1", auto_create_topics=False, num_partitions=7, **storage)
    seen = []
    configs = {"min.insync.replicas": "2", "remote.storage.enable": True}  # nor does it need a bucket
    lines = app.topic("lines", value=str, configs=configs)
    lines.subscribe(group="g", auto_offset_reset="latest")(seen.append)
    async with app.test() as t:
        await t.send("lines", "first")
        assert seen == ["first"]
        assert {(await lines.send("more", partition=number)).partition for number in range(7)} == set(range(7))
        with pytest.raises(KafkaError, match="Topic others does not exist, and auto_create_topics is off"):
            await t.send("others", "first")


async def test_advance_by_years() -> None:
    async with service(retry=Retry(attempts=2, backoff_s=10)).test() as t:
        await t.advance(10 * 365 * 86_400)
        await t.send("orders", Order(7))
        await t.advance(10)
        assert await t.sent("invoices") == [Invoice(7)]
        assert t.failures


async def test_send_rejects_a_value_of_another_type() -> None:
    async with service().test() as t:
        with pytest.raises(SerializationError, match="The value of a record for orders is wrong: Order is expected"):
            await t.send("orders", Invoice(1))
        with pytest.raises(SerializationError, match="The key of a record"):
            await t.send("orders", Order(1), key=5)


async def test_a_topic_that_is_not_declared_takes_json_and_dates() -> None:
    app = service()
    async with app.test() as t:
        await app.send("others", {"at": datetime(2026, 12, 1), "size": (1, 2)})
        assert await t.sent("others") == [b'{"at":"2026-12-01T00:00:00","size":[1,2]}']
        with pytest.raises(SerializationError, match="The value of a record for others is wrong: "):
            await app.send("others", {"size": {1, 2}})


@pytest.mark.parametrize("sends", quick_and_long(5, 19))
async def test_send_waits_for_a_chain_of_handlers(sends: int) -> None:
    app = RedBroker("redis://nowhere.invalid:1")
    seen = []
    for stage in range(5, 0, -1):
        topic = app.topic(f"stage-{stage}", value=int, partitions=2)
        topic.subscribe(group="g", to=f"stage-{stage + 1}")(lambda number: number + 1)

    @app.topic("stage-6", value=int).subscribe(group="last")
    async def last(number: int) -> None:
        seen.append(number)

    async with app.test() as t:
        for count in range(1, sends + 1):
            await t.send("stage-1", 0)
            assert seen == [5] * count


async def test_the_clock_starts_when_the_test_says() -> None:
    app = RedBroker()
    start = datetime(2026, 10, 25, 0, 30, tzinfo=UTC)
    app.topic("lines", value=str, partitions=1)
    async with app.test(start=start) as t:
        await t.send("lines", "now")
        await t.send("lines", "at another time", timestamp_ms=5)
        assert [record.timestamp_ms for record in await t.records("lines")] == [start.timestamp() * 1000, 5]
    with pytest.raises(ValueError, match="has no time zone"):
        app.test(start=datetime(2026, 10, 25))


@pytest.mark.parametrize("sends", quick_and_long(12, 100))
async def test_send_waits_for_streams_behind_handlers(sends: int) -> None:
    app = RedBroker(application_id="copy")

    @app.topic("numbers", key=str, value=str).subscribe(group="copy", to="copies", exactly_once=True)
    def copy(value: str) -> str:
        return value

    app.stream("copies", value=str).to("results")
    app.table("results", value=str)
    async with app.test() as t:
        for number in range(sends):
            await t.send("numbers", "x", key=str(number))
            assert await app.query("results").get(str(number)) == "x"


async def test_advance_does_not_stop_each_minute_to_delete_finished_jobs() -> None:
    app = RedBroker()
    mails = app.queue("mails", value=str, keep="1m")

    @mails.worker
    async def send(mail: str) -> None: ...

    async with app.test() as t:
        await mails.send("first")
        await t.advance(100 * 365 * 86_400)
        assert await t.sent("mails") == []


async def test_a_scheduled_job_sends_a_unique_one_at_the_last_moment_of_advance() -> None:
    app = RedBroker()
    ran = []
    jobs = app.queue("jobs", value=int)
    jobs.every("*/15 * * * *", 0, unique="schedule")

    @jobs.worker
    async def run(number: int) -> None:
        ran.append(number)
        if number == 0:
            await jobs.send(1, unique="second")

    async with app.test() as t:
        await t.advance(900)
    assert ran == [0, 1]


async def test_queues_without_jobs_need_few_scripts_and_no_test_sees_an_earlier_one() -> None:
    app = RedBroker("embedded:")
    done = list[int]()
    queues = [app.queue(f"queue.{number}", priorities=number == 0) for number in range(8)]
    functions = [each.function(name="work")(lambda row: done.append(row)) for each in queues]
    for _ in range(2):
        async with app.test() as t:
            await functions[0].options(priority="low").send(1)
            await functions[1].options(delay="1m").send(2)
            await t.advance(60)
            assert await t.jobs(functions[0]) == [{"row": 1}]
    assert done == [1, 2, 1, 2]
    with mock.patch.object(MemoryServer, "run", autospec=True, side_effect=MemoryServer.run) as run:
        async with app.test() as t:
            assert {each["state"] for each in app.health()["queues"]} == {"running"}
            assert t.engine.topics.get("queue.7.dlq") is not None
    assert run.call_count < 25  # to create the queues and join their groups takes over 200


async def test_each_test_has_the_schedules_of_its_own_clock_and_its_hooks_run_once() -> None:
    app = RedBroker("embedded:")
    runs = list[str]()
    app.queue("nightly").function(name="clean", every="0 3 * * *")(lambda: runs.append("clean"))
    lines = app.topic("lines", value=str)

    @app.around_process
    async def greet() -> AsyncIterator[None]:
        await lines.send("hello")
        yield

    for hour, expected in ((2, ["clean"]), (2, ["clean"]), (4, [])):
        runs.clear()
        async with app.test(start=datetime(2026, 5, 1, hour, tzinfo=UTC)) as t:
            await t.advance("2h")
            assert (runs, await t.sent("lines")) == (expected, ["hello"])


def two_services() -> tuple[RedBroker, RedBroker, list[int]]:
    """An order goes to billing, and its invoice back, as a delayed job."""
    shop = RedBroker("embedded:")
    billing = RedBroker("redis://127.0.0.1:1")
    mailed = list[int]()
    schema = Avro({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "long"}]})
    shop.topic("orders", value=Order, value_schema=schema)
    billing.topic("invoices", value=Invoice)
    shop.queue("mails", value=int).worker()(lambda order: mailed.append(order))
    mails = billing.queue("mails", value=int)

    @billing.topic("orders", value=Order, value_schema=schema).subscribe(group="billing", to="invoices")
    async def bill(order: Order) -> Invoice:
        await mails.send(100 // order.id, delay="1h")
        return Invoice(order.id)

    return shop, billing, mailed


async def test_two_apps_share_topics_schemas_and_the_clock() -> None:
    shop, billing, mailed = two_services()
    async with shop.test(billing) as t:
        await t.send("orders", Order(1))
        assert (await t.sent("invoices"), mailed) == ([Invoice(1)], [])
        await t.advance("1h")
        assert mailed == [100]
        await t.send("orders", Order(0))
        assert [type(error) for _, error in t.failures] == [ZeroDivisionError]
    async with billing.test() as t:  # alone again
        await t.send("orders", Order(2))
        assert await t.sent("invoices") == [Invoice(2)]


def test_two_apps_share_a_test_without_async() -> None:
    shop, billing, mailed = two_services()
    with billing.test(shop, queues=["mails"]) as t:
        t.send("orders", Order(1))
        t.advance("1h")
    assert mailed == [100]
    with pytest.raises(ValueError, match="key_prefix"):
        shop.test(RedBroker("embedded:", key_prefix="other"))
    with pytest.raises(TypeError, match="start="):
        shop.test(datetime.now(UTC))  # type: ignore[arg-type]


async def test_a_job_runs_if_the_clock_moves_during_a_read(monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker()
    acquire = SharePartition.acquire
    calls = mock.Mock(side_effect=[ValueError, None])
    moved = asyncio.Event()
    app.queue("work", value=int, partitions=1).worker(lambda value: calls())

    async def late(share: SharePartition, *args: Any, **kwargs: Any) -> Any:
        found = await acquire(share, *args, **kwargs)
        if kwargs["max_records"] and not found.ranges and 0 < found.wait_ms < 5000:
            t._move_clock(t.clock.now_ms() + found.wait_ms)
            moved.set()
        return found

    monkeypatch.setattr(SharePartition, "acquire", late)
    async with app.test() as t:
        await t.send("work", 1)
        await moved.wait()
        await t.settle()
        assert t.failures
    assert calls.call_count == 2


async def test_a_machine_that_stalls_skips_no_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(app_test, "STEP_S", 0)
    app = RedBroker()
    times = list[int]()

    @app.queue("work", value=int, retry=Retry(attempts=3)).worker
    async def fail(value: int) -> None:
        times.append(t.clock.now_ms())
        raise ValueError

    async with app.test() as t:
        await t.send("work", 1)
        await t.advance(10)
        assert t.failures
    assert [each - times[0] for each in times] == [0, 1000, 3000]


async def test_a_backlog_waits_until_its_block_ends() -> None:
    app = RedBroker(application_id="shop")
    batches = []
    jobs = []
    app.stream("orders", partitions=1).group_by_key().count(store="counts")

    @app.topic("clicks", value=int, partitions=1).subscribe(group="audit", batch=100)
    async def audit(clicks: list[int]) -> None:
        batches.append(clicks)

    @app.queue("mails").function
    async def mail(number: int) -> None:
        jobs.append(number)

    async with app.test() as t:
        await t.send("orders", 0, key="ann")
        async with t.backlog():
            for number in range(20):
                await t.send("orders", number, key="ann")
                await t.send("clicks", number)
            await mail.send(7)
            await t.advance(60)
            assert (await app.query("counts").get("ann"), batches, jobs) == (1, [], [])
        assert (await app.query("counts").get("ann"), batches, jobs) == (21, [list(range(20))], [7])
        await t.send("orders", 0, key="ann")
        assert await app.query("counts").get("ann") == 22


@pytest.mark.parametrize(("settings", "is_one_fetch"), [({}, False), ({"max_partition_fetch_bytes": 1 << 20}, True)])
async def test_streams_read_a_backlog_in_small_fetches(settings: dict[str, Any], is_one_fetch: bool) -> None:
    app = RedBroker(application_id="shop", **settings)
    lags = []
    app.stream("orders", partitions=1).peek(lambda order: lags.append(count_unread(app))).to("copies")
    async with app.test() as t:
        async with t.backlog():
            for number in range(100):
                await t.send("orders", number)
        assert len(await t.sent("copies")) == 100
    assert (max(lags) == 0) == is_one_fetch


def count_unread(app: RedBroker) -> int:
    """Return how many records of their topics the streams have not received yet."""
    return app._host.instance.streams.consumer.health().lag_records


async def test_a_backlog_lists_its_failures_and_survives_errors_of_its_block() -> None:
    app = RedBroker(application_id="shop")
    app.stream("numbers", partitions=1).map(lambda number: 6 // number).to("results")
    async with app.test() as t:
        with pytest.raises(RuntimeError, match="in a backlog already"):
            async with t.backlog(), t.backlog():
                pass
        await t.send("numbers", 2)
        assert await t.sent("results") == [b"3"]
        async with t.backlog():
            await t.send("numbers", 0)
        assert [type(error) for _, error in t.failures] == [ZeroDivisionError]


@pytest.mark.virtual_time
async def test_advance_ends_no_session_between_two_heartbeats(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(application_id="shop", num_partitions=1)
    app.stream("orders").to("out")
    async with app.test() as t:
        monkeypatch.setattr("redbroker.client.consumer.membership.SPREAD_S", 1e6)  # delays the next heartbeat
        for number in range(8):
            await t.advance(60)
            await asyncio.sleep(4)  # the group is checked meanwhile
            await t.send("orders", number)
        assert len(await t.sent("out")) == 8
    assert caplog.messages == []


def test_a_failing_synchronous_test_shows_where_a_handler_has_raised(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(IndexError, match=r"empty list$"), service().test() as t:
        t.send("orders", Order(7), key="a")
        t.sent("invoices").pop()
    output = capsys.readouterr().err
    assert "in bill" in output
    assert output.count("ValueError: unlucky") == 1
