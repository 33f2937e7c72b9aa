"""Fixtures for tests of the broker: workers without sockets, and both event loops."""

import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.cli.wiring import load_apis
from redbroker.settings.config import Settings
from tests.support.certificates import Authority
from tests.support.quorum import Quorum
from tests.support.raw import Stage
from tests.support.repetitions import in_long
from tests.support.worker import DirectWorker

load_apis()


@pytest.fixture(params=["uvloop", *in_long("asyncio")])
def either_loop(request: pytest.FixtureRequest) -> tuple[str, dict[str, Any]]:
    """Return this as `anyio_backend` to run a module on both event loops. They call protocols in different ways.

    Workers use uvloop, and the tests of other modules use asyncio's loop.
    """
    return "asyncio", {"use_uvloop": request.param == "uvloop"}


@pytest.fixture
def stage() -> Stage:
    """The state of the APIs that tests control."""
    return Stage()


@pytest.fixture
async def workers(valkey: Any) -> AsyncIterator[list[DirectWorker]]:
    """Two registered workers with the same key prefix, in different racks."""
    prefix = f"t{uuid.uuid4().hex[:12]}"
    async with AsyncExitStack() as stack:
        opened = []
        for number in range(2):
            settings = Settings(
                storage_url=valkey.url, key_prefix=prefix, num_partitions=2, group_initial_rebalance_delay_ms=200
            )
            engine = await stack.enter_async_context(open_engine(settings))
            await engine.workers.register("127.0.0.1", 19_092 + number, f"rack{number}")
            opened.append(DirectWorker(engine, settings))
        await opened[0].engine.workers.refresh()
        yield opened


@pytest.fixture
async def worker(valkey: Any) -> AsyncIterator[DirectWorker]:
    """One registered worker, alone with its key prefix."""
    settings = Settings(storage_url=valkey.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", num_partitions=2)
    async with open_engine(settings) as engine:
        await engine.workers.register("127.0.0.1", 19_092, "rack0")
        yield DirectWorker(engine, settings)


@pytest.fixture
async def voted(quorum: Quorum) -> AsyncIterator[DirectWorker]:
    """A registered worker that finds its masters by the voters."""
    settings = Settings(
        storage_url=quorum.url, key_prefix=f"t{uuid.uuid4().hex[:12]}", metadata_refresh_ms=200, storage_retry_ms=10_000
    )
    async with open_engine(settings) as engine:
        await engine.workers.register("127.0.0.1", 19_092)
        yield DirectWorker(engine, settings)


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)
