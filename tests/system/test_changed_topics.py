"""The topics of a running service are deleted, or get other configs."""

import asyncio
from typing import Any

import pytest

from redbroker import Admin, BatchContext, Consumer, OffsetAndMetadata, Producer, RedBroker, Retry
from redbroker.client.remote.topics import SPREAD_S
from tests.support.apps import instance_of
from tests.support.reading import FIRST, reader, values
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.fixture(params=["redis", "kafka"])
def url(request: pytest.FixtureRequest, valkey: Server, monkeypatch: pytest.MonkeyPatch) -> str:
    if request.param == "kafka":
        redirect(monkeypatch, valkey, kafka=None)
    return valkey.url


async def test_a_transaction_creates_a_deleted_topic_as_declared(url: str) -> None:
    app = RedBroker(url)
    orders = app.topic("orders", key=str, value=str, partitions=1)
    app.topic("results", key=str, value=str, partitions=7, configs={"cleanup.policy": "compact"})

    @orders.subscribe(group="g", exactly_once=True)
    async def handle(order: str) -> None:
        await app.topics["results"].send(order, key="k")
        await admin.delete_topic("results")  # after the check of the result, before its transaction
        await app.connection.engine.topics.reload()
        deleted.set()

    deleted = asyncio.Event()
    async with app, Admin(url) as admin:
        await asyncio.sleep(SPREAD_S + 1)  # a client of several brokers does not believe that a new topic is gone
        await orders.send("tea")
        await deleted.wait()
        await until(lambda: app.connection.engine.topics.get("results"))
        await asyncio.sleep(SPREAD_S)  # until all brokers know of it
        assert (await admin.list_topics())["results"] == 7
        assert (await admin.configs("results"))["cleanup.policy"] == "compact"


@pytest.mark.parametrize("batch", [None, 3])
async def test_a_result_above_a_lowered_limit_fails_only_its_record(url: str, batch: int | None) -> None:
    app = RedBroker(url)
    orders = app.topic("orders", value=str, partitions=1)
    results = app.topic("results", value=str, partitions=1)

    async def handle_one(order: str) -> None:
        await results.send(order * 2_000 if order == "b" else order)
        if order == "b":
            await admin.alter_configs("results", {"max.message.bytes": "500"})
            await app.connection.engine.topics.reload()

    async def handle_batch(batch_orders: list[str], ctx: BatchContext) -> None:
        for order, record in zip(batch_orders, ctx.records, strict=True):
            with record:
                await handle_one(order)

    options: dict[str, Any] = {"batch": batch, "batch_wait": "10s"} if batch else {}
    orders.subscribe(group="g", exactly_once=True, dlq="dead", **options)(handle_batch if batch else handle_one)
    async with app, Admin(url) as admin:
        for order in "abc":
            await orders.send(order)
        async with reader(app.connection, "results") as stored, reader(app.connection, "dead") as dead:
            assert await values(stored, 2) == [b"a", b"c"]
            assert await values(dead, 1) == [b"b"]
        assert app.health()["subscriptions"][0]["reruns"]["restart"] == 0


async def test_a_deleted_retry_topic_is_an_error_with_its_records(url: str, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(url)
    orders = app.topic("orders", value=str, partitions=1)

    @orders.subscribe(group="g", retry=Retry(attempts=2, backoff_s=300, keep_order=False), dlq="dead")
    async def handle(order: str) -> None:
        raise ValueError(order)

    async with app, Admin(url) as admin:
        await orders.send("tea")
        await until(lambda: instance_of(app).handlers[0].pauses.postponed)
        await asyncio.sleep(SPREAD_S)  # until then, a client of several brokers does not believe a topic is gone
        await admin.delete_topic("orders.g.retry-1")
        await until(lambda: "the topic orders.g.retry-1 was deleted" in caplog.text, timeout_s=120)
    [error] = [record.message for record in caplog.records if record.levelname == "ERROR"]
    assert "about 1 records that are not handled" in error


async def test_a_missing_source_is_logged_and_stalls_until_it_is_back(
    url: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(url)
    orders = app.topic("orders", value=str, partitions=1)
    handled = []

    @orders.subscribe(group="g")
    async def handle(order: str) -> None:
        handled.append(order)

    async with app, Admin(url) as admin:
        await orders.send("tea")
        await until(lambda: handled)
        await admin.delete_topic("orders")
        await until(lambda: not app.health()["progressing"], timeout_s=120)
        [stall] = app.health()["subscriptions"][0]["stalls"]
        assert stall["step"] == "read"
        assert "orders does not exist" in stall["reason"]
        await orders.send("milk")
        await until(lambda: handled == ["tea", "milk"] and app.health()["progressing"], timeout_s=120)
    assert [record.levelname for record in caplog.records if "the topic orders was" in record.message] == ["WARNING"]


async def test_a_late_commit_for_a_deleted_topic_is_no_truncation(url: str, caplog: pytest.LogCaptureFixture) -> None:
    async with Admin(url) as admin, Producer(url) as producer:
        await admin.create_topic("orders", partitions=1)
        await producer.send("orders", b"old")
        async with Consumer(storage=url, group_id="g", auto_offset_reset="earliest", enable_auto_commit=False) as late:
            late.assign([FIRST])
            await values(late, 1)
            old_commit = OffsetAndMetadata(1, leader_epoch=late.commits.get_leader_epoch(FIRST))
            late.assign([])
            await admin.delete_topic("orders")
            await admin.create_topic("orders", partitions=1)
            await late._engine.topics.reload()
            await producer.send("orders", b"new")
            late.assign([FIRST])
            await late.commit({FIRST: old_commit})
            late.assign([])
            late.assign([FIRST])
            assert await values(late, 1) == [b"new"]
            assert not late.commits.reruns["truncation"]
    assert "truncated the log" not in caplog.text
