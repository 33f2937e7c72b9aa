"""A report reads each log once, and skips only those that never had a record."""

import asyncio
from collections.abc import Awaitable
from typing import Any

import pytest

from redbroker.admin.doctor.findings import examine
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS, open_engine
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.health import memory, unwritten
from redbroker.engine.slots import key_slot
from redbroker.settings.config import Settings
from tests.broker.metrics.test_exporter import workers
from tests.engine.shares.members import put
from tests.support.clusters import Cluster, a_cluster
from tests.support.retry_fleet import create_handled_topics
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow

RETRIES = "orders0.billing.retry-1"
MANY_READS = 1_000


async def count_commands(server: Server, work: Awaitable[object]) -> int:
    before = int(server.info("total_commands_processed"))
    await work
    return int(server.info("total_commands_processed")) - before


async def test_a_scrape_and_doctor_need_few_commands_for_a_topic(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "RENEWED_MAX", 0)  # this cost does not grow with the cluster
    settings = Settings(storage_url=valkey.url)
    empty_count = await count_commands(valkey, examine(settings, EXTENSIONS, ADMIN_EXTENSIONS, finds_problems=True))
    async with workers(valkey.url, 1) as [worker]:
        await create_handled_topics(worker.engine, 20)
        await worker.engine.groups.refresh_list()
        counts = [await count_commands(valkey, worker.exporter.render()) for _ in range(3)]
    assert 20 * 16 <= min(counts) <= 20 * 22  # the worker's background tasks can add to one of them
    assert (
        await count_commands(valkey, examine(settings, EXTENSIONS, ADMIN_EXTENSIONS, finds_problems=True))
        <= empty_count + 20 * 40
    )


async def test_a_partition_whose_records_or_state_are_gone_is_not_unwritten(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        topic = await engine.topics.create(RETRIES, 4)
        await put(engine, topic, 1, partition=0)
        await put(engine, topic, 1, partition=1)
        await engine.log.trim([(topic, 1, 1)])
        valkey.command("DEL", engine.log.partitions.get(topic, 2).keys.state)
        async with open_engine(Settings(storage_url=valkey.url, key_prefix="other")) as neighbour:
            await neighbour.topics.create(RETRIES, 4)
        assert await engine.status.find_unwritten_retries(MANY_READS) == {TopicPartition(RETRIES, 3)}


@pytest.mark.parametrize(
    "command",
    [
        ("ACL", "SETUSER", "default", "-scan"),
        ("CONFIG", "SET", "maxmemory-policy", "allkeys-lru"),
        ("EVAL", "for i = 1, 11000 do redis.call('SET', i, i) end", "0"),
    ],
    ids=["forbidden", "eviction", "many other keys"],
)
async def test_nothing_is_skipped_without_a_cheap_and_reliable_scan(command: tuple[str, ...]) -> None:
    with Server() as server:
        async with open_engine(Settings(storage_url=server.url)) as engine:
            await engine.topics.create(RETRIES, 1)
            assert await engine.status.find_unwritten_retries(MANY_READS)
            server.command(*command)
            assert not await engine.status.find_unwritten_retries(MANY_READS)


async def test_a_scan_across_a_restart_proves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    scan = unwritten._scan

    async def scan_and_restart(*arguments: Any) -> list[TopicPartition]:
        partitions = await scan(*arguments)
        assert partitions
        server.command("SAVE")
        await asyncio.to_thread(server.restart)
        return partitions

    monkeypatch.setattr(unwritten, "_scan", scan_and_restart)
    with Server() as server:
        async with open_engine(Settings(storage_url=server.url)) as engine:
            await engine.topics.create(RETRIES, 1)
            assert not await engine.status.find_unwritten_retries(MANY_READS)


async def test_a_log_that_has_moved_before_its_state_is_not_unwritten(cluster: Cluster) -> None:
    async with open_engine(Settings(storage_url=cluster.url)) as engine:
        topic = await engine.topics.create(RETRIES, 12)
        await put(engine, topic, 1)
        assert len(await engine.status.find_unwritten_retries(MANY_READS)) == 11
        keys = engine.log.partitions.get(topic, 0).keys
        slot = key_slot(keys.log)
        source = cluster.master_of(slot)
        target = cluster.master_of((slot + 8_192) % 16_384)
        target.command("CLUSTER", "SETSLOT", slot, "IMPORTING", source.command("CLUSTER", "MYID"))
        source.command("CLUSTER", "SETSLOT", slot, "MIGRATING", target.command("CLUSTER", "MYID"))
        source.command("MIGRATE", "127.0.0.1", target.port, "", 0, 5_000, "KEYS", keys.log, keys.times, keys.producers)
        try:
            assert TopicPartition(RETRIES, 0) not in await engine.status.find_unwritten_retries(MANY_READS)
        finally:
            for node in (source, target):  # later tests get the same cluster
                node.command("CLUSTER", "SETSLOT", slot, "STABLE")


async def test_an_atomic_move_shows_no_half_partition(monkeypatch: pytest.MonkeyPatch) -> None:
    """CLUSTER NODES does not show such a move. But its target hides the keys, and its end changes the slots."""
    scan = unwritten._scan
    scans = []
    both_have_scanned = asyncio.Barrier(2)

    async def scan_and_end_the_move(*arguments: Any) -> list[TopicPartition]:
        partitions = await scan(*arguments)
        scans.extend(partitions)
        await both_have_scanned.wait()
        source.command("DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", 0)
        wait_until(lambda: source.command("CLUSTER", "COUNTKEYSINSLOT", slot) == 0)
        return partitions

    with a_cluster(2, 0, "--enable-debug-command", "local", "--cluster-node-timeout", "60000") as cluster:
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            topic = await engine.topics.create(RETRIES, 12)
            slot = key_slot(engine.log.partitions.get(topic, 0).keys.log)
            source = cluster.master_of(slot)
            [target] = [node for node in cluster.nodes if node is not source]
            source.command("DEBUG", "SLOTMIGRATION", "PREVENT-PAUSE", 1)
            target_id = target.command("CLUSTER", "MYID")
            source.command("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", target_id)
            wait_until(lambda: target.command("CLUSTER", "COUNTKEYSINSLOT", slot) == 2)
            monkeypatch.setattr(unwritten, "_scan", scan_and_end_the_move)
            assert not await engine.status.find_unwritten_retries(MANY_READS)
    assert scans.count(TopicPartition(RETRIES, 0)) == 1


@pytest.mark.parametrize("witness", ["commit", "earlier report"])
async def test_the_loss_of_the_only_retry_is_found(witness: str) -> None:
    with Server() as server:
        settings = Settings(storage_url=server.url)
        async with open_engine(settings) as observer:
            await create_handled_topics(observer, 3)
            if witness == "commit":  # in a cluster, it is on another master than its log
                await observer.offsets.commit("billing", [Commit(RETRIES, 1, 1, leader_epoch=1)])
                await asyncio.sleep(1)  # leader epochs have the time in seconds
            server.command("SAVE")
            async with open_engine(settings) as writer:
                await put(writer, writer.topics.all()[RETRIES], 1, partition=1)
            if witness == "earlier report":
                await observer.lags.read(["billing"])
            await asyncio.to_thread(server.restart)
            if witness == "earlier report":
                await observer.lags.read(["billing"])
        facts, _ = await examine(settings, EXTENSIONS, ADMIN_EXTENSIONS)
    assert [(loss["topic"], loss["records"]) for loss in facts["losses"]] == [(RETRIES, 1)]
