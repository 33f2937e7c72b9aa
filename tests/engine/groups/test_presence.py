"""Which members count as absent, and what is freed when they are gone. These members are clients of a worker."""

from collections.abc import AsyncIterator
from functools import partial

import pytest

from redbroker.app.wiring.engine import open_engine, open_in_memory
from redbroker.client.clock import ManualClock
from redbroker.engine import Engine
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.presence import Sighting
from redbroker.engine.rules.reconciliation import LEAVE
from redbroker.engine.rules.share_group import JOIN, ShareHeartbeat
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.settings.config import Settings
from tests.support.servers import Server

KEY = GroupKeys("rb", "q").presence


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    """An engine with the members `a` and `b` in the share group `q`. Both are present, with `+a` and `+b`."""
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        await engine.topics.ensure("q", partitions=1)
        for member_id in "ab":
            await engine.groups.share_heartbeat("q", ShareHeartbeat(member_id, JOIN, topics=("q",)))
            await check(engine, member_id)
        yield engine


async def check(engine: Engine, member_id: str, holder: str | None = None) -> Sighting:
    return await engine.presence.check("q", member_id, holder or f"+{member_id}", [])


async def close(engine: Engine, member_id: str) -> None:
    await engine.presence.note_closed("q", member_id, f"+{member_id}")


async def list_members(engine: Engine) -> list[str]:
    group = await engine.groups.get("q")
    assert group is not None
    return sorted(group.members)


async def test_a_member_that_is_gone_loses_its_session_and_keeps_its_permits(engine: Engine) -> None:
    limits = [("", 0, 0, 1, 0)]  # one job may run
    await engine.part(JobParts).limits.take_permits("q", "b", 1, 60_000, limits, [0])
    await close(engine, "b")
    sighting = await check(engine, "a")
    assert sighting.absent_ids == ("b",)
    await engine.presence.remove_gone("q", sighting.era, ["a", "b"])
    assert await list_members(engine) == ["a"]
    grants, _ = await engine.part(JobParts).limits.take_permits("q", "a", 1, 60_000, limits, [0])
    assert grants == [False]
    assert not (await check(engine, "a")).has_peers


async def test_a_member_that_returns_at_the_last_moment_stays(engine: Engine) -> None:
    await close(engine, "b")
    sighting = await check(engine, "a")
    await check(engine, "b", holder="+new")
    await engine.presence.remove_gone("q", sighting.era, ["b"])
    assert await list_members(engine) == ["a", "b"]


async def test_the_late_end_of_an_earlier_connection_means_nothing(engine: Engine) -> None:
    await check(engine, "b", holder="+new")
    await close(engine, "b")
    assert not (await check(engine, "a")).absent_ids


async def test_no_member_is_absent_after_another_has_lost_its_connection_and_lives(engine: Engine) -> None:
    await close(engine, "b")
    assert not (await check(engine, "a", holder="+new")).absent_ids


async def test_no_member_is_absent_by_what_another_server_has_seen(engine: Engine, valkey: Server) -> None:
    valkey.command("HSET", KEY, "", "other:1", "b", "other:1 =b 1")
    assert not (await check(engine, "a")).absent_ids


async def test_a_member_that_has_left_can_die_while_it_finishes_its_jobs(engine: Engine) -> None:
    await engine.groups.share_heartbeat("q", ShareHeartbeat("b", LEAVE))
    assert (await check(engine, "b")).is_present
    await close(engine, "b")
    assert (await check(engine, "a")).absent_ids == ("b",)


async def test_nothing_stays_of_members_that_have_ended(engine: Engine, valkey: Server) -> None:
    valkey.command("HSET", KEY, "vanished", "other:1 +c 1")
    assert not (await check(engine, "unknown")).is_present
    await check(engine, "a")
    for member_id in "ab":
        await engine.presence.forget("q", member_id)
    assert not valkey.command("EXISTS", KEY)


@pytest.mark.parametrize(
    ("age_s", "delay_s", "next_delay_s"),
    [(1, 15, 15), (5, 15, None), (15, 15, 30), (20, 30, None), (30, 30, 45), (45, 45, 45), (60, 45, 15)],
)
async def test_repeated_takeovers_of_partitions_back_off(age_s: int, delay_s: int, next_delay_s: int | None) -> None:
    clock = ManualClock()
    async with open_in_memory(Settings(), clock.now_ms) as engine:
        keys = GroupKeys("rb", "q")
        call = partial(engine.storage.call, keys.head)
        takeover = f"{clock.now_ms() - age_s * 1000} {delay_s * 1000}"
        await call("HSET", keys.head, "type", "consumer", "takeover", takeover)
        await call("HSET", keys.presence, "", ":1", "b", ":1 - 1")
        gone_ids = await engine.presence._run("expire", "q", era=":1", other_ids=["b"])
        assert gone_ids == ([b"b"] if next_delay_s else [])
        _, stored_delay_ms = (await call("HGET", keys.head, "takeover")).split()
        assert int(stored_delay_ms) == (next_delay_s or delay_s) * 1000
