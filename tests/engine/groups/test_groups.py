"""Groups on real Redis servers, with one or several workers."""

import asyncio
import contextlib
import json
import time
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.groups import event_batch
from redbroker.engine.groups import groups as groups_module
from redbroker.engine.groups.group_types import step
from redbroker.engine.groups.maintenance import Maintenance
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import GroupKeys
from redbroker.engine.rules.assignors import NO_PARTITIONS
from redbroker.engine.rules.classic_group import (
    ClassicGroup,
    Heartbeat,
    JoinGroupResponse,
    Leave,
    LeaveGroup,
    SyncGroup,
)
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.group import Delayed, Expire, Tick
from redbroker.engine.rules.reconciliation import LEAVE_STATIC
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.engine.rules.streams_groups.heartbeat import StreamsHeartbeat
from redbroker.engine.rules.streams_groups.topology import Topology
from redbroker.engine.transactions.members import abort_member_transactions
from redbroker.settings.config import Settings
from tests.engine.groups.group_requests import Call, heartbeat, intercept, load_member_ids
from tests.support.engines import engine_on
from tests.support.errors import error_of
from tests.support.failures import configured
from tests.support.members import Member, enter_together
from tests.support.servers import Server
from tests.support.signs import still_waits, until_called
from tests.support.storages import impatient
from tests.support.virtual_redis import block_loop
from tests.support.waiting import until

FAST = {
    "group_initial_rebalance_delay_ms": 30,
    "group_min_session_timeout_ms": 100,
    "group_tend_ms": 50,
    "worker_heartbeat_ms": 100,
    "worker_timeout_ms": 600,
}


def opened(server: Any, **settings: Any) -> AbstractAsyncContextManager[Engine]:
    return engine_on(server, **(FAST | settings))


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with opened(valkey) as engine:
        yield engine


@pytest.fixture
async def other(valkey: Server) -> AsyncIterator[Engine]:
    """A second process."""
    async with opened(valkey) as engine:
        yield engine


def head(server: Server, group: str = "g") -> dict[str, str]:
    flat = [word.decode() for word in server.command("HGETALL", f"rb:{{g:{group}}}:head")]
    return dict(zip(flat[::2], flat[1::2], strict=True))


async def until_state(server: Server, state: str, group: str = "g") -> None:
    await until(lambda: head(server, group).get("phase") == state)


def assignment(server: Server, group: str = "g") -> dict[str, str]:
    flat = [word.decode() for word in server.command("HGETALL", f"rb:{{g:{group}}}:assignment")]
    return dict(zip(flat[::2], flat[1::2], strict=True))


# --- joining ------------------------------------------------------------------------------------------------


@pytest.mark.virtual_time
async def test_one_member_gets_its_assignment_in_less_than_a_second(valkey: Server) -> None:
    async with opened(valkey, group_initial_rebalance_delay_ms=Settings().group_initial_rebalance_delay_ms) as engine:
        began_s = time.monotonic()
        await Member(engine.groups, "g", "a").enter()
        assert time.monotonic() - began_s < 0.7


async def test_members_of_two_workers_share_one_generation(valkey: Server) -> None:
    async with opened(valkey) as one, opened(valkey) as two:
        members = [Member((one, two)[n % 2].groups, "g", f"m{n}") for n in range(6)]
        await enter_together(*members)
        assert len({member.generation for member in members}) == 1
        assert sorted(assignment(valkey)) == [f"orders:{n}" for n in range(8)]
        group = await one.groups.get("g")
        assert group == await two.groups.get("g")
        assert set(group.members) == {member.member_id for member in members}
        assert all([await member.heartbeat() for member in members])


async def test_two_hundred_members_can_join_at_once(valkey: Server) -> None:
    """On a busy machine, some members miss the first rebalance. `make bench` measures the time."""
    async with opened(valkey, group_initial_rebalance_delay_ms=200) as one, opened(valkey) as two:
        members = [Member((one, two)[n % 2].groups, "g", f"m{n}", partitions=400) for n in range(200)]
        await enter_together(*members)
        assert len({member.assignment for member in members}) == 200


async def test_the_larger_a_group_the_fewer_members_join_in_one_batch(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def join(numbers: range) -> None:
        joins = (ConsumerHeartbeat(f"m{each}", 0, rebalance_timeout_ms=60_000, topics=("t",)) for each in numbers)
        await asyncio.gather(*(engine.groups.step("g", each) for each in joins))

    sizes: list[int] = []
    apply = engine.groups._apply
    monkeypatch.setattr(
        engine.groups, "_apply", lambda cached, events: sizes.append(len(events)) or apply(cached, events)
    )
    monkeypatch.setattr("redbroker.engine.groups.groups.ASSIGNED_MAX", 50)
    monkeypatch.setattr("redbroker.engine.groups.groups.STALE_ATTEMPTS", 0)  # a slow machine divides no batch
    await join(range(10))
    await join(range(10, 25))
    await asyncio.gather(
        *(engine.groups.step("g", ConsumerHeartbeat(f"m{each}", each + 1)) for each in range(25)),
        return_exceptions=True,
    )
    assert sizes == [10, 5, 4, 3, 3, 25]


async def test_all_members_rebalance_after_a_join_and_after_a_leave(engine: Engine, valkey: Server) -> None:
    one = Member(engine.groups, "g", "one")
    two = Member(engine.groups, "g", "two")
    await one.enter()
    entering = asyncio.create_task(two.enter())
    await until_state(valkey, "PreparingRebalance")
    assert await error_of(one.heartbeat()) is ErrorCode.REBALANCE_IN_PROGRESS
    await asyncio.gather(one.enter(), entering)
    assert {owner.split()[0] for owner in assignment(valkey).values()} == {one.member_id, two.member_id}
    left = await engine.groups.handle("g", LeaveGroup((Leave(two.member_id),)))
    assert left.errors == (ErrorCode.NONE,)
    assert await error_of(one.heartbeat()) is ErrorCode.REBALANCE_IN_PROGRESS
    await one.enter()
    assert {owner.split()[0] for owner in assignment(valkey).values()} == {one.member_id}
    assert await error_of(two.heartbeat()) is ErrorCode.UNKNOWN_MEMBER_ID


async def test_a_delayed_request_is_woken_by_another_worker(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    recheck_s = 40  # a request that is not woken waits so long
    monkeypatch.setattr("redbroker.engine.groups.groups.RECHECK_S", recheck_s)
    async with opened(valkey) as one, opened(valkey) as two:
        leader = Member(one.groups, "g", "a")
        follower = Member(two.groups, "g", "b")
        await leader.enter()
        joining = asyncio.create_task(follower.join())
        await until_state(valkey, "PreparingRebalance")
        leading, following = await asyncio.gather(leader.join(), joining)
        assert leading.leader == leader.member_id
        waiting = asyncio.create_task(follower.sync(following))
        assert await still_waits(waiting, follower.groups._notifications)
        began_s = time.monotonic()
        await leader.sync(leading)
        await waiting
        assert time.monotonic() - began_s < recheck_s / 2
        assert follower.assignment not in (b"", leader.assignment)


async def test_a_cancelled_join_does_not_block_the_group(engine: Engine) -> None:
    gone = Member(engine.groups, "g", "gone")
    stays = Member(engine.groups, "g", "stays")
    joining = asyncio.create_task(gone.join())
    await asyncio.sleep(0.01)
    joining.cancel()
    joined = await stays.join()
    assert joined.error is ErrorCode.NONE


async def test_step_returns_delayed_instead_of_waiting(engine: Engine) -> None:
    answer = await engine.groups.step("g", Member(engine.groups, "g", "a").join_event(known_id_required=False))
    assert isinstance(answer, Delayed)


# --- heartbeats ---------------------------------------------------------------------------------------------


async def test_a_heartbeat_does_not_load_the_group(member: Member, valkey: Server) -> None:
    before = valkey.info("cmdstat_get")
    assert await member.heartbeat()
    assert valkey.info("cmdstat_get") == before
    member.instance_id = "unknown"
    assert await error_of(member.heartbeat()) is ErrorCode.UNKNOWN_MEMBER_ID


async def test_a_heartbeat_has_the_same_result_as_in_the_state_machine(engine: Engine) -> None:
    one = Member(engine.groups, "g", "one", instance_id="i")
    await one.enter()
    for member_id, generation, instance in [
        (one.member_id, one.generation, "i"),
        (one.member_id, one.generation, None),
        ("x", one.generation, "i"),
        ("x", one.generation, None),
        (one.member_id, one.generation, "j"),
        (one.member_id, 0, "i"),
    ]:
        try:
            await engine.groups.handle("g", Heartbeat(member_id, generation, instance))
            expected = None
        except KafkaError as error:
            expected = error.code
        try:
            await engine.groups.heartbeat("g", member_id, generation, instance)
            found = None
        except KafkaError as error:
            found = error.code
        assert found is expected


@pytest.mark.virtual_time
async def test_the_partitions_of_an_expired_member_move(engine: Engine, valkey: Server) -> None:
    lively, silent = (Member(engine.groups, "g", label, session_timeout_ms=300) for label in ("lively", "silent"))
    await enter_together(lively, silent)

    async def moved() -> bool:
        try:
            await lively.heartbeat()
        except KafkaError as error:
            assert error.code is ErrorCode.REBALANCE_IN_PROGRESS
            await lively.enter()
        return {owner.split()[0] for owner in assignment(valkey).values()} == {lively.member_id}

    await until(moved)
    assert await error_of(silent.heartbeat()) is ErrorCode.UNKNOWN_MEMBER_ID


@pytest.mark.virtual_time
async def test_a_static_member_is_removed_when_its_session_expires(valkey: Server) -> None:
    async with opened(valkey, group_tend_ms=1_200) as engine:
        await engine.workers.register("h", 1)
        member = Member(engine.groups, "g", "a", instance_id="pod-1", session_timeout_ms=1_500)
        await member.enter()
        began_s = time.monotonic()
        await until_state(valkey, "Empty")
        assert 1.4 < time.monotonic() - began_s < 2.1  # the next round would be at 2.4 s


async def test_a_group_becomes_empty_without_any_request(engine: Engine, valkey: Server) -> None:
    await engine.workers.register("h", 1)
    member = Member(engine.groups, "g", "a", session_timeout_ms=200)
    await member.enter()
    await until_state(valkey, "Empty")
    assert assignment(valkey) == {}
    assert valkey.command("EXISTS", "rb:{g:g}:beats", "rb:{g:g}:sessions") == 0

    async def listed() -> bool:  # the list is updated after the group
        [group] = await engine.groups.list()
        return (group.name, group.type, group.protocol_type, group.state) == ("g", "classic", "consumer", "Empty")

    await until(listed)


async def test_an_unused_member_id_expires(engine: Engine) -> None:
    member = Member(engine.groups, "g", "a", session_timeout_ms=150)
    answer: JoinGroupResponse = await engine.groups.handle("g", member.join_event())
    assert answer.error is ErrorCode.MEMBER_ID_REQUIRED

    async def expired() -> bool:
        group = await engine.groups.get("g")
        return isinstance(group, ClassicGroup) and not group.pending

    await until(expired)


# --- failures and pauses do not remove members ------------------------------------------------------------


@pytest.mark.virtual_time
async def test_another_worker_continues_with_the_same_generation_and_assignment(valkey: Server) -> None:
    async with opened(valkey) as two:
        await two.workers.register("h", 2)
        async with opened(valkey) as one:
            await one.workers.register("h", 1)
            members = [Member(one.groups, "g", f"m{n}", session_timeout_ms=1_000) for n in range(3)]
            await enter_together(*members)
            owners = assignment(valkey)
            generation = members[0].generation
            one.workers._own_worker = None  # as if it had crashed
        for member in members:
            member.groups = two.groups
        for _ in range(20):
            assert all([await member.heartbeat() for member in members])
            await asyncio.sleep(0.02)
        assert assignment(valkey) == owners
        assert int(head(valkey)["epoch"]) == generation


@pytest.mark.virtual_time
async def test_members_get_a_full_session_when_a_worker_takes_over(valkey: Server) -> None:
    async with opened(valkey) as one:
        member = Member(one.groups, "g", "a", session_timeout_ms=400)
        await member.enter()
    await asyncio.sleep(0.38)  # the session has nearly expired, and there is no worker
    async with opened(valkey) as two:
        await two.workers.register("h", 2)
        await asyncio.sleep(0.25)
        member.groups = two.groups
        assert await member.heartbeat()


@pytest.mark.parametrize("with_workers", [True, False])
@pytest.mark.virtual_time
async def test_a_dead_member_leaves_although_processes_restart_all_the_time(valkey: Server, with_workers: bool) -> None:
    async with opened(valkey) as first:
        await Member(first.groups, "g", "dead", session_timeout_ms=800).enter()
    began_s = time.monotonic()
    while head(valkey)["phase"] != "Empty":
        async with opened(valkey) as engine:
            if with_workers:
                await engine.workers.register("h", 1)
            else:
                await engine.groups.get("g")
            await asyncio.sleep(0.3)
        assert time.monotonic() - began_s < 10
    assert time.monotonic() - began_s > 0.7


async def test_members_stay_if_redis_is_down_for_longer_than_their_sessions() -> None:
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        async with opened(server, storage_retry_ms=50) as engine:
            await engine.workers.register("h", 1)
            members = [Member(engine.groups, "g", f"m{n}", session_timeout_ms=600) for n in range(3)]
            await enter_together(*members)
            server.kill()
            assert await error_of(members[0].heartbeat()) is ErrorCode.COORDINATOR_NOT_AVAILABLE
            await asyncio.sleep(0.8)
            server.start()

            async def all_beat() -> bool:
                with contextlib.suppress(KafkaError):
                    return all([await member.heartbeat() for member in members])
                return False

            await until(all_beat)
            assert head(server)["phase"] == "Stable"


async def test_members_stay_if_redis_had_too_few_replicas(engine: Engine, valkey: Server) -> None:
    await engine.workers.register("h", 1)
    member = Member(engine.groups, "g", "a", session_timeout_ms=300)
    await member.enter()
    with configured(valkey, "min-replicas-to-write", "1"):
        assert await error_of(member.heartbeat()) is ErrorCode.COORDINATOR_NOT_AVAILABLE
        await asyncio.sleep(0.5)
    await until_called(Maintenance, "_check_all")  # before the next heartbeat
    assert await member.heartbeat()


async def test_members_stay_if_redis_was_paused() -> None:
    with Server() as server:
        async with opened(server) as engine:
            await engine.workers.register("h", 1)
            member = Member(engine.groups, "g", "a", session_timeout_ms=500)
            await member.enter()
            with impatient(engine.storage, 200):
                server.stop()
                await asyncio.sleep(0.9)
                server.cont()

            async def beats() -> bool:
                with contextlib.suppress(KafkaError):
                    return await member.heartbeat()
                return False

            await until(beats)
            assert head(server)["phase"] == "Stable"


@pytest.mark.virtual_time
async def test_members_stay_if_the_worker_was_paused(engine: Engine) -> None:
    await engine.workers.register("h", 1)
    member = Member(engine.groups, "g", "a", session_timeout_ms=500)
    await member.enter()
    await asyncio.sleep(0.2)
    block_loop(1.3)
    await until_called(Maintenance, "_check_all")
    assert await member.heartbeat()


@pytest.mark.virtual_time
async def test_members_stay_if_the_worker_was_paused_during_maintenance(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    await engine.workers.register("h", 1)
    member = Member(engine.groups, "g", "a", session_timeout_ms=500)
    await member.enter()
    ended = partial(abort_member_transactions, engine.transactions)
    maintenance = Maintenance(engine.groups, engine.offsets, engine.workers, engine.settings, ended, engine.lags)
    await maintenance.run_round()
    maintenance._refresh_s = 0

    async def pause() -> None:
        block_loop(1.3)

    monkeypatch.setattr(engine.groups, "refresh_list", pause)
    await maintenance.run_round()
    assert await member.heartbeat()


@pytest.mark.parametrize("paused", ["worker", "Redis"])
async def test_a_pause_during_a_rebalance_removes_no_member(paused: str) -> None:
    with Server() as server:
        async with opened(server) as engine:
            await engine.workers.register("h", 1)
            timeouts = {"session_timeout_ms": 1_500, "rebalance_timeout_ms": 700}
            first, second = (Member(engine.groups, "g", name, **timeouts) for name in ("a", "b"))
            await enter_together(first, second)
            third = Member(engine.groups, "g", "c", **timeouts)
            entering = [asyncio.create_task(third.enter())]
            await until_state(server, "PreparingRebalance")
            if paused == "worker":
                time.sleep(1.2)  # noqa: ASYNC251
            else:
                server.stop()
                await asyncio.sleep(1.2)
                server.cont()
            assert await error_of(first.heartbeat()) is ErrorCode.REBALANCE_IN_PROGRESS
            assert await error_of(second.heartbeat()) is ErrorCode.REBALANCE_IN_PROGRESS
            known = first.member_id, second.member_id
            entering += [asyncio.create_task(each.enter()) for each in (first, second)]
            await asyncio.gather(*entering)
            assert (first.member_id, second.member_id) == known
            assert len({each.generation for each in (first, second, third)}) == 1


async def test_a_member_whose_heartbeat_waited_for_redis_has_revoked_in_time() -> None:
    with Server() as server:
        async with opened(server) as engine:
            await engine.topics.create("orders", 2)
            beat = partial(engine.groups.consumer_heartbeat, "g")
            join = partial(ConsumerHeartbeat, member_epoch=0, rebalance_timeout_ms=1_000, topics=("orders",))
            epoch = (await beat(join("a"))).member_epoch
            await beat(join("b"))
            kept = (await beat(ConsumerHeartbeat("a", epoch))).assigned
            server.stop()
            confirming = asyncio.create_task(beat(ConsumerHeartbeat("a", epoch, owned=kept)))
            await asyncio.sleep(1.3)
            server.cont()
            assert (await confirming).member_epoch == epoch + 1


async def test_generations_do_not_repeat_after_a_group_was_lost(member: Member, engine: Engine, valkey: Server) -> None:
    first = member.generation
    valkey.command("DEL", *(f"rb:{{g:g}}:{name}" for name in ("state", "head", "sessions", "beats", "assignment")))
    assert await error_of(member.heartbeat()) is ErrorCode.UNKNOWN_MEMBER_ID
    await asyncio.sleep(1)
    member.member_id = ""
    await member.enter()
    assert member.generation > first


# --- several workers, invalid input ---------------------------------------------------------------------------


async def test_the_assignment_is_empty_after_members_left_during_a_rebalance_at_another_worker(valkey: Server) -> None:
    async with opened(valkey) as one, opened(valkey) as two:
        first, second = (Member(one.groups, "g", name) for name in ("a", "b"))
        await enter_together(first, second)
        third = Member(one.groups, "g", "c")
        entering = asyncio.create_task(third.enter())
        await until_state(valkey, "PreparingRebalance")
        await one.groups.handle("g", LeaveGroup((Leave(first.member_id),)))
        assert any(owner.startswith("a-") for owner in assignment(valkey).values())  # of the last stable generation
        for each in (second, third):  # the other worker did not see the last stable generation
            await two.groups.handle("g", LeaveGroup((Leave(each.member_id),)))
        entering.cancel()
        await until_state(valkey, "Empty")
        assert assignment(valkey) == {}


async def test_workers_that_change_a_group_at_the_same_time_lose_no_member(valkey: Server) -> None:
    async with opened(valkey) as one, opened(valkey) as two, opened(valkey) as three:
        engines = (one, two, three)
        members = [Member(engines[n % 3].groups, "g", f"m{n}") for n in range(30)]

        async def retried(request: Any) -> None:
            """As a client does, if its worker has lost the race too often."""
            try:
                await request()
            except KafkaError as error:
                if "Too many processes change group" not in error.message:
                    raise
                await request()

        async def live(member: Member, rounds: int) -> None:
            for _ in range(rounds):
                await retried(member.enter)
                await retried(partial(member.groups.handle, "g", LeaveGroup((Leave(member.member_id),))))
                member.member_id = ""

        await asyncio.gather(*(live(member, 3) for member in members))

        async def empty() -> bool:
            group = await one.groups.get("g")
            return group is not None and not group.members

        await until(empty)
        assert assignment(valkey) == {}
        assert valkey.command("EXISTS", "rb:{g:g}:beats", "rb:{g:g}:sessions") == 0


async def test_a_worker_that_has_lost_a_race_reads_the_group_again_after_its_pause(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(valkey) as one, opened(valkey) as two:
        store = one.groups._store
        attempts = []

        async def change(engine: Engine) -> None:
            await engine.groups.step("g", Member(engine.groups, "g", f"m{len(attempts)}").join_event())

        async def overtaken(*words: Any, **options: Any) -> bool:
            if not attempts:
                await change(two)
            attempts.append(await store(*words, **options))
            await change(two)  # as during the pause
            return attempts[-1]

        monkeypatch.setattr(one.groups, "_store", overtaken)
        await change(one)
        assert not attempts[0] and True in attempts


async def test_a_group_that_two_workers_create_at_the_same_time_has_both_members(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(valkey) as one, opened(valkey) as two:
        other = Member(two.groups, "g", "b")
        add = one.groups.group_list.add

        async def slowly(*words: Any, **options: Any) -> None:
            await add(*words, **options)
            monkeypatch.undo()
            await other.enter()
            await one.groups.get("g")  # as DescribeGroups does

        monkeypatch.setattr(one.groups.group_list, "add", slowly)
        await one.groups.step("g", Member(one.groups, "g", "a").join_event())
        group = await two.groups.get("g")
        assert group is not None and other.member_id in group.members


async def test_a_group_that_leaves_the_cache_while_it_is_loaded_is_loaded_again(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = Member(engine.groups, "g", "a")
    run = engine.storage.run
    await member.enter()

    async def timed_out() -> None:
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, "An earlier call timed out.")

    async def late(script: Any, *words: Any, **options: Any) -> Any:
        reply = await run(script, *words, **options)
        if script.name == "load_group":
            monkeypatch.undo()
            assert await error_of(engine.groups._await_storage("g", timed_out())) is ErrorCode.COORDINATOR_NOT_AVAILABLE
        return reply

    monkeypatch.setattr(engine.storage, "run", late)
    group = await engine.groups.get("g")
    assert group is not None and member.member_id in group.members


async def test_a_lost_reply_does_not_add_a_member_twice(engine: Engine, valkey: Server) -> None:
    cached = engine.groups._get_cached("g")
    event = Member(engine.groups, "g", "a").join_event()
    await engine.groups.step("g", event)
    cached.version = None
    await engine.groups.step("g", event)
    group = await engine.groups.get("g")
    assert isinstance(group, ClassicGroup)
    assert list(group.pending) == [event.new_member_id]


@pytest.mark.parametrize("name", ["", "a\0b", "x" * 32_768])
async def test_an_invalid_group_id_is_rejected(engine: Engine, name: str) -> None:
    assert await error_of(engine.groups.heartbeat(name, "m", 1)) is ErrorCode.INVALID_GROUP_ID
    assert await error_of(engine.groups.get(name)) is ErrorCode.INVALID_GROUP_ID


@pytest.mark.parametrize("name", ["a}b", "{x}", "}:state", "ärger ☃🦊\n", "a" * 2_000, "g}:head", "{}", " ", "a:b\r*"])
async def test_a_group_can_have_any_other_name(engine: Engine, name: str) -> None:
    member = Member(engine.groups, name, "a")
    await member.enter()
    assert await member.heartbeat()
    assert [listed.name for listed in await engine.groups.list()] == [name]
    await engine.groups.handle(name, LeaveGroup((Leave(member.member_id),)))
    assert await engine.groups.delete([name]) == [None]
    assert await engine.groups.get(name) is None


async def test_a_cluster_stores_groups_on_every_master(cluster: Any) -> None:
    async with opened(cluster) as engine:
        members = [Member(engine.groups, f"g{n}", "a") for n in range(12)]
        await asyncio.gather(*(member.enter() for member in members))
        assert all([await member.heartbeat() for member in members])
        homes = {engine.storage.master_of(f"rb:{{g:g{n}}}:state".encode()) for n in range(12)}
        assert len(homes) == 3
        assert len(await engine.groups.list()) == 12


async def test_groups_work_with_redis_7(redis7: Server) -> None:
    async with opened(redis7) as engine:
        members = [Member(engine.groups, "g", f"m{n}") for n in range(3)]
        await enter_together(*members)
        assert all([await member.heartbeat() for member in members])


async def test_unreadable_assignments_are_accepted(engine: Engine, valkey: Server) -> None:
    member = Member(engine.groups, "g", "a")
    joined = await member.join()
    event = SyncGroup(member.member_id, joined.generation, assignments=((member.member_id, b"\xff" * 7),))
    synced = await engine.groups.handle("g", event)
    assert synced.assignment == b"\xff" * 7
    assert assignment(valkey) == {}


async def test_the_number_of_groups_is_limited(valkey: Server) -> None:
    async with opened(valkey, groups_max=2) as engine:
        for n in range(2):
            await Member(engine.groups, f"g{n}", "a").enter()
        assert await error_of(Member(engine.groups, "g2", "a").enter()) is ErrorCode.POLICY_VIOLATION


# --- reading and deleting -----------------------------------------------------------------------------------


async def test_a_group_is_stored_as_readable_json(member: Member, engine: Engine, valkey: Server) -> None:
    value = json.loads(valkey.command("GET", "rb:{g:g}:state"))
    assert value["type"] == "classic"
    assert value["phase"] == "Stable"
    assert value["leader"] == member.member_id
    assert assignment(valkey)["orders:0"] == f"{member.member_id} {member.generation} a 127.0.0.1"


async def test_only_empty_groups_can_be_deleted(member: Member, engine: Engine, valkey: Server) -> None:
    codes = [error and error.code for error in await engine.groups.delete(["g", "none"])]
    assert codes == [ErrorCode.NON_EMPTY_GROUP, ErrorCode.GROUP_ID_NOT_FOUND]
    await engine.groups.handle("g", LeaveGroup((Leave(member.member_id),)))
    assert await engine.groups.delete(["g"]) == [None]
    assert valkey.command("KEYS", "rb:{g:g}*") == []
    assert await engine.groups.list() == []
    assert await engine.groups.describe(["g"]) == [None]


async def test_a_group_that_is_missing_from_the_list_is_added_again(
    member: Member, engine: Engine, valkey: Server
) -> None:
    valkey.command("HDEL", "rb:{meta}:groups", "g")
    await engine.groups.refresh_list()
    assert [each.name for each in await engine.groups.list()] == ["g"]


@pytest.mark.virtual_time
async def test_the_list_does_not_return_to_the_state_before_a_deadline(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(valkey, group_initial_rebalance_delay_ms=500) as engine:
        update = engine.groups.group_list.update
        states = []

        def note_state(name: str, summary: bytes) -> Any:
            states.append(json.loads(summary)["phase"])
            return update(name, summary)

        with pytest.raises(TimeoutError):  # it never syncs, so only the deadline changes the group
            await asyncio.wait_for(Member(engine.groups, "g", "a").enter(), 0.2)
        monkeypatch.setattr(engine.groups.group_list, "update", note_state)
        await asyncio.sleep(1)
    assert states == ["CompletingRebalance"]


@pytest.mark.virtual_time
async def test_maintenance_corrects_an_outdated_state_in_the_list(engine: Engine) -> None:
    await Member(engine.groups, "g", "a", session_timeout_ms=60_000).enter()
    await asyncio.sleep(1)
    await engine.groups.group_list.add("g", None)
    assert [each.state for each in await engine.groups.list()] == ["Empty"]
    await asyncio.sleep(15)
    assert [each.state for each in await engine.groups.list()] == ["Stable"]


async def test_a_deleted_group_is_not_listed_again(valkey: Server) -> None:
    async with opened(valkey, group_tend_ms=60_000) as one, opened(valkey, group_tend_ms=60_000) as other:
        member = Member(one.groups, "g", "a")
        await member.enter()
        assert await other.groups.get("g") is not None
        text = one.groups.group_list.summaries["g"]
        await one.groups.handle("g", LeaveGroup((Leave(member.member_id),)))
        assert await one.groups.delete(["g"]) == [None]
        for engine in (one, other):
            await engine.groups.refresh_list()
            await engine.groups.group_list.update("g", text)  # by maintenance that began before the deletion
            assert await engine.groups.list() == []

        await other.offsets.commit("g", [Commit("orders", 0, 1)])  # its cached list still has the group
        assert [each.name for each in await one.groups.list()] == ["g"]


async def test_a_summary_that_cannot_be_read_hides_no_group(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        for name in ("a", "b"):
            await engine.groups.group_list.add(name, None)
        valkey.command("HSET", "rb:{meta}:groups", "a", '{"later": 1}')
        assert {each.name: each.state for each in await engine.groups.list()} == {"a": "Unknown", "b": "Empty"}


# --- waiting for changes -----------------------------------------------------------------------------------------


async def no_change(engine: Engine, version: int) -> None:
    """A wait may return too early, as the first one does after it subscribed, but not three times."""
    for _ in range(3):
        if not await engine.groups.wait_for_change("g", version, 0.2):
            return
    pytest.fail("The wait always returns too early.")


async def test_a_wait_ends_with_a_change_in_another_process(engine: Engine, other: Engine) -> None:
    await engine.topics.create("orders", 4)
    await other.topics.find("orders")
    await engine.groups.handle("g", heartbeat("a"))
    version = engine.groups.version("g")
    await no_change(engine, version)
    waiting = asyncio.create_task(engine.groups.wait_for_change("g", version, 20))
    assert await still_waits(waiting, engine.notifications)
    await other.groups.handle("g", heartbeat("b"))
    assert await waiting
    version = engine.groups.version("g")
    await other.groups.handle("g", heartbeat("c"))  # between `version` and the wait
    assert await engine.groups.wait_for_change("g", version, 20)
    assert engine.groups.version("g") > version


async def test_a_wait_ignores_changes_of_this_process_and_those_that_concern_no_other_member(
    engine: Engine, other: Engine
) -> None:
    await engine.topics.create("orders", 4)
    await other.topics.find("orders")
    await engine.groups.handle("g", heartbeat("a", instance_id="pod-0"))
    await engine.groups.handle("g", heartbeat("b"))
    version = engine.groups.version("g")  # after b's join, which this process applied
    await no_change(engine, version)
    waiting = asyncio.create_task(engine.groups.wait_for_change("g", version, 0.3))
    await asyncio.sleep(0.05)
    await other.groups.handle("g", ConsumerHeartbeat("a", LEAVE_STATIC, "pod-0"))  # it keeps its partitions
    assert not await waiting


async def test_a_static_member_that_leaves_temporarily_keeps_its_session(engine: Engine, valkey: Server) -> None:
    await engine.topics.create("orders", 4)
    await engine.groups.handle("g", heartbeat("a", instance_id="pod-0"))
    before = valkey.command("ZSCORE", "rb:{g:g}:beats", "a")
    await asyncio.sleep(0.01)
    await engine.groups.handle("g", ConsumerHeartbeat("a", LEAVE_STATIC, "pod-0"))
    assert valkey.command("ZSCORE", "rb:{g:g}:beats", "a") == before


async def test_a_rebalance_does_not_renew_the_sessions_of_others(engine: Engine, valkey: Server) -> None:
    """Otherwise, of several dead members, each would leave a whole session after the one before."""
    await engine.topics.create("orders", 4)
    await engine.groups.handle("g", heartbeat("a"))
    ends_ms = valkey.command("ZSCORE", "rb:{g:g}:beats", "a")
    epoch = head(valkey)["epoch"]
    await asyncio.sleep(0.01)
    await engine.groups.handle("g", heartbeat("b"))
    assert head(valkey)["epoch"] != epoch
    assert valkey.command("ZSCORE", "rb:{g:g}:beats", "a") == ends_ms
    await engine.groups.consumer_heartbeat("g", heartbeat("a", int(epoch)))
    assert valkey.command("ZSCORE", "rb:{g:g}:beats", "a") > ends_ms


async def test_a_wait_can_begin_before_the_group_exists(engine: Engine, other: Engine) -> None:
    await engine.topics.create("orders", 4)
    await other.topics.find("orders")
    assert engine.groups.version("g") == 0
    await no_change(engine, 0)
    await other.groups.handle("g", heartbeat("a"))
    waiting = asyncio.create_task(engine.groups.wait_for_change("g", engine.groups.version("g"), 20))
    await asyncio.sleep(0.05)
    await other.groups.handle("g", heartbeat("b"))
    assert await waiting


async def test_a_topic_that_changes_during_a_heartbeat_is_applied_by_the_next_one(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    await engine.topics.create("orders", 1)
    await engine.groups.consumer_heartbeat("g", heartbeat("a"))
    handle = engine.groups.handle

    async def grow_after(name: str, event: Any) -> Any:
        response = await handle(name, event)
        monkeypatch.undo()
        await engine.topics.grow("orders", 2)
        return response

    monkeypatch.setattr(engine.groups, "handle", grow_after)
    response = await engine.groups.consumer_heartbeat("g", ConsumerHeartbeat("a", 1))
    assert response.assigned is None
    response = await engine.groups.consumer_heartbeat("g", ConsumerHeartbeat("a", 1))
    assert response.assigned is not None
    assert len(response.assigned) == 2


@pytest.mark.virtual_time
async def test_an_empty_share_group_stays(valkey: Server) -> None:
    """Its partitions have its progress. Other empty groups without offsets are deleted."""
    settings = {"offsets_retention_check_ms": 20, "group_tend_ms": 20, "group_share_session_timeout_ms": 500}
    async with opened(valkey, **settings) as engine:
        await engine.groups.share_heartbeat("jobs", ShareHeartbeat("a", 0, topics=("orders",)))

        async def expired() -> bool:
            return [each.state for each in await engine.groups.list()] == ["Empty"]

        await until(expired)
        await engine.groups.consumer_heartbeat(
            "readers", ConsumerHeartbeat("a", 0, topics=("orders",), owned=NO_PARTITIONS)
        )
        await engine.groups.consumer_heartbeat("readers", ConsumerHeartbeat("a", -1))

        async def deleted() -> bool:
            return [each.name for each in await engine.groups.list()] == ["jobs"]

        await until(deleted)
        assert await engine.groups.get("jobs") is not None


async def test_a_share_member_can_wait_for_other_partitions(engine: Engine, other: Engine) -> None:
    await engine.topics.create("jobs", 2)
    await other.topics.find("jobs")
    await engine.groups.share_heartbeat("g", ShareHeartbeat("a", 0, topics=("jobs",)))
    version = engine.groups.version("g")
    await no_change(engine, version)
    waiting = asyncio.create_task(engine.groups.wait_for_change("g", version, 10))
    await other.groups.share_heartbeat("g", ShareHeartbeat("b", 0, topics=("jobs",)))
    assert await waiting
    assert len((await engine.groups.share_heartbeat("g", ShareHeartbeat("a", 1))).assigned or ()) == 1


# --- other versions ----------------------------------------------------------------------------------------------


def rewrite_group(server: Server, name: str, fields: dict[str, str]) -> None:
    """Store a group with these fields and an overdue deadline, as a later version could."""
    later = json.loads(server.command("GET", f"rb:{{g:{name}}}:state")) | fields
    server.command("SET", f"rb:{{g:{name}}}:state", json.dumps(later))
    server.command("HINCRBY", f"rb:{{g:{name}}}:head", "version", 1)
    changed = fields | {"deadline": 1}
    server.command("HSET", f"rb:{{g:{name}}}:head", *(word for pair in changed.items() for word in pair))


async def store_groups_of_a_later_version(server: Server, unknown_fields: dict[str, dict[str, str]]) -> None:
    """Create groups, and change them in Redis after the engine has closed: it may still be correcting the list."""
    async with opened(server) as engine:
        for name in unknown_fields:
            await Member(engine.groups, name, "a").enter()
    for name, fields in unknown_fields.items():
        rewrite_group(server, name, fields)
        summary = {"type": "classic", "protocol_type": "consumer", "phase": "Stable"} | fields
        server.command("HSET", "rb:{meta}:groups", name, json.dumps(summary))


@pytest.mark.parametrize(
    ("fields", "join_error"),
    [
        pytest.param({"type": "connect"}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL, id="type"),
        pytest.param({"phase": "Paused"}, ErrorCode.COORDINATOR_NOT_AVAILABLE, id="state"),
    ],
)
async def test_a_cached_group_is_not_changed_after_a_later_version_has_rewritten_it(
    engine: Engine, valkey: Server, fields: dict[str, str], join_error: ErrorCode
) -> None:
    await Member(engine.groups, "g", "a").enter()
    rewrite_group(valkey, "g", fields)
    before = valkey.command("GET", "rb:{g:g}:state")
    assert await error_of(Member(engine.groups, "g", "b").enter()) is join_error
    [error] = await engine.groups.delete(["g"])
    assert error is not None
    assert error.code is ErrorCode.UNSUPPORTED_VERSION
    assert valkey.command("GET", "rb:{g:g}:state") == before


async def test_a_group_of_a_later_version_disturbs_no_other(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    """Its type is unknown, or its state. It is listed, and nothing changes or deletes it."""
    unknown_fields = {"new type": {"type": "connect"}, "new state": {"phase": "Paused"}}
    await store_groups_of_a_later_version(valkey, unknown_fields)
    before = {name: valkey.command("GET", f"rb:{{g:{name}}}:state") for name in unknown_fields}

    async def is_listed() -> bool:
        found = {each.name: (each.type, each.state) for each in await engine.groups.list()}
        return found == {
            "new type": ("connect", "Stable"),
            "new state": ("classic", "Paused"),
            "other": ("classic", "Empty"),
        }

    async with opened(valkey) as engine:
        await engine.workers.register("h", 1)
        await until(lambda: all(f"'{name}' is not maintained: The group has the" in caplog.text for name in before))
        await Member(engine.groups, "other", "a", session_timeout_ms=200).enter()
        await until_state(valkey, "Empty", "other")
        await until(is_listed)
        found = await engine.groups.describe(list(before))
        assert [getattr(each, "code", None) for each in found] == [ErrorCode.UNSUPPORTED_VERSION] * 2
        assert await error_of(engine.offsets.delete("new type", [])) is ErrorCode.UNSUPPORTED_VERSION
        errors = await engine.groups.delete([*before, "other"])
    assert [error and error.code for error in errors] == [ErrorCode.UNSUPPORTED_VERSION] * 2 + [None]
    assert {name: valkey.command("GET", f"rb:{{g:{name}}}:state") for name in before} == before


@pytest.mark.virtual_time
async def test_a_full_cache_drops_its_oldest_idle_group_which_is_loaded_again(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(groups_module, "CACHED_MAX", 4)
    for name in "abcd":
        await engine.groups.step(name, heartbeat("ann"))
    engine.groups._get_cached("a").busy = True
    await engine.groups.step("e", heartbeat("ann"))
    assert list(engine.groups._cache) == ["a", "c", "d", "e"]
    group = await engine.groups.get("b")
    assert group is not None
    assert list(group.members) == ["ann"]


@pytest.mark.virtual_time
async def test_an_unexpected_error_fails_its_events_and_the_group_continues(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(groups_module, "pack", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            await engine.groups.step("g", heartbeat("ann"))
    assert "Group 'g': applying events failed" in caplog.text
    await engine.groups.step("g", heartbeat("bob"))
    group = await engine.groups.get("g")
    assert group is not None
    assert list(group.members) == ["bob"]


@pytest.mark.virtual_time
async def test_an_event_that_breaks_the_state_machine_fails_alone(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def fail_for_bob(group: Any, event: Any, *others: Any) -> Any:
        if getattr(event, "member_id", "") == "bob":
            raise ZeroDivisionError
        return step(group, event, *others)

    monkeypatch.setattr(event_batch, "step", fail_for_bob)
    joins = [engine.groups.step("g", heartbeat(name)) for name in ("ann", "bob", "cid")]
    _, error, _ = await asyncio.gather(*joins, return_exceptions=True)
    assert isinstance(error, ZeroDivisionError)
    assert "ConsumerHeartbeat failed in the state machine of a group" in caplog.text
    group = await engine.groups.get("g")
    assert group is not None
    assert sorted(group.members) == ["ann", "cid"]


# --- races and repeats ---------------------------------------------------------------------------------------------


@pytest.fixture
async def unchecked(valkey: Server) -> AsyncIterator[Engine]:
    """An engine without regular checks: only the test removes members. `orders` has two partitions."""
    async with opened(valkey, group_tend_ms=600_000, worker_heartbeat_ms=500, worker_timeout_ms=1_500) as engine:
        await engine.topics.create("orders", 2)
        yield engine


@pytest.mark.virtual_time
@pytest.mark.parametrize(("sends_heartbeat", "remaining"), [(True, ["a", "b"]), (False, ["b"])])
async def test_a_heartbeat_that_overtakes_the_expiry_keeps_the_member(
    unchecked: Engine, monkeypatch: pytest.MonkeyPatch, sends_heartbeat: bool, remaining: list[str]
) -> None:
    groups = unchecked.groups
    await groups.step("g", heartbeat("a", session_timeout_ms=500))
    await asyncio.sleep(0.6)

    async def overtake(call: Call) -> Any:
        if sends_heartbeat:
            assert await groups.heartbeat("g", "a", 1, protocol="consumer")
        return await call()

    intercept(monkeypatch, unchecked, "swap_group", overtake)
    async with asyncio.timeout(5):
        await asyncio.gather(groups.step("g", Expire(("has left", "a"))), groups.step("g", heartbeat("b")))
    assert await load_member_ids(unchecked) == remaining


@pytest.mark.virtual_time
async def test_a_change_that_reaches_redis_twice_has_the_response_of_the_first_time(
    unchecked: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send_twice(call: Call) -> Any:
        await call()
        return await call()

    await unchecked.groups.step("g", heartbeat("a"))
    intercept(monkeypatch, unchecked, "swap_group", send_twice)
    assert (await unchecked.groups.step("g", heartbeat("a", -1))).member_epoch == -1
    assert await load_member_ids(unchecked) == []


@pytest.mark.virtual_time
async def test_a_process_with_an_outdated_group_applies_each_event_once_and_in_order(
    unchecked: Engine, other: Engine
) -> None:
    groups = unchecked.groups
    await groups.step("g", heartbeat("a"))
    await other.groups.consumer_heartbeat("g", heartbeat("b"))
    await groups.step("g", heartbeat("b", -1))  # this process has not seen b yet
    await other.groups.consumer_heartbeat("g", heartbeat("c"))
    events = [heartbeat("d"), heartbeat("a", -1), heartbeat("e"), heartbeat("e", -1)]
    async with asyncio.timeout(5):
        await asyncio.gather(*(groups.step("g", event) for event in events))
    assert await load_member_ids(other) == ["c", "d"]
    assert (await groups.step("g", heartbeat("f"))).member_epoch == 9


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("event_count", "lost_races", "writes"),
    [(12, 3, 1), (100, 1, 2), (12, 11, 2)],
    ids=["small", "large", "unlucky"],
)
async def test_a_lost_race_divides_only_a_batch_that_is_large_or_loses_often(
    unchecked: Engine, other: Engine, monkeypatch: pytest.MonkeyPatch, event_count: int, lost_races: int, writes: int
) -> None:
    async def overtake(call: Call) -> Any:
        await other.groups.step("g", heartbeat("other"))
        return await call()

    intercept(monkeypatch, unchecked, "swap_group", overtake, times=lost_races)
    await asyncio.gather(*(unchecked.groups.step("g", heartbeat(f"m{number}")) for number in range(event_count)))
    assert unchecked.groups.rebalances == {"g": writes}
    assert len(await load_member_ids(other)) == event_count + 1


@pytest.mark.virtual_time
async def test_an_event_that_arrives_during_a_lost_race_shares_the_next_write(
    unchecked: Engine, other: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    async def overtake(call: Call) -> Any:
        requests.append(asyncio.create_task(unchecked.groups.step("g", heartbeat("late"))))
        await other.groups.step("g", heartbeat("other"))
        return await call()

    intercept(monkeypatch, unchecked, "swap_group", overtake)
    await unchecked.groups.step("g", heartbeat("early"))
    assert (await requests[0]).member_epoch == 3
    assert unchecked.groups.rebalances == {"g": 1}


async def test_joins_that_share_a_reload_of_the_topics_share_a_write(unchecked: Engine) -> None:
    await asyncio.gather(*(unchecked.groups.consumer_heartbeat("g", heartbeat(f"m{number}")) for number in range(12)))
    assert unchecked.groups.rebalances == {"g": 1}


@pytest.mark.virtual_time
async def test_a_request_that_loses_every_race_gets_a_retriable_error(
    unchecked: Engine, other: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def overtake(call: Call) -> Any:
        await other.groups.step("g", heartbeat("b"))
        return await call()

    intercept(monkeypatch, unchecked, "swap_group", overtake, times=1_000)
    async with asyncio.timeout(5):
        assert await error_of(unchecked.groups.step("g", heartbeat("a"))) is ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert await load_member_ids(other) == ["b"]


@pytest.mark.virtual_time
async def test_a_request_that_is_cancelled_during_the_write_disturbs_no_other(
    unchecked: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def cancel_first(call: Call) -> Any:
        first.cancel()
        return await call()

    intercept(monkeypatch, unchecked, "swap_group", cancel_first)
    first, second = (asyncio.create_task(unchecked.groups.step("g", heartbeat(name))) for name in "ab")
    assert (await asyncio.wait_for(second, 5)).member_id == "b"


@pytest.mark.virtual_time
async def test_waiting_requests_get_a_retriable_error_when_the_worker_stops(
    unchecked: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    intercept(monkeypatch, unchecked, "swap_group", lambda call: asyncio.sleep(60))
    requests = []
    for name in ("being written", "queued"):
        requests.append(asyncio.create_task(error_of(unchecked.groups.step("g", heartbeat(name)))))
        await asyncio.sleep(0.01)
    async with asyncio.timeout(5):
        await unchecked.groups.close()
        assert await asyncio.gather(*requests) == [ErrorCode.COORDINATOR_NOT_AVAILABLE] * 2
    assert await load_member_ids(unchecked) == []


@pytest.mark.virtual_time
async def test_requests_of_one_batch_do_not_wait_for_each_other(unchecked: Engine) -> None:
    members = [Member(unchecked.groups, "g", name) for name in "abc"]
    await enter_together(*members)
    async with asyncio.timeout(0.1):
        leading, *following = await asyncio.gather(*(member.join() for member in members))
        await asyncio.gather(members[1].sync(following[0]), members[0].sync(leading), members[2].sync(following[1]))
    assert {member.generation for member in members} == {leading.generation}


@pytest.mark.virtual_time
@pytest.mark.parametrize("pause", ["none", "event loop", "timeout", "swap_group", "load_group", "member_heartbeat"])
async def test_a_pause_postpones_the_deadline_of_a_revocation_once(
    unchecked: Engine, monkeypatch: pytest.MonkeyPatch, pause: str
) -> None:
    groups = unchecked.groups
    for event in (heartbeat("a", rebalance_timeout_ms=1_000), heartbeat("b"), heartbeat("a", 1)):
        await groups.step("g", event)

    async def delay(call: Call) -> Any:
        await asyncio.sleep(1.2)
        if pause == "timeout":
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT)
        return await call()

    if pause == "none":
        await asyncio.sleep(1.2)
    elif pause == "event loop":
        block_loop(1.2)
    elif pause == "timeout":
        intercept(monkeypatch, unchecked, "load_group", delay)
        assert await error_of(groups.get("g")) is ErrorCode.COORDINATOR_NOT_AVAILABLE
    else:
        intercept(monkeypatch, unchecked, pause, delay)
        await groups.get("g")
        await groups.heartbeat("g", "b", 2, protocol="consumer")
    await groups.step("g", heartbeat("c"))
    await asyncio.sleep(1)
    await groups.step("g", Tick())
    assert ("a" in await load_member_ids(unchecked)) == (pause != "none")
    await asyncio.sleep(0.5)
    await groups.step("g", Tick())
    assert await load_member_ids(unchecked) == ["b", "c"]


@pytest.mark.virtual_time
@pytest.mark.parametrize(("has_deadline", "limit_s"), [(False, 0.5), (True, 3)])
async def test_a_group_changes_although_every_write_is_slow(
    unchecked: Engine, monkeypatch: pytest.MonkeyPatch, has_deadline: bool, limit_s: float
) -> None:
    async def delay(call: Call) -> Any:
        await asyncio.sleep(0.4)
        return await call()

    for name in "ab":
        await unchecked.groups.step("g", heartbeat(name))
    if has_deadline:
        await unchecked.groups.step("g", heartbeat("a", 1))
    intercept(monkeypatch, unchecked, "swap_group", delay, times=1_000)
    await asyncio.wait_for(unchecked.groups.step("g", heartbeat("c")), limit_s)
    assert await load_member_ids(unchecked) == ["a", "b", "c"]


# --- what heartbeats and commits read instead of the group ---------------------------------------------------------


@pytest.mark.virtual_time
async def test_a_heartbeat_is_enough_only_with_the_protocol_and_the_epoch_of_the_member(unchecked: Engine) -> None:
    groups = unchecked.groups
    await groups.handle("g", heartbeat("new", topics=("clicks",)))
    old = Member(groups, "g", "old")
    await old.enter()
    epoch = old.generation
    assert not await groups.heartbeat("g", "new", 1, protocol="consumer"), "it must learn the new epoch"
    await groups.consumer_heartbeat("g", heartbeat("new", 1))
    for member_id, own_protocol in (("new", "consumer"), (old.member_id, "classic")):
        for protocol in ("classic", "consumer", "share"):
            assert await groups.heartbeat("g", member_id, epoch, protocol=protocol) == (protocol == own_protocol)
    assert await error_of(groups.heartbeat("g", old.member_id, epoch + 1)) is ErrorCode.ILLEGAL_GENERATION
    assert await error_of(groups.consumer_heartbeat("g", heartbeat("new", epoch + 1))) is ErrorCode.FENCED_MEMBER_EPOCH
    assert await error_of(groups.heartbeat("none", "new", epoch, protocol="consumer")) is ErrorCode.UNKNOWN_MEMBER_ID
    changed = await groups.consumer_heartbeat("g", heartbeat("new", epoch, topics=("orders",)))
    assert changed.member_epoch == epoch + 1
    assert not await old.heartbeat(), "it must join again"


@pytest.mark.virtual_time
async def test_an_instance_id_fences_other_members_only_while_it_is_in_use(unchecked: Engine) -> None:
    earlier, later = (Member(unchecked.groups, "g", name, instance_id="pod-0") for name in "ab")
    await earlier.enter()
    await later.enter()
    assert await error_of(earlier.heartbeat()) is ErrorCode.FENCED_INSTANCE_ID
    await unchecked.groups.handle("g", LeaveGroup((Leave(later.member_id),)))
    assert await error_of(earlier.heartbeat()) is ErrorCode.UNKNOWN_MEMBER_ID


@pytest.mark.virtual_time
async def test_a_commit_with_an_earlier_epoch_is_accepted_only_for_partitions_that_the_member_has_kept(
    unchecked: Engine,
) -> None:
    send = partial(unchecked.groups.consumer_heartbeat, "g")
    await send(heartbeat("a"))
    await send(heartbeat("b"))
    kept = (await send(heartbeat("a", 1))).assigned
    assert (await send(heartbeat("a", 1, owned=kept))).member_epoch == 2
    commit = partial(unchecked.offsets.commit, "g", member_id="a", epoch=1)
    await commit([Commit("orders", 0, 5)])
    assert await error_of(commit([Commit("orders", 1, 5)])) is ErrorCode.STALE_MEMBER_EPOCH


@pytest.mark.virtual_time
@pytest.mark.parametrize("key", ["head", "state"])
async def test_a_group_with_an_evicted_key_begins_again_without_its_members(
    unchecked: Engine, other: Engine, valkey: Server, key: str
) -> None:
    await unchecked.groups.step("g", heartbeat("a"))
    valkey.command("DEL", f"rb:{{g:g}}:{key}")
    joined = await other.groups.consumer_heartbeat("g", heartbeat("b"))
    assert len(joined.assigned or ()) == 2
    assert await error_of(other.groups.consumer_heartbeat("g", heartbeat("a", 1))) is ErrorCode.UNKNOWN_MEMBER_ID


async def test_members_join_and_stay_while_redis_is_full(engine: Engine, valkey: Server) -> None:
    await engine.groups.step("g", heartbeat("a"))
    with configured(valkey, "maxmemory", "1"):
        assert await engine.groups.heartbeat("g", "a", 1, protocol="consumer")
        assert (await engine.groups.step("g", heartbeat("b"))).member_epoch == 2


@pytest.mark.parametrize("case", ["moved", "outdated", "without head", "partition"])
async def test_the_earlier_key_of_a_group_is_used_only_in_place_of_a_missing_value(
    unchecked: Engine, valkey: Server, case: str
) -> None:
    keys = GroupKeys(unchecked.settings.key_prefix, "7")
    [earlier_key] = keys.earlier_state
    await unchecked.groups.step("7", heartbeat("a"))
    valkey.command("RENAME", keys.state, earlier_key)
    if case == "outdated":
        await unchecked.groups.step("7", heartbeat("b"))
    elif case == "without head":
        valkey.command("DEL", keys.head)
    elif case == "partition":  # partition 7 of a topic `g` has the same key
        valkey.command("DEL", earlier_key)
        valkey.command("HSET", earlier_key, "end", 5)
    async with opened(valkey) as restarted:
        group = await restarted.groups.get("7")
    assert (group and list(group.members)) == {"moved": ["a"], "outdated": ["a", "b"]}.get(case)
    assert valkey.command("EXISTS", earlier_key) == (case != "moved")


@pytest.mark.virtual_time
async def test_heartbeats_keep_a_member_of_a_streams_group(valkey: Server) -> None:
    async with opened(valkey, group_streams_session_timeout_ms=500) as engine:
        response = await engine.groups.streams_heartbeat("g", StreamsHeartbeat("a", 0, topology=Topology(0, ())))
        for _ in range(5):
            await asyncio.sleep(0.3)
            response = await engine.groups.streams_heartbeat("g", StreamsHeartbeat("a", response.member_epoch))
        assert await load_member_ids(engine) == ["a"]


@pytest.mark.virtual_time
async def test_a_pattern_loses_the_topics_that_become_invisible(unchecked: Engine) -> None:
    send = partial(unchecked.groups.consumer_heartbeat, "g")
    unchecked.groups.limit_patterns(lambda *_: ("orders",))
    assert (await send(heartbeat("a", topics=None, pattern="ord.*", principal="User:ann"))).assigned
    await send(heartbeat("a", 1, principal="User:ann"))
    unchecked.groups.limit_patterns(lambda *_: ())
    assert (await send(heartbeat("a", 1, principal="User:ann"))).assigned == NO_PARTITIONS


# --- deleting and listing ------------------------------------------------------------------------------------------


@pytest.mark.virtual_time
@pytest.mark.parametrize("use", ["none", "commit", "member"])
async def test_a_group_is_not_deleted_as_unused_if_it_was_used_meanwhile(unchecked: Engine, use: str) -> None:
    groups = unchecked.groups
    await groups.step("g", heartbeat("a"))
    await groups.step("g", heartbeat("a", -1))
    _, version = await groups.get_versioned("g")
    if use == "commit":
        await unchecked.offsets.commit("g", [Commit("orders", 0, 1)])
    elif use == "member":
        await groups.step("g", heartbeat("a"))
        await groups.step("g", heartbeat("a", -1))
    await groups.delete_unused("g", version)
    assert bool(await groups.get("g")) == bool(await groups.list()) == (use != "none")


@pytest.mark.virtual_time
async def test_the_list_and_the_count_of_rebalances_follow_each_change(unchecked: Engine, other: Engine) -> None:
    groups = unchecked.groups

    async def list_names(**filters: list[str]) -> list[str]:
        return sorted(group.name for group in await groups.list(**filters))

    await unchecked.offsets.commit("simple", [Commit("orders", 0, 1)])
    share_join = ShareHeartbeat("a", 0, topics=("orders",))
    assert await error_of(groups.share_heartbeat("simple", share_join)) is ErrorCode.GROUP_ID_NOT_FOUND
    for name in ("g", "g", "h", "i"):
        await groups.step(name, heartbeat("a"))
    for name in "hi":
        await groups.step(name, heartbeat("a", -1))
    assert await list_names(types=["Consumer"]) == ["g", "h", "i"]
    assert await list_names(states=["EMPTY"]) == ["h", "i", "simple"]
    await groups.delete(["h"])
    assert groups.rebalances == {"g": 1, "i": 2}
    await other.groups.delete(["i"])
    await groups.refresh_list()
    assert groups.rebalances == {"g": 1}
    assert [name for name in "ghi" if groups.is_cached(name)] == ["g"]
