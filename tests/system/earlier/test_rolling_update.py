"""One program goes from the last release to today's and back, while orders arrive and some of them fail."""

import asyncio
import contextlib
import sys
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from redbroker import Consumer, RedBroker
from tests.support.servers import Server
from tests.support.waiting import until
from tests.system.earlier import updated_service
from tests.system.earlier.updated_service import BAD_EVERY, CUSTOMERS, GROUPS, POLICIES, list_groups
from tests.system.faults.versions import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

ORDERS_PER_S = 20
NO_BAD_ORDER = 1_000_000
WAIT_S = 90


class Call(NamedTuple):
    group: str
    order: int
    has_failed: bool
    topic: str


@dataclass
class Pod:
    """A process of the service, and the file with its calls."""

    process: asyncio.subprocess.Process
    output: Path

    @property
    def has_ended(self) -> bool:
        return self.process.returncode is not None

    def read_calls(self) -> list[Call]:
        *lines, _ = self.output.read_text().split("\n")
        calls = []
        for group, order, outcome, topic in map(str.split, lines):
            calls.append(Call(group, int(order), outcome == "failed", topic))
        return calls

    async def stop(self) -> None:
        if not self.has_ended:
            self.process.terminate()
        await self.process.wait()


class Shop:
    """Sends orders, starts the service, and reads the invoices of each group."""

    def __init__(self, url: str, policy: str, folder: Path) -> None:
        self.groups = list_groups(policy)
        self.order_count = 0
        self.is_open = True
        self.invoices: defaultdict[str, list[int]] = defaultdict(list)
        self._url = url
        self._policy = policy
        self._folder = folder
        self._pods: list[Pod] = []

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        app = RedBroker(self._url)
        orders = app.topic("orders", key=str, value=int, partitions=2)
        for group in self.groups:
            app.topic(group, key=str, value=int, partitions=1)
        async with app.sending(), asyncio.TaskGroup() as tasks:
            workers = [tasks.create_task(self._send_orders(orders)), tasks.create_task(self._read_invoices())]
            try:
                yield
            finally:
                for worker in workers:
                    worker.cancel()
                await asyncio.gather(*(pod.stop() for pod in self._pods))

    async def start(self, package_folder: Path) -> Pod:
        output = self._folder / f"calls-{len(self._pods)}"
        command = [sys.executable, "-m", updated_service.__name__, self._url, self._policy, self._folder / "first-bad"]
        with output.open("w") as file:
            process = await asyncio.create_subprocess_exec(*command, cwd=package_folder, stdout=file)
        self._pods.append(Pod(process, output))
        return self._pods[-1]

    def fix_orders(self, end: int) -> None:
        """Let the orders before this one succeed. The file is replaced, so that no process reads half of it."""
        draft = self._folder / "draft"
        draft.write_text(str(end))
        draft.replace(self._folder / "first-bad")

    async def wait_for_failures(self, pod: Pod, since_order: int = 0) -> None:
        """Wait until an order has failed in each group, or one failure has ended the process."""

        def has_failed_everywhere() -> bool:
            calls = pod.read_calls()
            return {call.group for call in calls if call.has_failed and call.order >= since_order} == set(self.groups)

        await until(lambda: pod.has_ended or has_failed_everywhere(), WAIT_S)
        assert any(call.has_failed for call in pod.read_calls())

    async def wait_for_invoices(self, orders: range | list[int]) -> None:
        """Wait until each group has billed these orders."""

        def find_missing() -> dict[str, set[int]]:
            return {group: set(orders) - set(self.invoices[group]) for group in self.groups}

        with contextlib.suppress(TimeoutError):
            await until(lambda: not any(find_missing().values()), WAIT_S)
        assert not any(find_missing().values()), find_missing()

    async def _send_orders(self, orders: Any) -> None:
        while self.is_open:
            order = self.order_count
            self.order_count += 1
            await orders.send(order, key=f"customer-{order % CUSTOMERS}")
            await asyncio.sleep(1 / ORDERS_PER_S)

    async def _read_invoices(self) -> None:
        settings = {"auto_offset_reset": "earliest", "isolation_level": "read_committed"}
        async with Consumer(*self.groups, storage=self._url, **settings) as consumer:
            async for record in consumer:
                self.invoices[record.topic].append(int(record.value))


@pytest.mark.parametrize("policy", POLICIES)
async def test_an_update_and_its_rollback_lose_and_skip_nothing(
    valkey: Server, old_folder: Path, tmp_path: Path, policy: str
) -> None:
    shop = Shop(valkey.url, policy, tmp_path)
    old_stops = policy == "none"
    shop.fix_orders(BAD_EVERY)
    async with shop.running():
        old = await shop.start(old_folder)
        await shop.wait_for_failures(old)
        if old_stops:
            await until(lambda: old.has_ended, WAIT_S)

        # Today's version takes over what has failed, and finishes it when the cause is gone.
        new = await shop.start(ROOT)
        await until(new.read_calls, WAIT_S)
        assert old.has_ended == old_stops
        await old.stop()
        fixed_count = shop.order_count
        shop.fix_orders(fixed_count)
        await shop.wait_for_invoices(range(fixed_count))
        retried_groups = {call.group for call in new.read_calls() if call.topic != "orders" and not call.has_failed}
        assert retried_groups == (set(shop.groups) if policy == "limited" else set())

        # One customer waits, and the later orders of all others are done. The last release gets that state.
        await shop.wait_for_failures(new, since_order=fixed_count)
        later_orders = range(fixed_count, shop.order_count + 2 * BAD_EVERY)
        await shop.wait_for_invoices([order for order in later_orders if order % CUSTOMERS])
        assert not new.has_ended
        assert all(call.topic == "orders" for call in new.read_calls() if call.order >= fixed_count)
        old = await shop.start(old_folder)
        await until(old.read_calls, WAIT_S)
        await new.stop()
        await shop.wait_for_failures(old)
        if old_stops:
            await until(lambda: old.has_ended, WAIT_S)
        shop.fix_orders(NO_BAD_ORDER)
        if old_stops:
            old = await shop.start(old_folder)
        await shop.wait_for_invoices(range(shop.order_count))

        # The next update finds nothing of the first one that makes it skip or repeat an order.
        await shop.start(ROOT)
        await old.stop()
        await shop.wait_for_invoices(range(shop.order_count + BAD_EVERY))
        shop.is_open = False
        await shop.wait_for_invoices(range(shop.order_count))

    for group, invoices in shop.invoices.items():
        if "exactly_once" in GROUPS[group]:
            assert sorted(invoices) == list(range(shop.order_count)), group
        if policy != "limited":  # with that, the last release lets later orders pass
            assert_in_order_of_customers(invoices)


def assert_in_order_of_customers(invoices: list[int]) -> None:
    for customer in range(CUSTOMERS):
        first_invoices = [order for order in dict.fromkeys(invoices) if order % CUSTOMERS == customer]
        assert first_invoices == sorted(first_invoices)
