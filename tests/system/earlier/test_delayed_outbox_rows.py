"""A real relay of 0.11.0 neither sends a delayed row early, nor loses it, nor lets it hold up its key."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support.outbox_service import METADATA, column
from tests.support.relays import Service
from tests.support.servers import Server
from tests.support.waiting import until
from tests.system.earlier import relay_service
from tests.system.earlier.releases import RELEASES
from tests.system.faults.versions import find_commit, git

pytestmark = [pytest.mark.long, pytest.mark.timeout(120)]

DELAY_S = 12


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[sa.Engine]:
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    METADATA.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def old_relay(valkey: Server, engine: sa.Engine, tmp_path: Path) -> Iterator[None]:
    archive = git("archive", find_commit(RELEASES["0.11.0"]), "redbroker").stdout
    subprocess.run(["tar", "-x", "-C", tmp_path], input=archive, check=True)
    command = [sys.executable, relay_service.__file__, valkey.url, str(engine.url)]
    with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(tmp_path)}) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.usefixtures("old_relay")
async def test_an_old_relay_leaves_a_delayed_row_to_a_new_one(valkey: Server, engine: sa.Engine) -> None:
    service = Service(valkey.url, engine)
    orders = service.topics["orders"]
    handled: list[tuple[str, float]] = []

    @orders.subscribe(group="ordering", auto_offset_reset="earliest")
    async def note(value: str) -> None:
        handled.append((value, time.time()))

    await until(lambda: column(engine, "SELECT id FROM redbroker_relay WHERE id = 'relay'"), 60)
    added_s = time.time()
    with engine.begin() as db:
        service.outbox.add(db, orders, "ann:overdue", key="ann", delay=DELAY_S)
    await until(lambda: any(column(engine, "SELECT error FROM redbroker_outbox")))
    service.commit(engine, "ann:paid")
    await until(lambda: len(column(engine, "SELECT id FROM redbroker_outbox")) == 1)
    [error] = column(engine, "SELECT error FROM redbroker_outbox")
    assert "delayed events, which needs a later version" in error

    async with service.app:
        await until(lambda: len(handled) == 2, 60)
        assert (service["state"], service["sent"]) == ("standby", 1)
    assert [value for value, _ in handled] == ["ann:paid", "ann:overdue"]
    assert handled[1][1] >= added_s + DELAY_S - 0.001
    assert column(engine, "SELECT id FROM redbroker_outbox") == []
