"""Fixtures for tests of commands."""

import pytest

from tests.support.servers import Server


@pytest.fixture
def storage(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
    """An empty server, which all commands of the test use."""
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    return valkey
