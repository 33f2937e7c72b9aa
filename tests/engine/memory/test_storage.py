"""The engine does the same in memory and with Redis: each test runs with both."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import NO_COMMIT, Commit
from redbroker.engine.log.log import Append
from redbroker.engine.memory.storage import MemoryNotifications, MemoryStorage
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.wire.records import Record, build_batch
from tests.support.engines import either_engine, read_partition
from tests.support.errors import code_of, error_of

pytestmark = pytest.mark.slow


NOW_MS = 1_800_000_000_000
FIRST = TopicPartition("orders", 0)


@pytest.fixture(params=["memory", "valkey"])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with either_engine(request, lambda: NOW_MS, group_initial_rebalance_delay_ms=0) as engine:
        yield engine


def a_batch(count: int = 1, *, time: int = 1000, **producer: Any) -> bytes:
    return build_batch([Record(i, time + i, b"key%d" % i, b"value", []) for i in range(count)], **producer)


async def put(engine: Engine, topic: Topic, batch: bytes) -> Any:
    [answer] = await engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=1000)
    return answer


# --- topics ---------------------------------------------------------------------------------------------------


async def test_a_topic_that_is_created_again_has_no_records_and_no_offsets(engine: Engine) -> None:
    old = await engine.topics.create("orders", 1)
    await put(engine, old, a_batch(3))
    await engine.offsets.commit("g", [Commit("orders", 0, 3)])
    assert (await engine.offsets.fetch("g", [FIRST]))[FIRST].offset == 3
    await engine.topics.delete("orders")
    new = await engine.topics.create("orders", 1)
    assert code_of(await put(engine, old, a_batch())) is ErrorCode.UNKNOWN_TOPIC_ID
    assert (await read_partition(engine, new)).high_watermark == 0
    assert (await engine.offsets.fetch("g", [FIRST]))[FIRST] == NO_COMMIT


async def test_a_producer_continues_in_a_topic_that_is_created_again(engine: Engine) -> None:
    def batch(sequence: int, producer: int = 7) -> bytes:
        return a_batch(1, producer_id=producer, producer_epoch=3, base_sequence=sequence)

    topic = await engine.topics.create("orders", 1)
    assert (await put(engine, topic, batch(0))).base_offset == 0
    engine.log.note_worker_gone()  # from now on, an unknown producer must begin with sequence 0
    await engine.topics.delete("orders")
    topic = await engine.topics.create("orders", 1)
    assert [(await put(engine, topic, batch(number))).base_offset for number in (5, 6)] == [0, 1]
    assert code_of(await put(engine, topic, batch(5, producer=8))) is ErrorCode.NOT_LEADER_OR_FOLLOWER


# --- groups ---------------------------------------------------------------------------------------------------


async def test_members_of_the_consumer_protocol_share_partitions(engine: Engine) -> None:
    await engine.topics.create("orders", 2)

    async def beat(member_id: str, epoch: int, **fields: Any) -> Any:
        event = ConsumerHeartbeat(member_id, epoch, client_id="c", **fields)
        return await engine.groups.handle("g", event)

    begin: dict[str, Any] = {"rebalance_timeout_ms": 10_000, "topics": ("orders",), "owned": frozenset()}
    first = await beat("a", 0, **begin)
    assert len(first.assigned) == 2
    assert await error_of(engine.offsets.commit("g", [Commit("orders", 0, 1)], member_id="a", epoch=99)) is (
        ErrorCode.STALE_MEMBER_EPOCH
    )
    await engine.offsets.commit("g", [Commit("orders", 0, 1)], member_id="a", epoch=first.member_epoch)
    fetched = await engine.offsets.fetch("g", [FIRST], member_id="a", epoch=first.member_epoch)
    assert fetched[FIRST].offset == 1
    await beat("b", 0, **begin)
    reconciled = await engine.groups.heartbeat("g", "a", first.member_epoch, protocol="consumer")
    assert not reconciled
    await beat("a", -1)
    await beat("b", -1)
    group = await engine.groups.get("g")
    assert group is not None
    assert not group.members


async def test_members_of_a_share_group_can_read_the_same_partition(engine: Engine) -> None:
    await engine.topics.create("jobs", 1)
    joined = [await engine.groups.share_heartbeat("g", ShareHeartbeat(name, 0, topics=("jobs",))) for name in "ab"]
    assert [len(each.assigned or ()) for each in joined] == [1, 1]
    assert await engine.groups.heartbeat("g", "b", 2, protocol="share")
    assert not await engine.groups.heartbeat("g", "b", 2)
    assert (await engine.groups.share_heartbeat("g", ShareHeartbeat("a", 1))).member_epoch == 2
    commit = [Commit("jobs", 0, 1)]
    assert await error_of(engine.offsets.commit("g", commit)) is ErrorCode.GROUP_ID_NOT_FOUND
    assert await error_of(engine.offsets.move("g", commit, [b""])) is ErrorCode.GROUP_ID_NOT_FOUND


async def test_a_member_can_commit_with_the_epoch_since_which_it_owns_a_partition(engine: Engine) -> None:
    """KIP-1251: the commit was on its way when the member received its next epoch."""
    topic = await engine.topics.create("orders", 2)

    async def beat(member_id: str, epoch: int, *owned: int, **fields: Any) -> Any:
        held = frozenset((topic.id.hex, number) for number in owned)
        event = ConsumerHeartbeat(member_id, epoch, owned=held, **fields)
        return await engine.groups.handle("g", event)

    async def commit(member_id: str, epoch: int, *partitions: int) -> list[None]:
        commits = [Commit("orders", number, 7) for number in partitions]
        return await engine.offsets.commit("g", commits, member_id=member_id, epoch=epoch)

    joining: dict[str, Any] = {"rebalance_timeout_ms": 10_000, "topics": ("orders",)}
    old = (await beat("a", 0, **joining)).member_epoch
    await beat("b", 0, **joining)
    [(_, kept)] = (await beat("a", old, 0, 1)).assigned
    assert await commit("a", old, 0, 1) == [None, None]  # it still has to release the other partition
    new = (await beat("a", old, kept)).member_epoch
    [(_, given)] = (await beat("b", new)).assigned
    assert (old < new, kept != given) == (True, True)

    assert await commit("a", old, kept) == await commit("a", new, kept) == await commit("b", new, given) == [None]
    for member_id, epoch, partitions in (
        ("a", old, (given,)),
        ("a", old, (kept, given)),
        ("a", new + 1, (kept,)),
        ("b", old, (given,)),
        ("b", old, (kept,)),
    ):
        assert await error_of(commit(member_id, epoch, *partitions)) is ErrorCode.STALE_MEMBER_EPOCH


async def test_offsets_move_only_if_they_are_still_known(engine: Engine) -> None:
    both = [Commit("orders", 0, 5), Commit("orders", 1, 6)]
    assert await engine.offsets.move("g", both, [b"", b""]) is None
    assert [each.name for each in await engine.groups.list()] == ["g"]
    known = [entry for _, entry, _ in sorted(await engine.offsets.load_entries("g"))]
    await engine.offsets.commit("g", [Commit("orders", 1, 7)])
    moved = [Commit("orders", 0, 0), Commit("orders", 1, 0)]
    assert await engine.offsets.move("g", moved, known) == TopicPartition("orders", 1)
    assert [each.offset for each in (await engine.offsets.fetch("g")).values()] == [5, 7]
    assert await engine.offsets.move("g", moved[:1], known[:1]) is None
    assert await engine.offsets.move("g", moved[:1], known[:1]) is None  # sent again after a lost reply
    assert (await engine.offsets.fetch("g"))[FIRST].offset == 0


async def test_notification_before_the_first_wait_is_not_missed():
    notifications = MemoryNotifications(MemoryStorage(lambda: 0))
    notifications.received(b"orders:tail", b"1 070")
    assert await notifications.wait({b"orders:tail": 0}, required_growth=1, timeout_s=1)
    assert not await notifications.wait({b"orders:tail": 70}, required_growth=1, timeout_s=0.01)
