"""`Admin.wait_for_group` and `redbroker group wait` return only when a group has done its work."""

import asyncio
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest
from sqlalchemy import MetaData, create_engine, text

from redbroker import Admin, Context, Producer, RedBroker, Retry, TopicPartition, outbox_tables
from redbroker.admin.catching_up import wait_until_caught_up
from tests.support.command import own_process
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.unread import fall_behind
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def build_app(url: str, failing: set[int], handler_s: float = 0, **options: Any) -> RedBroker:
    app = RedBroker(url)

    @app.topic("orders", key=str, value=int, partitions=1).subscribe(group="totals", **options)
    async def add(number: int) -> None:
        await asyncio.sleep(handler_s)
        if number in failing:
            raise KeyError(number)

    return app


async def describe_timeout(admin: Admin, group: str = "totals") -> str:
    with pytest.raises(TimeoutError) as raised:
        await admin.wait_for_group(group, timeout_s=10)
    return str(raised.value)


@pytest.mark.virtual_time
@pytest.mark.parametrize("retry", [None, Retry(attempts=3, backoff_s=30, keep_order=False)])
async def test_a_record_that_waits_for_a_retry_is_not_done(valkey: Server, retry: Retry | None) -> None:
    failing = {1}
    async with Admin(valkey.url) as admin:
        assert "there is no group totals" in await describe_timeout(admin)
        async with build_app(valkey.url, failing, retry=retry) as app:
            for number in range(5):
                await app.send("orders", number, key=str(number))
            assert "its lag is" in await describe_timeout(admin)
            failing.clear()
            assert await admin.wait_for_group("totals") == ["orders"]
            assert app.health()["subscriptions"][0]["handled"] == 5


@pytest.mark.virtual_time
async def test_a_wait_says_once_at_its_beginning_what_is_left(valkey: Server) -> None:
    obstacles: list[str] = []
    async with Admin(valkey.url) as admin:
        with pytest.raises(TimeoutError):
            await wait_until_caught_up(admin._get_cluster(), "totls", 10, on_wait=obstacles.append)
    assert len(obstacles) == 1 and "there is no group totls" in obstacles[0]


@pytest.mark.virtual_time
async def test_an_open_dead_letter_is_not_done(valkey: Server) -> None:
    async with Admin(valkey.url) as admin, build_app(valkey.url, {1}, dlq="orders.dlq") as app:
        await app.send("orders", 1, key="ann")
        assert "1 open dead letter; `redbroker dlq list orders.dlq" in await describe_timeout(admin)


@pytest.mark.virtual_time
async def test_an_open_transaction_is_awaited_and_an_aborted_one_is_not(valkey: Server) -> None:
    async with Admin(valkey.url) as admin, build_app(valkey.url, set()) as app:
        async with Producer(valkey.url) as producer:
            with pytest.raises(ZeroDivisionError):
                async with producer.transaction() as transaction:
                    await transaction.send("orders", b"1", key=b"ann")
                    await app.send("orders", 2, key="bob")
                    assert "its lag is" in await describe_timeout(admin)
                    raise ZeroDivisionError
        await admin.wait_for_group("totals", timeout_s=10)
        assert app.health()["subscriptions"][0]["handled"] == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize(("handler_s", "catches_up"), [(0.15, True), (0.3, False)])
async def test_a_group_whose_lag_is_never_zero_catches_up_only_if_it_keeps_pace(
    valkey: Server, handler_s: float, catches_up: bool
) -> None:
    async with Admin(valkey.url) as admin, build_app(valkey.url, set(), handler_s) as app:

        async def send_steadily() -> None:
            for _ in range(1_000):
                await app.send("orders", 1, key="ann")
                await asyncio.sleep(0.2)

        for _ in range(50):
            await app.send("orders", 1, key="ann")
        sending = asyncio.create_task(send_steadily())
        if catches_up:
            await admin.wait_for_group("totals", timeout_s=30)
            assert (await admin.describe_group("totals")).lag_records <= 5 / 0.2
        else:
            await describe_timeout(admin)
            await describe_timeout(admin)
        sending.cancel()


@pytest.mark.virtual_time
async def test_deleted_records_are_not_done(valkey: Server) -> None:
    async with engine_on(valkey) as engine, Admin(valkey.url) as admin:
        await fall_behind(engine)
        await admin.trim({TopicPartition("orders", 0): "end"})
        assert "were deleted before it has handled them" in await describe_timeout(admin, "billing")


def build_board(url: str, database: Any, *tables: str) -> RedBroker:
    """Return a version of a service that fills these tables, each with a group of the same name."""
    app = RedBroker(url, service_name="board")
    orders = app.topic("orders", key=str, value=dict, partitions=3, configs={"retention.ms": -1})
    inbox = app.inbox(database)
    for table in tables:

        def add(order: dict[str, Any], ctx: Context, table: str = table) -> None:
            upsert = "ON CONFLICT (customer) DO UPDATE SET cents = cents + :cents"
            ctx.db.execute(text(f"INSERT INTO {table} VALUES (:customer, :cents) {upsert}"), order)

        add.__name__ = add.__qualname__ = f"add_to_{table}"
        orders.subscribe(group=table, inbox=inbox, whole_history=True)(add)
    return app


@pytest.mark.timeout(300)
async def test_a_read_model_is_rebuilt_beside_the_old_one_while_orders_keep_coming(
    valkey: Server, tmp_path: Path
) -> None:
    database = create_engine(f"sqlite:///{tmp_path}/board.db")
    metadata = MetaData()
    outbox_tables(metadata)
    metadata.create_all(database)
    with database.begin() as connection:
        for table in ("totals_v1", "totals_v2"):
            connection.execute(text(f"CREATE TABLE {table} (customer TEXT PRIMARY KEY, cents INTEGER)"))
    random = Random(1)
    expected = Counter[str]()
    is_ordering = True
    shop = RedBroker(valkey.url)
    orders = shop.topic("orders", key=str, value=dict, partitions=3, configs={"retention.ms": -1})

    def read_table(table: str) -> Counter[str]:
        with closing(sqlite3.connect(tmp_path / "board.db", timeout=30)) as reader:
            return Counter(dict(reader.execute(f"SELECT customer, cents FROM {table}")))

    async def order() -> None:
        customer = f"customer {random.randrange(20)}"
        cents = random.randrange(1, 10_000)
        await orders.send({"customer": customer, "cents": cents}, key=customer)
        expected[customer] += cents

    async def keep_ordering() -> None:
        while is_ordering:
            await order()
            await asyncio.sleep(0.2)

    async def run_command(*words: str) -> Any:
        return await asyncio.to_thread(own_process, "group", *words, "--storage", valkey.url)

    async with shop.sending(), Admin(valkey.url) as admin:
        for _ in range(100):
            await order()
        ordering = asyncio.create_task(keep_ordering())
        async with build_board(valkey.url, database, "totals_v1"):
            await until(lambda: read_table("totals_v1"))
        early = await run_command("wait", "totals_v2", "--timeout", "0s")
        assert early.code == 3 and "has not caught up: there is no group totals_v2" in early.err
        async with build_board(valkey.url, database, "totals_v1", "totals_v2"):
            before_wait = expected.copy()
            await admin.wait_for_group("totals_v2", timeout_s=100)
            assert read_table("totals_v2") >= before_wait
        async with build_board(valkey.url, database, "totals_v2"):
            assert (await run_command("delete", "totals_v1", "--yes")).code == 0
            is_ordering = False
            await ordering
            await admin.wait_for_group("totals_v2", timeout_s=100)
            assert read_table("totals_v2") == expected
            waited = await run_command("wait", "totals_v2")
            assert (waited.code, waited.out) == (0, "group totals_v2 has caught up in orders\n")
    database.dispose()
