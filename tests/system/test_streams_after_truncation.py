"""After Redis or one of its masters has gone back, each record in the log has its effect in a stream, once.

The exception is reported: outputs that arrive although their commit is lost take the place of later ones.
"""

from __future__ import annotations

import asyncio
import itertools
import random
import re
from collections import Counter
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.client.connection import Connection
from tests.client.conftest import connection as connection
from tests.support.reading import FIRST, orders
from tests.support.repetitions import seeds
from tests.support.snapshots import EVERYTHING, Snapshot, after_scripts
from tests.support.transactions import begun
from tests.support.truncation import start_epoch
from tests.support.virtual_redis import VirtualRedis
from tests.system.test_handlers_after_truncation import read_all, send

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

INPUT = "*{orders:0}*"
TASKS = "*{s:billing:*"
SETTLED_S = 15


def billing(url: str, *, repartitions: bool = False, **settings: Any) -> RedBroker:
    """Return an app whose stream copies each order to `invoices`."""
    app = RedBroker(url, application_id="billing", session_timeout_ms=6_000, **settings)
    app.topic("invoices", key=str, value=str, partitions=1)
    stream = app.stream("orders", key=str, value=str).select_key(lambda key, value: value)
    if repartitions:
        stream = stream.repartition()
    stream.to("invoices")
    return app


async def run_for_a_while(app: RedBroker) -> None:
    async with app:
        await asyncio.sleep(3)


async def assert_one_invoice_each(connection: Connection, log_text: str = "") -> None:
    """Check that each order has one invoice. Only as many may be missing as `log_text` reports as not stored."""
    invoices = Counter(await read_all(connection, "invoices"))
    reported_count = sum(map(int, re.findall(r"The next (\d+) outputs count as their repetitions", log_text)))
    stored_orders = await read_all(connection, "orders")
    missing = [order for order in stored_orders if not invoices[order]]
    assert len(missing) <= reported_count, missing
    assert [order for order in stored_orders if invoices[order] > 1] == []


@pytest.mark.parametrize("lost", [EVERYTHING, INPUT], ids=["everything", "input"])
@pytest.mark.parametrize("repartitions", [False, True], ids=["direct", "repartitioned"])
@pytest.mark.parametrize("seed", seeds(quick=1, total=8))
async def test_random_snapshots_and_deploys(
    valkey: VirtualRedis,
    connection: Connection,
    caplog: pytest.LogCaptureFixture,
    lost: str,
    repartitions: bool,
    seed: int,
) -> None:
    chance = random.Random(seed)
    names = (f"round {number}" for number in itertools.count())
    await orders(connection)

    async def send_some() -> None:
        await send(connection, next(names), chance.randint(0, 6))
        await asyncio.sleep(chance.choice([0, 0.01, 1.5]))

    for _ in range(2):
        async with billing(valkey.url, repartitions=repartitions):
            await asyncio.sleep(SETTLED_S)  # a snapshot can have a member whose session must expire
            for _ in range(2):
                await send_some()
                snapshot = Snapshot(valkey, lost)
                restored = after_scripts(valkey, chance.randint(1, 20), snapshot.restore)
                await send_some()
                await restored.wait()
                await send_some()
            await asyncio.sleep(SETTLED_S)
            await assert_one_invoice_each(connection, caplog.text)
            snapshot = Snapshot(valkey, lost)
            await send_some()
        snapshot.restore()
        await send_some()
    async with billing(valkey.url, repartitions=repartitions):
        await asyncio.sleep(SETTLED_S)
    await assert_one_invoice_each(connection, caplog.text)


async def test_an_idle_task_makes_the_results_again_that_redis_has_lost(
    valkey: VirtualRedis, connection: Connection
) -> None:
    await orders(connection)
    async with billing(valkey.url):
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        after_scripts(valkey, 1, snapshot.take)
        await send(connection, "in the snapshot", 1)
        await asyncio.sleep(2)
        snapshot.restore()
        assert (await read_all(connection, "orders"), await read_all(connection, "invoices")) == (
            ["in the snapshot 0"],
            [],
        )
        await asyncio.sleep(SETTLED_S)
        await assert_one_invoice_each(connection)


async def test_a_start_at_the_end_goes_back_to_a_truncation(valkey: VirtualRedis, connection: Connection) -> None:
    await orders(connection)
    snapshot = Snapshot(valkey, INPUT)
    await send(connection, "lost", 3)
    await run_for_a_while(billing(valkey.url, auto_offset_reset="latest"))
    snapshot.restore()
    await send(connection, "new", 5)
    await run_for_a_while(billing(valkey.url, auto_offset_reset="latest"))
    await assert_one_invoice_each(connection)


async def test_only_a_real_truncation_is_reported_and_only_once(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await orders(connection, b"kept")
    await start_epoch(connection.engine.storage, FIRST)
    transaction = await begun(connection)
    await transaction.write(topic, 0, b"aborted")
    await transaction.end(commit=False)
    await run_for_a_while(billing(valkey.url))
    snapshot = Snapshot(valkey, INPUT)
    await send(connection, "lost", 2)
    await run_for_a_while(billing(valkey.url))
    assert "truncated" not in caplog.text
    snapshot.restore()
    for _ in range(2):
        await run_for_a_while(billing(valkey.url))
    assert caplog.text.count("truncated") == 1


async def test_records_that_are_deleted_before_the_first_is_processed_are_reported_once(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await orders(connection)
    await run_for_a_while(billing(valkey.url))
    await send(connection, "deleted", 2)
    await connection.engine.log.trim([(topic, 0, 2)])
    for _ in range(2):
        await run_for_a_while(billing(valkey.url))
    assert caplog.text.count("the records from its position 0 to 1 were deleted") == 1


@pytest.mark.parametrize(
    ("masters", "report"),
    [
        ([INPUT, TASKS], "invoices:0 has 2 outputs of a stream task whose commits Redis has lost"),
        (["*{invoices:0}*"], "invoices:0 has lost records that this process has sent"),
    ],
)
async def test_a_loss_that_cannot_be_repaired_is_reported(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture, masters: list[str], report: str
) -> None:
    await orders(connection, b"kept")
    async with billing(valkey.url):
        await asyncio.sleep(2)
        snapshots = [Snapshot(valkey, master) for master in masters]
        await send(connection, "after the snapshot", 2)
        await asyncio.sleep(2)
        for snapshot in snapshots:
            snapshot.restore()
        await send(connection, "new", 1)
        await asyncio.sleep(SETTLED_S)
    assert caplog.text.count(report) == 1
