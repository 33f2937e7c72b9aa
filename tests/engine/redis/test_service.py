"""Behind the model of Redis Cloud: lost writes are detected by a token, and never acknowledged."""

import asyncio
import hashlib
import re
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker.admin.doctor.findings import examine
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Append, Appended, Log
from redbroker.engine.redis import storage as redis_storage
from redbroker.engine.redis.service import service as calls
from redbroker.engine.redis.service.library import build_library
from redbroker.engine.scripts import script
from redbroker.engine.storage import StorageError
from redbroker.features import tier
from redbroker.settings.config import Settings
from redbroker.wire.markers import build_marker_batch
from redbroker.wire.records import read_header
from tests.engine.log.logs import a_batch, a_topic, get, log_at, put
from tests.support.clusters import Cluster
from tests.support.engines import engine_on
from tests.support.lua_files import FOLDERS
from tests.support.service import Service, a_service
from tests.support.storages import opened
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TOPIC = a_topic(partitions=1)
STATE = "rb:{orders:0}:state"


@pytest.fixture(scope="module")
def servers() -> Iterator[Service]:
    with a_service() as service:
        yield service


@pytest.fixture
def service(servers: Service) -> Iterator[Service]:
    """An empty service. Its replica is connected after `heal`, which takes a moment."""
    for node in servers.nodes:
        node.command("REPLICAOF", "NO", "ONE")
        node.commands(("CONFIG", "SET", "maxmemory", 0), ("FLUSHALL",), ("FUNCTION", "FLUSH"))
    with Service(*servers.nodes).listening() as service:
        yield service
    assert not service.errors


async def write(log: Log, count: int) -> Appended:
    result = await put(log, TOPIC, a_batch(count))
    assert isinstance(result, Appended), result
    return result


async def end_of(log: Log, epoch: int) -> int:
    """Where a consumer that has read records of this epoch must continue."""
    (end,) = await log.epoch_end([(TOPIC, 0, epoch)])
    assert not isinstance(end, KafkaError), end
    return end.end_offset


async def five_on_both(service: Service) -> None:
    async with log_at(service) as log:
        await log.open_partitions(TOPIC)
        await write(log, 5)
    service.heal()
    service.cut_off_replica()


@pytest.mark.parametrize("constant", [False, True], ids=["token", "sabotage"])
async def test_a_new_process_finds_where_a_failover_has_lost_records(service: Service, constant: bool) -> None:
    if constant:
        service.edit = lambda source: source.replace(b"local token\n", b"local token = VERSION .. '%032d'\n" % 0)
    await five_on_both(service)
    async with log_at(service) as old:
        lost = await write(old, 10)
        service.fail_over()
        async with log_at(service) as new:
            assert (await write(new, 15)).base_offset == 5
        assert await end_of(old, lost.leader_epoch) == (20 if constant else 5)


@pytest.mark.long
async def test_a_master_that_returns_after_a_full_synchronization_has_a_new_token(service: Service) -> None:
    await five_on_both(service)
    async with log_at(service) as log:
        lost = await write(log, 10)
    service.fail_over()
    service.heal()
    service.fail_over()
    async with log_at(service) as log:
        await write(log, 15)
        assert await end_of(log, lost.leader_epoch) == 5


@pytest.mark.parametrize("witness", ["a process", "the data", "none"])
async def test_a_master_that_returns_with_its_token(service: Service, witness: str) -> None:
    """A hands over to B, and is promoted again. Without a witness of B, this is the remaining risk."""
    await five_on_both(service)
    service.fail_over()
    async with log_at(service) as saw_b:
        if witness == "the data":
            await get(saw_b, TOPIC, 0)
            service.heal()
            service.cut_off_replica()
        lost = await write(saw_b, 10)
        service.fail_over()
        async with log_at(service) as other:
            after = await write(saw_b if witness == "a process" else other, 15)
            assert after.base_offset == 5
            if witness == "none":
                assert after.leader_epoch == 1 < lost.leader_epoch
            else:
                assert after.leader_epoch > lost.leader_epoch
                assert await end_of(other, lost.leader_epoch) == 5


@pytest.mark.long
async def test_with_replicas_a_master_without_one_confirms_and_shows_nothing(service: Service) -> None:
    """So the remaining risk does not concern acks=all, or consumers."""
    await five_on_both(service)
    async with log_at(service, copies=2) as log:
        [result] = await log.append([Append.of(TOPIC, 0, a_batch(10))], acks=-1, timeout_ms=50)
        assert isinstance(result, KafkaError) and result.code is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
        assert (await get(log, TOPIC, 0)).high_watermark == 5


async def test_the_owner_of_a_bucket_pauses_for_a_new_master_but_not_for_a_new_token(service: Service) -> None:
    async def check(bucket_token: str, new_token: str = "") -> int:
        async with opened(service.url) as storage:
            keys = (b"{meta}:tier", b"{meta}:cluster")
            ownership, *_ = await storage.run(script("tier_own", tier.LUA), keys, (bucket_token, new_token, 60_000))
            return ownership

    owned = 1
    paused = 2
    assert await check("", new_token="aa") == owned
    assert await check("aa", new_token="bb") == owned
    assert await check("bb") == owned
    service.heal()
    service.fail_over()
    assert await check("bb") == paused


async def test_the_wait_of_a_new_master_does_not_confirm_a_write_of_the_old_one(service: Service) -> None:
    await five_on_both(service)
    async with log_at(service, copies=2) as log:
        batch = a_batch(3, producer_id=7, producer_epoch=0, base_sequence=0)
        append = asyncio.ensure_future(log.append([Append.of(TOPIC, 0, batch)], acks=-1, timeout_ms=30_000))
        await until(lambda: service.master.command("HGET", STATE, "next") == b"8")
        service.fail_over()
        service.heal()
        assert isinstance((await append)[0], Appended)
        assert [node.command("HGET", STATE, "next") for node in service.nodes] == [b"8", b"8"]


async def test_a_waiting_consumer_notices_a_shorter_log(service: Service) -> None:
    await five_on_both(service)
    async with log_at(service) as log:
        lost = await write(log, 10)
        channel = log.partitions.get(TOPIC, 0).keys.tail
        log._notifications.watch(channel)
        await until(lambda: log._notifications.get_subscription(channel))
        assert (await get(log, TOPIC, 15, epoch=lost.leader_epoch)).batches == []
        service.fail_over()
        subscription = log._notifications.get_subscription(channel)
        log._storage.masters.refresh_soon()  # type: ignore[attr-defined]
        await until(lambda: log._notifications.get_subscription(channel) != subscription, 5)
        assert (await get(log, TOPIC, 15, epoch=lost.leader_epoch)).code is ErrorCode.FENCED_LEADER_EPOCH


async def test_two_versions_do_not_raise_the_epoch_in_turn(service: Service, monkeypatch: pytest.MonkeyPatch) -> None:
    own = build_library(FOLDERS)
    version = own.name[-9:-1]
    other = hashlib.sha1(b"later").hexdigest()[:8].encode()
    later = own._replace(name=own.name.replace(version, other), source=own.source.replace(version, other))

    async def epochs() -> list[int]:
        found = []
        for each in (own, later, own, later, own):
            monkeypatch.setattr(redis_storage, "build_library", lambda _, each=each: each)
            async with log_at(service) as log:
                found.append((await write(log, 1)).leader_epoch)
        return found

    first, *before = await epochs()
    assert len(set(before)) == 1 and before[0] > first
    service.heal()
    service.fail_over()
    first, *after = await epochs()
    assert len(set(after)) == 1 and after[0] > first > before[0]


async def test_a_lost_library_is_loaded_again(service: Service) -> None:
    async with log_at(service) as log:
        before = await write(log, 1)
        service.master.command("FUNCTION", "FLUSH")
        after = await write(log, 1)
        assert (after.base_offset, after.leader_epoch > before.leader_epoch) == (1, True)


async def test_a_full_service_rejects_records_but_serves_reads_and_markers(service: Service) -> None:
    async with log_at(service) as log:
        batch = a_batch(2, producer_id=7, producer_epoch=0, base_sequence=0, transactional=True)
        await log.append([Append(TOPIC, 0, batch, read_header(batch), b"write 1 pay")], acks=1, timeout_ms=1000)
        service.master.command("CONFIG", "SET", "maxmemory", 1)
        full = await put(log, TOPIC, a_batch())
        assert isinstance(full, KafkaError) and full.code is ErrorCode.KAFKA_STORAGE_ERROR
        marker = build_marker_batch(7, 0, commits=True, now_ms=1)
        await log.append([Append(TOPIC, 0, marker, read_header(marker), b"commit 1 pay")], acks=1, timeout_ms=1000)
        assert (await get(log, TOPIC, 0)).last_stable_offset == 3


@pytest.mark.parametrize(
    ("change", "settings", "reason"),
    [
        ({}, {}, "do not show their replicas; fix: set replicas"),
        ({"url": "/2"}, {"replicas": 0}, "only database 0; fix: remove /2 "),
        ({"unknown": {b"FUNCTION", b"FCALL"}}, {"replicas": 0}, "runs no functions.*ElastiCache Serverless"),
        ({"unknown": {b"FUNCTION"}}, {"replicas": 0, "storage_retry_ms": 10}, "runs no functions .*'FUNCTION'"),
        ({"unknown": {b"WAIT"}}, {"replicas": 1}, "WAIT.*replicas=0, acks=all means one copy"),
        ({"crdt": b"# CRDT\r\ncrdt_config_version:1\r\n"}, {"replicas": 0}, "Active-Active"),
        ({"edit": lambda source: source.replace(b"token or ", b"")}, {"replicas": 0}, "keep no variables"),
    ],
)
async def test_what_is_refused(service: Service, change: dict[str, Any], settings: Any, reason: str) -> None:
    for name, value in change.items():
        setattr(service, name, service.url + value if name == "url" else value)
    with pytest.raises(StorageError, match=reason):
        async with engine_on(service, **settings):
            pass
    assert service.master.command("DBSIZE") == 0
    _, found = await examine(
        Settings(storage_url=service.url, **settings), EXTENSIONS, ADMIN_EXTENSIONS
    )  # what `redbroker doctor` shows
    assert any(re.search(reason, f"{each.sentence}; fix: {each.fix}") for each in found)


@pytest.mark.long
async def test_doctor_believes_wait_and_not_the_replica_in_info(service: Service) -> None:
    async def risks(replicas: int) -> set[str]:
        _, found = await examine(Settings(storage_url=service.url, replicas=replicas), EXTENSIONS, ADMIN_EXTENSIONS)
        assert not [each for each in found if "CONFIG SET" in each.fix or "ACL SETUSER" in each.fix]
        return {each.sentence for each in found if each.level == "risk"} - {"appendonly is no"}

    assert await risks(0) == set()
    assert await risks(1) == {"0 of 1 replicas are connected"}
    service.heal()
    assert await risks(1) == set()
    assert await risks(0) == {"1 replicas are connected, and acks=all waits for 0"}
    service.unknown.add(b"WAIT")
    assert await risks(0) == {"this service has no WAIT"}


@pytest.mark.long
async def test_with_the_cluster_api_each_master_has_its_token(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.engine.redis.routing.router.INFO_PROBE", "return 'forbidden'")
    async with engine_on(cluster, replicas=1) as engine:
        topic = await engine.topics.create("orders", 12, {})
        appends = [Append.of(topic, number, a_batch()) for number in range(12)]
        results = await engine.log.append(appends, acks=-1, timeout_ms=10_000)
        assert all(isinstance(each, Appended) for each in results)
        states = [engine.log.partitions.get(topic, number).keys.state for number in range(12)]
        tokens = {await engine.storage.call(key, "HGET", key, "rid") for key in states}
        assert len(tokens) == 3 and {each[:8] for each in tokens} == {build_library(FOLDERS).name[-9:-1]}


async def test_a_known_partition_keeps_its_epoch_when_no_more_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "EPOCHS_KEPT_MAX", 2)
    adapter = calls.Service("no INFO", build_library(FOLDERS))

    def note_epoch(key: bytes, epoch: int) -> None:
        reply = asyncio.get_running_loop().create_future()
        reply.set_result([epoch])
        adapter._note_epoch(key, 0, reply)

    for key, epoch in (b"a", 5), (b"b", 1), (b"a", 3):
        note_epoch(key, epoch)
    assert adapter._highest_epochs == {b"a": 5, b"b": 1}
    note_epoch(b"c", 2)
    assert adapter._highest_epochs == {b"a": 5, b"c": 2}
