"""A connection that the SDK's clients share in a test."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from redbroker.client.app.testing import MemoryConnection
from redbroker.client.clock import ManualClock
from redbroker.client.connection import Connection
from tests.support.servers import Server


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    """An open connection to an empty server."""
    async with Connection(valkey.unix_url) as connection:
        yield connection


@pytest.fixture(params=["valkey", "memory"])
async def either_connection(request: pytest.FixtureRequest, valkey: Server) -> AsyncIterator[Connection]:
    """A connection to a real server, and one to the engine in memory."""
    opened = Connection(valkey.unix_url)
    async with opened if request.param == "valkey" else MemoryConnection(ManualClock(), opened.settings) as connection:
        yield connection
