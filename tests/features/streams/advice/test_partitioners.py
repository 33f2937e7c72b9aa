"""A warning names keys that are in other partitions than joins and stores expect, and only those."""

import asyncio
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.wire.partitioner import choose_partition
from tests.support.command import own_process
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.streams import until_settled
from tests.support.waiting import until

pytestmark = pytest.mark.slow


KEYS = [f"customer-{n}" for n in range(20)]
Place = Callable[[bytes], int]
JAVA: Place = lambda key: choose_partition(key, 4)  # noqa: E731
LIBRDKAFKA: Place = lambda key: zlib.crc32(key) % 4  # noqa: E731
FEWER: Place = lambda key: choose_partition(key, 2)  # noqa: E731


async def send(app: RedBroker, topic: str, place: Place) -> None:
    for key in KEYS:
        await app.send(topic, {}, key=key, partition=place(key.encode()))


def shop(joined: list[object], storage: str | None = None, *, repartitions: bool = False) -> RedBroker:
    app = RedBroker(storage, application_id="shop")
    orders = app.stream("orders", partitions=4)
    customers = app.table("customers", partitions=4)
    (orders.repartition() if repartitions else orders).join(customers, lambda order, row: row).peek(joined.append)
    return app


@pytest.mark.parametrize("repartitions", [False, True])
@pytest.mark.parametrize(
    ("customers", "orders"), [(LIBRDKAFKA, LIBRDKAFKA), (JAVA, LIBRDKAFKA), *in_long((JAVA, JAVA), (JAVA, FEWER))]
)
@pytest.mark.virtual_time
async def test_a_join_is_complete_or_warns(
    customers: Place, orders: Place, repartitions: bool, caplog: pytest.LogCaptureFixture
) -> None:
    joined: list[object] = []
    app = shop(joined, repartitions=repartitions)
    async with app.test() as t:
        await send(app, "customers", customers)
        await t.settle()
        await send(app, "orders", orders)
        await t.settle()
    assert (len(joined) < len(KEYS)) == any(".repartition()" in line for line in caplog.messages)
    assert len(caplog.messages) <= 4


async def test_a_dead_letter_returns_to_the_partition_that_librdkafka_has_chosen(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    counted = list[object]()
    fails = [True]
    app = RedBroker(valkey.unix_url, application_id="shop")
    orders = app.stream("orders", partitions=4, dlq="dead").peek(lambda order: 1 / (not fails))
    orders.join(app.table("customers", partitions=4), lambda order, row: row).peek(counted.append)
    async with app:
        for topic in "customers", "orders":
            await send(app, topic, LIBRDKAFKA)
            await until_settled(app)
        fails.clear()
        words = "dlq", "resend", "dead", "--all", "--yes", "--storage", valkey.unix_url
        assert (await asyncio.to_thread(own_process, *words)).code == 0
        await until_settled(app)
    assert len(counted) == len(KEYS)
    assert "is now a dead letter of the group 'shop' (`redbroker dlq list dead`)" in caplog.text


async def test_the_next_process_knows_the_partitioner_of_the_rows(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    for topic, place in ("customers", JAVA), ("orders", LIBRDKAFKA):
        async with shop([], valkey.unix_url) as app:
            await send(app, topic, place)
            await until(lambda t=topic: app.health()["streams"]["operations"][f"{t}-source"]["records"] == len(KEYS))
    assert any("for the partitioner murmur2" in line for line in caplog.messages)


@dataclass(frozen=True)
class Account:
    id: int
    tenant: int


@pytest.mark.parametrize("repartitions", [False, True])
@pytest.mark.parametrize(
    ("key_type", "written", "is_foreign", "differs"),
    [
        (dict, b'{"id": %d, "tenant": 7}', True, True),
        (Account, b'{"tenant":7,"id":%d}', True, True),
        (Account, b'{"tenant":7,"id":%d}', False, True),
        (Account, b'{"id":%d,"tenant":7}', True, False),
    ],
)
@pytest.mark.virtual_time
async def test_keys_that_are_written_differently_are_joined_or_warn(
    key_type: Any, written: bytes, is_foreign: bool, differs: bool, repartitions: bool, caplog: pytest.LogCaptureFixture
) -> None:
    def find_account(order: Any) -> Any:
        return key_type(id=order["account"], tenant=7)

    app = RedBroker(application_id="shop")
    if repartitions:
        accounts = app.stream("accounts", key=key_type, partitions=4).repartition().to_table()
    else:
        accounts = app.table("accounts", key=key_type, partitions=4)
    if is_foreign:
        app.table("orders", key=dict, partitions=4).join(
            accounts, lambda _, row: row, on=find_account
        ).to_stream().select_key(str).to("out")
    else:
        app.stream("orders", key=dict, partitions=4).select_key(find_account).join(
            accounts, lambda _, row: row
        ).select_key(str).to("out")
    async with app.test() as t:
        for number in range(12):
            await app.send_bytes("accounts", b"1", key=written % number)
        await t.settle()
        for number in range(12):  # it does not matter how the keys of this side are written
            await app.send_bytes("orders", b'{"account":%d}' % number, key=b'{"id": %d}' % number)
        await t.settle()
        misses_rows = len(await t.sent("out")) < 12
    assert misses_rows == (differs and not repartitions)
    assert misses_rows == ("writes it differently" in caplog.text)
    assert "The key of orders" not in caplog.text
