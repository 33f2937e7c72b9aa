"""Databases with the tables of the outbox."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker.features.outbox import relay_watch
from tests.client.conftest import connection as connection
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.outbox_service import METADATA
from tests.support.postgres import INITDB, Postgres
from tests.support.tools import missing


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    if INITDB is None:
        missing("postgresql")
    with Postgres("-F") as server:
        yield server


@pytest.fixture
def driver() -> str:
    return "psycopg"


@pytest.fixture
def url(request: pytest.FixtureRequest, driver: str, tmp_path: Path) -> sa.URL:
    """An empty database."""
    if "sqlite" in driver:
        return sa.make_url(f"sqlite+{driver}:///{tmp_path}/shop.db")
    return sa.make_url(request.getfixturevalue("postgres").new_database(driver))


@pytest.fixture
def engine(url: sa.URL) -> Iterator[sa.Engine]:
    """A plain engine for it, which has created the tables."""
    engine = sa.create_engine(str(url).replace("+asyncpg", "+psycopg").replace("+aiosqlite", ""))
    METADATA.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
async def database(url: sa.URL, engine: sa.Engine, driver: str) -> AsyncIterator[Any]:
    """An engine with the driver, which may be async."""
    if driver not in ("asyncpg", "aiosqlite"):
        yield engine
        return
    async_engine = create_async_engine(url)
    yield async_engine
    await async_engine.dispose()


@pytest.fixture
def overdue_relay(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the first relay of a table no time to start."""
    monkeypatch.setattr(relay_watch, "FIRST_START_MS", 0)


@pytest.fixture
def table(valkey: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[VirtualTable]:
    """The database of a test with the marker `virtual_time`."""
    table = VirtualTable(valkey.url, tmp_path, monkeypatch)
    yield table
    table.engine.dispose()
