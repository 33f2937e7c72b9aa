"""Members of a share group read records, in Redis and in memory."""

import asyncio
import random
import time
from functools import partial
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.delayed import new_id
from redbroker.engine.shares.reader import BACKOFF_PER_MISS_S, BACKOFF_S_MAX, PROBE_S
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits, SharePartition
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.engine.shares.members import GROUP, SETTINGS, SHORT_LOCKS, Member, a_record, collect, put
from tests.support.log_transactions import LogWriter
from tests.support.servers import Server
from tests.support.signs import still_waits
from tests.support.truncation import save_log, truncate_log
from tests.support.waiting import until

in_virtual_time = pytest.mark.parametrize(
    "engine", [pytest.param("memory", marks=pytest.mark.virtual_time)], indirect=True
)


async def test_members_share_the_records_of_a_partition(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    ben = Member(engine, topic, "ben")
    await put(engine, topic, *range(10))
    await put(engine, topic, *range(10, 20))
    assert await ann.read(3) == [0, 1, 2]
    assert await ben.read(10) == [*range(3, 13)]
    assert await ann.read() == [*range(13, 20)]
    assert await ben.read() == []
    await ann.say("accept", 0, 2)
    await ben.say("accept", 3, 12)
    await ann.say("accept", 13, 19)
    assert (await engine.shares.of(topic, 0, GROUP).describe())[1:4] == (20, 0, {})


async def test_a_read_of_one_record_looks_at_all_partitions_that_are_due(engine: Engine) -> None:
    topic = await engine.topics.create("three", 3)
    await put(engine, topic, 7, partition=2)
    assert await Member(engine, topic, partitions=range(3)).read(1) == [7]


async def test_released_records_come_back_with_one_attempt_more(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    ben = Member(engine, topic, "ben")
    await put(engine, topic, *range(10))
    await put(engine, topic, *range(10, 20))
    await ann.read()
    for offset in (3, 4, 15):
        await ann.say("release", offset)
    assert await ben.next() == [3, 4, 15]
    assert [tuple(each[:3]) for each in ben.deliveries[0].ranges] == [(3, 4, 2), (15, 15, 2)]


async def test_a_release_and_a_new_record_end_the_wait(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    ben = Member(engine, topic, "ben")
    await put(engine, topic, 0, 1)
    await ann.read()
    waiting = asyncio.create_task(ben.next())
    assert await still_waits(waiting, engine.notifications)
    await ann.say("release", 1)
    assert await waiting == [1]
    waiting = asyncio.create_task(ben.next())
    assert await still_waits(waiting, engine.notifications)
    await put(engine, topic, 2)
    assert await waiting == [2]


@pytest.mark.virtual_time
@pytest.mark.parametrize("engine", ["memory"], indirect=True)
async def test_records_of_a_member_that_died_come_back_when_the_lock_ends(engine: Engine, topic: Topic) -> None:
    await put(engine, topic, 0, 1)
    ann = Member(engine, topic)
    ann.settings = engine.settings.model_copy(update=SHORT_LOCKS)
    await ann.read()
    assert await Member(engine, topic, "ben").next() == [0, 1]


async def test_an_acknowledgement_ends_the_wait_for_a_full_partition(engine: Engine, topic: Topic) -> None:
    await put(engine, topic, *range(110))
    ann = Member(engine, topic)
    ben = Member(engine, topic, "ben")
    ann.settings = ben.settings = engine.settings.model_copy(update={"group_share_partition_max_record_locks": 100})
    assert len(await ann.read(200)) == 100
    waiting = asyncio.create_task(ben.next())
    assert await still_waits(waiting, engine.notifications)
    await ann.say("accept", 50)
    assert await waiting == [100]


async def test_a_batch_is_not_divided(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    for first in range(0, 30, 10):
        await put(engine, topic, *range(first, first + 10))
    assert await ann.read(12, whole=True) == [*range(20)]
    assert await ann.read(1, whole=True) == [*range(20, 30)]


@pytest.mark.parametrize("committed", [False, True])
async def test_members_never_get_markers_and_maybe_not_aborted_records(
    engine: Engine, topic: Topic, committed: bool
) -> None:
    ann = Member(engine, topic)
    isolation = "read_committed" if committed else "read_uncommitted"
    ann.settings = engine.settings.model_copy(update={"group_share_isolation_level": isolation})

    writer = LogWriter(engine.log, topic, 7)

    async def transaction(first: int, *, commit: bool) -> None:
        await writer.write((None, b"%d" % first), (None, b"%d" % (first + 1)))
        await writer.end(commit=commit)

    await transaction(0, commit=True)
    await transaction(10, commit=False)
    await put(engine, topic, 20)
    await transaction(30, commit=True)
    assert await ann.read() == [0, 1, *([] if committed else [10, 11]), 20, 30, 31]
    for each in ann.deliveries[0].ranges:
        await ann.say("accept", each.first_offset, each.last_offset)
    assert (await engine.shares.of(topic, 0, GROUP).describe())[1:4] == (10, 0, {})


async def test_records_that_retention_deletes_are_skipped(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    for number in range(10):
        await put(engine, topic, number)
    assert await ann.read(2) == [0, 1]
    await ann.say("release", 0, 1)
    await engine.log.trim([(topic, 0, 5)])
    assert await ann.next() == [5, 6, 7, 8, 9]


async def test_a_late_acknowledgement_fails_until_retention_deletes_the_record(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    await put(engine, topic, 0)
    assert await ann.read() == [0]
    await ann.say("accept", 0, 0)
    share = engine.shares.of(topic, 0, GROUP)
    limits = ShareLimits.of(engine.settings)
    assert await share.acknowledge("ben", limits, [Acknowledgement("accept", 0, 0)]) == [0]
    await engine.log.trim([(topic, 0, 1)])
    assert await share.acknowledge("ben", limits, [Acknowledgement("accept", 0, 0)]) == []


@pytest.mark.parametrize(("reset", "expected"), [("latest", []), ("earliest", [0, 1]), ("by_duration:PT1H", [1])])
async def test_where_a_new_group_begins(engine: Engine, topic: Topic, reset: str, expected: list[int]) -> None:
    for number, time_ms in enumerate((1000, 4_000_000_000_000)):
        batch = build_batch([Record(0, time_ms, None, b"%d" % number, [])])
        await engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=5000)
    ann = Member(engine, topic)
    ann.settings = engine.settings.model_copy(update={"group_share_auto_offset_reset": reset})
    assert await ann.read() == expected
    await put(engine, topic, 2)
    assert await ann.next() == [2]
    assert await Member(engine, topic, "ben").read() == []


async def test_partitions_share_the_limit(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic, partitions=(0, 1), keep=True)
    for partition in (0, 1):
        await put(engine, topic, *range(10), partition=partition)
    assert len(await ann.read(10)) == 10
    assert len(await ann.read(10)) == 10
    assert await ann.read(10) == []


async def test_the_last_attempt_of_a_record_comes_although_others_are_returned_all_the_time(
    engine: Engine, topic: Topic
) -> None:
    ann = Member(engine, topic)
    await put(engine, topic, *range(6))
    for _ in range(ShareLimits.of(engine.settings).attempts_max - 1):
        assert await ann.next() == [*range(6)]
        await ann.say("release", 0, delay_ms=50)
        await ann.say("return", 1, 5)
        await asyncio.sleep(0.06)
    for _ in range(5):
        if (found := await ann.next()) == [0]:
            break
        await ann.say("return", min(found), max(found))
    assert found == [0]


@pytest.mark.parametrize("one_by_one", [False, True])
async def test_the_last_attempt_is_alone_unless_records_fail_one_by_one(
    engine: Engine, topic: Topic, one_by_one: bool
) -> None:
    await put(engine, topic, *range(6))
    share = engine.shares.of(topic, 0, GROUP)
    limits = ShareLimits(attempts_max=3, one_by_one=one_by_one)
    sizes = []
    for _ in range(3):
        found = await share.acquire("ann", limits, end=6, max_records=6, begin=0)
        sizes.append(sum(each.last_offset - each.first_offset + 1 for each in found.ranges))
        await share.acknowledge("ann", limits, [Acknowledgement("release", *each[:2]) for each in found.ranges])
    assert sizes == ([6, 6, 6] if one_by_one else [6, 6, 1])


@pytest.mark.virtual_time
@pytest.mark.parametrize("engine", ["memory"], indirect=True)
async def test_records_that_cannot_be_read_are_returned_for_a_while(
    engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    ann = Member(engine, topic)
    await put(engine, topic, *range(5))
    assert await ann.read() == [*range(5)]
    await ann.say("release", 0, 4)
    read = engine.log.read
    failures = 0

    async def failing(reads: Any, **options: Any) -> Any:
        nonlocal failures
        if reads[0].offset >= 5:
            return await read(reads, **options)
        failures += 1
        return [KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, "The bucket does not respond.")]

    monkeypatch.setattr(engine.log, "read", failing)
    with pytest.raises(TimeoutError):
        await ann.next(1.2)
    assert 2 <= failures <= 4
    monkeypatch.setattr(engine.log, "read", read)
    assert await ann.next() == [*range(5)]
    assert ann.deliveries[0].ranges[0].attempts == 2


async def test_a_process_that_is_always_late_waits_before_it_asks(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = Settings(storage_url=valkey.url, **SETTINGS)
    pauses = list[float]()

    def uniform(least: float, most: float) -> float:
        if most <= BACKOFF_S_MAX:  # there are others
            pauses.append(most)
        return least

    monkeypatch.setattr(random, "uniform", uniform)
    async with open_engine(settings) as one, open_engine(settings) as other:
        topic = await one.topics.create("jobs", 1)
        await other.topics.reload()
        ann = Member(one, topic)
        ben = Member(other, topic, "ben")
        assert await ben.read() == []
        for number in range(3):
            await put(one, topic, number)
            assert await ann.next() == [number]
            assert await ben.reader.wait(ben.partitions, 5)
            assert await ben.read() == []
        for number in (3, 4):
            await put(one, topic, number)
            found: list[Any] = []
            while not found:  # a wait can end too early
                assert await ben.reader.wait(ben.partitions, 5)
                found = await ben.read()
            assert found == [number]
    assert pauses[:3] == [BACKOFF_PER_MISS_S, 2 * BACKOFF_PER_MISS_S, 3 * BACKOFF_PER_MISS_S]


async def test_a_deleted_topic_is_an_error(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    assert await ann.read() == []
    await engine.topics.delete("jobs")
    [code] = await ann.read()
    assert code.name in ("UNKNOWN_TOPIC_ID", "UNKNOWN_TOPIC_OR_PARTITION")


async def test_an_acknowledgement_applies_to_the_records_that_the_member_still_holds(
    engine: Engine, topic: Topic
) -> None:
    ann = Member(engine, topic)
    ben = Member(engine, topic, "ben")
    await put(engine, topic, *range(10))
    assert len(await ann.read()) == 10
    await ann.say("release", 2)
    await ann.say("release", 5, 6)
    assert await ben.next() == [2, 5, 6]  # in a cluster, the notification can come after the reply
    share = engine.shares.of(topic, 0, GROUP)
    limits = ShareLimits.of(ann.settings)
    said = [Acknowledgement("accept", 0, 7), Acknowledgement("accept", 9, 9)]
    assert await share.acknowledge("ann", limits, said, strict=True) == [0]
    assert (await share.describe()).in_flight == 10
    assert await share.acknowledge("ann", limits, said) == [0]
    assert (await share.describe()).in_flight == 4
    await ben.say("accept", 2)
    await ben.say("accept", 5, 6)
    await ann.say("accept", 8)
    assert (await share.describe())[:3] == (10, 10, 0)


async def test_the_first_record_that_a_group_has_not_finished(engine: Engine, topic: Topic) -> None:
    share = engine.shares.of(topic, 0, GROUP)
    await put(engine, topic, *range(10))
    assert await share.find_first_unfinished() == 0
    ann = Member(engine, topic)
    assert len(await ann.read(8)) == 8
    await ann.say("accept", 0, 2)
    assert await share.find_first_unfinished() == 3
    await ann.say("accept", 3, 7)
    assert await share.find_first_unfinished() == 8
    other = engine.shares.of(topic, 0, "audit")
    await other.acquire("eve", ShareLimits(), end=5, max_records=5, begin=2)
    assert await share.find_first_unfinished() == 2
    await engine.log.trim([(topic, 0, 4)])
    assert await share.find_first_unfinished() == await other.find_first_unfinished() == 4
    await other.acknowledge("eve", ShareLimits(), [Acknowledgement("accept", 4, 4)])
    assert await share.find_first_unfinished() == 5
    assert await engine.shares.of(topic, 0, "new").find_first_unfinished() == 4


async def test_one_of_many_waiting_members_asks_for_a_record(
    engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = [Member(engine, topic, f"m{number}") for number in range(8)]
    for each in members:
        assert await each.read() == []
    asked: list[str] = []
    acquire = SharePartition.acquire

    async def counted(share: SharePartition, member: str, *args: Any, **options: Any) -> Any:
        asked.append(member)
        return await acquire(share, member, *args, **options)

    monkeypatch.setattr(SharePartition, "acquire", counted)
    waiting = [asyncio.create_task(each.next()) for each in members]
    await asyncio.sleep(0.1)
    asked.clear()
    for number in range(4):
        await put(engine, topic, number)
        await until(lambda: sum(each.done() for each in waiting) > number)  # noqa: B023
    assert len(asked) <= 5  # another record may arrive during a call
    await put(engine, topic, *range(4, 20))
    await until(lambda: sum(len(each.result()) for each in waiting if each.done()) >= 20)
    assert sorted(value for each in waiting if each.done() for value in each.result()) == [*range(20)]
    for each in waiting:
        each.cancel()


async def test_members_share_many_records_at_once(engine: Engine, topic: Topic) -> None:
    members = [Member(engine, topic, f"m{number}") for number in range(8)]
    waiting = asyncio.create_task(collect(members, 400))
    for first in range(0, 400, 40):
        await put(engine, topic, *range(first, first + 40))
    assert sorted(value for value, _ in await waiting) == [*range(400)]


async def test_no_record_is_lost_if_the_group_goes_back(engine: Engine, topic: Topic) -> None:
    """A failover can lose the last locks, and a command can move the group. This member has read the next records."""
    ann = Member(engine, topic, keep=True)
    share = engine.shares.of(topic, 0, GROUP)
    for number in range(8):
        await put(engine, topic, number)
    assert await ann.read(5) == [*range(5)]
    await share.move(3)
    [found] = (await share.acquire("ben", ShareLimits(), end=4, max_records=1)).ranges  # in another process
    assert found.first_offset == 3
    await share.acknowledge("ben", ShareLimits(), [Acknowledgement("release", 3, 3)])
    assert await ann.read(1) == [3]
    assert await ann.read() == [*range(4, 8)]


async def test_announced_records_are_locked_only_up_to_an_open_transaction(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    writer = LogWriter(engine.log, topic, 7)
    ann.settings = engine.settings.model_copy(update={"group_share_isolation_level": "read_committed"})
    assert await ann.read() == []
    await ann.reader.wait(ann.partitions, 0)
    await put(engine, topic, 0)
    await writer.write((None, b"1"))
    assert await ann.next(PROBE_S - 1) == [0]
    assert (await engine.shares.of(topic, 0, GROUP).describe()).next_offset == 1
    await writer.end(commit=True)
    assert await ann.next() == [1]


async def test_a_notification_from_before_a_failover_locks_nothing(engine: Engine, topic: Topic) -> None:
    await put(engine, topic, 0)
    acquire = partial(engine.shares.of(topic, 0, GROUP).acquire, "ann", ShareLimits(), end=1, max_records=1, begin=0)
    found = await acquire(notified_epoch=0)
    assert not found.ranges
    assert (await acquire(notified_epoch=found.leader_epoch)).ranges


async def test_a_member_does_not_wait_if_its_bytes_have_ended_before_the_records(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic, keep=True)
    for number in range(20):
        await put(engine, topic, number)
    for number in range(19):
        assert await ann.read(max_bytes=1) == [number]
        assert await ann.reader.wait(ann.partitions, 0.5)


async def settle(member: Member) -> None:
    """Check that a member gets no records, and soon stops asking for some. Use it in virtual time."""
    for _ in range(4):
        assert await member.read() == []
        if not await member.reader.wait(member.partitions, 0.1):
            return
    pytest.fail("The member never waits.")


@in_virtual_time
async def test_an_idle_member_sleeps_until_a_record_is_due(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    await settle(ann)
    await put(engine, topic, 0)
    assert await ann.read() == [0]
    await settle(ann)
    await ann.say("release", 0)
    assert await ann.read() == [0]
    await ann.say("release", 0, delay_ms=1000)
    await settle(ann)
    assert await ann.reader.wait(ann.partitions, 1)
    assert await ann.next(0.1) == [0]
    await ann.say("accept", 0)
    await engine.delayed.add(topic, 0, GROUP, a_record(1), int(time.time() * 1000) + 1000, id=new_id(), unique="")
    await settle(ann)
    assert await ann.next(1) == [1]
    await settle(ann)


@in_virtual_time
async def test_a_member_sleeps_while_its_partition_is_full(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    ann.settings = engine.settings.model_copy(update={"group_share_partition_max_record_locks": 1})
    await put(engine, topic, 0, 1)
    assert await ann.read() == [0]
    await settle(ann)


@in_virtual_time
@pytest.mark.parametrize("new_first", [False, True])
async def test_records_that_a_read_has_left_come_without_a_wait(engine: Engine, topic: Topic, new_first: bool) -> None:
    ann = Member(engine, topic)
    await put(engine, topic, 0, 1)
    await ann.read()
    await ann.say("release", 0, 1)
    if new_first:
        ann.reader.new_first = True
        await put(engine, topic, 2)
        assert await ann.read() == [2]
    assert await ann.read(1) == [0]
    assert await ann.read(1) == [1]


@in_virtual_time
async def test_a_member_continues_at_once_after_deleted_records(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    for number in range(3):
        await put(engine, topic, number)
    assert await ann.read(1) == [0]
    await engine.log.trim([(topic, 0, 2)])
    await ann.reader.wait(ann.partitions, 0)
    assert await ann.next(0.1) == [2]


@in_virtual_time
async def test_a_paused_group_gets_no_records_until_it_continues(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic)
    await put(engine, topic, 0)
    resume_s = time.monotonic() + 1
    engine.shares.is_paused = lambda group: time.monotonic() < resume_s
    assert await ann.read() == []
    assert not await ann.reader.wait(ann.partitions, 0.1)
    assert time.monotonic() >= resume_s - 0.9
    assert await ann.next(2) == [0]


@in_virtual_time
async def test_a_group_begins_in_a_partition_only_if_it_exists(engine: Engine, topic: Topic) -> None:
    await put(engine, topic, 0)
    ann = Member(engine, topic, exists=partial(asyncio.sleep, 0, result=False))
    assert await ann.read() == [ErrorCode.GROUP_ID_NOT_FOUND]
    assert (await ann.reader.share(topic, 0).describe()).next_offset == -1
    assert await Member(engine, topic, exists=partial(asyncio.sleep, 0, result=True)).read() == [0]


@in_virtual_time
async def test_the_backlog_follows_other_processes_and_the_partitions_in_use(engine: Engine, topic: Topic) -> None:
    for time_ms in (1000, 2000, 3000):
        batch = build_batch([Record(0, time_ms, None, b"1")])
        await engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=5000)
    ann = Member(engine, topic, keep=True)
    assert await ann.read(0) == []
    assert (ann.reader.unread, ann.reader.oldest_ms) == (3, 1000)
    await ann.reader.share(topic, 0).acquire("ben", ShareLimits(), end=2, max_records=2)
    await ann.reader.refresh_backlog(ann.partitions)
    ann.reader.use(ann.partitions)
    assert (ann.reader.unread, ann.reader.oldest_ms) == (1, 3000)
    await engine.topics.delete("jobs")
    await ann.reader.refresh_backlog(ann.partitions)
    assert ann.reader.unread == 1
    await ann.reader.close()
    assert (ann.reader.unread, ann.reader.oldest_ms) == (0, None)


@in_virtual_time
async def test_notified_records_keep_the_limits_of_a_read(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic, partitions=(0, 1))
    await settle(ann)
    await put(engine, topic, 0, 1)
    await put(engine, topic, 2, 3)
    await put(engine, topic, 4, partition=1)
    assert [await ann.read(1, whole=True) for _ in range(3)] == [[0, 1], [2, 3], [4]]


@in_virtual_time
@pytest.mark.parametrize(("new_first", "order"), [(False, [0, 1, 2, 3, 4]), (True, [0, 4, 1, 2, 3])])
async def test_records_that_do_not_fit_come_later_and_lose_no_attempt(
    engine: Engine, topic: Topic, new_first: bool, order: list[int]
) -> None:
    ann = Member(engine, topic, keep=True)
    for number in range(5):
        await put(engine, topic, number)
    await ann.read(3)
    await ann.say("return", 0, 2)
    for number in order:
        assert await ann.read(max_bytes=1) == [number]
        assert ann.deliveries[0].ranges[0].attempts == 1
        await ann.say("accept", number)
        assert (await ann.reader.share(topic, 0).describe()).locked == {}
        ann.reader.new_first = new_first


@in_virtual_time
@pytest.mark.parametrize("max_bytes", [1, 1000])
async def test_a_failed_read_is_reported_and_costs_no_attempt(engine: Engine, topic: Topic, max_bytes: int) -> None:
    async def fail(reads: Any, **options: Any) -> Any:
        return [KafkaError(ErrorCode.KAFKA_STORAGE_ERROR) for _ in reads]

    ann = Member(engine, topic)
    await settle(ann)
    await put(engine, topic, 0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.log, "read", fail)
        for _ in range(2):
            assert await ann.read(max_bytes=max_bytes) == [ErrorCode.KAFKA_STORAGE_ERROR]
    assert await ann.next(1) == [0]
    assert ann.deliveries[0].ranges[0].attempts == 1


@in_virtual_time
async def test_a_member_reads_again_what_exceeds_the_limit_of_kept_bytes(
    engine: Engine, topic: Topic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.engine.shares.reader.SMALL_BYTES", 0)
    monkeypatch.setattr("redbroker.engine.shares.reader.KEPT_BYTES_MAX", 1)
    members = [Member(engine, topic, partitions=[partition], keep=True) for partition in (0, 1)]
    for partition, member in enumerate(members):
        await put(engine, topic, 0, 1, partition=partition)
        assert await member.read(1) == [0]
    assert [member.reader.oldest_ms for member in members] == [None, 1000]
    for member in members:
        assert await member.next(0.1) == [1]


@pytest.mark.parametrize("engine", ["valkey"], indirect=True)
async def test_records_that_were_read_before_a_failover_are_not_delivered(engine: Engine, topic: Topic) -> None:
    ann = Member(engine, topic, keep=True)
    name = ann.reader.share(topic, 0).partition.name
    await put(engine, topic, 0)
    await save_log(engine.storage, name)
    await put(engine, topic, 1)
    assert await ann.read(1) == [0]
    await truncate_log(engine.storage, name)
    await put(engine, topic, 2)
    assert await ann.next() == [2]


async def test_a_member_can_wait_for_a_partition_that_it_has_not_read_yet(engine: Engine) -> None:
    topic = await engine.topics.create("mails", 2)
    member = Member(engine, topic)
    assert await member.read() == []
    await put(engine, topic, 7)
    member.partitions.append((topic, 1))
    assert await member.reader.wait(member.partitions, 15)
    assert await member.next() == [7]
