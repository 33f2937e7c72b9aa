"""How many replicas acks=all waits for when replicas are added, stop or move."""

import asyncio
import logging
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.keys import GroupKeys, MetaKeys, PartitionKeys
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.redis.discovery import discover
from redbroker.engine.redis.inspection import inspect
from redbroker.engine.redis.replica_counts import ReplicaCounts
from redbroker.engine.redis.target import parse_target
from redbroker.engine.redis.topology import Master, Topology
from redbroker.engine.slots import SLOTS, key_slot
from redbroker.engine.storage import Address
from redbroker.settings.config import Settings
from tests.engine.redis.replicated import SLOW_BINARIES, TOO_FEW, accepted, put, rejected
from tests.support.clusters import Cluster, a_cluster, a_master, a_sentinel
from tests.support.servers import Server, valkey_binary, wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow


REPLICAS = "rb:{meta}:replicas"


def slot_of(partition: int) -> int:
    return key_slot(PartitionKeys("rb", TopicPartition("orders", partition)).log)


def connected(master: Server) -> bool:
    return "state=online" in master.info("slave0")


async def test_a_worker_that_starts_while_the_replica_is_down_still_waits_for_it() -> None:
    with a_master() as (master, replica):
        settings = Settings(storage_url=master.url)
        async with open_engine(settings) as engine:
            assert (engine.durability.copies_default, engine.durability.source) == (2, "seen")
            assert await put(engine) is ErrorCode.NONE
        replica.kill()
        wait_until(lambda: not connected(master), what="replica is gone")
        async with open_engine(settings) as engine:
            assert (engine.durability.copies_default, engine.durability.known_from) == (2, "1 replica seen so far")
            assert "0 of 1 replicas are connected" in {finding.sentence for finding in engine.risks}
            assert await put(engine) is ErrorCode.NOT_ENOUGH_REPLICAS
            assert master.command("XLEN", "rb:{orders:0}:log") == 1
            replica.start()
            wait_until(lambda: connected(master), what="replica connects")
            assert await put(engine) is ErrorCode.NONE
            assert replica.command("XLEN", "rb:{orders:0}:log") == 2
        replica.kill()
        wait_until(lambda: not connected(master), what="replica is gone")
        async with open_engine(Settings(storage_url=master.url, replicas=0)) as engine:
            assert (engine.durability.copies_default, engine.durability.source) == (1, "setting")
        assert master.command("HGET", REPLICAS, "recognized") == b"1", "a setting of one process concerns no other"
        master.command("DEL", REPLICAS)
        async with open_engine(settings) as engine:
            assert engine.durability.copies_default == 1
            assert await put(engine) is ErrorCode.NONE


async def test_a_running_worker_logs_once_that_a_replica_is_missing(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    with a_master() as (master, replica):
        settings = Settings(storage_url=master.url, metadata_refresh_ms=100)
        async with open_engine(settings):
            await asyncio.to_thread(replica.kill)
            await until(lambda: "0 of 1 replicas are connected" in caplog.text)
            assert "DEL rb:{meta}:replicas" in caplog.text
            await asyncio.sleep(1)
            await asyncio.to_thread(replica.start)
            await until(lambda: "all replicas are connected again" in caplog.text)
    assert caplog.text.count("0 of 1 replicas are connected") == 1


async def test_an_app_without_workers_can_follow_the_fix_for_a_removed_replica(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with a_master() as (master, replica):
        async with RedBroker(master.url, metadata_refresh_ms=100, delivery_timeout_ms=5_000) as app:
            orders = app.topic("orders", value=str, partitions=1)
            await orders.send("with the replica")
            await asyncio.to_thread(replica.kill)
            await until(lambda: f"`DEL {REPLICAS}`, then restart all workers and apps" in caplog.text)
            master.command("DEL", REPLICAS)
            with pytest.raises(KafkaError, match="NOT_ENOUGH_REPLICAS"):
                await orders.send("before the restart")
        async with RedBroker(master.url, delivery_timeout_ms=5_000) as restarted_app:
            await restarted_app.topic("orders", value=str, partitions=1).send("after the restart")
        assert master.command("XLEN", "rb:{orders:0}:log") == 2


async def test_a_missing_replica_is_logged_after_a_failover_in_a_cluster(caplog: pytest.LogCaptureFixture) -> None:
    with a_cluster(3, 1) as cluster:
        master = cluster.master_of(0)
        successor = cluster.replica_of(master)
        async with open_engine(Settings(storage_url=cluster.url, metadata_refresh_ms=100)):
            master.kill()
            await until(lambda: f"{successor.address}: 0 of 1 replicas are connected" in caplog.text, 20)
            await asyncio.sleep(0.5)
    assert caplog.text.count("0 of 1 replicas are connected") == 1


async def test_a_replica_that_one_server_misses_for_a_moment_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    with a_cluster(1, 1, "--cluster-node-timeout", "15000") as cluster:
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            whole = engine.storage.topology
            [master] = whole.masters
            unlisted = master.named_replicas[0]._replace(address=None)
            engine.storage.masters.apply(replace(whole, masters=(replace(master, named_replicas=(unlisted,)),)))
            engine.storage.masters.apply(whole)
    assert "replicas are connected" not in caplog.text


async def test_all_workers_wait_for_a_new_replica(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as master:
        settings = Settings(storage_url=master.url, metadata_refresh_ms=100)
        async with open_engine(settings) as here, open_engine(settings) as there:
            assert (here.durability.copies_default, there.durability.copies_default) == (1, 1)
            assert await put(here) is ErrorCode.NONE
            with caplog.at_level(logging.WARNING), Server("--replicaof", f"127.0.0.1 {master.port}") as replica:
                await until(lambda: here.durability.copies_default == there.durability.copies_default == 2)
                assert "acks=all now waits for 2 copies" in caplog.text
                assert await put(there) is ErrorCode.NONE
                assert replica.command("XLEN", "rb:{orders:0}:log") == 2
            assert await put(here) in TOO_FEW


async def test_a_full_server_stores_the_count() -> None:
    with a_master() as (master, _):
        async with open_engine(Settings(storage_url=master.url)) as engine:
            await engine.topics.ensure("orders")
        master.command("DEL", REPLICAS)
        master.command("CONFIG", "SET", "maxmemory", "1")
        async with open_engine(Settings(storage_url=master.url)) as engine:
            assert engine.durability.copies_default == 2
        assert master.command("HGET", REPLICAS, "recognized") == b"1"


async def test_without_permission_for_cluster_shards_the_count_comes_from_cluster_nodes_or_connected_replicas(
    cluster: Cluster,
) -> None:
    target = parse_target(Settings(storage_url=cluster.url))
    try:
        for node in cluster.nodes:
            node.command("ACL", "SETUSER", "default", "-cluster|shards")
        cluster.replica_of(cluster.master_of(0)).kill()
        topology = await discover(target)
        assert (topology.lists_unreachable, {master.replicas for master in topology.masters}) == (True, {1})
        for node in cluster.nodes:
            if node.process is not None and node.process.poll() is None:
                node.command("ACL", "SETUSER", "default", "-cluster|nodes")
        topology = await discover(target)
        assert not topology.lists_unreachable
        async with open_engine(Settings(storage_url=cluster.url)) as engine:
            assert engine.durability.source == "seen"
            assert any("CLUSTER SHARDS" in each.sentence for each in await inspect(engine.storage, engine.settings))
    finally:
        for node in cluster.nodes:
            if node.process is not None and node.process.poll() is None:
                node.command("ACL", "SETUSER", "default", "+cluster|shards", "+cluster|nodes")
        cluster.heal()


# --- changes while a worker runs --------------------------------------------------------------------------------


@pytest.mark.parametrize("binary", SLOW_BINARIES)
@pytest.mark.long
async def test_a_new_replica_counts_for_the_partitions_of_its_master_when_it_is_in_sync(
    binary: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    with a_cluster(3, 1, binary=binary) as cluster:
        rich = cluster.master_of(0)
        poor = cluster.master_of(SLOTS - 1)
        first_slots = range(SLOTS // 3)
        here = next(n for n in range(100) if slot_of(n) in first_slots)
        there = next(n for n in range(100) if slot_of(n) not in first_slots)
        g_here = next(f"g{n}" for n in range(100) if key_slot(GroupKeys("rb", f"g{n}").state) in first_slots)
        g_there = next(f"g{n}" for n in range(100) if key_slot(GroupKeys("rb", f"g{n}").state) not in first_slots)
        settings = Settings(storage_url=cluster.url, metadata_refresh_ms=100, storage_timeout_ms=1_000)
        async with open_engine(settings) as engine:
            topic = await engine.topics.create("orders", 1 + max(here, there))
            durability = engine.durability
            assert str(durability) == "2 copies (1 replica by the cluster)"
            await asyncio.gather(accepted(engine, here), accepted(engine, there))
            rich.commands(*(("SET", f"{{orders:{here}}}:{n}", "x") for n in range(100)))
            rich.command("CONFIG", "SET", "rdb-key-save-delay", "20000")  # its copy takes two seconds and more
            second = await asyncio.to_thread(cluster.add_replica, rich)
            copying = 0
            async with asyncio.timeout(20):
                while durability.required_copies(topic, slot_of(here)) == 2:
                    copying += second.info("master_link_status") == "down"
                    assert await put(engine, here) is ErrorCode.NONE
            assert second.info("master_link_status") == "up"
            assert copying > 10
            assert (
                durability.required_copies(topic, slot_of(here)),
                durability.required_copies(topic, slot_of(there)),
            ) == (3, 2)
            assert str(durability) == "2 to 3 copies (1 to 2 replicas by the cluster)"
            assert f"{rich.address} has a new replica: acks=all now waits for 3 copies" in caplog.text
            await asyncio.gather(accepted(engine, here), accepted(engine, there))
            log = PartitionKeys("rb", TopicPartition("orders", here)).log
            assert second.commands(("READONLY",), ("XLEN", log))[-1] == rich.command("XLEN", log)
            found = await inspect(engine.storage, settings, durability)
            assert not [each for each in found if "replicas are connected" in each.sentence]

            for _ in cluster.migrate_key_by_key(slot_of(here), poor):
                pass
            await until(lambda: durability.required_copies(topic, slot_of(here)) == 2)
            second.stop()
            await accepted(engine, here)
            second.cont()
            for _ in cluster.migrate_key_by_key(slot_of(here), rich):
                pass
            await until(lambda: durability.required_copies(topic, slot_of(here)) == 3)

            second.stop()
            assert await rejected(engine, here)
            assert not await rejected(engine, there)
            await engine.offsets.commit(g_there, [Commit("orders", 0, 1)])
            with pytest.raises(KafkaError, match="1 of 2 replicas confirmed it"):
                await engine.offsets.commit(g_here, [Commit("orders", 0, 1)])
            second.cont()
            await accepted(engine, here)


@pytest.mark.parametrize("binary", SLOW_BINARIES)
@pytest.mark.long
async def test_the_count_does_not_fall_when_servers_stop(binary: str) -> None:
    with a_cluster(3, 1, binary=binary) as cluster:
        master = cluster.master_of(0)
        witness = cluster.master_of(SLOTS - 1)
        second = cluster.add_replica(master)
        wait_until(lambda: second.info("master_link_status") == "up", what="the replica has its copy")
        here = next(n for n in range(100) if slot_of(n) < SLOTS // 3)
        async with open_engine(Settings(storage_url=cluster.url, metadata_refresh_ms=100)) as engine:
            await engine.topics.create("orders", 1 + here)
            await until(lambda: engine.durability.required_copies(None, 0) == 3)
            counts = set()
            engine.storage.masters.on_refresh(lambda _: counts.add(engine.durability.required_copies(None, 0)))

            def dead(node: Server) -> bool:
                nodes = witness.command("CLUSTER", "NODES").decode().splitlines()
                return any(node.address in line and "fail" in line.split(" ")[2].split(",") for line in nodes)

            await accepted(engine, here)
            second.kill()
            await until(lambda: dead(second), 15)
            assert await rejected(engine, here)
            second.start()
            await accepted(engine, here)
            master.kill()
            await until(lambda: dead(master), 15)
            await until(lambda: all(each.address.port != master.port for each in engine.storage.topology.masters), 15)
            assert await rejected(engine, here)
            async with open_engine(Settings(storage_url=cluster.url)) as late:
                # Redis 7.0 does not report which master the old one will follow. Each of the others has one replica.
                assert late.durability.required_copies(None, 0) == (3 if binary == valkey_binary() else 2)
            master.start()
            await accepted(engine, here)
            assert (counts, engine.durability.replicas_min) == ({3}, 1)


async def test_a_new_replica_counts_under_sentinel() -> None:
    with a_sentinel() as servers:
        async with open_engine(Settings(storage_url=servers.url, metadata_refresh_ms=100)) as engine:
            assert str(engine.durability) == "2 copies (1 replica by Sentinel)"
            await accepted(engine)
            servers.master.commands(*(("SET", f"k{n}", "x") for n in range(5_000)))
            slow = ("--key-load-delay", "200", "--loading-process-events-interval-bytes", "1024")
            with Server("--replicaof", f"127.0.0.1 {servers.master.port}", *slow) as second:
                copying = 0
                async with asyncio.timeout(20):
                    while engine.durability.copies_default == 2:
                        copying += second.info("master_link_status") == "down"
                        assert await put(engine) is ErrorCode.NONE
                assert second.info("master_link_status") == "up"
                assert copying > 10
                await accepted(engine)
                second.stop()
                assert await rejected(engine)
                second.cont()
                await accepted(engine)
            assert await rejected(engine)
            servers.kill_master()
            await until(lambda: engine.storage.topology.masters[0].address.port == servers.replica.port, 15)
            assert str(engine.durability) == "3 copies (2 replicas by Sentinel)"
            assert await rejected(engine)


def test_a_new_replica_is_logged_only_if_acks_all_waits_for_it(caplog: pytest.LogCaptureFixture) -> None:
    durability = Durability(Settings(), 0)
    storage = SimpleNamespace(service=None, source="seen", masters=SimpleNamespace())
    counts = ReplicaCounts(cast(Any, storage), MetaKeys("rb"), Settings(), durability)

    def see(replicas: int) -> None:
        counts.count(Topology(cluster=False, masters=(Master(Address("h", 1), ((0, 0),), replicas),)))

    see(1)
    durability.use_broker_configs({"min.insync.replicas": "2"})
    see(2)
    assert not caplog.text
    durability.use_broker_configs({})
    see(3)
    assert "acks=all now waits for 4 copies" in caplog.text
