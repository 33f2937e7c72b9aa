"""Any number of records can wait, because those beyond a limit are read again when it is their turn."""

import asyncio
import tracemalloc

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.app.handlers.order import backlog
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.waiting_records import UNTIL_FIXED, History

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@pytest.mark.parametrize("count", [3_000, *in_long(100_000)])
@pytest.mark.parametrize("bad_keys", ["one", "many", "none"])
async def test_good_records_run_behind_many_that_wait_for_a_server(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, count: int, bad_keys: str
) -> None:
    monkeypatch.setattr(backlog, "HELD_BYTES_MAX", count * 80)
    keys = [{"one": "gone", "many": str(number), "none": None}[bad_keys] for number in range(count)]
    history = History(valkey.url, set(keys), retry=Retry(outage_on=(ConnectionError,)))
    async with history.app:
        await history.send(keys)
        await asyncio.sleep(60)
        assert history.failure_count <= 100 + 20 * 6, "a minute has 20 rounds"
        await history.send(["good"] * 5, first=count)
        await until(lambda: len(history.done) == 5, timeout_s=5)
        history.broken = ()
        await until(lambda: len(history.done) == count + 5, timeout_s=300)
    assert history.done[:5] == list(range(count, count + 5))
    assert sorted(history.done[5:]) == list(range(count))
    if bad_keys == "one":
        assert history.done[5:] == list(range(count))


async def test_large_records_wait_outside_of_the_memory(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    files = app.topic("files", key=str, value=bytes, partitions=1)
    sizes = []

    @files.subscribe(group="archive", retry=UNTIL_FIXED)
    async def store(file: bytes) -> None:
        assert file == b"good" or is_fixed
        sizes.append(len(file))

    is_fixed = False
    async with app:
        tracemalloc.start()
        try:
            for number in range(400):
                await files.send(bytes(200_000 + number), key="ann")
            await files.send(b"good", key="bob")
            await until(lambda: sizes)
            used_bytes, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert used_bytes < 30_000_000
        is_fixed = True
        await until(lambda: len(sizes) == 401, timeout_s=60)
    assert sizes == [4, *range(200_000, 200_400)]


@pytest.mark.parametrize("deleted_count", [2, 4])
async def test_records_that_are_deleted_while_they_wait_are_reported(
    valkey: Server,
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    deleted_count: int,
) -> None:
    monkeypatch.setattr(backlog, "HELD_BYTES_MAX", 1)
    history = History(valkey.url, {"ann"})
    async with history.app:
        await history.send(["ann"] * 4)
        await until(lambda: history.health["held_back"] == 4)
        await connection.engine.log.trim([(await connection.engine.topics.find("orders"), 0, deleted_count)])
        history.broken = ()
        await until(lambda: not history.health["in_flight"])
    assert history.done == [0, *range(deleted_count, 4)]
    assert "orders:0:1 was deleted while it waited" in caplog.text
