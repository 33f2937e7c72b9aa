"""An engine, or only its storage, on an empty server. A test file that needs other settings has its own fixture."""

from collections.abc import AsyncIterator

import pytest

from redbroker.engine import Engine
from redbroker.engine.redis.storage import RedisStorage
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.storages import opened


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with engine_on(valkey) as engine:
        yield engine


@pytest.fixture
async def storage(valkey: Server) -> AsyncIterator[RedisStorage]:
    async with opened(valkey.url) as storage:
        yield storage
