"""An engine with each kind of storage."""

from collections.abc import AsyncIterator

import pytest

from redbroker.engine import Engine
from redbroker.engine.metadata.topic import Topic
from tests.engine.shares.members import SETTINGS
from tests.support.engines import either_engine
from tests.support.repetitions import in_long


@pytest.fixture(params=["valkey", *in_long("memory", "cluster")])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with either_engine(request, **SETTINGS) as engine:
        yield engine


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    return await engine.topics.create("jobs", 2)
