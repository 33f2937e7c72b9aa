"""A handler with only `exactly_once=True`: thousands of keys wait, its process is killed, and a fix is deployed."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator

import pytest

from redbroker import Connection, RedBroker
from tests.support.reading import FIRST, reader, values
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

KEY_COUNT = 4_000
SERVICE = """
import sys
from redbroker import Context, RedBroker
app = RedBroker(sys.argv[1])
orders = app.topic("orders", key=int, value=int, partitions=1)
invoices = app.topic("invoices", value=int, partitions=1)
@orders.subscribe(group="billing", exactly_once=True)
async def bill(order: int, ctx: Context) -> None:
    await invoices.send(order)
    if order < int(sys.argv[2]) and order % 2 == 0:
        raise LookupError("the order has no price")
app.run()
"""


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    async with Connection(valkey.url) as connection:
        yield connection


@pytest.fixture(params=["redis", "worker"])
def url(valkey: Server, request: pytest.FixtureRequest) -> Iterator[str]:
    if request.param == "redis":
        yield valkey.url
        return
    with WorkerProcess(valkey.url) as worker:
        yield f"kafka://127.0.0.1:{worker.wait_ready()}"


@contextlib.asynccontextmanager
async def run_until_killed(url: str, *, is_broken: bool) -> AsyncIterator[None]:
    """While it `is_broken`, the first order of each even key fails."""
    command = [sys.executable, "-c", SERVICE, url, str(KEY_COUNT if is_broken else 0)]
    process = await asyncio.create_subprocess_exec(*command, stderr=subprocess.DEVNULL)
    try:
        yield
    finally:
        process.kill()
        await process.wait()


async def send_round(url: str, number: int) -> None:
    """Send one order for each key."""
    app = RedBroker(url)
    orders = app.topic("orders", key=int, value=int, partitions=1)
    async with app.sending():
        await asyncio.gather(*(orders.send(number * KEY_COUNT + key, key=key) for key in range(KEY_COUNT)))


async def test_each_result_is_stored_once_and_in_order(valkey: Server, connection: Connection, url: str) -> None:
    await connection.engine.topics.create("invoices", 1)
    await send_round(valkey.url, 0)
    async with reader(connection, "invoices") as invoices:
        async with run_until_killed(url, is_broken=True):
            stored = await values(invoices, KEY_COUNT // 2, timeout_s=60)
            await send_round(valkey.url, 1)
            stored += await values(invoices, 1, timeout_s=60)  # so it is killed at work
        async with run_until_killed(url, is_broken=True):
            stored += await values(invoices, KEY_COUNT // 2 - 1, timeout_s=60)
        assert [int(order) for order in stored] == list(range(1, 2 * KEY_COUNT, 2))
        # It counts no deliveries, which would cost a commit for each record, and could make dead letters.
        assert "open" not in (await connection.engine.offsets.fetch("billing"))[FIRST].metadata.split()
        async with run_until_killed(url, is_broken=False):
            stored += await values(invoices, KEY_COUNT, timeout_s=90)
            assert not await invoices.getmany(timeout_ms=1_000)
    orders = sorted(map(int, stored), key=lambda order: order % KEY_COUNT)
    assert orders == sorted(range(2 * KEY_COUNT), key=lambda order: order % KEY_COUNT)
    await connection.engine.topics.refresh()
    assert set(connection.engine.topics.all()) == {"orders", "invoices"}
