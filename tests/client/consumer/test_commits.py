"""Requested, automatic and background commits, and their retries."""

import asyncio
import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any
from unittest import mock

import pytest

from redbroker import Connection, Producer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.reconciliation import LEAVE
from tests.support.errors import raises_code
from tests.support.reading import FIRST, append, committed, orders, reader, values
from tests.support.signs import until_called
from tests.support.through import FIRST_EPOCH
from tests.support.waiting import until

MANUAL = {"group_id": "billing", "enable_auto_commit": False}


async def test_a_commit_uses_the_positions_or_the_given_offsets(connection: Connection) -> None:
    await orders(connection, b"a", b"b", b"c")
    async with reader(connection, **MANUAL) as consumer:
        consumer.assign([FIRST])
        assert await consumer.committed() == {FIRST: None}
        assert await values(consumer, 2) == [b"a", b"b"]
        await consumer.commit()
        assert await consumer.committed() == {FIRST: OffsetAndMetadata(2, "", FIRST_EPOCH)}
        await consumer.commit({FIRST: 1})
        assert await consumer.committed() == {FIRST: OffsetAndMetadata(1)}
        await consumer.commit({FIRST: OffsetAndMetadata(3, "by hand", FIRST_EPOCH)})
        assert await consumer.committed(FIRST) == {FIRST: OffsetAndMetadata(3, "by hand", FIRST_EPOCH)}
    async with reader(connection, **MANUAL) as consumer:
        consumer.assign([FIRST])
        assert await consumer.position(FIRST) == 3


async def test_a_commit_needs_a_group_and_assigned_partitions(connection: Connection) -> None:
    await orders(connection, b"a", partitions=2)
    async with reader(connection) as consumer:
        consumer.assign([FIRST])
        for call in (consumer.commit({FIRST: 1}), consumer.committed(FIRST)):
            with raises_code(ErrorCode.INVALID_GROUP_ID, match="has no group"):
                await call
    async with reader(connection, "orders", **MANUAL) as member:
        await until(lambda: len(member.assignment()) == 2)
        with pytest.raises(KafkaError, match="orders:7 is not assigned"):
            await member.commit({FIRST: 1, TopicPartition("orders", 7): 1})
        assert await member.committed(FIRST) == {FIRST: None}


async def test_automatic_commits_contain_only_finished_records(connection: Connection) -> None:
    await orders(connection, b"a", b"b")
    async with reader(connection, "orders", group_id="billing", auto_commit_interval_ms=10) as consumer:

        async def reached(offset: int) -> None:
            async with asyncio.timeout(10):
                while (found := (await consumer.committed(FIRST))[FIRST]) is None or found.offset < offset:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            assert found.offset == offset

        assert (await anext(consumer)).value == b"a"
        await reached(0)  # the start position: after a restart, "latest" must not skip records
        await until_called(consumer.commits, "commit_finished")
        await reached(0)
        assert (await anext(consumer)).value == b"b"
        await reached(1)


async def test_closing_waits_for_background_commits_and_failures_are_logged(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection, b"a")
    async with reader(connection, **MANUAL) as consumer:
        consumer.assign([FIRST])
        assert await values(consumer, 1) == [b"a"]
        consumer.commit_nowait()
    async with reader(connection, **MANUAL) as consumer:
        assert await consumer.committed(FIRST) == {FIRST: OffsetAndMetadata(1, "", FIRST_EPOCH)}
        task = consumer.commit_nowait({FIRST: OffsetAndMetadata(1, "x" * 100_000)})
        with raises_code(ErrorCode.OFFSET_METADATA_TOO_LARGE):
            await task
    assert "a background commit failed" in caplog.text


async def test_a_background_commit_uses_the_positions_at_its_call(
    connection: Connection,
) -> None:
    await orders(connection, b"a", b"b")
    async with reader(connection, **MANUAL) as consumer:
        consumer.assign([FIRST])
        assert await values(consumer, 1) == [b"a"]
        task = consumer.commit_nowait()
        assert len(await consumer.getmany()) == 1  # from the buffer, so nothing is awaited
        await task
        assert await consumer.committed(FIRST) == {FIRST: OffsetAndMetadata(1, "", FIRST_EPOCH)}


async def test_background_commits_that_replace_each_other_are_one(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders(connection, b"a", partitions=2)
    second = TopicPartition("orders", 1)
    commit = connection.engine.offsets.commit
    stored = []

    async def record(group: str, commits: Sequence[Commit], **fields: Any) -> Any:
        stored.append([(each.partition, each.offset) for each in commits])
        return await commit(group, commits, **fields)

    monkeypatch.setattr(connection.engine.offsets, "commit", record)
    async with reader(connection, **MANUAL) as consumer:
        consumer.assign([FIRST, second])
        tasks = [consumer.commit_nowait({FIRST: offset}) for offset in range(100)]
        tasks += [consumer.commit_nowait({second: 5}), consumer.commit_nowait({FIRST: 100})]
        await consumer.commit({FIRST: 101})
        tasks[-1].cancel()
        tasks += [consumer.commit_nowait({FIRST: 102}), consumer.commit_nowait({FIRST: 103})]
        tasks[-1].cancel()
        await asyncio.wait({consumer.commit_nowait({FIRST: 104}), *tasks})
    assert stored == [[(0, 99)], [(1, 5)], [(0, 100)], [(0, 101)], [(0, 104)]]


@pytest.mark.parametrize("code", [ErrorCode.STALE_MEMBER_EPOCH, ErrorCode.COORDINATOR_NOT_AVAILABLE])
async def test_a_commit_is_retried_after_a_temporary_error(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, code: ErrorCode
) -> None:
    await orders(connection, b"a")
    offsets = connection.engine.offsets
    error = KafkaError(code, "not now")
    fail_twice = mock.AsyncMock(wraps=offsets.commit, side_effect=[error, error, mock.DEFAULT])

    async with reader(connection, "orders", **MANUAL) as consumer:
        assert await values(consumer, 1) == [b"a"]
        monkeypatch.setattr(offsets, "commit", fail_twice)
        await consumer.commit()
        assert fail_twice.await_count == 3
        assert await consumer.committed(FIRST) == {FIRST: OffsetAndMetadata(1, "", FIRST_EPOCH)}


async def test_an_automatic_commit_keeps_a_requested_one(connection: Connection) -> None:
    await orders(connection, b"a", b"b", b"c")
    with pytest.raises(RuntimeError, match="mine"):
        async with reader(connection, "orders", group_id="billing") as consumer:
            assert [(await anext(consumer)).value for _ in range(2)] == [b"a", b"b"]
            await consumer.commit()
            raise RuntimeError("mine")  # so the last record is not finished, but it is committed
    async with reader(connection, "orders", group_id="billing") as consumer:
        assert (await anext(consumer)).value == b"c"


class FirstCommit:
    """Replaces the first commit of a group by `attempt`. It gets a function that commits."""

    def __init__(self, connection: Connection, monkeypatch: pytest.MonkeyPatch, attempt: Callable[..., Any]) -> None:
        self._attempt = attempt
        self._commit = connection.engine.offsets.commit
        self._first = True
        monkeypatch.setattr(connection.engine.offsets, "commit", self.commit)

    async def commit(self, *arguments: Any, **fields: Any) -> Any:
        first = self._first
        self._first = False
        commit = functools.partial(self._commit, *arguments, **fields)
        return await (self._attempt(commit) if first else commit())


async def unavailable(_: Any) -> None:
    raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "not now")


async def test_a_retried_commit_does_not_replace_a_later_one(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders(connection, b"a", b"b")
    async with reader(connection, "orders", **MANUAL) as consumer:
        assert await values(consumer, 1) == [b"a"]
        FirstCommit(connection, monkeypatch, unavailable)
        earlier = consumer.commit_nowait()
        assert await values(consumer, 1) == [b"b"]
        await consumer.commit()
        await earlier
        assert await consumer.committed() == {FIRST: OffsetAndMetadata(2, "", FIRST_EPOCH)}


async def test_a_retried_commit_does_not_replace_that_of_a_transaction(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders(connection, b"a", b"b")
    async with Producer(connection) as producer, reader(connection, "orders", **MANUAL) as consumer:
        assert await values(consumer, 1) == [b"a"]
        FirstCommit(connection, monkeypatch, unavailable)
        earlier = consumer.commit_nowait()
        async for work in consumer.transactions(producer):
            await work.commit()
            break
        await earlier
        assert await consumer.committed() == {FIRST: OffsetAndMetadata(2, "", FIRST_EPOCH)}


async def test_a_commit_is_not_retried_after_another_member_had_the_partition(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders(connection, b"a", b"b", b"c")
    async with reader(connection, "orders", **MANUAL) as consumer:
        assert await values(consumer, 1) == [b"a"]
        member = consumer.membership
        assert member is not None

        async def move_away_and_back(_: Any) -> None:
            await connection.engine.groups.consumer_heartbeat("billing", ConsumerHeartbeat(member.member_id, LEAVE))
            async with reader(connection, **MANUAL) as other:
                other.assign([FIRST])
                await other.commit({FIRST: 3})
            with contextlib.suppress(KafkaError):  # unless it has joined again already
                await connection.engine.groups.heartbeat("billing", member.member_id, member.epoch)
            await member.wait_for_heartbeat()
            await until(lambda: FIRST in consumer.assignment())
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "not now")

        FirstCommit(connection, monkeypatch, move_away_and_back)
        with pytest.raises(KafkaError, match="orders:0 is not assigned"):
            await consumer.commit()
        assert await consumer.committed() == {FIRST: OffsetAndMetadata(3)}


async def test_a_cancelled_commit_may_be_stored_so_the_next_one_is_not_left_out(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders(connection, b"a", b"b")
    async with reader(connection, "orders", group_id="billing") as consumer:
        assert (await anext(consumer)).value == b"a"
        await consumer.commit({FIRST: 0})
        stored = asyncio.Event()

        async def lose_the_reply(commit: Any) -> None:
            await commit()
            stored.set()
            await asyncio.Event().wait()

        FirstCommit(connection, monkeypatch, lose_the_reply)
        task = consumer.commit_nowait()
        await stored.wait()
        task.cancel()
        await asyncio.wait({task})
        await consumer.seek(FIRST, 0)
    async with reader(connection, "orders", group_id="billing") as consumer:
        assert (await anext(consumer)).value == b"a"


async def test_a_permanent_error_is_raised_at_once(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    await orders(connection, b"a")
    fail = mock.AsyncMock(side_effect=KafkaError(ErrorCode.GROUP_AUTHORIZATION_FAILED, "no"))

    async with reader(connection, "orders", **MANUAL) as consumer:
        assert await values(consumer, 1) == [b"a"]
        monkeypatch.setattr(connection.engine.offsets, "commit", fail)
        with pytest.raises(KafkaError, match="no"):
            await consumer.commit()
        assert fail.await_count == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("code", "timeout_ms"), [(ErrorCode.COORDINATOR_NOT_AVAILABLE, None), (ErrorCode.REQUEST_TIMED_OUT, 2_000)]
)
async def test_a_commit_that_never_succeeds_raises_and_stays_due(
    connection: Connection, code: ErrorCode, timeout_ms: int | None
) -> None:
    await orders(connection, b"a")
    outage = KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "not now")
    done_offsets = {FIRST: 1, TopicPartition("revoked", 0): 1}
    async with reader(connection, "orders", **MANUAL) as consumer:
        assert await values(consumer, 1) == [b"a"]
        with mock.patch.object(connection.engine.offsets, "commit", side_effect=outage), raises_code(code):
            await consumer.commit(timeout_ms=timeout_ms)
        assert consumer.commits.reruns == {"failed_commit": 1}
        assert consumer.commits.last_error is outage
        assert len(consumer.commits.list_due_steps(done_offsets)) == 1
        assert not consumer.commits.has_commit(FIRST)
        await consumer.commit()
        assert consumer.commits.list_due_steps(done_offsets) == []
        assert consumer.commits.has_commit(FIRST)
        assert not consumer.commits.last_error


@pytest.mark.virtual_time
async def test_commits_keep_their_order_behind_a_slow_one(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders(connection, b"a")
    store = connection.engine.offsets.commit

    async def store_slowly(*arguments: Any, **fields: Any) -> Any:
        await asyncio.sleep(1)
        return await store(*arguments, **fields)

    monkeypatch.setattr(connection.engine.offsets, "commit", store_slowly)
    async with reader(connection, **MANUAL) as consumer:
        consumer.commit_nowait({FIRST: 1})
        await asyncio.sleep(0.1)
        await consumer.commit_nowait({FIRST: 2})
        assert await committed(connection, "billing") == {FIRST: 2}

        consumer.commit_nowait({FIRST: 3})
        await asyncio.sleep(0.1)
        consumer.commit_nowait({FIRST: 4})
        awaited = asyncio.create_task(consumer.commit({FIRST: 5}))
        await asyncio.sleep(0.1)
        consumer.commit_nowait({FIRST: 6})
        await awaited
    assert await committed(connection, "billing") == {FIRST: 6}


@pytest.mark.virtual_time
async def test_a_partition_without_a_position_keeps_its_commit(connection: Connection) -> None:
    await orders(connection, b"a")
    async with reader(connection, group_id="billing") as consumer:
        await consumer.commit({FIRST: 1})
        consumer.assign([FIRST])
        await consumer.commit()
        assert await committed(connection, "billing") == {FIRST: 1}


@pytest.mark.virtual_time
async def test_an_idle_consumer_keeps_the_metadata_of_its_commit(connection: Connection) -> None:
    await orders(connection, b"a")
    async with reader(connection, "orders", group_id="billing") as consumer:
        assert await values(consumer, 1) == [b"a"]
        await consumer.commit({FIRST: OffsetAndMetadata(1, "by hand")})
        await asyncio.sleep(12)
        assert await consumer.committed() == {FIRST: OffsetAndMetadata(1, "by hand")}


@pytest.mark.virtual_time
async def test_a_commit_of_the_polled_records_lets_a_rebalance_continue(connection: Connection) -> None:
    topic = await orders(connection, b"a", partitions=2)
    await append(connection, topic, b"b", partition=1)
    async with reader(connection, "orders", **MANUAL) as consumer:
        await asyncio.sleep(1)
        assert len(await consumer.getmany()) == 2
        async with reader(connection, "orders", **MANUAL) as other:
            await asyncio.sleep(10)
            assert not other.assignment()
            await consumer.commit()
            await until(other.assignment, 10)


@pytest.mark.virtual_time
async def test_a_group_is_new_until_it_has_a_commit_or_an_earlier_member(connection: Connection) -> None:
    await orders(connection, b"a")
    for is_first in (True, False):
        async with reader(connection, "orders", **MANUAL) as member:
            await until(member.assignment)
            assert await member.commits.check_group_is_new() == is_first
    async with reader(connection, group_id="other") as consumer:
        assert await consumer.commits.check_group_is_new()
        await consumer.commit({FIRST: 1})
        assert not await consumer.commits.check_group_is_new()
