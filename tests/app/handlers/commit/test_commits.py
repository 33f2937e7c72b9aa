"""Commits of a subscription, and the count of deliveries to members that died."""

import asyncio
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from redbroker import Connection, Consumer, Producer
from redbroker.app.app import RedBroker
from redbroker.app.calls.context import Context
from redbroker.app.handlers.commit.commits import SubscriptionCommits
from redbroker.app.handlers.commit.deliveries import format_metadata
from redbroker.app.handlers.commit.done_notes import DoneNotes
from redbroker.app.handlers.commit.skipped_events import SkippedEvents
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.reconciliation import LEAVE
from tests.support.apps import instance_of
from tests.support.reading import FIRST, committed, orders, reader, values
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.warm_python import WARM

ROOT = Path(__file__).parents[4]
WORK = TopicPartition("work", 0)


def create_commits(
    consumer: Consumer, lock: asyncio.Lock | None = None, ledger: str = "", **options: Any
) -> SubscriptionCommits:
    """Return commits that count deliveries, have no note of done records, and end their metadata with `ledger`."""
    skipped_events = mock.create_autospec(SkippedEvents, instance=True)
    skipped_events.advance.return_value = ledger
    done_notes = mock.create_autospec(DoneNotes, instance=True)
    done_notes.advance.return_value = ""
    done_notes.was_ahead = lambda _: False
    options = {"counts_deliveries": True} | options
    return SubscriptionCommits(
        consumer, dict, lock or asyncio.Lock(), skipped_events=skipped_events, done_notes=done_notes, **options
    )


async def test_a_record_that_makes_every_member_lose_its_partition_becomes_a_dead_letter(
    connection: Connection,
) -> None:
    """The test removes the member from the group while it handles the record, as if its event loop were blocked."""
    app = RedBroker(connection)
    seen = []

    @app.topic("work", key=str, value=str, partitions=1).subscribe(
        group="g", parallel_by_key=4, dlq="dead", delivery_limit=2
    )
    async def handle(text: str) -> None:
        seen.append(text)
        if text == "poison":
            await asyncio.sleep(3600)

    async with app:
        for text in ("first", "poison", "beside", "behind"):
            await app.send("work", text, key=text)
        for delivery in (1, 2, 3):
            await until(lambda delivery=delivery: seen.count("poison") == delivery)
            group = await connection.engine.groups.get("g")
            assert group is not None
            [member] = group.members
            await connection.engine.groups.consumer_heartbeat("g", ConsumerHeartbeat(member, LEAVE))
        await until(lambda: instance_of(app).handlers[0].counts.dead == 1)
        await app.send("work", "last")
        await until(lambda: seen[-1] == "last")
    assert seen.count("poison") == 3, "the first delivery is not counted"
    assert seen.count("beside") == seen.count("behind") == 3, (
        "other records do not run at the same time as a counted one"
    )
    async with Consumer("dead", storage=connection, auto_offset_reset="earliest") as consumer:
        dead = await anext(consumer)
    assert dead.value == b"poison"
    assert b"2 members in a row began this record" in (dict(dead.headers)["redbroker-cause"] or b"")
    found = (await connection.engine.offsets.fetch("g", [WORK]))[WORK]
    assert (found.offset, found.metadata) == (5, "")


async def test_a_delivery_is_not_counted_after_a_commit_whose_reply_was_lost(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await connection.engine.topics.create("work", 1)
    store = connection.engine.offsets.commit

    async def lose_the_reply(*arguments: Any, **fields: Any) -> None:
        await store(*arguments, **fields)
        raise KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, "lost")

    async with Consumer(storage=connection, group_id="g", enable_auto_commit=False) as consumer:
        consumer.assign([WORK])
        commits = create_commits(consumer)
        await commits.start(WORK, 0)
        await commits.commit({WORK: 1})
        with monkeypatch.context() as patch:
            patch.setattr(connection.engine.offsets, "commit", lose_the_reply)
            commits.partitions[WORK].deliveries.set_count(3, 1)
            with pytest.raises(KafkaError, match="lost"):
                await commits.commit({WORK: 1})
        commits.partitions[WORK].deliveries.set_count(3, 0)
        await commits.commit({WORK: 1})
        commit = (await consumer.committed())[WORK]
        assert (commit.offset, commit.metadata) == (1, "open")


async def test_a_commit_after_the_closing_one_does_not_say_that_the_member_has_died(connection: Connection) -> None:
    await connection.engine.topics.create("work", 1)
    async with Consumer(storage=connection, group_id="g", enable_auto_commit=False) as consumer:
        consumer.assign([WORK])
        commits = create_commits(consumer)
        await commits.start(WORK, 0)
        await asyncio.gather(commits.commit({WORK: 1}, closing=[WORK]), commits.commit({WORK: 1}))
        commit = (await consumer.committed())[WORK]
        assert (commit.offset, commit.metadata) == (1, "")


async def test_a_finished_record_is_not_counted_if_the_next_one_kills_the_member(connection: Connection) -> None:
    """Both records were in progress when a member died."""
    partitions = [TopicPartition("work", number) for number in range(2)]
    await connection.engine.topics.create("work", 2)
    await connection.engine.offsets.commit(
        "g", [Commit(*partition, 0, metadata="open 0:1") for partition in partitions]
    )
    app = RedBroker(connection)
    seen = []

    @app.topic("work", value=str).subscribe(group="g", dlq="dead")
    async def handle(text: str, ctx: Context) -> None:
        found = await connection.engine.offsets.fetch("g", partitions)
        seen.append({partition.partition: found[partition].metadata for partition in partitions})
        seen[-1]["now"] = ctx.record.partition

    async with app:
        for partition in partitions:
            await app.send_bytes("work", b"x", partition=partition.partition)
        await until(lambda: len(seen) == 2)
    assert seen[1][seen[0]["now"]] == "open"
    assert seen[1][seen[1]["now"]] == "open 0:2"


@pytest.mark.virtual_time
@pytest.mark.parametrize("options", [{}, {"dlq": "dead"}, {"exactly_once": True}, {"batch": 2}])
async def test_after_a_restart_the_commit_passes_markers_without_a_record(
    connection: Connection, options: dict[str, Any]
) -> None:
    await connection.engine.topics.create("work", 1)
    app = RedBroker(connection)
    seen = []

    @app.topic("work", value=str).subscribe(group="g", **options)
    async def handle(value: Any) -> None:
        seen.append(value)

    async with Producer(connection) as producer:
        async with producer.transaction() as transaction:
            await transaction.send("work", b"done")
        await connection.engine.offsets.commit("g", [Commit(*WORK, 1)])
        async with app:
            await asyncio.sleep(5)
            assert await committed(connection, "g") == {WORK: 2}
            with pytest.raises(ZeroDivisionError):
                async with producer.transaction() as transaction:
                    await transaction.send("work", b"aborted")
                    raise ZeroDivisionError
            await asyncio.sleep(5)
            assert await committed(connection, "g") == {WORK: 4}
    assert seen == []
    assert (await connection.engine.offsets.fetch("g", [WORK]))[WORK].metadata == ""


@pytest.mark.virtual_time
@pytest.mark.parametrize("hangs", [False, True])
async def test_a_commit_is_stored_in_time_although_earlier_deliveries_cannot_be_read(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, hangs: bool
) -> None:
    """The commit of one partition is behind its end, so a reset replaces it."""
    other = TopicPartition("work", 1)
    await connection.engine.topics.create("work", 2)
    await connection.engine.offsets.commit("g", [Commit(*other, 9, metadata="open")])

    async def fail(*arguments: Any, **fields: Any) -> None:
        await asyncio.sleep(3600 if hangs else 0)
        raise KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, "lost")

    settings: dict[str, Any] = {"group_id": "g", "enable_auto_commit": False, "auto_offset_reset": "earliest"}
    async with Consumer(storage=connection, **settings) as consumer:
        consumer.assign([WORK, other])
        commits = create_commits(consumer)
        await commits.start(WORK, 0)
        await consumer.getmany(1, 1_000)
        with monkeypatch.context() as patch:
            patch.setattr(connection.engine.offsets, "fetch", fail)
            async with asyncio.timeout(2):
                await commits.commit({WORK: 1}, timeout_ms=2_000)
    assert await committed(connection, "g") == {WORK: 1, other: 0}


DIES = """
import os, sys
from redbroker import RedBroker

app = RedBroker(
    sys.argv[1], group_consumer_session_timeout_ms=1_000, group_consumer_heartbeat_interval_ms=200, group_tend_ms=100
)

@app.topic("work", value=str, partitions=1).subscribe(group="g", dlq="dead", delivery_limit=1)
async def handle(text: str) -> None:
    if text == "kills":
        os._exit(9)
    print(text, flush=True)
    os._exit(0)

app.run()
"""


@pytest.mark.slow
async def test_a_record_that_kills_its_process_becomes_a_dead_letter(valkey: Server) -> None:
    async with RedBroker(valkey.url) as app:
        await app.connection.engine.topics.create("work", 1)
        for text in ("kills", "next"):
            await app.send("work", text)
    codes = []
    while not codes or (codes[-1] and len(codes) < 5):
        ended = await asyncio.to_thread(
            subprocess.run,
            [*WARM, "-c", DIES, valkey.url],
            cwd=ROOT,
            env={**os.environ},
            timeout=60,
            capture_output=True,
            text=True,
        )
        codes.append(ended.returncode)
    assert codes == [9, 9, 0], ended.stderr
    assert ended.stdout == "next\n"


SECOND = TopicPartition("orders", 1)
REJECTED = KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, "rejected")


@pytest.fixture
async def consumer(connection: Connection) -> AsyncIterator[Consumer]:
    """A consumer of the group `g` that has `FIRST`, with 40 records."""
    await orders(connection, *[b"order"] * 40, partitions=2)
    async with reader(connection, group_id="g", enable_auto_commit=False) as consumer:
        consumer.assign([FIRST])
        yield consumer


async def take_over(
    consumer: Consumer, metadata: str = "", lock: asyncio.Lock | None = None, **options: Any
) -> SubscriptionCommits:
    """Start at offset 0 of `FIRST`, which the previous member has committed with `metadata`."""
    await consumer.commit({FIRST: OffsetAndMetadata(0, metadata)})
    await values(consumer, 40)
    commits = create_commits(consumer, lock, **options)
    await commits.start(FIRST, 0)
    return commits


async def load_commit(consumer: Consumer) -> tuple[int, str] | None:
    commit = (await consumer.committed(FIRST))[FIRST]
    return None if commit is None else (commit.offset, commit.metadata)


@pytest.mark.virtual_time
@pytest.mark.parametrize("counts_deliveries", [False, True])
@pytest.mark.parametrize("failure", [REJECTED, TimeoutError(), asyncio.CancelledError()], ids=repr)
async def test_a_commit_that_has_failed_is_repeated_for_all_its_partitions(
    connection: Connection, consumer: Consumer, failure: BaseException, counts_deliveries: bool
) -> None:
    commits = await take_over(consumer, counts_deliveries=counts_deliveries)
    consumer.assign([FIRST, SECOND])
    await commits.start(SECOND, 0)
    for offsets in ({FIRST: 1, SECOND: 0}, {FIRST: 2, SECOND: 1}):
        with (
            mock.patch.object(connection.engine.offsets, "commit", side_effect=failure),
            pytest.raises((KafkaError, asyncio.CancelledError)),
        ):
            await commits.commit(offsets)
        assert commits.has_changes(offsets)
        await commits.commit(offsets)
        assert await committed(connection, "g") == offsets
        assert not commits.has_changes(offsets)


@pytest.mark.virtual_time
async def test_an_idle_service_repeats_a_commit_that_has_failed(connection: Connection) -> None:
    await orders(connection, b"a")
    app = RedBroker(connection)

    @app.topic("orders", value=str).subscribe(group="g")
    async def handle(text: str) -> None:
        pass

    async with app:
        await asyncio.sleep(5)
        with mock.patch.object(connection.engine.offsets, "commit", side_effect=REJECTED):
            await app.send("orders", "b")
            await asyncio.sleep(5)
        assert await committed(connection, "g") == {FIRST: 1}
        await asyncio.sleep(5)
        assert await committed(connection, "g") == {FIRST: 2}


@pytest.mark.virtual_time
@pytest.mark.parametrize("is_reply_lost", [False, True])
async def test_the_mark_of_a_batch_is_stored_only_while_it_runs(
    connection: Connection, consumer: Consumer, is_reply_lost: bool
) -> None:
    commits = await take_over(consumer, "open")
    store = connection.engine.offsets.commit

    async def lose_the_reply(*arguments: Any, **fields: Any) -> None:
        await store(*arguments, **fields)
        raise REJECTED

    with mock.patch.object(connection.engine.offsets, "commit", lose_the_reply if is_reply_lost else store):
        async with commits.note_running_batch(FIRST, 0, 9):
            assert await load_commit(consumer) == (0, "open 9:0")
    await commits.commit({})
    async with commits.note_running_batch(FIRST, 5_000, 5_009):
        assert await load_commit(consumer) == (0, "open")


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("metadata", "options", "last_unfinished", "last_counted"),
    [
        ("", {}, -1, -1),
        ("3:1", {}, 3, 3),
        ("open 3:1 20:0", {}, 20, 999),
        ("open 20:0", {"fast_recovery": True}, 20, 1_019),
        ("open", {"batch": 50}, -1, 4_999),
        ("open 3:1", {"counts_deliveries": False}, -1, -1),
    ],
)
async def test_the_last_commit_decides_which_deliveries_are_counted(
    consumer: Consumer, metadata: str, options: dict[str, Any], last_unfinished: int, last_counted: int
) -> None:
    commits = await take_over(consumer, metadata, **options)
    assert commits.find_interrupted_end(FIRST) == last_unfinished + 1
    counted = [offset for offset in range(6_000) if commits.counts_delivery(FIRST, offset)]
    assert counted == list(range(last_counted + 1))
    commits.forget([FIRST])
    assert commits.find_interrupted_end(FIRST) == 0
    assert not commits.counts_delivery(FIRST, 0)


@pytest.mark.virtual_time
@pytest.mark.parametrize("fast_recovery", [False, True])
async def test_a_record_that_may_have_killed_a_member_runs_alone_and_up_to_the_limit(
    consumer: Consumer, fast_recovery: bool
) -> None:
    lock = asyncio.Lock()
    commits = await take_over(consumer, "open 0:2 1:1 2:0", lock, fast_recovery=fast_recovery)
    for offset, is_within_limit, runs_alone, metadata in (
        (0, False, True, "open 0:2 1:1 2:0"),
        (1, True, True, "open 1:2 2:0"),
        (2, True, fast_recovery, "open 2:1"),
        (3, True, False, "open 3:1 2:0"),
    ):
        async with commits.count_delivery(FIRST, offset, limit=2) as may_deliver:
            assert may_deliver == is_within_limit
            assert lock.locked() == runs_alone
            assert await load_commit(consumer) == (0, metadata)


@pytest.mark.virtual_time
async def test_a_delivery_that_a_stop_cancels_does_not_count(consumer: Consumer) -> None:
    commits = await take_over(consumer, "open 0:1 1:1")
    for offset in (1, 2):
        with contextlib.suppress(asyncio.CancelledError):
            async with commits.count_delivery(FIRST, offset, limit=5):
                raise asyncio.CancelledError
    await commits.commit({FIRST: 1}, closing=[FIRST])
    assert await load_commit(consumer) == (1, "0:1")


@pytest.mark.virtual_time
@pytest.mark.parametrize(("fast_recovery", "metadata"), [(False, "open 19:1"), (True, "open 39:0")])
async def test_a_backlog_is_marked_only_with_fast_recovery_and_until_the_member_stops(
    consumer: Consumer, fast_recovery: bool, metadata: str
) -> None:
    commits = await take_over(consumer, "open", fast_recovery=fast_recovery)
    for offset in range(20):
        async with commits.count_delivery(FIRST, offset, limit=2):
            commit = await load_commit(consumer)
        assert commit in ((0, f"open {offset}:1"), (0, metadata))
    assert commit == (0, metadata)
    await commits.commit({FIRST: 20}, closing=[FIRST])
    assert await load_commit(consumer) == (20, "")


@pytest.mark.virtual_time
@pytest.mark.parametrize(("lost", "expected"), [(FIRST, None), (SECOND, (0, "open"))])
async def test_a_partition_that_is_lost_while_it_starts_is_not_committed(
    consumer: Consumer, lost: TopicPartition, expected: tuple[int, str] | None
) -> None:
    await values(consumer, 1)
    commits = create_commits(consumer)

    async def lose_a_partition(partition: TopicPartition) -> dict[TopicPartition, None]:
        commits.forget([lost])
        return {partition: None}

    with mock.patch.object(consumer, "committed", lose_a_partition):
        await commits.start(FIRST, 0)
    assert commits.starting is None
    await commits.commit({})
    assert await load_commit(consumer) == expected


@pytest.mark.virtual_time
async def test_the_first_position_from_latest_is_stored_before_a_handler_runs(connection: Connection) -> None:
    await orders(connection, b"a", b"b", partitions=2)
    restart_positions: dict[TopicPartition, OffsetAndMetadata] = {}
    async with reader(connection, group_id="g", enable_auto_commit=False, auto_offset_reset="latest") as consumer:
        consumer.assign([FIRST])
        commits = create_commits(consumer, counts_deliveries=False, restart_positions=restart_positions)
        await commits.start(FIRST, await consumer.position(FIRST))
        assert await load_commit(consumer) == (2, "")
        await commits.commit({FIRST: 3})
        assert restart_positions[FIRST].offset == 2
        assert commits.start_offsets({FIRST: 9, SECOND: -1}) == {FIRST: 3}
        assert commits.start_offsets({SECOND: 0}) == {FIRST: 3, SECOND: 0}


@pytest.mark.virtual_time
@pytest.mark.parametrize(("ledger_length", "length_max"), [(1_700, 2_048), (3_600, 4_096)])
async def test_deliveries_make_room_for_skipped_events(consumer: Consumer, ledger_length: int, length_max: int) -> None:
    deliveries = dict.fromkeys(range(200), 1)
    await take_over(consumer, format_metadata(0, deliveries, running_end=501), ledger="x" * ledger_length)
    _, metadata = await load_commit(consumer) or (0, "")
    assert metadata.startswith("open 0:1 1:1 ")
    assert metadata.endswith(" 500:0 " + "x" * ledger_length)
    assert length_max - 10 < len(metadata) <= length_max
