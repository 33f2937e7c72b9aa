"""A process keeps the locks of its jobs, and runs only those jobs that are still its own."""

import asyncio
import re
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import RedBroker, Retry
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.clock import Clock
from redbroker.client.types import ConsumerRecord
from redbroker.engine import Engine
from redbroker.engine.shares.reader import ShareReader
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits, SharePartition
from redbroker.features.jobs.app.locked_partition import LockedJob, LockedPartition
from redbroker.features.jobs.app.locks import JobLocks
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.engine.shares.members import put
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.virtual_redis import block_loop
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

LOCK_S = 2
LIMITS = ShareLimits(lock_ms=LOCK_S * 1000, attempts_max=100)


class Service:
    """An app whose jobs note their number in `began`, and then block the event loop for `blocking_s`."""

    def __init__(self, url: str, blocking_s: float = 0, concurrency: int = 16, **options: Any) -> None:
        self.app = RedBroker(url)
        self.queue = self.app.queue("numbers", value=int, partitions=1, lock=LOCK_S, **options)
        self.began = list[int]()

        @self.queue.worker(concurrency=concurrency)
        async def work(number: int) -> None:
            self.began.append(number)
            block_loop(blocking_s)

    @property
    def health(self) -> Any:
        return self.app.health()["queues"][0]

    async def lose_first_job(self) -> None:
        """Stall beyond the lock, and let another member lock the first job."""
        block_loop(2 * LOCK_S)
        engine: Any = self.app.connection.engine
        share = engine.shares.of(engine.topics.get("numbers"), 0, "numbers")
        state = await share.acquire("other", ShareLimits(), end=1, max_records=1)
        assert state.ranges

    async def expect_only_the_next_job(self) -> None:
        """Check that the lost job does not start, and that the process continues."""
        await until(lambda: self.health["reruns"]["lost_lock"])
        await self.queue.send(2)
        await until(lambda: 2 in self.began)
        assert self.began == [2]


def lose_job_in_read(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the service lose its first job before it sees the reply that has locked it."""
    read = ShareReader.read

    async def read_and_stall(*arguments: Any, **options: Any) -> Any:
        deliveries: Any = await read(*arguments, **options)
        if any(delivery.ranges for delivery in deliveries):
            monkeypatch.setattr(ShareReader, "read", read)
            await service.lose_first_job()
        return deliveries

    monkeypatch.setattr(ShareReader, "read", read_and_stall)


async def test_a_job_that_is_lost_during_its_read_does_not_start(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url)
    lose_job_in_read(service, monkeypatch)
    async with service.app:
        await service.queue.send(1)
        await service.expect_only_the_next_job()


async def test_a_lost_job_does_not_use_up_a_rate(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    service = Service(valkey.url, rate="1/h")
    lose_job_in_read(service, monkeypatch)
    async with service.app:
        await service.queue.send(1)
        await service.expect_only_the_next_job()


async def test_a_job_does_not_start_while_its_lock_cannot_be_renewed(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url)
    lose_job_in_read(service, monkeypatch)
    renew = LockedPartition.renew
    errors = [KafkaError(ErrorCode.REQUEST_TIMED_OUT, "No reply.") for _ in range(3)]

    async def fail_at_first(*arguments: Any) -> None:
        if errors:
            raise errors.pop()
        await renew(*arguments)

    monkeypatch.setattr(LockedPartition, "renew", fail_at_first)
    async with service.app:
        await service.queue.send(1)
        await service.expect_only_the_next_job()


async def test_a_job_that_is_lost_while_its_status_is_stored_does_not_start(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url, concurrency=1)
    begin = RedisStore.begin

    async def begin_and_stall(*arguments: Any, **options: Any) -> Any:
        may_run = await begin(*arguments, **options)
        await service.lose_first_job()
        return may_run

    monkeypatch.setattr(RedisStore, "begin", begin_and_stall)
    monkeypatch.setattr("redbroker.features.jobs.app.locks.RENEWALS_PER_LOCK", 0.1)  # no regular renewal comes first
    async with service.app:
        await service.queue.send(1, result=True)
        await service.expect_only_the_next_job()


async def test_a_job_that_is_lost_while_it_waits_for_a_new_permit_does_not_start(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = Service(valkey.url, concurrency=1, rate="10/s", max_running=1)
    take_permits = RedisStore.take_permits
    grant_count = 0

    async def delay_permits(*arguments: Any, **options: Any) -> Any:
        nonlocal grant_count
        grants, rooms = await take_permits(*arguments, **options)
        if any(grants):
            grant_count += 1
            if grant_count == 1:
                await asyncio.sleep(0.5)  # the permit is spent, but the lock lasts
            elif grant_count == 2:
                await service.lose_first_job()
        return grants, rooms

    monkeypatch.setattr(RedisStore, "take_permits", delay_permits)
    monkeypatch.setattr("redbroker.features.jobs.app.locks.RENEWALS_PER_LOCK", 0.1)  # no regular renewal comes first
    async with service.app:
        await service.queue.send(1)
        await service.expect_only_the_next_job()


@pytest.mark.slow
@pytest.mark.parametrize("job_count", [12, 40])
@pytest.mark.parametrize("blocking_s", [LOCK_S / 4, 2 * LOCK_S])
async def test_jobs_that_block_each_other_beyond_their_locks_lose_no_attempt(
    valkey: Server, blocking_s: float, job_count: int
) -> None:
    service = Service(valkey.url, blocking_s, retry=Retry(attempts=1))
    async with service.app.sending():
        for number in range(job_count):
            await service.queue.send(number)
    async with service.app:
        await until(lambda: service.health["handled"] + service.health["dead"] >= job_count, 600)
        await asyncio.sleep(2 * LOCK_S)
        assert service.health["dead"] == 0
    assert sorted(service.began) == list(range(job_count))


@pytest.mark.parametrize(
    ("next_job_s", "read_s"),
    [(2 * LOCK_S, 0), (0.9 * LOCK_S, 0.2 * LOCK_S)],
    ids=["the lock ends before a read", "it ends during one"],
)
@pytest.mark.parametrize("call_s", [LOCK_S / 2, 4 * LOCK_S], ids=["fails in the cut", "fails after it"])
async def test_a_process_that_was_cut_off_takes_no_attempt_from_its_own_job(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, call_s: float, next_job_s: float, read_s: float
) -> None:
    """Reads work again before acknowledgements and renewals do. The other partition does not wait for those."""
    app = RedBroker(valkey.url)
    queue = app.queue("numbers", value=int, partitions=2, lock=LOCK_S, retry=Retry(attempts=2, backoff_s=1))
    began = list[int]()
    acknowledge = SharePartition.acknowledge
    read = ShareReader.read

    @queue.worker(concurrency=4)
    async def work(number: int) -> None:
        began.append(number)
        if began == [0]:
            await asyncio.sleep(call_s)
            raise ValueError("on purpose")

    async def fail_in_first_partition(share: SharePartition, *arguments: Any) -> list[int]:
        if share.topic_partition[1] == 0:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "No reply.")
        return await acknowledge(share, *arguments)

    async def read_late(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(read_s if began else 0)
        return await read(*arguments, **options)

    monkeypatch.setattr(ShareReader, "read", read_late)
    async with app:
        with monkeypatch.context() as cut:
            cut.setattr(SharePartition, "acknowledge", fail_in_first_partition)
            await app.send_bytes("numbers", b"0", partition=0)
            await until(lambda: began)
            await asyncio.sleep(next_job_s)
            await app.send_bytes("numbers", b"1", partition=1)
            await until(lambda: 1 in began)
        await until(lambda: len(began) == 3 or app.health()["queues"][0]["dead"], 60)
    assert began == [0, 1, 0]


class Link:
    """Passes acknowledgements to a partition. Its attributes delay replies, or make requests or replies fail."""

    def __init__(self, share: SharePartition) -> None:
        self._share = share
        self.topic_partition = share.topic_partition
        self.request_error: ErrorCode | None = None
        self.reply_errors = list[Exception]()
        self.reply_delay_s = 0.0

    async def acknowledge(self, *arguments: Any) -> list[int]:
        if self.request_error:
            await asyncio.sleep(0)
            raise KafkaError(self.request_error)
        lost_indexes = await self._share.acknowledge(*arguments)
        await asyncio.sleep(self.reply_delay_s)
        if self.reply_errors:
            raise self.reply_errors.pop()
        return lost_indexes


class Process:
    """The locks of the member ann in one partition. The test takes the steps of the fetcher and of the jobs."""

    def __init__(self, engine: Engine, share: SharePartition) -> None:
        self.share = share
        self.link: Any = Link(share)
        self.clock = Clock()
        self.disconnected_s = 0.0
        self.locks = JobLocks(
            RedBroker().queue("numbers", value=int, lock=LOCK_S).options,
            engine,
            self.clock,
            member_id="ann",
            limits=LIMITS,
            running_attempts=(),
            cancel_task=self._cancel,
            may_have_lost=lambda age_s: self.clock.now_s() - age_s < self.disconnected_s,
        )

    def _cancel(self, task: asyncio.Task[None]) -> None:
        task.cancel()

    async def read(self, count: int, reply_delay_s: float = 0) -> list[LockedJob]:
        """Lock `count` jobs, and return those that must start."""
        began_s = self.clock.now_s()
        with self.locks.reading():
            acquired = await self.share.acquire("ann", LIMITS, end=10, max_records=count, begin=0)
            await asyncio.sleep(reply_delay_s)
        jobs = []
        for first, last, attempts, expired, _ in acquired.ranges:
            for offset in range(first, last + 1):
                record = ConsumerRecord("numbers", 0, offset, 0, None, b"", leader_epoch=acquired.leader_epoch)
                partition = self.locks.find_partition(self.link, record)
                if job := partition.add_job(record, attempts, began_s, expired=expired, read_began_s=began_s):
                    jobs.append(job)
        self.locks.has_locks.set()
        return jobs

    async def lock_elsewhere(self) -> list[tuple[int, ...]]:
        """Let ben lock all jobs that are due again. Return the offsets and the attempts of each range."""
        acquired = await self.share.acquire("ben", ShareLimits(), end=0, max_records=10)
        return sorted(locked[:3] for locked in acquired.ranges)

    async def lose(self, offset: int) -> None:
        await self.share.acknowledge("ann", LIMITS, [Acknowledgement("return", offset, offset)])
        assert await self.lock_elsewhere()

    async def flush(self) -> None:
        await asyncio.wait_for(self.locks.flush(), 10)


@pytest.fixture
async def process(valkey: Server) -> AsyncIterator[Process]:
    async with engine_on(valkey) as engine:
        topic = await engine.topics.create("numbers", 1)
        await put(engine, topic, *range(10))
        process = Process(engine, engine.shares.of(topic, 0, "numbers"))
        yield process
        await process.locks.close()


async def test_each_job_gets_its_own_outcome(process: Process) -> None:
    jobs = await process.read(7)
    assert not process.locks.is_idle
    jobs[0].finish()
    jobs[1].abandon()
    jobs[2].finish()
    jobs[3].finish("release")
    jobs[4].finish("release", 1000)
    jobs[5].finish("return")
    jobs[6].finish()
    for job in jobs:  # only the first ending counts
        job.finish()
        job.abandon()
    assert not process.locks.is_idle
    await process.flush()
    assert process.locks.is_idle
    assert process.locks.lost_count == 0
    assert await process.lock_elsewhere() == [(3, 3, 2), (5, 5, 1)]
    await asyncio.sleep(LOCK_S)
    assert await process.lock_elsewhere() == [(1, 1, 2), (4, 4, 2)]


async def test_locks_are_renewed_through_an_outage_and_only_a_lost_job_is_cancelled(process: Process) -> None:
    renewing = asyncio.create_task(process.locks.renew_regularly())
    jobs = await process.read(3)
    task = asyncio.create_task(asyncio.sleep(60))
    jobs[1].task = task
    process.link.request_error = ErrorCode.NETWORK_EXCEPTION
    await asyncio.sleep(0.8 * LOCK_S)
    process.link.request_error = None
    for _ in range(22):  # ends between two regular renewals
        await asyncio.sleep(LOCK_S / 10)
        assert await process.lock_elsewhere() == []
        assert not jobs[0].is_overdue()
    await process.lose(1)
    process.locks.renew_soon()
    await until(task.cancelled, 0.1)
    assert [job.is_locked for job in jobs] == [True, False, True]
    assert process.locks.lost_count == 1
    process.link.reply_errors.append(ZeroDivisionError())
    with pytest.raises(ZeroDivisionError):
        await asyncio.wait_for(renewing, LOCK_S)


@pytest.mark.parametrize(
    ("stall_s", "was_disconnected", "reason"),
    [(2 * LOCK_S, False, "event loop|did not respond"), (0, True, "connection"), (0, False, "failover")],
)
async def test_a_lost_lock_is_logged_with_its_reason(
    process: Process, caplog: pytest.LogCaptureFixture, stall_s: float, was_disconnected: bool, reason: str
) -> None:
    [job] = await process.read(1)
    block_loop(stall_s)
    await process.lose(0)
    if was_disconnected:
        process.disconnected_s = process.clock.now_s()
    assert job.is_overdue() == (stall_s > 0 or was_disconnected)
    await asyncio.gather(job.partition.renew(), job.partition.renew())
    assert process.locks.lost_count == 1
    assert re.search(f"job numbers:0:0 .*({reason})", caplog.text)


async def test_a_running_job_that_is_locked_again_does_not_start_twice(process: Process) -> None:
    running, abandoned = await process.read(2)
    abandoned.abandon()
    await asyncio.sleep(LOCK_S)
    [job] = await process.read(2)
    assert (running.is_locked, running.attempt) == (True, 2)
    abandoned.finish()
    assert (job.record.offset, job.is_locked, job.follows_expired_lock) == (1, True, True)


@pytest.mark.parametrize("expired", [False, True])
async def test_a_job_that_ends_during_a_read_of_itself_does_not_start_twice(process: Process, expired: bool) -> None:
    [job] = await process.read(1)
    end_locks = process.share.expire_locks if expired else process.share.release_member
    await end_locks("ann")
    asyncio.get_running_loop().call_later(0.1, job.finish)
    assert await process.read(1, reply_delay_s=0.2) == []
    await process.share.move(0)
    assert len(await process.read(1)) == 1, "a person has asked for it"


async def test_a_late_reply_to_an_acceptance_does_not_hide_a_job_of_a_moved_group(process: Process) -> None:
    [job] = await process.read(1)
    process.link.reply_delay_s = 0.2
    job.finish()
    await asyncio.sleep(0.1)
    await process.share.move(0)
    assert len(await process.read(1, reply_delay_s=0.2)) == 1


async def test_a_late_reply_to_a_release_keeps_the_outcome_of_the_next_attempt(process: Process) -> None:
    process.link.reply_delay_s = 1
    for ending in ("release", "accept"):
        [job] = await process.read(1)
        job.finish(ending)
        await asyncio.sleep(0.1)
    await process.flush()
    assert (await process.share.describe())[:3] == (1, 1, 0)
    assert process.locks.lost_count == 0


async def test_a_lost_reply_does_not_count_as_a_lost_lock_or_hide_one(process: Process) -> None:
    first, second = await process.read(2)
    await process.lose(1)
    process.link.reply_delay_s = 1
    process.link.reply_errors.append(KafkaError(ErrorCode.NETWORK_EXCEPTION))
    first.finish()
    await asyncio.sleep(1.5)
    [failing_step] = first.partition.list_due_steps()
    assert isinstance(failing_step.reason, KafkaError)
    second.finish()
    await first.partition.wait_for_acknowledgement(0)
    [next_step] = first.partition.list_due_steps()
    assert next_step.reason is None and next_step.marker != failing_step.marker
    assert process.locks.lost_count == 0
    await process.flush()
    assert process.locks.lost_count == 1
    assert first.partition.list_due_steps() == []


async def test_only_jobs_that_never_arrived_are_returned(process: Process) -> None:
    jobs = []
    for _ in range(2):
        await process.share.acquire("ann", LIMITS, end=10, max_records=1, begin=0)
        jobs += await process.read(2)
    await process.share.acquire("ann", LIMITS, end=10, max_records=2)
    jobs[0].finish()
    await process.locks.return_unknown_jobs(process.link)
    assert await process.lock_elsewhere() == [(0, 0, 1), (3, 3, 1), (6, 7, 1)]


async def test_a_job_of_a_later_leader_epoch_ends_the_jobs_from_its_offset_on(process: Process) -> None:
    jobs = await process.read(4)
    jobs[2].finish()
    epoch = jobs[0].record.leader_epoch
    process.locks.find_partition(process.link, jobs[0].record._replace(leader_epoch=epoch - 1))
    process.locks.find_partition(process.link, jobs[2].record._replace(leader_epoch=epoch + 1))
    assert [job.is_locked for job in jobs] == [True, True, False, False]
    assert process.locks.lost_count == 1
    assert [partition.leader_epoch for partition in process.locks.partitions] == [epoch, epoch + 1]
    await process.flush()
    assert (await process.share.describe()).in_flight == 4


async def test_reads_wait_for_overdue_acknowledgements_unless_these_fail(process: Process) -> None:
    old_jobs = await process.read(2)
    await asyncio.sleep(0.6 * LOCK_S)
    new_jobs = await process.read(2)
    await asyncio.sleep(0.6 * LOCK_S)
    old_jobs[0].finish()
    new_jobs[0].finish()
    assert process.locks.is_catching_up
    await process.flush()
    new_jobs[1].finish()
    assert not process.locks.is_catching_up
    process.link.request_error = ErrorCode.NETWORK_EXCEPTION
    await asyncio.sleep(0.1)
    old_jobs[1].finish()
    assert not process.locks.is_catching_up


async def test_an_overdue_job_starts_after_its_renewal_and_between_reads(process: Process) -> None:
    [job] = await process.read(1)
    process.link.request_error = ErrorCode.NETWORK_EXCEPTION
    with process.locks.reading():
        await asyncio.wait_for(job.confirm_lock(), 0.1)
        await asyncio.sleep(LOCK_S)
        confirming = asyncio.create_task(job.confirm_lock())
        await asyncio.sleep(0)
        assert process.locks.is_catching_up
        await asyncio.sleep(0.01)
        assert not process.locks.is_catching_up, "other partitions must be read"
        process.link.request_error = None
        await asyncio.sleep(0.5)
        assert process.locks.is_catching_up and not confirming.done()
    await asyncio.wait_for(confirming, 0.1)
    assert not process.locks.is_catching_up
    assert await process.lock_elsewhere() == []


@pytest.mark.parametrize("code", [ErrorCode.UNKNOWN_TOPIC_ID, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION])
async def test_a_job_of_a_deleted_queue_starts_and_ends(process: Process, code: ErrorCode) -> None:
    [job] = await process.read(1)
    process.link.request_error = code
    await asyncio.sleep(LOCK_S)
    await asyncio.wait_for(job.confirm_lock(), 1)
    job.finish()
    await process.flush()
    assert job.partition.list_due_steps() == []


async def test_closed_locks_send_nothing_more(process: Process) -> None:
    finished, running = await process.read(2)
    process.link.request_error = ErrorCode.NETWORK_EXCEPTION
    finished.finish()
    await asyncio.sleep(0.01)
    await process.locks.close()
    process.link.request_error = None
    running.finish()
    await finished.partition.wait_for_acknowledgement(0)
    await asyncio.sleep(LOCK_S)
    assert await process.lock_elsewhere() == [(0, 1, 2)]
