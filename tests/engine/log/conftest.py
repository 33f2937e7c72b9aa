"""A log on an empty server, and a topic for it."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from redbroker.engine.log.log import Log
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.storage import RedisStorage
from tests.engine.log.logs import a_topic, log_on


@pytest.fixture
async def log(storage: RedisStorage) -> AsyncIterator[Log]:
    async with log_on(storage) as log:
        yield log


@pytest.fixture
def topic() -> Topic:
    """`orders`, with four partitions. The first append or read creates their logs."""
    return a_topic()
