"""For a handler, `latest` skips nothing in added partitions or behind a waiting record, and all else as it says."""

import asyncio
import logging
import random
from typing import Any

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.app.handlers import read_limits
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.done_records import DoneRecords, format_done
from redbroker.engine.rules.skipped_events import ResetLimit, parse_ledger
from tests.client.conftest import connection as connection
from tests.support.reading import FIRST, append, committed, orders, reader, values
from tests.support.waiting import until
from tests.support.waiting_records import UNTIL_FIXED, History

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SETTLE_S = 8


def build_service(connection: Connection, handled: list[str], *topics: str, **options: Any) -> RedBroker:
    app = RedBroker(connection)
    for name in topics or ["orders"]:
        app.topic(name, value=str).subscribe(**{"group": "g", "auto_offset_reset": "latest", **options})(handled.append)
    return app


async def run_service(connection: Connection, *topics: str, **options: Any) -> list[str]:
    """Run a service for a while, and return what it has handled, sorted."""
    handled: list[str] = []
    async with build_service(connection, handled, *topics, **options):
        await asyncio.sleep(SETTLE_S)
    return sorted(handled)


async def grow_and_fill(connection: Connection, count: int) -> None:
    """Add partitions to `orders`, and give its last one the record "added"."""
    topic = await connection.engine.topics.grow("orders", count)
    await append(connection, topic, b"added", partition=count - 1)


async def trim(connection: Connection, before: int, partition: int = 0) -> None:
    await connection.engine.log.trim([(connection.engine.topics.get("orders"), partition, before)])


# --- added partitions ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options", [{}, {"dlq": "dead"}, {"exactly_once": True}, {"auto_offset_reset": "by_duration:1h"}]
)
async def test_a_partition_that_is_added_during_a_restart_is_read_from_its_start(
    connection: Connection, caplog: pytest.LogCaptureFixture, options: dict[str, Any]
) -> None:
    await orders(connection, b"old", partitions=2)
    assert await run_service(connection, **options) == []
    for count in (4, 5):
        await grow_and_fill(connection, count)
        assert await run_service(connection, **options) == ["added"]
    assert [record.message for record in caplog.records if record.levelno >= logging.WARNING] == []


async def test_a_partition_that_is_added_while_the_service_runs_is_read_from_its_start(connection: Connection) -> None:
    await orders(connection, b"old")
    handled: list[str] = []
    async with build_service(connection, handled):
        await until(lambda: committed(connection, "g"))
        await grow_and_fill(connection, 2)
        await until(lambda: handled)
    assert handled == ["added"]


async def test_an_added_partition_stays_known_if_its_first_owner_has_not_committed(connection: Connection) -> None:
    topic = await orders(connection)
    await run_service(connection)
    await grow_and_fill(connection, 2)
    await append(connection, topic, b"new")
    assert await run_service(connection) == ["added", "new"]
    first_commit = (await connection.engine.offsets.fetch("g"))[FIRST]
    await connection.engine.offsets.commit("copy", [Commit(*FIRST, first_commit.offset, -1, first_commit.metadata)])
    assert await run_service(connection, group="copy") == ["added"]


async def test_an_idle_handler_notes_the_partitions_in_commits_of_another_client(connection: Connection) -> None:
    await orders(connection)
    await connection.engine.offsets.commit("g", [Commit(*FIRST, 0, -1, "")])
    await run_service(connection)
    await grow_and_fill(connection, 2)
    assert await run_service(connection) == ["added"]


@pytest.mark.parametrize("keeps_metadata", [True, False], ids=["of a handler", "of another client"])
async def test_a_group_whose_first_member_has_committed_only_some_partitions_skips_old_records(
    connection: Connection, keeps_metadata: bool
) -> None:
    topic = await orders(connection, b"old", partitions=2)
    await append(connection, topic, b"old", partition=1)
    await run_service(connection, group="model")
    metadata = (await connection.engine.offsets.fetch("model"))[FIRST].metadata if keeps_metadata else ""
    await connection.engine.offsets.commit("g", [Commit(*FIRST, 1, -1, metadata)])
    assert await run_service(connection) == []
    assert await committed(connection, "g") == {FIRST: 1, TopicPartition("orders", 1): 1}


async def test_a_new_group_with_several_members_skips_partitions_that_were_added_before(connection: Connection) -> None:
    await orders(connection, b"old")
    for count in range(2, 7):
        await grow_and_fill(connection, count)
    assert await asyncio.gather(*(run_service(connection) for _ in range(3))) == [[], [], []]
    assert len(await committed(connection, "g")) == 6


async def test_a_group_skips_the_old_records_of_a_second_topic(connection: Connection) -> None:
    await orders(connection)
    await run_service(connection)
    refunds = await connection.engine.topics.create("refunds", 3)
    await append(connection, refunds, b"old", partition=2)
    assert await run_service(connection, "refunds") == []
    assert (await committed(connection, "g"))[TopicPartition("refunds", 2)] == 1


async def test_a_group_that_was_stopped_beyond_the_retention_of_an_added_partition_skips(
    connection: Connection,
) -> None:
    await orders(connection)
    await run_service(connection)
    topic = await connection.engine.topics.grow("orders", 2)
    await append(connection, topic, b"deleted", partition=1)
    await append(connection, topic, b"old", partition=1)
    await trim(connection, before=1, partition=1)
    assert await run_service(connection) == []
    assert (await committed(connection, "g"))[TopicPartition("orders", 1)] == 2


async def test_a_consumer_begins_at_the_end_of_an_added_partition(connection: Connection) -> None:
    await orders(connection)
    await run_service(connection)
    await grow_and_fill(connection, 2)
    async with reader(connection, "orders", group_id="g", auto_offset_reset="latest") as consumer:
        assert await consumer.getmany(timeout_ms=SETTLE_S * 1000) == []
        await append(connection, connection.engine.topics.get("orders"), b"new", partition=1)
        assert await values(consumer, 1) == [b"new"]


# --- a waiting record ------------------------------------------------------------------------------------------------


def build_history(connection: Connection, *broken: str, **options: Any) -> History:
    return History(connection, broken, auto_offset_reset="latest", **options)


async def send_one_by_one(history: History, keys: list[str], first: int = 0) -> None:
    for number, key in enumerate(keys, first):
        await history.send([key], first=number)


async def stop_while_ann_waits(connection: Connection, keys: list[str], **options: Any) -> None:
    """Send records to a running service that fails for the key "ann". Stop it, and send two more."""
    history = build_history(connection, "ann", **options)
    async with history.app:
        await until(lambda: committed(connection, "history"))
        await send_one_by_one(history, keys)
        await asyncio.sleep(3)
    async with history.app.sending():
        await send_one_by_one(history, ["bob", "bob"], first=len(keys))


async def run_fixed(connection: Connection, **options: Any) -> list[int]:
    fixed = build_history(connection, **options)
    async with fixed.app:
        await asyncio.sleep(SETTLE_S)
    return sorted(fixed.done)


@pytest.mark.parametrize(
    "options",
    [
        {"retry": UNTIL_FIXED},
        {"dlq": "dead"},
        {"exactly_once": True, "retry": Retry(attempts=20, keep_order=True, backoff="fixed", backoff_s=5)},
    ],
)
@pytest.mark.parametrize(("keys", "expected"), [(["ann"], [1, 2]), (["ann", "ann", "ann"], [1, 2, 3, 4])])
async def test_a_restart_skips_nothing_after_a_waiting_record_was_deleted(
    connection: Connection, caplog: pytest.LogCaptureFixture, options: dict[str, Any], keys: list[str], expected: Any
) -> None:
    await stop_while_ann_waits(connection, keys, **options)
    await trim(connection, before=1)
    assert await run_fixed(connection, **options) == expected
    assert "from its position 0 to 0 were deleted, after a record had waited" in caplog.text


async def test_what_was_done_behind_a_deleted_record_stays_done(connection: Connection) -> None:
    await stop_while_ann_waits(connection, ["ann", "bob", "ann", "bob"])
    await trim(connection, before=1)
    assert await run_fixed(connection) == [2, 4, 5]


async def test_a_group_that_was_stopped_beyond_its_retention_skips_although_a_record_waited(
    connection: Connection,
) -> None:
    await stop_while_ann_waits(connection, ["ann", "bob"])
    await trim(connection, before=3)
    assert await run_fixed(connection) == []
    assert await committed(connection, "history") == {FIRST: 4}


@pytest.mark.parametrize(("log_start", "expected"), [(2, ["2", "3"]), (3, [])])
async def test_a_note_of_done_records_shows_that_a_record_has_waited(
    connection: Connection, log_start: int, expected: list[str]
) -> None:
    """The commit has no `ResetLimit`."""
    topic = await orders(connection)
    for number in range(4):
        await append(connection, topic, b"%d" % number)
    note = DoneRecords(end=2, leader_epoch=-1, open_ranges=[(0, 1)], open_names={}, open_types={})
    await connection.engine.offsets.commit("g", [Commit(*FIRST, 0, -1, format_done(0, note.pack()))])
    await trim(connection, before=log_start)
    assert await run_service(connection) == expected


async def test_a_running_service_skips_nothing_after_a_waiting_record_has_stopped_its_reads(
    connection: Connection, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_limits, "AHEAD_RECORDS_MAX", 5)
    monkeypatch.setattr(read_limits, "WAITING_RECORDS_MAX", 5)
    options = {"exactly_once": True, "retry": Retry(attempts=20, keep_order=True, backoff="fixed", backoff_s=5)}
    history = build_history(connection, "ann", **options)
    async with history.app:
        await until(lambda: committed(connection, "history"))
        await send_one_by_one(history, ["ann"] * 10)
        await asyncio.sleep(3)
        await send_one_by_one(history, ["bob"] * 10, first=10)
        await asyncio.sleep(5)
        assert max(history.done, default=0) < 15
        await trim(connection, before=18)
        history.broken = ()
        await asyncio.sleep(SETTLE_S)
    assert history.done[-2:] == [18, 19]
    assert "after a record had waited" in caplog.text


async def test_a_rejected_result_lets_the_records_before_it_be_committed_with_the_limit(connection: Connection) -> None:
    topic = await orders(connection)
    await connection.engine.topics.create("receipts", 1)
    is_limited = asyncio.Event()
    calls: list[str] = []
    app = RedBroker(connection)

    @app.topic("orders", value=str).subscribe(
        group="g", auto_offset_reset="latest", exactly_once=True, parallel_by_key=2
    )
    async def confirm(order: str) -> None:
        calls.append(order)
        await app.send_bytes("receipts", random.randbytes(int(order)))
        if order == "5000":  # only the transaction finds this result too large
            await connection.engine.topics.configure("receipts", {"max.message.bytes": "1000"})
            is_limited.set()
        await is_limited.wait()

    async with app:
        await until(lambda: committed(connection, "g"))
        await append(connection, topic, b"10", b"5000")
        await asyncio.sleep(SETTLE_S)
    commit = (await connection.engine.offsets.fetch("g"))[FIRST]
    assert commit.offset == 1
    assert calls.count("10") == 1
    assert parse_ledger(commit.metadata).reset_limit == ResetLimit(partition_count=1, held_end=2)
