"""What the tests of tiered storage share."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from redbroker.engine import Engine
from tests.support.tiered import tiered_engine


@pytest.fixture
async def engine(valkey: Any, tmp_path: Path) -> AsyncIterator[Engine]:
    """A worker's engine, with the folder `bucket` as its bucket."""
    async with tiered_engine(valkey.url, tmp_path / "bucket") as engine:
        yield engine
