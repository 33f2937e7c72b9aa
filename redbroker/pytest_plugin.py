"""Pytest fixtures for tests with a real server: one embedded server per test session.

    async def test_orders(redbroker_storage):
        async with Producer(**redbroker_storage) as producer: ...

Each test has its own key prefix. For tests of handlers, `app.test()` is faster and needs no server.
"""

import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

__all__ = ["redbroker_storage", "redbroker_url"]


@pytest.fixture(scope="session")
def redbroker_url() -> Iterator[str]:
    """Start an embedded server, and provide its URL. The server runs until the test session ends."""
    from anyio.from_thread import start_blocking_portal

    from redbroker.engine.redis.embedded import EmbeddedServer

    # The path of a Unix socket is limited to 107 bytes, so the directory needs a short name.
    with tempfile.TemporaryDirectory(prefix="rb-") as directory, start_blocking_portal() as portal:
        server = EmbeddedServer(Path(directory))
        portal.call(server.start)
        try:
            yield server.url
        finally:
            portal.call(server.leave)


@pytest.fixture
def redbroker_storage(redbroker_url: str) -> dict[str, Any]:
    """Provide arguments for `RedBroker`, `Producer` and `Consumer`: the URL of the server, and a unique key prefix."""
    # The outbox recognises the form of this prefix: see `TEST_PREFIX`.
    return {"storage": redbroker_url, "key_prefix": f"test-{uuid.uuid4().hex[:16]}"}
