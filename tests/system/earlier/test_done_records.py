"""The last release takes over a group with a note of done records, and gives it back. Nothing is skipped or doubled."""

import asyncio
import sys
from pathlib import Path

import pytest

from redbroker import Consumer, RedBroker, TopicPartition
from redbroker.engine.rules.done_records import parse_done
from tests.support.servers import Server
from tests.support.waiting import until
from tests.system.earlier import waiting_service
from tests.system.faults.versions import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

ORDERS = TopicPartition("orders", 0)
ORDERS_PER_TURN = 100
NO_BAD_ORDER = 1_000


class Billing:
    """A group that one process after the other serves."""

    def __init__(self, url: str, guarantee: str, output: Path) -> None:
        self.order_count = 0
        self._url = url
        self._guarantee = guarantee
        self._output = output

    async def run_turn(self, folder: Path, first_bad: int) -> list[int]:
        """Send more orders, and run the package in `folder` until it has got to their end. Return what it handled."""
        await self._send_orders()
        command = [sys.executable, "-m", waiting_service.__name__, self._url, str(first_bad), self._guarantee]
        with self._output.open("w") as output:
            process = await asyncio.create_subprocess_exec(*command, cwd=folder, stdout=output)
        try:
            await until(lambda: self.order_count - 1 in self._read_handled(), 90)
        finally:
            process.terminate()
            await process.wait()
        return self._read_handled()

    async def has_note(self) -> bool:
        async with Consumer(storage=self._url, group_id="billing") as consumer:
            commit = (await consumer.committed(ORDERS))[ORDERS]
        return commit is not None and parse_done(commit.offset, commit.metadata) is not None

    async def read_invoices(self) -> list[int]:
        invoices = []
        settings = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
        async with Consumer("invoices", storage=self._url, **settings) as consumer, asyncio.timeout(30):
            while self.order_count - 1 not in invoices:
                invoices += [int(record.value) for record in await consumer.getmany()]
        return invoices

    async def _send_orders(self) -> None:
        app = RedBroker(self._url)
        orders = app.topic("orders", key=str, value=int, partitions=1)
        async with app.sending():
            for _ in range(ORDERS_PER_TURN):
                await orders.send(self.order_count, key=f"customer-{self.order_count % 10}")
                self.order_count += 1

    def _read_handled(self) -> list[int]:
        return [int(line) for line in self._output.read_text().split()]


@pytest.mark.parametrize("guarantee", ["at-least-once", "exactly-once"])
@pytest.mark.parametrize("first_bad", [10, 50, NO_BAD_ORDER], ids=["same-offset", "within-the-note", "beyond-the-note"])
async def test_a_rollback_and_the_next_update_skip_nothing(
    valkey: Server, old_folder: Path, tmp_path: Path, first_bad: int, guarantee: str
) -> None:
    billing = Billing(valkey.url, guarantee, tmp_path / "handled")
    await billing.run_turn(ROOT, first_bad=10)
    assert await billing.has_note()
    handled_by_old = await billing.run_turn(old_folder, first_bad)
    assert 11 not in handled_by_old
    await billing.run_turn(ROOT, NO_BAD_ORDER)

    invoices = await billing.read_invoices()
    assert set(invoices) == set(range(billing.order_count))
    assert [order for order in invoices if order % 10 == 0] == list(range(0, billing.order_count, 10))
    if guarantee == "exactly-once":
        assert len(invoices) == billing.order_count
