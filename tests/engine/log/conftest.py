"""A log on an empty server, and a topic for it."""

from collections.abc import AsyncIterator

import pytest

from redbroker.engine.log.log import Log
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.storage import RedisStorage
from tests.engine.log.logs import a_topic, log_on
from tests.engine.log.simulated import SimulatedMaster


@pytest.fixture
async def log(storage: RedisStorage) -> AsyncIterator[Log]:
    async with log_on(storage) as log:
        yield log


@pytest.fixture
def topic() -> Topic:
    """`orders`, with four partitions. The first append or read creates their logs."""
    return a_topic()


@pytest.fixture
async def simulated(monkeypatch: pytest.MonkeyPatch, topic: Topic) -> AsyncIterator[SimulatedMaster]:
    """A master in memory that has the empty logs of `topic`."""
    master = SimulatedMaster(monkeypatch)
    await master.start_worker().open_partitions(topic)
    yield master
    for log in master.logs:
        await log.close()
