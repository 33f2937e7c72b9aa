"""Permits for rates and for running jobs, in Redis."""

import asyncio
import random
from collections.abc import Sequence

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.keys import GroupKeys
from redbroker.features.jobs.storage.limits import NO_LIMIT, Limit
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.settings.config import Settings
from tests.engine.shares.conftest import engine as engine
from tests.support.servers import Server

HOUR_MS = 3_600_000


class Process:
    """Runs jobs under a limit of the queue, index 0, and one of the function `f`, index 1."""

    def __init__(self, engine: Engine, name: str, queue: Limit, function: Limit = NO_LIMIT) -> None:
        self.engine = engine
        self.name = name
        self.limits = {"": queue, "f": function}
        self.call = 0
        self.lease_ms = HOUR_MS

    async def take(self, wanted: Sequence[int], held: tuple[int, int] = (0, 0), step: int = 1) -> list[bool]:
        self.call += step
        limits = [(name, *limit.totals, count) for (name, limit), count in zip(self.limits.items(), held, strict=True)]
        grants, self.rooms = await self.engine.part(JobParts).limits.take_permits(
            "jobs", self.name, self.call, self.lease_ms, limits, wanted
        )
        return grants


async def test_a_job_needs_room_in_both_limits_and_a_refused_one_uses_neither(engine: Engine) -> None:
    ann, ben = (Process(engine, name, Limit(4, HOUR_MS), Limit(running_max=1)) for name in ("ann", "ben"))
    assert await ann.take([1, 1, 0]) == [True, False, True]
    assert await ben.take([1]) == [False]
    assert await ann.take([], held=(1, 0)) == []
    assert await ben.take([0, 1, 0]) == [True, True, False]
    [(room, wait_ms), function_room] = ben.rooms
    assert (room, function_room) == (0, (0, 0))
    assert HOUR_MS - 60_000 < wait_ms <= HOUR_MS
    states = await engine.part(JobParts).limits.load_states("jobs", [])
    assert states == [(None, "4/h", None, 3, 4, 0, True, None, False), ("f", None, 1, 1, 0, 0, True, None, False)]


async def test_a_repeated_call_counts_once_and_an_older_one_not_at_all(engine: Engine) -> None:
    ann = Process(engine, "ann", Limit(5, HOUR_MS, running_max=2))
    assert await ann.take([0, 0, 0]) == [True, True, False]
    assert await ann.take([0, 0, 0], step=0) == [True, True, False]
    assert await ann.take([0], step=-1) == [False]
    [state] = await engine.part(JobParts).limits.load_states("jobs", [])
    assert (state.running, state.started) == (2, 2)


@pytest.mark.virtual_time
async def test_permits_end_with_their_lease_unless_it_is_renewed(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        ann, ben = (Process(engine, name, Limit(running_max=1)) for name in ("ann", "ben"))
        ann.lease_ms = 1_000
        assert await ann.take([0]) == [True]
        for _ in range(3):
            await asyncio.sleep(0.7)
            assert await ben.take([0]) == [False]
            await ann.take([], held=(1, 0))
        await asyncio.sleep(1.1)
        assert await ben.take([0]) == [True]


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("starts_max", [3, 1_000])
async def test_no_span_has_more_starts_than_the_rate_and_little_room_is_lost(valkey: Server, starts_max: int) -> None:
    draw = random.Random(starts_max)
    now_s = asyncio.get_running_loop().time
    starts = list[tuple[float, float]]()  # the times before and after the call
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        ann = Process(engine, "ann", Limit(starts_max, 10_000))
        for _ in range(500):
            await asyncio.sleep(draw.uniform(0, 0.1))
            before_s = now_s()
            grants = await ann.take([0] * draw.randint(1, 12))
            starts += [(before_s, now_s())] * sum(grants)
            if not all(grants):
                assert starts[-starts_max][1] > before_s - 10.11, "at most a hundredth of the span too long"
        key = GroupKeys("rb", "jobs").limits
        log = await engine.storage.call(key, "HGET", key, "starts 10000 =")
    assert len(log.split()) <= 2 * 102
    assert len(starts) > 2 * starts_max
    assert all(later[1] - first[0] > 9.998 for first, later in zip(starts, starts[starts_max:], strict=False))


async def test_limits_go_with_their_group(engine: Engine) -> None:
    await engine.topics.create("jobs", 1)
    await engine.share_offsets.create("jobs", ["jobs"])
    await Process(engine, "ann", Limit(1, HOUR_MS)).take([0])
    key = GroupKeys("rb", "jobs").limits
    assert await engine.storage.call(key, "PTTL", key) > HOUR_MS
    await engine.groups.delete(["jobs"])
    assert not await engine.storage.call(key, "EXISTS", key)


async def test_a_full_redis_gives_permits(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        valkey.command("CONFIG", "SET", "maxmemory", "1")
        try:
            assert await Process(engine, "ann", Limit(1, HOUR_MS)).take([0, 0]) == [True, False]
        finally:
            valkey.command("CONFIG", "SET", "maxmemory", "0")


@pytest.mark.parametrize("span_ms", [HOUR_MS // 2, HOUR_MS + 60_000, 24 * HOUR_MS])
async def test_a_rate_with_another_span_counts_the_earlier_starts(engine: Engine, span_ms: int) -> None:
    old = Process(engine, "old", Limit(3, HOUR_MS))
    new = Process(engine, "new", Limit(4, span_ms))
    assert await old.take([0, 0]) == [True, True]
    assert await new.take([0]) == [True]
    assert await old.take([0]) == [False]
    assert await new.take([0, 0]) == [True, False]
    [(_, wait_ms), _] = new.rooms
    assert span_ms - 60_000 < wait_ms <= span_ms


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_permits_run_out_only_while_processes_call(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        ann, ben = (Process(engine, name, Limit(running_max=1)) for name in ("ann", "ben"))
        ann.lease_ms = 60_000
        ben.lease_ms = 60_000
        assert await ann.take([0]) == [True]
        await asyncio.sleep(900)  # longer than limits without permits stay stored
        for _ in range(6):
            assert await ben.take([0]) == [False]
            await asyncio.sleep(10)
        assert await ben.take([0]) == [True]
