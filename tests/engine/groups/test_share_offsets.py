"""How far share groups have read, and their lag, in Redis and in memory."""

import time
from collections.abc import AsyncIterator

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.lag import GroupLag, Lag
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.share_group import ShareGroup, ShareHeartbeat
from tests.engine.shares.members import GROUP, SETTINGS, Member
from tests.support.engines import either_engine
from tests.support.errors import raises_code
from tests.support.worker import a_batch

FIRST = TopicPartition("jobs", 0)


@pytest.fixture(params=["memory", "valkey"])
async def engine(request: pytest.FixtureRequest) -> AsyncIterator[Engine]:
    async with either_engine(request, **SETTINGS) as engine:
        yield engine


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    """A topic with two batches in partition 0: 5 records of a minute ago, and 5 of half a minute ago."""
    topic = await engine.topics.create("jobs", 2)
    for ago_s in (60, 30):
        batch = a_batch(*[b"1"] * 5, timestamp=int((time.time() - ago_s) * 1000))
        [result] = await engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=5_000)
        assert not isinstance(result, KafkaError), result
    return topic


async def join(engine: Engine, member: str = "ann", epoch: int = 0) -> None:
    await engine.groups.share_heartbeat(GROUP, ShareHeartbeat(member, epoch, topics=("jobs",)))


async def lag(engine: Engine, partition: TopicPartition = FIRST) -> tuple[int, int, int]:
    """The first record that is not finished, the lag, and the lag in steps of ten seconds."""
    [found] = await engine.lags.read([GROUP])
    assert isinstance(found, GroupLag)
    at = found.partitions[partition]
    assert isinstance(at, Lag), at
    return at.committed.offset, at.records, int(at.seconds // 10)


async def test_the_lag_of_a_share_group_has_records_in_flight(engine: Engine, topic: Topic) -> None:
    await join(engine)
    assert await lag(engine) == (-1, 10, 6)
    member = Member(engine, topic)
    assert len(await member.read(7)) == 7
    assert await lag(engine) == (0, 10, 6)
    await member.say("accept", 0, 2)
    await member.say("accept", 4)
    assert await lag(engine) == (3, 6, 6)
    await member.say("accept", 3)
    await member.say("reject", 5)
    assert await lag(engine) == (6, 4, 3)
    assert await lag(engine, TopicPartition("jobs", 1)) == (-1, 0, 0)


async def test_deleted_records_are_no_lag(engine: Engine, topic: Topic) -> None:
    await join(engine)
    assert len(await Member(engine, topic).read(7)) == 7
    await engine.log.trim([(topic, 0, 10)])
    assert await lag(engine) == (10, 0, 0)


async def test_a_group_that_begins_with_new_records_has_no_lag(engine: Engine, topic: Topic) -> None:
    await engine.topics.configs.change_group(GROUP, {"share.auto.offset.reset": "latest"})
    await join(engine)
    assert await lag(engine) == (-1, 0, 0)


async def test_a_group_without_members_continues_elsewhere(engine: Engine, topic: Topic) -> None:
    assert await engine.share_offsets.move(GROUP, {(topic, 0): 7}) == [None]
    assert await lag(engine) == (7, 3, 3)
    await join(engine)
    assert len(await Member(engine, topic).read()) == 3
    for change in (engine.share_offsets.move(GROUP, {(topic, 0): 0}), engine.share_offsets.forget(GROUP, [topic])):
        with pytest.raises(KafkaError, match="members"):
            await change
    await join(engine, epoch=-1)

    others = await engine.topics.create("others", 1)
    assert await engine.share_offsets.forget(GROUP, [others, topic]) == [topic]
    group = await engine.groups.get(GROUP)
    assert isinstance(group, ShareGroup) and not group.read_topics
    assert (await engine.shares.of(topic, 0, GROUP).describe()).next_offset == -1


@pytest.mark.parametrize("has_left", [True, False])
async def test_only_a_deleted_group_forgets_what_it_has_finished(engine: Engine, topic: Topic, has_left: bool) -> None:
    await join(engine)
    member = Member(engine, topic)
    assert len(await member.read(7)) == 7
    await member.say("accept", 0, 6)
    if has_left:
        await join(engine, epoch=-1)
    [error] = await engine.groups.delete([GROUP])
    assert (error is None) == has_left
    await join(engine)
    assert len(await Member(engine, topic).next()) == (10 if has_left else 3)


async def test_other_groups_are_not_changed(engine: Engine, topic: Topic) -> None:
    await engine.offsets.commit(GROUP, [Commit("jobs", 0, 1)])
    for change in (
        engine.share_offsets.move(GROUP, {(topic, 0): 0}),
        engine.share_offsets.forget(GROUP, [topic]),
        engine.share_offsets.forget("unknown", [topic]),
    ):
        with raises_code(ErrorCode.GROUP_ID_NOT_FOUND):
            await change
    assert await lag(engine) == (1, 9, 6)
