"""Partitions are assigned and revoked, in order with the listener, the caller and commits."""

import asyncio
from collections.abc import Collection
from typing import Any

import pytest

from redbroker import Connection
from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.assignment import Assignment
from redbroker.client.consumer.config import ConsumerConfig, RebalanceListener
from redbroker.client.consumer.fetch_buffer import FetchBuffer
from redbroker.client.consumer.partition_state import PartitionState
from tests.support.errors import raises_code
from tests.support.reading import FIRST, reader
from tests.support.waiting import until

SECOND = TopicPartition("orders", 1)


class Scene:
    """An assignment, and the calls that it makes, in order."""

    def __init__(self, **settings: Any) -> None:
        self.calls: list[Any] = []
        self.partitions: dict[TopicPartition, PartitionState] = {}
        config = ConsumerConfig(group_id="billing", **settings)
        self.buffer = FetchBuffer(config, self.partitions)
        self.assignment = Assignment(config, self.partitions, self.buffer, self.commit, lambda: None)
        scene = self

        class Listener(RebalanceListener):
            async def on_revoked(self, partitions: Any) -> None:
                scene.calls.append(("revoked", partitions, [scene.partitions[each].fetchable for each in partitions]))

            async def on_assigned(self, partitions: Any) -> None:
                scene.calls.append(("assigned", partitions, [scene.partitions[each].fetchable for each in partitions]))

            async def on_lost(self, partitions: Any) -> None:
                scene.calls.append(("lost", partitions, [each in scene.partitions for each in partitions]))

        self.assignment.listener = Listener()

    async def commit(self, partitions: Collection[TopicPartition]) -> None:
        self.calls.append(
            ("committed", sorted(partitions), [self.partitions[each].finished_offset for each in partitions])
        )

    def poll_record_4(self, partition: TopicPartition) -> PartitionState:
        state = self.partitions[partition]
        state.seek(4)
        state.position = 5
        self.buffer._in_progress.add(state)
        return state


async def test_assigned_partitions_are_not_fetched_before_the_listener_returns() -> None:
    scene = Scene()
    await scene.assignment.assign(frozenset({FIRST, SECOND}))
    assert scene.calls == [("assigned", [FIRST, SECOND], [False, False])]
    assert all(each.fetchable for each in scene.partitions.values())


async def test_revoked_partitions_are_finished_committed_and_removed() -> None:
    scene = Scene()
    await scene.assignment.assign(frozenset({FIRST, SECOND}))
    state = scene.poll_record_4(FIRST)
    scene.calls.clear()
    revoking = asyncio.create_task(scene.assignment.revoke(frozenset({FIRST})))
    await asyncio.sleep(0.02)
    assert not scene.calls
    assert not state.fetchable
    scene.buffer.finish_polled()
    await asyncio.wait_for(revoking, 5)
    assert scene.calls == [("revoked", [FIRST], [False]), ("committed", [FIRST], [5])]
    assert list(scene.partitions) == [SECOND]


async def test_a_revocation_waits_for_polled_records_only_for_a_time(
    caplog: pytest.LogCaptureFixture,
) -> None:
    scene = Scene(rebalance_timeout_ms=40)
    await scene.assignment.assign(frozenset({FIRST, SECOND}))
    scene.poll_record_4(FIRST)
    await asyncio.wait_for(scene.assignment.revoke(frozenset({FIRST, SECOND})), 5)
    assert "orders:0: the group moves these partitions to another member" in caplog.text
    assert "rebalance_timeout_ms (40)" in caplog.text
    committed = scene.calls[-1]
    assert committed[:2] == ("committed", [FIRST, SECOND])
    assert 5 not in committed[2]
    assert not scene.partitions


async def test_a_failing_listener_does_not_stop_a_rebalance() -> None:
    class Failing(RebalanceListener):
        async def on_revoked(self, partitions: Any) -> None:
            raise ValueError("mine")

        on_assigned = on_revoked

    scene = Scene()
    scene.assignment.listener = Failing()
    with pytest.raises(ValueError, match="mine"):
        await scene.assignment.assign(frozenset({FIRST}))
    assert scene.partitions[FIRST].fetchable
    with pytest.raises(ValueError, match="mine"):
        await scene.assignment.revoke(frozenset({FIRST}))
    assert not scene.partitions


async def test_lost_partitions_are_removed_before_the_listener_is_called() -> None:
    scene = Scene()
    await scene.assignment.assign(frozenset({FIRST}))
    await scene.assignment.lose(frozenset({FIRST}))
    assert scene.calls[-1] == ("lost", [FIRST], [False])


def test_replace_keeps_the_position_of_assigned_partitions() -> None:
    scene = Scene()
    scene.assignment.replace({FIRST})
    scene.partitions[FIRST].seek(7)
    scene.assignment.replace({FIRST, SECOND})
    assert scene.partitions[FIRST].position == 7
    scene.assignment.replace({SECOND})
    assert list(scene.partitions) == [SECOND]
    with raises_code(ErrorCode.STALE_MEMBER_EPOCH, match="orders:0 is not assigned to this consumer"):
        scene.assignment.get([FIRST])


async def test_without_a_group_changes_of_topics_are_followed(connection: Connection) -> None:
    topics = connection.engine.topics
    async with reader(connection, "orders", "clicks") as consumer:
        await topics.create("orders", 1)
        await until(lambda: consumer.assignment() == {FIRST})
        await topics.grow("orders", 2)
        await until(lambda: consumer.assignment() == {FIRST, SECOND})
        await topics.create("clicks", 1)
        await until(lambda: len(consumer.assignment()) == 3)
        await topics.delete("orders")
        await until(lambda: consumer.assignment() == {TopicPartition("clicks", 0)})
