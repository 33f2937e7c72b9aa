"""A poll of the topology opens no connection while nothing happens, and still finds each change."""

import asyncio

import pytest

from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.slots import SLOTS, key_slot
from tests.support.clusters import a_cluster, a_sentinel
from tests.support.servers import Server
from tests.support.storages import opened
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def wait_for_polls_without_connections(storage: RedisStorage, master: Server) -> None:
    async def opens_none() -> bool:
        logins = master.info("cmdstat_client|setname")
        for _ in range(5):
            await storage.topology_check.poll()
        return master.info("cmdstat_client|setname") == logins != ""

    await until(opens_none, 10)


async def poll_until_served(storage: RedisStorage, key: bytes, master: Server) -> None:
    async def is_served() -> bool:
        await storage.topology_check.poll()
        return storage.master_of(key).port == master.port

    await until(is_served, 10)


async def test_a_cluster_is_followed_through_a_moved_slot_and_a_failover() -> None:
    key = b"b"
    slot = key_slot(key)
    with a_cluster() as cluster:
        async with opened(cluster.url) as storage:
            target = cluster.master_of(SLOTS - 1)
            assert storage.master_of(key).port != target.port
            await wait_for_polls_without_connections(storage, target)
            await asyncio.to_thread(list, cluster.migrate_key_by_key(slot, target))
            await poll_until_served(storage, key, target)
            promoted = await asyncio.to_thread(cluster.failover, slot)
            await poll_until_served(storage, key, promoted)
            await wait_for_polls_without_connections(storage, promoted)


async def test_sentinel_is_asked_only_when_the_master_has_lost_a_replica() -> None:
    with a_sentinel() as servers:
        async with opened(servers.url) as storage:
            await wait_for_polls_without_connections(storage, servers.master)
            await asyncio.to_thread(servers.failover)
            await poll_until_served(storage, b"any", servers.replica)
