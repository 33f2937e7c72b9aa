"""An app for the topology of a test, and an engine for its tasks."""

from collections.abc import AsyncIterator

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_in_memory
from redbroker.engine import Engine
from redbroker.settings.config import Settings


@pytest.fixture
def app() -> RedBroker:
    """An app without any stream yet. `app.test()` runs it in memory."""
    return RedBroker(application_id="test")


@pytest.fixture
async def engine() -> AsyncIterator[Engine]:
    """An empty engine in memory, whose clock stands still."""
    async with open_in_memory(Settings(), lambda: 0) as opened:
        yield opened
