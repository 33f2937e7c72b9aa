"""What people see of topics that transactions have written: markers and aborted records are no records."""

import asyncio

import pytest

from redbroker.admin.dead_letters import retries
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position, resolve_position
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.client.failure_headers import HEADER_PREFIX
from redbroker.engine.groups.offsets import Commit
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.command import command
from tests.support.log_transactions import LogWriter
from tests.support.servers import Server

LETTERS = 5


@pytest.fixture
def storage(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Server:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    return valkey


async def fill(storage: Server, name: str, **headers: str) -> None:
    """Each record has a transaction of its own. Between them are aborted ones."""
    async with open_engine(Settings(storage_url=storage.unix_url)) as engine:
        writer = LogWriter(engine.log, await engine.topics.create(name, 1), 7)
        for number in range(LETTERS):
            for commit in (False, True):
                words = [(HEADER_PREFIX + key.replace("_", "-"), value.encode()) for key, value in headers.items()]
                writer.number = 2 * number + commit + 1
                batch = build_batch(
                    [Record(0, 1000, None, b"v%d" % number, words)],
                    producer_id=7,
                    producer_epoch=0,
                    base_sequence=2 * number + commit,
                    transactional=True,
                )
                await writer.append(batch, b"write")
                await writer.end(commit=commit)


def test_lists_count_records(storage: Server) -> None:
    headers = {"attempt": "3", "origin": "orders/0/99/1000", "group": "bill", "cause": "ValueError: no"}
    asyncio.run(fill(storage, "orders.dlq", **headers))
    [row] = command("topic", "list", "--sizes", "--format", "json").json
    assert row["records"] == LETTERS
    [row] = command("topic", "describe", "orders.dlq", "--format", "json").json["partitions"]
    assert (row["records"], row["end"]) == (LETTERS, 4 * LETTERS)
    assert command("dlq", "list", "--format", "json").json == [
        {"topic": "orders.dlq", "waiting": LETTERS, "resent": 0, "dismissed": 0}
    ]
    assert len(command("dlq", "list", "orders.dlq", "-n", "3", "--format", "json").json) == 3
    assert command("consume", "orders.dlq", "--offset", "-2").lines == ["v3", "v4"]
    copied = command("topic", "copy", "orders.dlq", "other", "--dry-run", "--format", "json").json
    assert copied["records"] == LETTERS
    assert "5 records" in command("topic", "delete", "orders.dlq", "--dry-run").out
    assert "4 records" in command("topic", "trim", "orders.dlq", "--before", "16", "--dry-run").out


async def test_records_that_wait_for_a_retry(storage: Server) -> None:
    await fill(storage, "orders.bill.retry-1", attempt="1", origin="orders/0/99/1000", group="bill", due_ms="123456")
    async with open_engine(Settings(storage_url=storage.unix_url)) as engine:
        for offset, left in ((0, 5), (3, 4), (19, 0)):  # 3 and 19 are markers
            await engine.offsets.commit("bill", [Commit("orders.bill.retry-1", 0, offset)])
            found = await retries.find_waiting_retries(OverRedis(engine, ADMIN_EXTENSIONS))
            assert [(each.group, each.records, each.next_ms) for each in found] == [("bill", left, 123456)] * (left > 0)


async def test_the_last_records_of_a_topic(storage: Server) -> None:
    await fill(storage, "orders")
    async with open_engine(Settings(storage_url=storage.unix_url)) as engine:
        topic = engine.topics.all()["orders"]
        found = [
            (await resolve_position(OverRedis(engine, ADMIN_EXTENSIONS), topic, Position("last", count), [0]))[0]
            for count in range(7)
        ]
    assert found[0] == 20
    assert [20 - offset for offset in found[1:]] == [2, 6, 10, 14, 18, 20]
