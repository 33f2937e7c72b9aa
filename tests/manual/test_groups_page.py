"""The examples of docs/guides/groups.md run, and added partitions have the effects that it names."""

import asyncio
import shlex
import time

import pytest

from redbroker import RedBroker
from tests.manual.test_queues_page import read_blocks, run_blocks
from tests.support.command import own_process
from tests.support.servers import Server
from tests.support.waiting import until

CUSTOMERS = [f"customer-{number}" for number in range(30)]
FIRST_PARTITION_COUNT = 4


async def test_a_renamed_group_handles_an_order() -> None:
    app = RedBroker()
    orders = app.topic("orders", value=dict)
    await run_blocks(*read_blocks("groups.md"), names={"orders": orders, "__name__": "groups_page"})
    async with app.test() as t:
        await t.send(orders, {"id": 7})
        assert [state["group"] for state in app.health()["subscriptions"]] == ["notifications", "search-v2"]


@pytest.fixture
def _storage(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    monkeypatch.setenv("REDBROKER_KEY_PREFIX", f"page{time.time_ns()}")


async def run(line: str) -> str:
    """Run a command line that must succeed, and return its output."""
    result = await asyncio.to_thread(own_process, *shlex.split(line.removeprefix("redbroker ")))
    assert result.code == 0, result.err
    return result.out


async def add_partitions() -> None:
    [line] = [block for block in read_blocks("groups.md", "sh") if "add-partitions" in block]
    assert await run(line) == f"grew orders from {FIRST_PARTITION_COUNT} to 12 partitions\n"


def build_service(handled: list[str], auto_offset_reset: str) -> RedBroker:
    """Return an app that appends each value of `orders` to `handled`."""
    app = RedBroker()
    orders = app.topic("orders", key=str, value=str)

    @orders.subscribe(group="billing", auto_offset_reset=auto_offset_reset)
    async def bill(customer: str) -> None:
        handled.append(customer)

    return app


async def send_orders() -> dict[str, int]:
    """Send one record for each customer, and return the partition of each."""
    app = RedBroker()
    orders = app.topic("orders", key=str, value=str)
    partitions = {}
    async with app:
        for customer in CUSTOMERS:
            sent = await orders.send(customer, key=customer)
            partitions[customer] = sent.partition
    return partitions


@pytest.mark.slow
@pytest.mark.usefixtures("_storage")
async def test_keys_move_to_added_partitions_and_a_running_handler_gets_them_all() -> None:
    handled: list[str] = []
    async with build_service(handled, "earliest"):
        partitions_before = await send_orders()
        await until(lambda: len(handled) == len(CUSTOMERS))
        await add_partitions()
        partitions_after = await send_orders()
        await until(lambda: len(handled) == 2 * len(CUSTOMERS))
    moved = [customer for customer in CUSTOMERS if partitions_before[customer] != partitions_after[customer]]
    assert len(moved) > len(CUSTOMERS) / 3
    assert sorted(handled) == sorted(CUSTOMERS * 2)


@pytest.mark.slow
@pytest.mark.usefixtures("_storage")
async def test_latest_skips_nothing_in_added_partitions() -> None:
    handled: list[str] = []
    await run(f"topic create orders --partitions {FIRST_PARTITION_COUNT}")
    await run("group seek billing --topic orders --to end --yes")
    async with build_service(handled, "latest"):
        await send_orders()
        await until(lambda: len(handled) == len(CUSTOMERS))
    await run("group seek billing --topic orders --to end --yes")
    await add_partitions()
    await send_orders()
    async with build_service(handled, "latest"):
        await until(lambda: len(handled) >= 2 * len(CUSTOMERS))
    assert sorted(handled) == sorted(CUSTOMERS * 2)
