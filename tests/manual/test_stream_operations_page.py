"""History is imported as the guide says, and its results reach a real PostgreSQL."""

import asyncio
import json
import re
import shlex
import subprocess
import sys
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker import Producer
from tests.manual.test_outbox_pages import read_column, read_examples, run_examples
from tests.support.postgres import INITDB, Postgres
from tests.support.programs import ROOT
from tests.support.servers import Server
from tests.support.tools import missing
from tests.support.virtual_redis import VirtualRedis

pytestmark = pytest.mark.slow

PAGE = "guides/stream-operations.md"
DAY_MS = 86_400_000
START_MS = 18_000 * DAY_MS
SHOPS = (b"bern", b"bonn", b"nice")
"""One for each partition."""
REVENUES = [400] * 6
"""Of three shops on two days."""


def find_line(beginning: str) -> str:
    [line] = re.findall(f"^{beginning}.*", (ROOT / "docs" / PAGE).read_text(), re.M)
    return line


async def load(url: str, names: dict[str, Any], pause_s: float) -> None:
    async with Producer(url) as producer:
        for day_ms in (START_MS, START_MS + DAY_MS):
            for shop in SHOPS:
                for time_ms in range(day_ms, day_ms + DAY_MS, DAY_MS // 4):
                    sale = json.dumps({"ms": time_ms, "cents": 100}).encode()
                    await producer.send("sales", sale, key=shop)
                await asyncio.sleep(pause_s)
        await names["close_windows"](producer, START_MS + 2 * DAY_MS)


async def test_history_that_is_loaded_first_reaches_postgresql(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    if INITDB is None:
        missing("postgresql")
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    command = [sys.executable, "-m", *shlex.split(find_line("redbroker topic create"))]
    await asyncio.to_thread(subprocess.run, command, check=True, timeout=120)
    with Postgres("-F") as server:
        monkeypatch.setenv("DATABASE_URL", server.new_database())
        names: dict[str, Any] = {"__name__": __name__}
        run_examples(names, *read_examples(PAGE))
        engine = names["engine"]

        async def wait_for_rows(expected: list[int]) -> None:
            for _ in range(600):
                rows = read_column(engine, "SELECT cents FROM revenue ORDER BY shop, day_ms")
                if rows == expected:
                    break
                await asyncio.sleep(0.1)
            assert rows == expected

        try:
            with engine.begin() as db:
                db.execute(sa.text(find_line("CREATE TABLE")))
            await load(valkey.url, names, pause_s=0)
            async with names["app"] as app:
                await wait_for_rows(REVENUES)
                for cents in (400, 500):  # a repetition, and a correction
                    await app.send("revenue", {"shop": "bern", "day_ms": START_MS, "cents": cents}, key="bern")
                await wait_for_rows([500, *REVENUES[1:]])
        finally:
            engine.dispose()


@pytest.mark.virtual_time
async def test_with_idle_the_application_can_run_during_the_import(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    application, closing, _ = read_examples(PAGE)
    names: dict[str, Any] = {"__name__": __name__}
    run_examples(names, application.replace('grace="0s")', 'grace="0s"), idle="1h"'), closing)
    names["days"].to_table(store="results")
    async with names["app"] as app:
        await load(valkey.url, names, pause_s=20)
        await asyncio.sleep(5)
        assert [cents async for _, cents in app.query("results").items()] == REVENUES
    assert not caplog.messages
