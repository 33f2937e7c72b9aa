"""Readers get what the replica has, and nothing else: with several workers, a paused replica and failovers."""

import asyncio
from random import Random
from typing import Any

import pytest

from redbroker.base.background import cancel_and_wait
from redbroker.base.errors import ErrorCode
from redbroker.engine.log import watermark
from redbroker.engine.log.log import Appended, Log, Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.routing.epochs import EpochConfirmer
from tests.engine.log.logs import a_batch, bounds_of, get, put, with_configs
from tests.engine.log.simulated import BARRIER_S, PAUSED, SimulatedMaster
from tests.support.errors import code_of
from tests.support.repetitions import seeds

pytestmark = pytest.mark.virtual_time


async def fetch(log: Log, read: Read) -> ReadResult:
    """Read as a Fetch does, which does not wait for the replica."""
    [result] = await log.read([read], max_bytes=read.max_bytes, allow_arriving=True)
    assert isinstance(result, ReadResult), result
    return result


async def follow(log: Log, topic: Topic, partition: int, positions: list[int]) -> None:
    """Read a partition forever. Only a notification ends a wait."""
    while True:
        read = Read(topic, partition, positions[partition], 1 << 20)
        result = await fetch(log, read)
        if result.batches:
            positions[partition] = result.batches[-1].next_offset
        else:
            await log.wait([(read, result)], 1, 3_600)


async def load_stored_watermark(master: SimulatedMaster, topic: Topic, partition: int = 0) -> int:
    """Pause the replica, and return the high watermark that a new worker finds."""
    master.replica_delay_s = PAUSED
    return (await fetch(master.start_worker(copies=2), Read(topic, partition, 0, 1))).high_watermark


async def fail_over_and_settle(master: SimulatedMaster, topic: Topic) -> None:
    master.fail_over()
    await bounds_of(master.start_worker(copies=1), topic)  # it needs no replica, so there is no barrier


@pytest.mark.parametrize("seed", seeds(quick=2, total=20))
async def test_waiting_readers_get_exactly_what_the_replica_has(
    simulated: SimulatedMaster, topic: Topic, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watermark, "CONFIRMED_AT_ONCE", 2)
    random = Random(seed)
    workers = [simulated.start_worker(copies=2) for _ in range(2)]
    ends = [0, 0, 0]
    positions = [0, 0, 0]
    readers = [asyncio.create_task(follow(workers[0], topic, partition, positions)) for partition in range(3)]

    async def append() -> None:
        await asyncio.sleep(random.choice((0, 0, 0.002, 0.03)))
        partition = random.randrange(3)
        ends[partition] += 1
        await put(random.choice(workers), topic, a_batch(), partition, acks=random.choice((1, 1, -1)))

    for step in range(1, 16):
        replicated = ends.copy()
        simulated.replica_delay_s = random.choice((0, 0.01, 0.05, PAUSED))
        await asyncio.gather(*(append() for _ in range(random.randint(1, 6))))
        if simulated.replica_delay_s == PAUSED:
            await asyncio.sleep(0.3)
            assert positions == replicated
            simulated.replica_delay_s = 0
        await asyncio.sleep(0.6)
        assert positions == ends
        if step % 5 == 0:
            await asyncio.sleep(4 * watermark.STORE_S)
            simulated.before_scripts = [lambda: None]
            await asyncio.sleep(10)
            assert simulated.before_scripts, "idle workers send no requests"
            assert [await load_stored_watermark(simulated, topic, partition) for partition in range(3)] == ends
    await cancel_and_wait(*readers)


@pytest.mark.parametrize("failover", ["none", "keeps all", "truncates", "truncates, and its clock is behind"])
@pytest.mark.parametrize("action", ["append", "confirm", "read", "retention", "close"])
async def test_a_high_watermark_outlives_a_failover_only_with_its_records(
    simulated: SimulatedMaster, topic: Topic, failover: str, action: str
) -> None:
    """One worker knows the high watermark 5. If the next master has only 2 of these records, others follow them."""
    log = simulated.start_worker(copies=2)
    await put(simulated.start_worker(copies=1), topic, a_batch(2))
    snapshot = simulated.save()
    await fail_over_and_settle(simulated, topic)
    await put(log, topic, a_batch(3), acks=-1)
    confirmed = 5
    if "truncates" in failover:
        simulated.restore(snapshot)
        confirmed = 2
    if failover != "none":
        simulated.clock_offset_s = -60 if "behind" in failover else 60
        await fail_over_and_settle(simulated, topic)
    simulated.replica_delay_s = PAUSED
    await put(simulated.start_worker(copies=2), topic, a_batch(4))

    if action == "append":
        await put(log, topic, a_batch())
    elif action == "confirm":
        assert not await log.partitions.confirm(log.partitions.get(topic, 0))
    elif action == "read":
        assert (await get(log, topic, 0)).high_watermark == confirmed
    elif action == "retention":
        await simulated.run_retention(log, with_configs(topic, {"retention.ms": "1"}))
        log_start = (await bounds_of(log, topic)).log_start_offset
        assert log_start == confirmed if failover == "none" else 2 <= log_start <= confirmed
        return
    if action == "close" or failover != "none":  # otherwise the request has stored it, so the worker may be killed
        await log.close()
    assert await load_stored_watermark(simulated, topic) == confirmed


async def test_a_high_watermark_never_moves_back(simulated: SimulatedMaster, topic: Topic) -> None:
    behind, ahead = (simulated.start_worker(copies=2) for _ in range(2))
    await put(behind, topic, a_batch(), acks=-1)
    simulated.next_reply_delay_s = 0.2
    late = asyncio.create_task(put(ahead, topic, a_batch(), acks=-1))
    await asyncio.sleep(0.1)
    await put(ahead, topic, a_batch(), acks=-1)
    await late
    await ahead.close()
    await behind.close()
    assert await load_stored_watermark(simulated, topic) == 3


async def test_a_worker_takes_over_a_later_high_watermark_of_another(simulated: SimulatedMaster, topic: Topic) -> None:
    behind, ahead = (simulated.start_worker(copies=2) for _ in range(2))
    for log in (behind, ahead):
        await put(log, topic, a_batch(), acks=-1)
    await ahead.close()
    simulated.replica_delay_s = PAUSED
    assert (await get(behind, topic, 0)).high_watermark == 2


async def test_records_from_before_the_first_replica_are_confirmed(simulated: SimulatedMaster, topic: Topic) -> None:
    await put(simulated.start_worker(copies=1), topic, a_batch(2))
    log = simulated.start_worker(copies=2)
    assert await log.partitions.confirm(log.partitions.get(topic, 0))
    assert await load_stored_watermark(simulated, topic) == 2


@pytest.mark.parametrize(
    ("copies", "replica_delay_s", "has_voters", "readable"),
    [(1, PAUSED, False, 3), (1, PAUSED, True, 0), (1, 0, True, 3), (2, PAUSED, False, 0), (2, 0, False, 3)],
)
async def test_retention_and_readers_wait_only_for_required_replicas(
    simulated: SimulatedMaster, topic: Topic, copies: int, replica_delay_s: float, has_voters: bool, readable: int
) -> None:
    await put(simulated.start_worker(copies=2), topic, a_batch(3))
    simulated.keeps_in_sync = has_voters
    simulated.replica_delay_s = replica_delay_s
    log = simulated.start_worker(copies)
    await simulated.run_retention(log, with_configs(topic, {"retention.ms": "1"}))
    assert (await bounds_of(log, topic))[:2] == (readable, readable)


async def test_a_waiting_reader_is_woken_by_a_truncation_and_not_by_unconfirmed_records(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log, other = (simulated.start_worker(copies=2) for _ in range(2))
    snapshot = simulated.save()
    await put(log, topic, a_batch(5), acks=-1)
    read = Read(topic, 0, 5, 1 << 20)
    reads = [(read, await fetch(log, read))]
    await log.wait(reads, 1, 0.1)  # it ends when the subscription begins
    await fetch(log, Read(topic, 1, 0, 1))  # a read of another partition must change nothing
    simulated.replica_delay_s = PAUSED
    await put(other, topic, a_batch())
    assert not await log.wait(reads, 1, 0.5)
    waiting = asyncio.create_task(log.wait(reads, 1, 0.5))
    simulated.restore(snapshot)
    await fail_over_and_settle(simulated, topic)
    await put(other, topic, a_batch())
    assert list(await waiting) == [0]


async def test_a_reader_that_begins_to_wait_gets_what_the_replica_has_received_since_its_read(
    simulated: SimulatedMaster, topic: Topic
) -> None:
    log, other = (simulated.start_worker(copies=2) for _ in range(2))
    for offset in range(3):
        simulated.replica_delay_s = PAUSED
        await put(other, topic, a_batch())
        read = Read(topic, 0, offset, 1 << 20)
        async with asyncio.timeout(0.1):
            result = await fetch(log, read)
        await asyncio.sleep(1)
        simulated.replica_delay_s = 0
        assert await log.wait([(read, result)], 1, 60)
        await asyncio.sleep(0.1)
        assert (await fetch(log, read)).batches


# --- the barrier of a new leader epoch -------------------------------------------------------------------------


@pytest.mark.parametrize("earlier_scripts", [0, 1])
async def test_a_leader_epoch_that_no_replica_has_reaches_no_client(
    simulated: SimulatedMaster, topic: Topic, earlier_scripts: int
) -> None:
    """The next master could use the same number for other records. The failover may come amid a request."""
    log = simulated.start_worker(copies=2)

    async def send_each_request() -> list[Any]:
        return [
            *await log.epoch_end([(topic, 0, 1)]),
            *await log.load_leader_epochs([(topic, 0)]),
            await get(log, topic, 0),
            await put(log, topic, a_batch()),
        ]

    simulated.before_scripts = [*[lambda: None] * earlier_scripts, simulated.fail_over]
    assert set(map(code_of, await send_each_request())) == {ErrorCode.NOT_LEADER_OR_FOLLOWER}
    assert not await log.partitions.confirm(log.partitions.get(topic, 0))
    await asyncio.sleep(BARRIER_S)
    end, epoch, result, appended = await send_each_request()
    assert end.leader_epoch == epoch == result.leader_epoch == appended.leader_epoch > 1


@pytest.mark.parametrize("reason", ["no replica is required", "the clock has gone back", "a later epoch has none"])
async def test_a_barrier_that_does_not_apply_delays_no_append(
    simulated: SimulatedMaster, topic: Topic, reason: str
) -> None:
    log = simulated.start_worker(copies=2)
    simulated.fail_over()
    assert code_of(await put(log, topic, a_batch())) is ErrorCode.NOT_LEADER_OR_FOLLOWER
    if reason == "no replica is required":
        log = simulated.start_worker(copies=1)
    elif reason == "the clock has gone back":
        simulated.clock_offset_s = -3_600
    else:
        await fail_over_and_settle(simulated, topic)
    assert isinstance(await put(log, topic, a_batch()), Appended)


@pytest.mark.parametrize("fails_over_again", [False, True])
async def test_a_replica_ends_only_the_barrier_of_the_epoch_that_it_has_confirmed(
    simulated: SimulatedMaster, topic: Topic, fails_over_again: bool
) -> None:
    log = simulated.start_worker(copies=2)
    simulated.fail_over()
    await get(log, topic, 0)
    simulated.replica_delay_s = 0.2
    EpochConfirmer(simulated).confirm_soon(f"UNSETTLED 1 {log.partitions.get(topic, 0).keys.state.decode()}")
    await asyncio.sleep(0.1)
    if fails_over_again:
        simulated.fail_over()
    assert code_of(await get(log, topic, 0)) is ErrorCode.NOT_LEADER_OR_FOLLOWER
    await asyncio.sleep(0.2)
    assert isinstance(await get(log, topic, 0), ReadResult) is not fails_over_again
