"""Acknowledgements whose replies or locks are lost."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Literal

import pytest

from redbroker.app.app import RedBroker
from redbroker.app.testing.app_test import AppTest
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.types import ConsumerRecord
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits, SharePartition
from redbroker.features.jobs.app.locked_partition import LockedJob, LockedPartition
from tests.support.apps import host_of, instance_of
from tests.support.waiting import until

LIMITS = ShareLimits(dead_letters=True)


class LossyShare:
    """A share partition that loses the first `acknowledge`, or its reply if it is `stored`."""

    def __init__(self, share: SharePartition) -> None:
        self.topic_partition = share.topic_partition
        self._share = share
        self.calls: list[list[str]] = []
        self.stored = True

    async def acknowledge(
        self, member: str, limits: ShareLimits, acknowledgements: Any, leader_epoch: int
    ) -> list[int]:
        first = not self.calls
        lost = await self._share.acknowledge(member, limits, acknowledgements) if self.stored or not first else []
        self.calls.append([each.type for each in acknowledgements])
        if first:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "The change may be stored.")
        return lost


class Place:
    """A partition with two jobs, whose first acknowledgement gets no reply."""

    def __init__(self, app: RedBroker, share: SharePartition) -> None:
        self.share = share
        self.lossy = LossyShare(share)
        self._clock = host_of(app).declared.sender.clock
        self.lost_after_s: dict[str, float] = {}
        """For each job that has lost its lock, how long ago that was reported to be renewed."""
        self.partition = LockedPartition(self.lossy, "ann", LIMITS, self._clock, self._note_lost_lock)  # type: ignore[arg-type]

    def _note_lost_lock(self, name: str, task: object, renewed_s: float, job_count: int) -> None:
        self.lost_after_s[name] = self._clock.now_s() - renewed_s

    async def lock(self, offset: int) -> LockedJob | None:
        self.partition.begin_read()
        began_s = self._clock.now_s()
        [found] = (await self.share.acquire("ann", LIMITS, end=offset + 1, max_records=1, begin=0)).ranges
        assert found.first_offset == offset
        return self.partition.add_job(
            ConsumerRecord("jobs", 0, offset, 0, None, b""),
            found.attempts,
            0.0,
            expired=found.expired,
            read_began_s=began_s,
        )

    async def ben_locks(self) -> int:
        return len((await self.share.acquire("ben", LIMITS, end=1, max_records=1)).ranges)


@asynccontextmanager
async def a_place() -> AsyncIterator[tuple[AppTest, Place]]:
    app = RedBroker()
    async with app.test() as t:
        for value in (b"a", b"b"):
            await app.send_bytes("jobs", value, partition=0)
        topic = t.engine.topics.all()["jobs"]
        yield t, Place(app, t.engine.shares.of(topic, 0, "jobs"))


@pytest.mark.parametrize(
    ("ending", "delay_ms"), [("return", 0), ("release", 0), ("release", 1000), ("release", 60_000)]
)
async def test_a_job_that_is_locked_again_is_not_released_again(
    ending: Literal["return", "release"], delay_ms: int
) -> None:
    async with a_place() as (t, place):
        job = await place.lock(0)
        assert job is not None
        job.finish(ending, delay_ms)
        await until(lambda: len(place.lossy.calls) == 1)
        t.clock.advance(delay_ms / 1000)
        job = await place.lock(0)
        other = await place.lock(1)
        assert job is not None, "it must run, because its lock is new"
        assert other is not None
        other.finish()
        await place.partition.flush()
        assert place.lossy.calls == [[ending], ["accept"]]
        assert job.is_locked
        assert not await place.ben_locks(), "the job runs, so it is locked"


async def test_a_job_whose_lock_ended_before_its_release_arrived_is_released_again() -> None:
    async with a_place() as (t, place):
        job = await place.lock(0)
        assert job is not None
        place.lossy.stored = False
        job.finish("release", 1000)
        await until(lambda: len(place.lossy.calls) == 1)
        t.clock.advance(LIMITS.lock_ms / 1000)
        assert await place.lock(0) is None
        await place.partition.flush()
        assert place.lossy.calls == [["release"], ["release"]]
        assert not await place.ben_locks()
        t.clock.advance(1)
        assert await place.ben_locks()


async def test_a_lost_lock_among_neighbours_is_logged_as_their_range(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker()
    mails = app.queue("mails", value=int, partitions=1)
    began = list[int]()
    may_finish = asyncio.Event()

    @mails.worker(concurrency=3)
    async def deliver(number: int) -> None:
        began.append(number)
        await may_finish.wait()

    async with app.test():
        for number in range(3):
            await mails.send(number)
        await until(lambda: len(began) == 3)
        [partition] = instance_of(app).jobs[0]._locks.partitions
        await partition.share.acknowledge(partition.member_id, LIMITS, [Acknowledgement("accept", 1, 1)], -1)
        may_finish.set()
        await until(lambda: "may run twice" in caplog.text)
        assert "the lock of up to 3 jobs of mails:0:0 to mails:0:2" in caplog.text
        assert app.health()["queues"][0]["reruns"]["lost_lock"] == 3


async def test_a_lost_lock_keeps_its_age_if_another_job_is_locked_before_it_is_reported() -> None:
    async with a_place() as (t, place):
        place.lossy.calls.append([])  # so no reply is lost
        job = await place.lock(0)
        assert job is not None
        stall_s = 2 * LIMITS.lock_ms / 1000
        t.clock.advance(stall_s)
        assert await place.ben_locks()
        other = ConsumerRecord("jobs", 0, 1, 0, None, b"")
        await place.share.acquire("ann", LIMITS, end=2, max_records=1)
        job.finish()
        place.partition.add_job(other, 1, 0.0, expired=False, read_began_s=t.clock.now_s())
        await place.partition.flush()
        assert list(place.lost_after_s) == ["jobs:0:0"]
        assert place.lost_after_s["jobs:0:0"] >= stall_s
