"""Many processes with a broadcast handler cost Redis little, and outlast a failover.

For the figures of 500 apps, run `pytest tests/app/hosting/test_broadcasts.py -m long -s`.
"""

import asyncio
import contextlib
import time
from collections import Counter
from collections.abc import AsyncIterator
from typing import NamedTuple

import pytest

from redbroker import RedBroker
from redbroker.engine.interface import require_redis
from tests.support.clusters import a_sentinel
from tests.support.repetitions import in_long
from tests.support.servers import Server, wait_until
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

PARTITIONS = 6
SETTLE_S = 20
IDLE_S = 30
EVENTS = 100


class Usage(NamedTuple):
    """What a master has done so far. `commands` includes those inside of scripts."""

    commands: int
    cpu_s: float
    time_s: float


def read_usage(server: Server) -> Usage:
    cpu_s = float(server.info("used_cpu_sys")) + float(server.info("used_cpu_user"))
    return Usage(int(server.info("total_commands_processed")), cpu_s, time.monotonic())


def subtract(later: Usage, earlier: Usage) -> Usage:
    return Usage(later.commands - earlier.commands, later.cpu_s - earlier.cpu_s, later.time_s - earlier.time_s)


@contextlib.asynccontextmanager
async def run_apps(url: str, count: int, received: list[int]) -> AsyncIterator[list[RedBroker]]:
    """Run apps that each have their own connections, and one broadcast handler."""

    async def note(value: int) -> None:
        received.append(value)

    async with contextlib.AsyncExitStack() as stack:
        apps = [RedBroker(url, service_name="web") for _ in range(count)]
        for app in apps:
            app.topic("prices", value=int, partitions=PARTITIONS).subscribe(broadcast=True)(note)
            await stack.enter_async_context(app.sending())
        yield apps


async def test_it_leaves_the_polls_and_duties_of_a_reader_to_others(valkey: Server) -> None:
    received: list[int] = []
    async with run_apps(valkey.url, 1, received) as [app]:
        await app.send("prices", 1)
        await until(lambda: received)
        engine = require_redis(app.connection.engine)
        assert not engine.reads
        assert not engine.mover_duties.list_read()


@pytest.mark.long
async def test_many_apps_get_each_event_once_through_a_failover() -> None:
    """So many share the sender's confirmations, and must go on in the leader epoch of the new master."""
    count = 10
    received: list[int] = []
    with a_sentinel() as sentinels:
        async with run_apps(sentinels.url, count, received) as [sender, *_]:

            async def send_all() -> None:
                for number in range(2_000):
                    await sender.send("prices", number, partition=number % PARTITIONS)

            sending = asyncio.create_task(send_all())
            await until(lambda: len(received) >= 200 * count)
            await asyncio.to_thread(sentinels.kill_master)
            with Server("--replicaof", "127.0.0.1", str(sentinels.replica.port)):  # sends need a replica again
                await sending
                await until(lambda: len(received) >= 2_000 * count)
    assert Counter(received) == dict.fromkeys(range(2_000), count)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("setup", "count", "idle_per_s_max", "per_event_max"),
    in_long(("single", 500, 1, 1), ("replica", 500, 1, 2), ("worker", 30, 4, 4)),
)
async def test_the_commands_of_many_apps(setup: str, count: int, idle_per_s_max: int, per_event_max: int) -> None:
    """The limits are for each app. With `worker`, the apps use `kafka://`, and Redis has a replica, too."""
    received: list[int] = []
    with contextlib.ExitStack() as servers:
        master = servers.enter_context(Server())
        url = master.url
        if setup != "single":
            replica = servers.enter_context(Server("--replicaof", "127.0.0.1", str(master.port)))
            wait_until(lambda: replica.info("master_link_status") == "up")
        if setup == "worker":
            url = f"kafka://127.0.0.1:{servers.enter_context(WorkerProcess(url)).wait_ready()}"
        async with run_apps(url, count, received) as [sender, *_]:
            await asyncio.sleep(SETTLE_S)
            at_first = read_usage(master)
            await asyncio.sleep(IDLE_S)
            before_events = read_usage(master)
            for number in range(1, EVENTS + 1):
                await sender.send("prices", number, partition=number % PARTITIONS)
                await until(lambda number=number: len(received) == number * count)  # type: ignore[misc]
            busy = subtract(read_usage(master), before_events)
    idle = subtract(before_events, at_first)
    print(f"\nidle: {idle.commands / idle.time_s:.0f} commands/s, {idle.cpu_s / idle.time_s:.1%} of a core")
    print(f"each event: {busy.commands / EVENTS:.0f} commands, {busy.cpu_s / EVENTS * 1000:.1f} ms of CPU")
    print(f"{EVENTS} events have taken {busy.time_s:.0f} s")
    assert idle.commands / idle.time_s / count < idle_per_s_max
    assert busy.commands / EVENTS / count < per_event_max
