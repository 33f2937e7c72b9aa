"""A process of the last release takes over from a killed one in which many records wait. No result is doubled."""

import asyncio
import os
import sys
from pathlib import Path

import pytest

from redbroker import Consumer, RedBroker, TopicPartition
from redbroker.engine.rules.group_position import find_done_end
from tests.support.servers import Server
from tests.support.waiting import until
from tests.system.faults.versions import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(180)]

ORDERS = TopicPartition("orders", 0)
ORDER_COUNT = 3_000
SERVICE = """
import sys
from redbroker import RedBroker, Retry
app = RedBroker(sys.argv[1])
orders = app.topic("orders", key=str, value=int, partitions=1)
invoices = app.topic("invoices", key=str, value=int, partitions=1)
@orders.subscribe(group="billing", retry=Retry(attempts=None, keep_order=True), to=invoices, exactly_once=True)
async def bill(order: int) -> int:
    if order % 2 == 0 and sys.argv[2] == "broken":
        raise LookupError("the order has no price")
    return order
app.run()
"""


async def run_until_killed(folder: Path, url: str, *, is_broken: bool) -> None:
    """Run the package in `folder` until a commit covers each order that it can handle."""

    async def is_through() -> bool:
        commit = (await consumer.committed(ORDERS))[ORDERS]
        if commit is None:
            return False
        return (find_done_end(commit.offset, commit.metadata) if is_broken else commit.offset) == ORDER_COUNT

    command = [sys.executable, "-c", SERVICE, url, "broken" if is_broken else "fixed"]
    process = await asyncio.create_subprocess_exec(*command, cwd=folder, env=os.environ | {"PYTHONPATH": str(folder)})
    try:
        async with Consumer(storage=url, group_id="billing") as consumer:
            await until(is_through, 80)
        await asyncio.sleep(1)
    finally:
        process.kill()
        await process.wait()


async def test_a_rollback_after_a_kill_doubles_no_result(valkey: Server, old_folder: Path) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", key=str, value=int, partitions=1)
    async with app.sending():
        await asyncio.gather(*(orders.send(order, key=f"customer-{order % 2}") for order in range(ORDER_COUNT)))

    await run_until_killed(ROOT, valkey.url, is_broken=True)
    await run_until_killed(old_folder, valkey.url, is_broken=False)

    invoices = []
    settings = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
    async with Consumer("invoices", storage=valkey.url, **settings) as consumer:
        while records := await consumer.getmany(timeout_ms=3_000):
            invoices += [int(record.value) for record in records]
    assert len(invoices) == ORDER_COUNT
    assert set(invoices) == set(range(ORDER_COUNT))
