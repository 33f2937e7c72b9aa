"""Which processes append delayed events."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator

import pytest

from redbroker import Consumer
from redbroker.engine import Engine
from redbroker.engine.janitor.election import Election
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.roles import moving
from tests.support.delayed_events import an_event, count_waiting, store, wait_for_values
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PARTITIONS = 16


@pytest.fixture(autouse=True)
def quick_choice(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moving, "CHOICE_S", 0.05)


@pytest.fixture
def no_election(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Election, "is_elected", False)


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    return await engine.topics.create("orders", PARTITIONS)


@pytest.fixture
async def worker(valkey: Server) -> AsyncIterator[Engine]:
    async with engine_on(valkey) as worker:
        yield worker


async def send_to_all(engine: Engine, topic: Topic, value: int) -> None:
    for partition in range(PARTITIONS):
        await store(engine, topic, [an_event(value, 20)], partition)


async def wait_in_all(engine: Engine, topic: Topic, values: list[int]) -> None:
    for partition in range(PARTITIONS):
        await wait_for_values(engine, topic, values, partition)


async def test_the_elected_process_moves_all(engine: Engine, topic: Topic) -> None:
    await send_to_all(engine, topic, 1)
    await wait_in_all(engine, topic, [1])


@pytest.mark.usefixtures("no_election")
async def test_a_consumer_moves_its_partitions_also_while_it_does_not_poll(
    valkey: Server, engine: Engine, topic: Topic
) -> None:
    async with Consumer(storage=valkey.url) as consumer:
        consumer.assign([("orders", 3)])
        await send_to_all(engine, topic, 1)
        await wait_for_values(engine, topic, [1], partition=3)
        await asyncio.sleep(0.2)
        assert await count_waiting(engine, topic) == PARTITIONS - 1


@pytest.mark.usefixtures("no_election")
async def test_workers_share_the_partitions_and_take_over(
    valkey: Server, engine: Engine, topic: Topic, worker: Engine
) -> None:
    await worker.workers.register("127.0.0.1", 9001)
    async with engine_on(valkey) as other:
        await other.workers.register("127.0.0.1", 9002)
        await send_to_all(engine, topic, 1)
        await wait_in_all(engine, topic, [1])
        await until(lambda: len(worker.movers._tasks) + len(other.movers._tasks) == PARTITIONS)
        assert not engine.movers._tasks
        await other.workers.deregister()
    await send_to_all(engine, topic, 2)
    await wait_in_all(engine, topic, [1, 2])


def test_without_delayed_events_no_mover_is_imported(valkey: Server) -> None:
    program = f"""
import asyncio, sys
from redbroker import Connection, Producer

async def send():
    async with Connection({valkey.url!r}) as connection, Producer(connection) as producer:
        await producer.send("orders", b"1")

asyncio.run(send())
print([name for name in sys.modules if name.endswith((".movers", ".moving", "log.delayed_events"))])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60) == "[]\n"
