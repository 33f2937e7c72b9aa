"""The permissions, limits and quota of LockJobs."""

import asyncio
from types import SimpleNamespace

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine.log.log import Append
from redbroker.engine.shares.shares import ShareLimits, ShareRules
from redbroker.features.jobs.remote.reader import WorkerReader
from redbroker.security.permissions import Permission
from redbroker.wire.records import read_header
from tests.support.queue_calls import Partition, Team
from tests.support.signs import still_waits
from tests.support.worker import DirectWorker, a_batch, only


@pytest.fixture
async def shop(worker: DirectWorker) -> Team:
    team = await Team.of(worker, "shop")
    await worker.engine.log.append([Append.of(team.topic, 0, a_batch(bytes(9_000), b"b"))], acks=1, timeout_ms=1_000)
    return team


async def test_a_batch_is_sent_once_and_its_locks_outlive_the_connection(shop: Team) -> None:
    epoch = read_header(only(await shop.lock(), "partitions").records).partition_leader_epoch
    shop.worker.connection.end()
    second = only(await shop.lock(partitions=[Partition(shop.topic.id, 0, 0, epoch)]), "partitions")
    assert (second.uses_known, len(second.records), only(second, "ranges").first_offset) == (True, 0, 1)
    assert await Team(shop.worker, "shop", shop.topic).call("acknowledge", endings=[["accept", 0, 1, 0]]) == []


async def test_wrong_requests_lock_nothing(worker: DirectWorker, shop: Team) -> None:
    bank = await Team.of(worker, "bank")
    own = [Partition(shop.topic.id, 0)]
    assert (await bank.lock(queue="shop.jobs", partitions=own)).error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED
    assert (await bank.lock(partitions=own)).error_code == ErrorCode.UNKNOWN_TOPIC_ID
    for wrong in ({"lock_ms": 0}, {"lock_ms": 2**62}, {"attempts_max": 0}, {"member_id": ""}, {"partitions": own * 2}):
        assert (await shop.lock(**wrong)).error_code == ErrorCode.INVALID_REQUEST
    assert only(await shop.lock(), "partitions", "ranges").first_offset == 0


async def test_a_right_that_ends_during_the_wait_is_missing_after_it(shop: Team) -> None:
    for _ in range(3):  # a wait also ends when the worker has subscribed
        await shop.lock(max_records=10)
        await shop.lock(max_records=0, max_wait_ms=50)
    await shop.lock()
    waiting = asyncio.create_task(shop.lock(max_records=0, max_wait_ms=20_000))
    assert await still_waits(waiting, shop.engine.shares.notifications)
    await shop.deny(Permission.READ_TOPIC)
    await shop.call("add")
    assert (await waiting).error_code == ErrorCode.TOPIC_AUTHORIZATION_FAILED


async def test_above_its_quota_a_member_gets_no_jobs(shop: Team) -> None:
    await shop.limit("consumer_byte_rate", 1_000)
    assert (await shop.lock()).throttle_time_ms > 5_000
    assert not only(await shop.lock(), "partitions").ranges


async def test_a_worker_forgets_what_it_has_read_ahead_and_loses_no_job(
    worker: DirectWorker, shop: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.engine.shares.reader.SMALL_BYTES", 0)
    monkeypatch.setattr("redbroker.engine.shares.reader.KEPT_BYTES_MAX", 10_000)
    bank = await Team.of(worker, "bank")
    await worker.engine.log.append([Append.of(bank.topic, 0, a_batch(bytes(9_000), b"b"))], acks=1, timeout_ms=1_000)
    for team, offset in ((shop, 0), (bank, 0), (shop, 1), (bank, 1)):
        assert only(await team.lock(), "partitions", "ranges").first_offset == offset
        assert sum(bool(each.new_span.batches) for each in worker.engine.shares.sources.values()) <= 1


async def test_an_acknowledgement_of_very_many_ranges_ends_early(worker: DirectWorker, shop: Team) -> None:
    await worker.engine.log.append([Append.of(shop.topic, 0, a_batch(*[b""] * 12_000))], acks=1, timeout_ms=1_000)
    await shop.lock(max_records=12_002, in_flight_max=20_000, max_bytes=1 << 20, lock_ms=600_000)
    for first in range(0, 12_000, 1_000):
        assert (
            await shop.call("acknowledge", endings=[["accept", at, at, 0] for at in range(first, first + 1_000, 2)])
            == []
        )
    held = await shop.engine.shares.of(shop.topic, 0, "shop.jobs").load_all_held_offsets()
    assert held[:5_999] == [(at, at) for at in range(1, 11_999, 2)]
    assert await shop.call("acknowledge", endings=[["accept", 0, 2**40, 0]]) == [0]
    assert await shop.call("acknowledge", endings=[["accept", 11_999, 11_999, 0]]) == [], "it is still locked"


@pytest.mark.parametrize("max_bytes", [1, 25_000])
async def test_all_partitions_share_the_bytes_of_a_request(shop: Team, max_bytes: int) -> None:
    team = Team(shop.worker, "shop", await shop.worker.topic("shop.wide", partitions=5))
    batch = a_batch(bytes(10_000))
    await team.call("create")
    for number in [*range(5)] * 4:
        await team.engine.log.append([Append.of(team.topic, number, batch)], acks=1, timeout_ms=1_000)
    partitions = [Partition(team.topic.id, number) for number in range(5)]
    sizes = []
    await team.lock(partitions=partitions)  # the worker keeps the other jobs
    for _ in range(19):
        response = await team.lock(partitions=partitions, max_records=100, max_bytes=max_bytes)
        sizes.append(sum(len(each.records) for each in response.partitions))
    assert (sum(sizes), max(sizes)) == (19 * len(batch), max(1, max_bytes // len(batch)) * len(batch))


@pytest.mark.parametrize("max_bytes", [1, 25_000])
async def test_new_jobs_and_those_that_are_due_again_share_the_bytes_of_a_request(shop: Team, max_bytes: int) -> None:
    team = Team(shop.worker, "shop", await shop.worker.topic("shop.large"))
    batch = a_batch(bytes(10_000))
    await team.call("create")
    for _ in range(12):
        await team.engine.log.append([Append.of(team.topic, 0, batch)], acks=1, timeout_ms=1_000)
    await team.lock(max_records=6)
    assert await team.call("acknowledge", endings=[["return", 0, 5, 0]]) == []
    sizes = []
    attempts = []
    for _ in range(24):
        result = only(await team.lock(max_records=100, max_bytes=max_bytes), "partitions")
        sizes.append(len(result.records))
        for locked in result.ranges:
            attempts += [(offset, locked.attempts) for offset in range(locked.first_offset, locked.last_offset + 1)]
    assert max(sizes) == max(1, max_bytes // len(batch)) * len(batch)
    assert sorted(attempts) == [(offset, 1) for offset in range(12)], "a job that has not fitted uses no attempt"


async def test_after_a_pause_for_the_quota_the_sdk_asks_for_jobs_at_once(shop: Team) -> None:
    asked = []
    partitions = [(shop.topic, 0)]

    async def ask(_, max_records=0, **fields):
        asked.append(max_records)
        return await shop.lock(max_records=max_records)

    reader = WorkerReader(
        SimpleNamespace(send_request=ask), "shop.jobs", "ann", lambda: ShareRules(ShareLimits()), print
    )
    await shop.limit("consumer_byte_rate", 1_000)
    assert [(await reader.read(partitions, max_records=1, max_bytes=1))[0].records for _ in "12"] == [1, 0]
    await reader.wait(partitions, 1)
    assert (asked, reader.unread) == ([1, 1], 1)
