"""Sessions, deadlines and offsets end on time. No request sees an expired member, even before the regular check."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.groups import maintenance
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.classic_group import Leave, LeaveGroup
from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat
from redbroker.engine.rules.streams_groups.topology import Topology
from tests.engine.groups.group_requests import Call, heartbeat, intercept, load_member_ids
from tests.kafka_clients.share_groups.scenes import ANSWERS, existing
from tests.kafka_clients.test_share_members_like_kafka import DIFFERENT, KAFKA
from tests.kafka_clients.transactions.stage import Stage
from tests.support.engines import engine_on
from tests.support.errors import error_of
from tests.support.members import Member, enter_together
from tests.support.servers import Server
from tests.support.virtual_redis import block_loop
from tests.support.virtual_time import VirtualLoop
from tests.support.waiting import until
from tests.support.wire_client import WireClient, _structs
from tests.support.worker import DirectWorker

REQUESTS = (
    "ShareGroupHeartbeat, join",
    "ShareGroupDescribe",
    "ConsumerGroupHeartbeat, join",
    "ConsumerGroupDescribe",
    "JoinGroup",
    "DescribeGroups",
    "OffsetCommit v9",
    "OffsetDelete",
    "AlterShareGroupOffsets",
    "DeleteShareGroupOffsets",
    "DeleteGroups",
    "ListGroups",
)


class DirectClient(WireClient):
    """Sends requests to a worker without sockets."""

    def __init__(self, worker: DirectWorker) -> None:
        super().__init__("127.0.0.1", 0)
        self.worker = worker

    async def ask(self, name: str, version: int, **fields: Any) -> Any:
        return await self.worker.send(self.api(name), version, **_structs(self.api(name).request, fields))


@pytest.fixture
async def worker(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[DirectWorker]:
    """Coordinates all groups, and has no regular checks."""
    monkeypatch.setattr(maintenance.Maintenance, "_until_next_round", lambda self: asyncio.Event().wait())
    monkeypatch.setattr(maintenance, "LONG_S", 60)
    async with engine_on(valkey, group_initial_rebalance_delay_ms=0, group_min_session_timeout_ms=100) as engine:
        await engine.workers.register("127.0.0.1", 19_092)
        engine.pauses.on_long_pause = lambda seconds: None
        yield DirectWorker(engine, engine.settings)


@pytest.mark.parametrize("kind", ["classic", "consumer", "share"])
async def test_the_answers_are_those_of_kafka_for_an_empty_group(
    worker: DirectWorker, valkey: Server, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(maintenance, "SESSION_S_MIN", 0)
    stage = Stage(DirectClient(worker))
    scene = f"to a group: {kind}, empty"
    await stage.new_topic(stage.topic)
    answers = {}
    for request in REQUESTS:
        group, member = await existing(stage, kind)
        beats = GroupKeys(worker.settings.key_prefix, group).beats
        assert valkey.command("ZADD", beats, "XX", "CH", "1.5", member["id"]) == 1
        worker.engine.groups.on_change(group, False)
        answers[request] = await ANSWERS[request](stage, group, member)
    expected = KAFKA[scene] | DIFFERENT.get(scene, {})
    assert answers == {request: expected[request] for request in REQUESTS}


async def test_a_streams_group_whose_last_session_has_ended_is_empty(
    worker: DirectWorker, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "SESSION_S_MIN", 0)
    monkeypatch.setattr(maintenance, "OVERDUE_MS", maintenance.NEVER_OVERDUE_MS)
    groups = worker.engine.groups
    await groups.streams_heartbeat("g", StreamsHeartbeat("a", 0, topology=Topology(0, ())))
    assert (await groups.delete(["g"]))[0] is not None
    assert valkey.command("ZADD", "rb:{g:g}:beats", "XX", "CH", "1.5", "a") == 1
    groups.on_change("g", False)
    assert await groups.delete(["g"]) == [None]


@pytest.mark.virtual_time
async def test_a_static_member_stays_until_its_session_ends_and_no_longer(
    worker: DirectWorker, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "OVERDUE_MS", maintenance.NEVER_OVERDUE_MS)
    groups = worker.engine.groups
    await Member(groups, "g", "a", instance_id="pod-1", session_timeout_ms=1_000).enter()
    end_ms = float(valkey.command("ZRANGE", "rb:{g:g}:beats", 0, 0, "WITHSCORES")[1])

    def ended() -> bool:
        seconds, microseconds = map(int, valkey.command("TIME"))
        return seconds * 1000 + microseconds // 1000 >= end_ms

    async def deleted() -> bool:
        was_due = ended()
        [error] = await groups.delete(["g"])
        assert not was_due if error else ended()
        return not error

    await until(deleted)


# --- sessions and deadlines ----------------------------------------------------------------------------------------


def move_wall_clock(seconds: float) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    loop.wall_s += seconds


async def expect_removal(engine: Engine, earliest_s: float, latest_s: float, member_id: str = "a") -> None:
    """Require that the member is removed between these times from now, without any request."""
    await asyncio.sleep(earliest_s)
    assert member_id in await load_member_ids(engine)
    await asyncio.sleep(latest_s - earliest_s)
    assert member_id not in await load_member_ids(engine)


@pytest.mark.virtual_time
@pytest.mark.parametrize("renewal", ["none", "heartbeat", "join", "new epoch"])
async def test_a_session_ends_one_timeout_after_its_last_renewal(engine: Engine, renewal: str) -> None:
    join = heartbeat("a", session_timeout_ms=2_300)
    await engine.groups.handle("g", join)
    if renewal != "none":
        await asyncio.sleep(1.1)
    if renewal == "heartbeat":
        await engine.groups.consumer_heartbeat("g", heartbeat("a", 1))
    elif renewal == "join":
        await engine.groups.handle("g", join)
    elif renewal == "new epoch":
        await engine.groups.handle("g", heartbeat("a", 1, topics=("clicks",)))
    await expect_removal(engine, 2.25, 2.35)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("timeout_ms", "left_s"), [(3_000, 3), (500, 1)])
async def test_a_longer_session_timeout_applies_at_once_and_a_shorter_one_does_not(
    valkey: Server, timeout_ms: int, left_s: float
) -> None:
    async with engine_on(valkey, group_consumer_session_timeout_ms=2_000) as engine:
        await engine.groups.handle("g", heartbeat("a"))
    await asyncio.sleep(1)
    async with engine_on(valkey, group_consumer_session_timeout_ms=timeout_ms, group_tend_ms=200) as engine:
        await engine.groups.handle("g", heartbeat("b"))
        await expect_removal(engine, left_s - 0.1, left_s + 0.1)


@pytest.mark.virtual_time
async def test_the_session_of_a_classic_member_rests_while_it_waits_for_a_rebalance(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", maintenance.log.name)
    async with engine_on(valkey, group_min_session_timeout_ms=100, group_tend_ms=200) as engine:
        waiting, slow = (Member(engine.groups, "g", name, session_timeout_ms=500) for name in "ab")
        await enter_together(waiting, slow)
        joining = asyncio.create_task(waiting.join())
        for _ in range(4):
            await asyncio.sleep(0.3)
            assert await error_of(slow.heartbeat()) is ErrorCode.REBALANCE_IN_PROGRESS
        await asyncio.gather(joining, slow.join())
        assert not caplog.records
        await expect_removal(engine, 0.45, 0.55, waiting.member_id)
        assert "expired" in caplog.text


@pytest.mark.virtual_time
async def test_a_new_deadline_ends_on_time_in_a_group_that_was_quiet(engine: Engine) -> None:
    await engine.topics.create("orders", 2)
    await engine.groups.step("g", heartbeat("a", rebalance_timeout_ms=2_300))
    await asyncio.sleep(1.1)
    await engine.groups.step("g", heartbeat("b"))
    await engine.groups.step("g", heartbeat("a", 1))  # it must revoke a partition
    await expect_removal(engine, 2.25, 2.35)


@pytest.mark.virtual_time
@pytest.mark.parametrize("disturbance", ["clock jump", "slow check", "blocked check", "failed check"])
async def test_a_session_begins_again_if_the_check_at_its_end_is_disturbed(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, disturbance: str
) -> None:
    disturbed = asyncio.Event()

    async def disturb(call: Call) -> Any:
        if disturbance == "clock jump":
            move_wall_clock(3)
        elif disturbance == "slow check":
            await asyncio.sleep(1.2)
        elif disturbance == "blocked check":
            block_loop(1.2)
        disturbed.set()
        if disturbance == "failed check":
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT)
        return await call()

    async with engine_on(valkey, group_tend_ms=200) as engine:
        await engine.groups.step("g", heartbeat("a", session_timeout_ms=1_000))
        await asyncio.sleep(0.9)
        intercept(monkeypatch, engine, "expired_members", disturb)
        await asyncio.wait_for(disturbed.wait(), 5)
        await asyncio.sleep(0.9)
        await engine.groups.consumer_heartbeat("g", heartbeat("a", 1))
        await expect_removal(engine, 0.95, 1.05)


@pytest.mark.virtual_time
async def test_a_session_begins_again_only_once_after_a_heartbeat(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", maintenance.log.name)
    async with engine_on(valkey, group_tend_ms=200) as engine:
        await engine.groups.step("g", heartbeat("a", session_timeout_ms=3_000))
        for _ in range(2):
            await asyncio.sleep(0.5)
            block_loop(1.2)
        await expect_removal(engine, 1.2, 1.6)
    assert caplog.text.count("expired") == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize(("unwatched_s", "left_s"), [(2, 0), (8, 1)])
async def test_a_session_that_ended_long_before_any_check_begins_again(
    valkey: Server, unwatched_s: float, left_s: float
) -> None:
    async with engine_on(valkey) as engine:
        await engine.groups.step("g", heartbeat("a", session_timeout_ms=1_000))
    await asyncio.sleep(unwatched_s)
    async with engine_on(valkey, group_tend_ms=200) as engine:
        await engine.groups.get("g")
        await expect_removal(engine, left_s, left_s + 0.3)


@pytest.mark.virtual_time
@pytest.mark.parametrize("change", ["the last worker stops", "this process becomes the worker"])
async def test_sessions_begin_again_when_a_running_process_takes_a_group_over(valkey: Server, change: str) -> None:
    async with engine_on(valkey, group_tend_ms=200) as engine:
        async with engine_on(valkey) as coordinator:
            await coordinator.workers.register("127.0.0.1", 1)
            await engine.workers.refresh()
            await engine.groups.step("g", heartbeat("a", session_timeout_ms=2_000))
            await asyncio.sleep(1.5)
            await engine.groups.consumer_heartbeat("g", heartbeat("a", 1))
            await asyncio.sleep(1)
            await coordinator.workers.deregister()
        if change == "this process becomes the worker":
            await engine.workers.register("127.0.0.1", 2)
        await engine.workers.refresh()
        await expect_removal(engine, 1.95, 2.3)


@pytest.mark.virtual_time
async def test_only_the_coordinator_removes_members(valkey: Server) -> None:
    """Only the coordinator knows whether heartbeats have waited in its sockets."""
    async with engine_on(valkey, group_tend_ms=200) as engine, engine_on(valkey, group_tend_ms=600_000) as coordinator:
        await engine.groups.step("g", heartbeat("a", session_timeout_ms=1_100))
        await asyncio.sleep(0.3)
        await coordinator.workers.register("127.0.0.1", 1)
        await engine.workers.refresh()
        await asyncio.sleep(2.5)
        await engine.groups.describe(["g"])
        assert await load_member_ids(engine) == ["a"]


@pytest.mark.virtual_time
async def test_a_member_whose_session_was_evicted_still_expires(engine: Engine, valkey: Server) -> None:
    await engine.groups.step("g", heartbeat("a", session_timeout_ms=1_000))
    valkey.command("DEL", "rb:{g:g}:sessions")
    block_loop(1.2)
    await asyncio.sleep(1.1)
    assert await load_member_ids(engine) == []


@pytest.mark.virtual_time
async def test_offsets_may_be_changed_as_soon_as_the_last_session_has_ended(valkey: Server) -> None:
    async with engine_on(valkey, group_tend_ms=600_000) as engine:
        await maintenance.require_empty(engine.groups, engine.settings, "g")
        await engine.groups.step("g", heartbeat("a"))
        assert (
            await error_of(maintenance.require_empty(engine.groups, engine.settings, "g")) is ErrorCode.NON_EMPTY_GROUP
        )
        move_wall_clock(3_600)
        await maintenance.require_empty(engine.groups, engine.settings, "g")
        assert await load_member_ids(engine) == []


@pytest.mark.virtual_time
async def test_only_members_that_are_really_removed_are_reported_as_expired(valkey: Server) -> None:
    """Their transactions are aborted."""
    reported: list[str] = []

    async def report(name: str, member_ids: Any) -> None:
        reported.extend(member_ids)

    async with engine_on(valkey, group_tend_ms=600_000) as engine:
        checks = maintenance.Maintenance(
            engine.groups, engine.offsets, engine.workers, engine.settings, report, engine.lags
        )
        await checks.expire("g", ("a",))
        await engine.groups.step("g", heartbeat("a"))
        await engine.groups.step("g", heartbeat("b", instance_id="pod-0"))
        await checks.expire("g", ("a", "b"))
        assert reported == []
        move_wall_clock(60)
        await checks.expire("g", ("a", "b", "unknown"))
        assert sorted(reported) == ["a", "pod-0"]


# --- the list of groups, and offsets -------------------------------------------------------------------------------


@pytest.mark.virtual_time
async def test_wrong_entries_in_the_list_are_corrected_and_a_new_group_has_time_to_appear(valkey: Server) -> None:
    async with engine_on(valkey) as engine:
        await engine.groups.step("g", heartbeat("a"))
        await engine.offsets.commit("simple", [Commit("orders", 0, 1)])
        correct = set(await engine.groups.list())
        await engine.groups.group_list.add("simple", await engine.groups.get("g"))
        await engine.groups.group_list.add("g", None)
        await engine.groups.group_list.add("never stored", None)
    async with engine_on(valkey) as engine:
        await engine.workers.register("127.0.0.1", 1)
        await asyncio.sleep(3.5)
        assert [group.name for group in set(await engine.groups.list()) - correct] == ["never stored"]
        await asyncio.sleep(4)
        assert set(await engine.groups.list()) == correct


@pytest.mark.virtual_time
async def test_old_offsets_expire_only_if_no_member_can_need_them(valkey: Server) -> None:
    names = ["connect", "empty", "joining", "just left", "other topic", "reading", "rebalancing", "simple"]
    settings = {"offsets_retention_minutes": 1, "offsets_retention_check_ms": 1_000}
    async with engine_on(valkey, **settings) as engine:
        await engine.workers.register("127.0.0.1", 1)
        groups = engine.groups
        members = {name: Member(groups, name, "a", session_timeout_ms=600_000) for name in names}
        for name in names:
            await engine.offsets.commit(name, [Commit("orders", 0, 1)])
        for name in ("empty", "just left", "reading"):
            await members[name].enter()
        await groups.handle("empty", LeaveGroup((Leave(members["empty"].member_id),)))
        move_wall_clock(61)
        await groups.handle("just left", LeaveGroup((Leave(members["just left"].member_id),)))
        for name in ("empty", "joining"):  # a client only requests a member id
            await groups.handle(name, members[name].join_event(member_id=""))
        await members["connect"].sync(await members["connect"].join(protocol_type="connect"))
        await Member(groups, "other topic", "a", topics=["clicks"]).enter()
        await Member(groups, "rebalancing", "a", topics=["clicks"]).join()
        await asyncio.sleep(2.5)
        with_offsets = [name for name in names if await engine.offsets.fetch(name)]
        assert with_offsets == ["connect", "just left", "reading", "rebalancing"]
        assert {group.name for group in await groups.list()} == set(names) - {"simple"}
