"""A connection that the SDK's clients share in a test."""

from collections.abc import AsyncIterator

import pytest

from redbroker import Connection
from tests.support.servers import Server


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    """An open connection to an empty server."""
    async with Connection(valkey.unix_url) as connection:
        yield connection
