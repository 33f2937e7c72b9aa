"""With min.insync.replicas=2 of three copies, acks=all waits for all replicas in sync."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from redbroker import RedBroker
from redbroker.admin.doctor.findings import describe_acks_all
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.redis import discovery, replicas_in_sync
from redbroker.engine.redis.replicas import Replica
from redbroker.engine.storage import Address
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.engine.redis.replicated import accepted, put, rejected, stopped
from tests.support.clusters import a_master, in_step
from tests.support.moving_address import MovingAddress
from tests.support.repetitions import in_real_time
from tests.support.servers import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.slow


SET = "redbroker cluster config --set min.insync.replicas=2"
UNSET = "redbroker cluster config --unset min.insync.replicas"


async def refusal(engine: Engine) -> str:
    """The message of a write that is not acknowledged."""
    append = Append.of(await engine.topics.ensure("orders"), 0, build_batch([Record(0, 1000, b"k", b"v", [])]))
    [answer] = await engine.log.append([append], acks=-1, timeout_ms=50)
    assert isinstance(answer, KafkaError)
    return answer.message


async def test_a_refusal_names_the_line_with_which_writes_continue_in_every_process() -> None:
    with a_master(2) as (master, one, other):
        settings = Settings(storage_url=master.url)
        async with open_engine(settings) as engine, open_engine(settings) as operator:
            await accepted(engine)
            one.kill()
            for text in (await refusal(engine), describe_acks_all(engine.durability)):
                assert "writes stop while a copy is missing" in text
                assert SET in text
            await operator.topics.configs.change_broker({"min.insync.replicas": "2"})
            await accepted(engine)
            other.kill()
            for text in (await refusal(engine), describe_acks_all(engine.durability)):
                assert "writes continue with 2 of 3 copies" in text
                assert UNSET in text


async def test_an_app_with_a_schedule_waits_at_its_start_for_a_replica(caplog: pytest.LogCaptureFixture) -> None:
    with a_master(1) as (master, replica):
        app = RedBroker(master.url, delivery_timeout_ms=300, storage_timeout_ms=1_000)
        app.queue("reports").function(every="0 3 * * *", name="nightly")(lambda: None)
        async with app:
            pass
        with stopped(replica):
            starting = asyncio.create_task(app.__aenter__())
            async with asyncio.timeout(20):
                while not (starting.done() or "(storage_start_ms)" in caplog.text):  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
        await starting
        await app.__aexit__(None, None, None)
    assert "a replica that is missing: see redbroker doctor" in caplog.text


async def test_two_copies_acknowledge_nothing_while_the_third_is_promoted(monkeypatch: pytest.MonkeyPatch) -> None:
    with a_master(2) as (master, promoted, _):
        async with open_engine(Settings(storage_url=master.url, min_insync_replicas=2)) as engine:
            await accepted(engine)
            promoted.command("REPLICAOF", "NO", "ONE")
            assert await put(engine, timeout_ms=700) is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
            monkeypatch.setattr(replicas_in_sync, "PROMOTED_S", 0.0)  # no failover has followed
            assert await put(engine) is ErrorCode.NONE


async def test_replicas_that_had_acknowledged_nothing_at_the_start_count(monkeypatch: pytest.MonkeyPatch) -> None:
    listed = discovery.parse_replication_clients
    monkeypatch.setattr(discovery, "parse_replication_clients", lambda info: dict.fromkeys(listed(info), 0))
    with a_master(2) as (master, promoted, _):
        async with open_engine(Settings(storage_url=master.url, min_insync_replicas=2)) as engine:
            await accepted(engine)
            promoted.command("REPLICAOF", "NO", "ONE")
            assert await put(engine, timeout_ms=700) is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND


async def test_a_promoted_replica_does_not_leave_because_one_reply_is_late(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicas_in_sync, "CLIENT_TIMEOUT_S", 0.02)
    with a_master(2) as (master, promoted, _):
        async with open_engine(Settings(storage_url=master.url, min_insync_replicas=2)) as engine:
            await accepted(engine)
            promoted.command("REPLICAOF", "NO", "ONE")
            monkeypatch.setattr(replicas_in_sync, "SLOW_S", 10.0)
            with stopped(promoted):
                assert await put(engine, timeout_ms=900) is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND


@pytest.mark.parametrize("refreshed", [False, True], ids=["the topology is old", "the topology lacks it"])
async def test_a_replica_that_has_left_may_be_promoted_while_nothing_is_written(refreshed: bool) -> None:
    """The master was isolated meanwhile. When it is back, the third copy still follows it for a moment."""
    with a_master(2) as (master, promoted, _):
        async with open_engine(Settings(storage_url=master.url, min_insync_replicas=2)) as engine:
            await accepted(engine)
            promoted.command("REPLICAOF", "127.0.0.1", free_port())
            await accepted(engine)
            promoted.command("REPLICAOF", "NO", "ONE")
            if refreshed:
                await engine.storage.masters.refresh()
            await asyncio.sleep(1.1)
            assert await put(engine, timeout_ms=700) is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND


@pytest.mark.long
async def test_a_replica_that_hangs_leaves_and_is_waited_for_when_it_is_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicas_in_sync, "REJOIN_S", 0.0)
    with a_master(2) as (master, replica, _):
        async with open_engine(Settings(storage_url=master.url, min_insync_replicas=2)) as engine:
            await accepted(engine)
            with stopped(replica):
                assert await put(engine) is ErrorCode.NONE
                assert not await rejected(engine)
            in_step(master, 2)
            await engine.storage.masters.refresh()  # type: ignore[attr-defined]
            replica.command("REPLICAOF", "NO", "ONE")
            assert await rejected(engine)


@pytest.mark.parametrize("known", [True, False], ids=["it has left", "the process has never seen it"])
@pytest.mark.parametrize("writes", [None, in_real_time("the replica has a second to join", 10)])
async def test_a_replica_that_is_back_is_waited_for_at_once(
    monkeypatch: pytest.MonkeyPatch, known: bool, writes: int | None
) -> None:
    """Otherwise a planned failover to it would lose what the other two copies still acknowledge."""
    monkeypatch.setattr(replicas_in_sync, "REJOIN_S", 600.0)
    with a_master(2) as (master, replica, _):
        replica.command("CONFIG", "SET", "replica-announce-ip", "127.0.0.1")
        if not known:
            replica.command("REPLICAOF", "127.0.0.1", free_port())
        settings = Settings(storage_url=master.url, min_insync_replicas=2, replicas=1, metadata_refresh_ms=60_000)
        async with open_engine(settings) as engine, MovingAddress(master, replica).listening() as detour:
            await accepted(engine)
            replica.command("REPLICAOF", "127.0.0.1", free_port())
            await accepted(engine)
            replica.command("REPLICAOF", "127.0.0.1", detour.url.rpartition(":")[2])  # so it acknowledges last
            await asyncio.to_thread(in_step, master, 2)
            [node] = engine.storage.masters.nodes.values()

            async def joins_after_a_write() -> bool:
                """Only writes can let it join: both `REJOIN_S` and `metadata_refresh_ms` are too long."""
                await accepted(engine)
                return len(node.acked.in_sync.members) == 2

            if writes is None:
                await until(joins_after_a_write)
            else:
                for _ in range(writes):
                    await accepted(engine)
                    await asyncio.sleep(0.1)
            replica.command("REPLICAOF", "NO", "ONE")
            assert await put(engine, timeout_ms=900) is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND


async def with_one_that_has_left() -> replicas_in_sync.ReplicasInSync:
    in_sync = replicas_in_sync.ReplicasInSync(None, list)
    in_sync.use_listed([Replica(Address("b", 1), ((b"b", b"1"),))])
    in_sync.use_listed([])
    await asyncio.gather(*in_sync.check_tasks.values())
    assert not in_sync.members
    return in_sync


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("every_ms", "behind_ms", "joins"), [(1, 30, True), (700, 30, True), (10, 2_000, False), (3_000, 2_000, False)]
)
async def test_a_replica_joins_again_unless_it_is_a_second_late(
    monkeypatch: pytest.MonkeyPatch, every_ms: int, behind_ms: int, joins: bool
) -> None:
    monkeypatch.setattr(replicas_in_sync, "read_info", AsyncMock(side_effect=OSError))
    in_sync = await with_one_that_has_left()
    for at in range(10_000, 10_000 + 500 * every_ms, every_ms):  # one byte per millisecond
        in_sync.add_caught_up([(b"a", b"1", b"%d" % at), (b"b", b"1", b"%d" % (at - behind_ms))])
        await asyncio.sleep(every_ms / 1000)
    assert bool(in_sync.members) == joins


@pytest.mark.virtual_time
@pytest.mark.parametrize("error", [ConnectionError(), TimeoutError()], ids=repr)
async def test_a_lost_reply_does_not_end_the_wait_for_a_promoted_replica(
    monkeypatch: pytest.MonkeyPatch, error: OSError
) -> None:
    """Sentinel closes all connections of the replica that it promotes."""
    monkeypatch.setattr(replicas_in_sync, "read_info", AsyncMock(side_effect=[error, {"role": "master"}] * 100))
    began = asyncio.get_running_loop().time()
    await with_one_that_has_left()
    assert asyncio.get_running_loop().time() - began >= replicas_in_sync.PROMOTED_S


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("answer", "every_s", "delayed"), [(TimeoutError, 0.5, 0), (TimeoutError, 10, 5), ({"role": "master"}, 10, 0)]
)
async def test_a_replica_that_stays_away_delays_only_rare_writes_and_only_for_a_minute(
    monkeypatch: pytest.MonkeyPatch, answer: object, every_s: float, delayed: int
) -> None:
    monkeypatch.setattr(replicas_in_sync, "read_info", AsyncMock(side_effect=[answer] * 1_000))
    in_sync = await with_one_that_has_left()
    waited = []
    for offset in range(1, 50):
        await asyncio.sleep(every_s)
        in_sync.use_listed([])
        in_sync.add_after_silence(clients := [(b"a", b"1", b"%d" % offset)])
        waited.append(not in_sync.have_acked(clients, 1))
        await asyncio.gather(*in_sync.check_tasks.values())
    assert waited == [True] * delayed + [False] * (49 - delayed)
