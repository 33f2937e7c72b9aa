"""Masters are found through Sentinel and through any reachable node of a cluster."""

from __future__ import annotations

import asyncio

import pytest

from redbroker.config import Settings
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.storage import StorageError, parse_info
from tests.support.clusters import SLOTS, Cluster, a_master, a_sentinel
from tests.support.servers import Server
from tests.support.storages import ONCE, Load, keys_of, opened
from tests.support.waiting import until


def test_info_is_parsed_with_any_sections() -> None:
    assert parse_info(b"# Server\r\nredis_version:7.0.15\r\n\r\n# Cluster\r\nnonsense\r\nurl:a:b\r\n") == {
        "redis_version": "7.0.15",
        "url": "a:b",
    }


async def test_sentinel_reports_the_master_and_its_successor() -> None:
    with a_sentinel() as servers:
        async with opened(servers.url) as storage:
            assert not storage.cluster and storage.topology.masters[0].address.port == servers.master.port
            async with Load(storage, ["s0", "s1", "s2"], replicas=1) as acked, Load(storage, ["s3"]) as plain:
                await acked.goes_on()
                servers.kill_master()
                await plain.goes_on()
                assert storage.topology.masters[0].address.port == servers.replica.port
                # The old master comes back as a replica (Sentinel would take ten seconds) and acknowledges.
                servers.master.options += ("--replicaof", f"127.0.0.1 {servers.replica.port}")
                await asyncio.to_thread(servers.master.start)
                await acked.goes_on()
            await acked.check()
        with pytest.raises(StorageError, match=r"storage_url.*No such master"):
            await RedisStorage.open(Settings(storage_url=servers.url.replace("mymaster", "unknown")))
        with pytest.raises(StorageError, match=r"is a Sentinel. fix: write storage_url as redis\+sentinel://127"):
            await RedisStorage.open(Settings(storage_url=servers.sentinel.url))


async def test_unreachable_seeds_are_ignored(cluster: Cluster) -> None:
    dead, live = (cluster.replica_of(cluster.master_of(slot)) for slot in (0, SLOTS - 1))
    dead.kill()
    async with opened(f"redis://{dead.address},{live.address}") as storage:
        assert await storage.run(ONCE, keys_of("c4"), [1, b""]) == 1


async def test_an_old_master_that_returns_after_a_failover_is_not_used(caplog: pytest.LogCaptureFixture) -> None:
    with a_master() as (old, new):
        url = f"redis://{old.address},{new.address}"
        async with opened(url) as storage:
            old.kill()
            new.command("REPLICAOF", "NO", "ONE")
            assert await storage.run(ONCE, keys_of("m"), [1, b""]) == 1
            await asyncio.to_thread(old.start)
            for _ in range(3):
                storage.refresh_soon()
                await until(lambda: storage._refreshing is None)
            assert storage.topology.masters[0].address.port == new.port
            warnings = [line for line in caplog.messages if "2 masters that are not a cluster" in line]
            assert len(warnings) == 1
            assert old.address in warnings[0] and new.address in warnings[0]
        for _ in range(3):  # the servers are asked in random order
            with pytest.raises(StorageError, match=r"2 masters that are not a cluster.*REPLICAOF HOST PORT"):
                await RedisStorage.open(Settings(storage_url=url))
        old.command("REPLICAOF", "127.0.0.1", new.port)
        async with opened(url) as storage:
            assert storage.topology.masters[0].address.port == new.port


async def test_one_master_can_have_two_addresses(valkey: Server) -> None:
    async with opened(f"redis://127.0.0.1:{valkey.port},localhost:{valkey.port}") as storage:
        assert await storage.run(ONCE, keys_of("a"), [1, b""]) == 1


async def test_an_unreachable_storage_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as master, Server("--replicaof", f"127.0.0.1 {master.port}") as replica:
        async with opened(f"redis://{master.address},{replica.address}") as storage:
            master.kill()
            for _ in range(5):
                storage.refresh_soon()
                await until(lambda: storage._refreshing is None)
    assert len([line for line in caplog.messages if "masters of Redis cannot be determined" in line]) == 1
