"""Cached leader epochs are read in batches, never decrease, and are dropped with their topic."""

import uuid
from types import SimpleNamespace
from typing import Any

import anyio
import anyio.lowlevel
import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.state import leader_epochs
from redbroker.broker.state.leader_epochs import UNKNOWN, LeaderEpochs, check_leader_epoch
from redbroker.engine.metadata.topic import Topic


class Log:
    """A log with two masters, which returns the leader epochs in `epochs`.

    The master of odd partitions hangs until `hanging` is set. `reads` contains the size of each call.
    """

    def __init__(self) -> None:
        self.epochs: dict[tuple[str, int], int | KafkaError] = {}
        self.reads: list[int] = []
        self.mixes_slots = False  # it is the storage, too
        self.hanging: anyio.Event | None = None

    def group_by_master(self, partitions: Any) -> list[Any]:
        halves = [[each for each in partitions if each[1] % 2 == odd] for odd in (0, 1)]
        return [half for half in halves if half]

    async def load_leader_epochs(self, partitions: Any) -> list[int | KafkaError]:
        self.reads.append(len(partitions))
        await anyio.lowlevel.checkpoint()
        if self.hanging and partitions[0][1] % 2:
            await self.hanging.wait()
        return [self.epochs.get((topic.name, index), 5) for topic, index in partitions]


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def epochs(log: Log, monkeypatch: pytest.MonkeyPatch) -> LeaderEpochs:
    monkeypatch.setattr(leader_epochs, "MAX_AGE_S", 0.0)
    engine: Any = SimpleNamespace(log=log, storage=log)
    return LeaderEpochs(engine)


def a_topic(name: str = "orders", partitions: int = 2) -> Topic:
    return Topic(name, uuid.uuid4(), partitions)


@pytest.mark.parametrize(
    ("claimed", "current", "error"),
    [
        (-1, 5, ErrorCode.NONE),
        (5, 5, ErrorCode.NONE),
        (5, -1, ErrorCode.NONE),
        (4, 5, ErrorCode.FENCED_LEADER_EPOCH),
        (6, 5, ErrorCode.UNKNOWN_LEADER_EPOCH),
        (0, 5, ErrorCode.FENCED_LEADER_EPOCH),
    ],
)
def test_an_old_epoch_is_fenced_and_a_newer_one_unknown(claimed: int, current: int, error: ErrorCode) -> None:
    assert check_leader_epoch(claimed, current) == error


async def test_if_a_partition_cannot_be_read_its_last_known_epoch_is_returned(epochs: LeaderEpochs, log: Log) -> None:
    topic = a_topic()
    log.epochs["orders", 1] = KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER)
    assert await epochs.load([topic]) == [(5, UNKNOWN)]
    log.epochs["orders", 1] = 7
    assert await epochs.load([topic]) == [(5, 7)]
    log.epochs["orders", 0] = log.epochs["orders", 1] = KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER)
    assert await epochs.load([topic]) == [(5, 7)]


@pytest.mark.virtual_time
async def test_a_master_that_hangs_does_not_affect_the_epochs_of_others(
    epochs: LeaderEpochs, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_epochs, "READ_TIMEOUT_S", 0.05)
    monkeypatch.setattr(leader_epochs, "PARTITIONS_PER_CALL", 2)
    topic = a_topic(partitions=7)
    fresh = a_topic("fresh", 3)
    await epochs.load([topic])
    log.hanging = anyio.Event()
    log.epochs.update({("orders", index): 6 for index in range(7)})
    assert await epochs.load([topic, fresh]) == [(6, 5, 6, 5, 6, 5, 6), (5, UNKNOWN, 5)]
    log.hanging.set()
    await anyio.wait_all_tasks_blocked()
    assert [epochs.get_cached(each) for each in (topic, fresh)] == [(6,) * 7, (5,) * 3]


async def test_requests_at_the_same_time_share_one_read(epochs: LeaderEpochs, log: Log) -> None:
    topic = a_topic()
    log.hanging = anyio.Event()
    returned: list[Any] = []

    async def ask() -> None:
        returned.extend(await epochs.load([topic]))

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(ask)
        await anyio.wait_all_tasks_blocked()
        tasks.start_soon(ask)
        await anyio.wait_all_tasks_blocked()
        assert returned == []
        log.hanging.set()
    assert returned == [(5, 5), (5, 5)]
    assert log.reads == [1, 1]


async def test_a_topic_may_be_deleted_while_it_is_read(epochs: LeaderEpochs, log: Log) -> None:
    topic = a_topic()
    log.hanging = anyio.Event()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(epochs.load, [topic])
        await anyio.wait_all_tasks_blocked()
        epochs.keep_only(())
        log.hanging.set()
    assert epochs.get_cached(topic) == (UNKNOWN, 5)


async def test_an_epoch_is_never_lowered(epochs: LeaderEpochs, log: Log) -> None:
    topic = a_topic()
    log.epochs["orders", 0] = 9
    assert await epochs.load([topic]) == [(9, 5)]
    log.epochs["orders", 0] = 8
    assert await epochs.load([topic]) == [(9, 5)]


async def test_a_topic_that_was_created_again_has_new_epochs(epochs: LeaderEpochs, log: Log) -> None:
    log.epochs["orders", 0] = 9
    await epochs.load([a_topic()])
    log.epochs["orders", 0] = 1
    assert await epochs.load([a_topic()]) == [(1, 5)]


async def test_cached_epochs_are_not_read_again_unless_the_topic_has_new_partitions(
    epochs: LeaderEpochs, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_epochs, "MAX_AGE_S", 60.0)
    topic = a_topic()
    await epochs.load([topic])
    assert await epochs.load([topic]) == [(5, 5)]
    assert log.reads == [1, 1]
    assert await epochs.load([Topic("orders", topic.id, 3)]) == [(5, 5, 5)]
    assert log.reads == [1, 1, 2, 1]


async def test_many_topics_are_read_in_several_calls(epochs: LeaderEpochs, log: Log) -> None:
    many = [a_topic(f"t{number}", 1400) for number in range(3)]
    assert await epochs.load(many) == [(5,) * 1400] * 3
    assert sorted(log.reads) == [100, 100, 1000, 1000, 1000, 1000]


async def test_epochs_of_deleted_topics_are_dropped(epochs: LeaderEpochs) -> None:
    living = a_topic("living")
    deleted = a_topic()
    await epochs.load([deleted, living])
    epochs.keep_only({living.id})
    assert epochs.get_cached(deleted) == (UNKNOWN, UNKNOWN)
    assert epochs.get_cached(living) == (5, 5)


async def test_unexpected_exceptions_of_a_read_are_raised(epochs: LeaderEpochs, log: Log) -> None:
    log.epochs["orders", 0] = "not a number"  # type: ignore[assignment]
    with pytest.raises(TypeError):
        await epochs.load([a_topic()])
    log.epochs["orders", 0] = 6
    assert await epochs.load([a_topic()]) == [(6, 5)]


async def test_after_an_update_the_epochs_of_the_topic_are_read_again(
    epochs: LeaderEpochs, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_epochs, "MAX_AGE_S", 60.0)
    topic = a_topic()
    assert await epochs.load([topic]) == [(5, 5)]
    log.epochs["orders", 1] = 6
    epochs.update(topic, 0, 5)
    assert await epochs.load([topic]) == [(5, 5)]
    epochs.update(topic, 1, 6)
    assert await epochs.load([topic]) == [(5, 6)]
    assert log.reads == [1, 1, 1, 1]


@pytest.mark.virtual_time
async def test_an_update_is_returned_while_the_master_hangs(
    epochs: LeaderEpochs, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_epochs, "READ_TIMEOUT_S", 0.05)
    topic = a_topic()
    await epochs.load([topic])
    log.hanging = anyio.Event()
    assert await epochs.load([topic]) == [(5, 5)]
    epochs.update(topic, 1, 8)
    assert await epochs.load([topic]) == [(5, 8)]
    log.hanging.set()


async def test_an_update_during_a_read_is_not_lost(
    epochs: LeaderEpochs, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = a_topic()
    await epochs.load([topic])
    monkeypatch.setattr(leader_epochs, "MAX_AGE_S", 60.0)
    epochs._cache[topic.id].read_at = float("-inf")
    async with anyio.create_task_group() as group:
        group.start_soon(epochs.load, [topic])
        while len(log.reads) < 4:
            await anyio.lowlevel.checkpoint()
        epochs.update(topic, 1, 8)  # by a Fetch during the read
    assert await epochs.load([topic]) == [(5, 8)]


async def test_other_tasks_run_while_the_reads_of_many_partitions_begin(
    epochs: LeaderEpochs, log: Log, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leader_epochs, "PARTITIONS_PER_TURN", 4)
    begun = []
    by_master = log.group_by_master
    monkeypatch.setattr(log, "group_by_master", lambda some: begun.append(sum(log.reads)) or by_master(some))
    assert await epochs.load([a_topic(partitions=10)]) == [(5,) * 10]
    assert begun == [0, 4, 8]


@pytest.mark.parametrize("mixes_slots", [False, True])
async def test_a_request_for_very_many_partitions_accepts_older_epochs_only_if_each_needs_a_call(
    epochs: LeaderEpochs, log: Log, mixes_slots: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    log.mixes_slots = mixes_slots
    small = a_topic()
    large = a_topic("flights", 6_000)
    monkeypatch.setattr(leader_epochs, "MAX_AGE_S", 1.0)
    monkeypatch.setattr(leader_epochs, "READ_TIMEOUT_S", 60.0)
    for now_s, asked, read in (
        (0, [small, large], 6_002),
        (2, [small, large], 6_002 if mixes_slots else 0),
        (2, [small], 0 if mixes_slots else 2),
        (4, [large], 6_000),
    ):
        monkeypatch.setattr(leader_epochs, "monotonic", lambda now_s=now_s: now_s)
        log.reads.clear()
        await epochs.load(asked)
        assert sum(log.reads) == read
