"""An app for the topology of a test."""

from __future__ import annotations

import pytest

from redbroker import RedBroker


@pytest.fixture
def app() -> RedBroker:
    """An app without any stream yet. `app.test()` runs it in memory."""
    return RedBroker(application_id="test")
