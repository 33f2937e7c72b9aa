"""A member reports each lost commit once. Then it reads the records again, or repeats the commit."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import pytest

from redbroker import Connection, Consumer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.consumer.config import RebalanceListener
from redbroker.client.consumer.lost_commits import CHECK_S, LostCommits
from redbroker.client.consumer.stored_results import StoredResults
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import UNSTABLE, Commit
from redbroker.engine.keys import GroupKeys
from redbroker.engine.memory.storage import MemoryStorage
from redbroker.engine.rules.done_journal import JournalPointer
from redbroker.engine.rules.done_records import DoneRecords, format_done, name_key, name_type
from redbroker.engine.transactions.members import transactional_id_of
from tests.support.errors import raises_code
from tests.support.reading import FIRST, append, committed, orders, reader, values
from tests.support.transactions import begun
from tests.support.truncation import save_log, truncate_log
from tests.support.virtual_redis import VirtualRedis
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

OFFSETS_KEY = GroupKeys("rb", "g").offsets


@pytest.fixture
async def connection(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connection]:
    """A direct connection to what looks like a cluster. The group `g` has committed one of three records."""
    monkeypatch.setattr(MemoryStorage, "cluster", True)
    async with Connection(VirtualRedis(monkeypatch).url) as connection:
        topic = await orders(connection, b"a")
        await save_log(connection.engine.storage, FIRST)
        await append(connection, topic, b"b", b"c")
        await connection.engine.offsets.commit("g", [Commit(*FIRST, 1)])
        yield connection


@contextlib.asynccontextmanager
async def open_member(
    connection: Connection, *, has_transactions: bool = True, commits: bool = True, **settings: Any
) -> AsyncIterator[tuple[Consumer, LostCommits]]:
    """Yield a member that has read all records. If it `commits`, the group has the offset 3."""
    async with reader(connection, group_id="g", enable_auto_commit=False, **settings) as consumer:
        lost = consumer.commits.watch_for_losses(has_transactions=has_transactions)
        consumer.subscribe(["orders"])
        assert await values(consumer, 2) == [b"b", b"c"]
        if commits:
            await consumer.commit()
        yield consumer, lost


async def go_back_to(connection: Connection, offset: int) -> None:
    [stored] = await connection.engine.offsets.load_entries("g")
    await connection.engine.offsets.move("g", [Commit(*FIRST, offset)], [stored.entry], despite_members=True)


async def poll_after_checks(consumer: Consumer) -> list[int]:
    await asyncio.sleep(3 * CHECK_S)
    return [record.offset for record in await consumer.getmany(timeout_ms=1_000)]


@pytest.mark.parametrize(
    ("is_cluster", "has_transactions", "stored_offset", "read_again"),
    [
        (False, True, 1, [1, 2]),
        (True, False, 2, [2]),
        (True, True, 1, []),
        (True, True, 0, [0, 1, 2]),  # the results of the previous member are unknown
    ],
)
async def test_records_are_read_again_unless_their_results_are_still_committed(
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    is_cluster: bool,
    has_transactions: bool,
    stored_offset: int,
    read_again: list[int],
) -> None:
    monkeypatch.setattr(MemoryStorage, "cluster", is_cluster)
    async with open_member(connection, has_transactions=has_transactions) as (consumer, _):
        assert await poll_after_checks(consumer) == []
        await go_back_to(connection, stored_offset)
        with raises_code(ErrorCode.FENCED_MEMBER_EPOCH):
            await consumer.commit()
        assert await poll_after_checks(consumer) == read_again
        assert await committed(connection, "g") == {FIRST: 3 - len(read_again)}
        assert consumer.commits.reruns["lost_commit"] == 1
    assert ("twice" in caplog.text) == (stored_offset == 0)


async def test_a_consumer_that_does_not_watch_replaces_a_lost_commit(connection: Connection) -> None:
    async with reader(connection, "orders", group_id="g") as consumer:
        await values(consumer, 2)
        await go_back_to(connection, 0)
        await consumer.commit()
        assert await committed(connection, "g") == {FIRST: 3}


async def test_a_repair_waits_until_commits_and_results_can_be_read(connection: Connection) -> None:
    async with open_member(connection) as (consumer, _):
        await go_back_to(connection, 1)
        outage = KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "not now")
        with mock.patch.object(connection.engine.offsets, "fetch", side_effect=outage):
            assert await poll_after_checks(consumer) == []
        with mock.patch.object(StoredResults, "check_committed", return_value=None):
            assert await poll_after_checks(consumer) == []
        assert await committed(connection, "g") == {FIRST: 1}
        assert await poll_after_checks(consumer) == []
        assert await committed(connection, "g") == {FIRST: 3}


async def test_two_checks_at_once_report_one_loss(connection: Connection, caplog: pytest.LogCaptureFixture) -> None:
    async with open_member(connection, has_transactions=False, auto_offset_reset="latest") as (consumer, lost):
        await go_back_to(connection, 1)
        await asyncio.gather(lost.check([FIRST]), lost.check([FIRST]))
        assert await poll_after_checks(consumer) == [1, 2]
    assert caplog.text.count("auto_offset_reset") == 1


@pytest.mark.parametrize("has_transactions", [False, True])
async def test_a_member_with_transactions_reports_a_partition_that_it_gives_up_once(
    connection: Connection, caplog: pytest.LogCaptureFixture, has_transactions: bool
) -> None:
    async with open_member(connection, has_transactions=has_transactions) as (consumer, lost):
        await go_back_to(connection, 1)
        await asyncio.gather(lost.check_given_up([FIRST]), lost.check_given_up([FIRST]))
        assert consumer.commits.reruns["lost_commit"] == int(has_transactions)
    assert "auto_offset_reset" not in caplog.text


@pytest.mark.parametrize("commits", [False, True])
async def test_a_member_that_gets_a_partition_again_reports_a_loss_after_an_open_transaction_ends(
    connection: Connection, commits: bool
) -> None:
    async with open_member(connection, has_transactions=False, commits=commits) as (consumer, lost):
        await consumer.unsubscribe()
        await lost.check_start({FIRST: UNSTABLE})
        assert consumer.commits.reruns["lost_commit"] == 0
        await connection.engine.offsets.delete("g", [FIRST])
        for _ in range(2):
            consumer.subscribe(["orders"])
            assert await values(consumer, 3) == [b"a", b"b", b"c"]
            assert consumer.commits.reruns["lost_commit"] == 1
            await consumer.unsubscribe()


@pytest.mark.parametrize("change", ["none", "truncated", "deleted", "replaced"])
async def test_a_commit_is_not_lost_if_it_is_stored_or_its_records_are_gone(
    connection: Connection, change: str
) -> None:
    async with open_member(connection) as (consumer, lost):
        if change == "replaced":
            await consumer.commit({FIRST: 3})  # without a leader epoch, only the topic id shows the change
        await consumer.unsubscribe()
        if change == "truncated":
            await truncate_log(connection.engine.storage, FIRST)
            await go_back_to(connection, 1)
        if change in ("deleted", "replaced"):
            await connection.engine.topics.delete("orders")
        if change == "replaced":
            await orders(connection, b"x", b"y", b"z")
        await lost.check_given_up()
        consumer.subscribe(["orders"])
        await poll_after_checks(consumer)
        assert consumer.commits.reruns["lost_commit"] == 0


@pytest.mark.parametrize("instance_id", [None, "static"])
async def test_an_open_transaction_that_hides_a_loss_is_aborted_unless_the_member_is_in_it(
    connection: Connection, instance_id: str | None
) -> None:
    async with open_member(connection, group_instance_id=instance_id) as (consumer, lost):
        membership = consumer.membership
        assert membership is not None
        await go_back_to(connection, 0)
        producer = await begun(connection, transactional_id_of("g", instance_id or membership.member_id))
        await producer.commit_offset("g", Commit(*FIRST, 3))
        async with membership.transaction_lock, asyncio.timeout(CHECK_S):
            await lost.check([FIRST])
        assert consumer.commits.reruns["lost_commit"] == 0
        assert await poll_after_checks(consumer) == [0, 1, 2]


async def test_a_lost_commit_is_repeated_before_the_next_owner_begins(connection: Connection) -> None:
    await connection.engine.topics.create("users", 2)

    class Listener(RebalanceListener):
        async def on_revoked(self, partitions: Any) -> None:
            await connection.engine.storage.call(OFFSETS_KEY, "DEL", OFFSETS_KEY)
            await lost.check(partitions)

    async with reader(connection, group_id="g", enable_auto_commit=False) as consumer:
        lost = consumer.commits.watch_for_losses(has_transactions=True)
        consumer.subscribe(["users"], listener=Listener())
        await poll_after_checks(consumer)
        await consumer.commit()
        async with reader(connection, "users", group_id="g", enable_auto_commit=False) as other:
            await until(other.assignment)
            [moved] = other.assignment()
            assert moved in await committed(connection, "g")


# --- while a key waits at offset 1, commits differ only in their notes ---------------------------------------------


def note(end: int, open_end: int = 2, **open_fields: dict[bytes, int]) -> str:
    """Return a note in which all from `open_end` to before `end` is done."""
    done = DoneRecords(end, -1, [(1, open_end)], open_names={}, open_types={})
    return format_done(1, done._replace(**open_fields).pack())


def journal(letter: str, end: int, open_count: int = 1) -> str:
    return JournalPointer(letter * 16, 1, end, leader_epoch=-1, first_open=1, open_count=open_count).format(1)


SKIPS = {name_type("Refund"): 2}
WAITING_KEYS = {name_key(b"anna"): 2}


@pytest.mark.parametrize(
    ("earlier", "later", "is_lost"),
    [
        ("", note(9), True),
        (note(5), note(9), True),
        (note(9, open_end=3), note(9), True),
        (note(5), journal("a", 9), True),
        (journal("a", 9, open_count=2), journal("a", 9), True),
        (note(9), "open 0:1 " + note(9), False),
        (note(9), journal("a", 9), False),
        (note(9, open_end=4), note(9, open_names=WAITING_KEYS), False),
    ],
)
async def test_a_lost_note_is_not_hidden_by_the_next_commit_and_is_repeated(
    connection: Connection, earlier: str, later: str, is_lost: bool
) -> None:
    storage = connection.engine.storage
    async with open_member(connection, commits=False) as (consumer, _):
        await consumer.commit({FIRST: OffsetAndMetadata(1, earlier)})
        entry = await storage.call(OFFSETS_KEY, "HGET", OFFSETS_KEY, "orders:0")
        await consumer.commit({FIRST: OffsetAndMetadata(1, later)})
        await storage.call(OFFSETS_KEY, "HSET", OFFSETS_KEY, "orders:0", entry)
        if is_lost:
            with raises_code(ErrorCode.FENCED_MEMBER_EPOCH):
                await consumer.commit({FIRST: 10})
        assert await poll_after_checks(consumer) == []
        stored = await connection.engine.offsets.fetch("g")
        assert stored[FIRST].metadata == (later if is_lost else earlier)
        assert consumer.commits.reruns["lost_commit"] == int(is_lost)
        await consumer.commit({FIRST: 10})


@pytest.mark.parametrize("is_assigned_again", [False, True])
@pytest.mark.parametrize(
    ("own", "stored", "is_lost"),
    [
        pytest.param(note(9), Commit(*FIRST, 1, 0), True, id="no note"),
        pytest.param(note(9), Commit(*FIRST, 1, 0, note(9, open_end=3)), True, id="earlier note"),
        pytest.param(note(9, open_types=SKIPS), Commit(*FIRST, 1, 0, note(5)), True, id="earlier note, with skips"),
        pytest.param(journal("a", 9), Commit(*FIRST, 1, 0, journal("a", 9, 2)), True, id="earlier entry"),
        pytest.param(note(9), Commit(*FIRST, 1), False, id="seek"),
        pytest.param(note(9), Commit(*FIRST, 2, 0), False, id="consumer without notes"),
        pytest.param(note(9), Commit(*FIRST, 1, 0, journal("b", 12, 4)), False, id="next owner"),
        pytest.param(note(9, open_types=SKIPS), Commit(*FIRST, 1, 0, note(9, 3)), False, id="skip is open again"),
        pytest.param(journal("a", 9), Commit(*FIRST, 1, 0, journal("b", 9, 2)), False, id="the same, in a journal"),
    ],
)
async def test_a_lost_note_is_reported_but_not_what_others_commit(
    connection: Connection, own: str, stored: Commit, is_lost: bool, is_assigned_again: bool
) -> None:
    async with open_member(connection, commits=False) as (consumer, lost):
        await consumer.commit({FIRST: OffsetAndMetadata(1, own)})
        await consumer.unsubscribe()
        await connection.engine.offsets.commit("g", [stored])
        if is_assigned_again:
            await lost.check_start(await connection.engine.offsets.fetch("g"))
        else:
            await lost.check_given_up()
        assert consumer.commits.reruns["lost_commit"] == int(is_lost)


async def test_a_note_is_not_lost_if_its_records_are_gone(connection: Connection) -> None:
    async with open_member(connection, commits=False) as (consumer, lost):
        leader_epoch = consumer.commits.get_leader_epoch(FIRST)
        await consumer.commit({FIRST: OffsetAndMetadata(1, note(3), leader_epoch)})
        await consumer.unsubscribe()
        await truncate_log(connection.engine.storage, FIRST)
        await connection.engine.offsets.commit("g", [Commit(*FIRST, 1, leader_epoch)])
        await lost.check_given_up()
        assert consumer.commits.reruns["lost_commit"] == 0
