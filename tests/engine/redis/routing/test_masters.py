"""A process follows a single server that becomes a cluster, and believes that only of its own master."""

import asyncio

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine.redis.discovery import ask_node
from redbroker.engine.redis.target import Access
from redbroker.engine.slots import SLOTS, key_slot
from redbroker.engine.storage import parse_address
from redbroker.settings.config import Settings
from tests.engine.redis.replicated import SLOW_BINARIES, accepted
from tests.support.clusters import Cluster, a_cluster, a_master, a_sentinel
from tests.support.servers import Server, wait_until
from tests.support.storages import ONCE, Load, keys_of, opened
from tests.support.waiting import until

pytestmark = pytest.mark.slow

DURABLE = ("--appendonly", "yes", "--appendfsync", "no")
CLUSTERED = (*DURABLE, "--cluster-enabled", "yes")


def restart(server: Server, options: tuple[str, ...]) -> None:
    server.kill()
    server.options = options
    server.start()


def take_all_slots(server: Server) -> None:
    owned = {slot for first, last, *_ in server.command("CLUSTER", "SLOTS") for slot in range(first, last + 1)}
    server.command("CLUSTER", "ADDSLOTS", *(set(range(SLOTS)) - owned))
    wait_until(Cluster([server], 1).healthy, what="the cluster is up")


def enable_cluster(server: Server) -> None:
    restart(server, CLUSTERED)
    take_all_slots(server)


def move_to_new_master(old: Server, new: Server, tags: list[str]) -> None:
    cluster = Cluster([old, new], 2)
    old.command("CLUSTER", "MEET", "127.0.0.1", new.port)
    wait_until(cluster.healthy, what="the servers meet")
    wait_until(lambda: new.command("CLUSTER", "MYID") in old.command("CLUSTER", "NODES"), what="the handshake ends")
    for tag in tags:
        list(cluster.migrate_key_by_key(key_slot(tag.encode()), new))


@pytest.mark.parametrize("binary", SLOW_BINARIES)
async def test_a_service_follows_its_server_into_a_cluster(binary: str) -> None:
    with Server(*DURABLE, binary=binary) as old, Server(*CLUSTERED, binary=binary) as new:
        app = RedBroker(f"redis://localhost:{old.port}")  # the cluster will report another name
        orders = app.topic("orders", value=int, partitions=1)
        handled = []

        @orders.subscribe(group="billing")
        async def bill(number: int) -> None:
            handled.append(number)

        @app.queue("sums").function(result=True)
        async def double(number: int) -> int:
            return 2 * number

        async def work(number: int) -> None:
            await orders.send(number)
            jobs = await asyncio.gather(*(double.send(index) for index in range(5)))
            assert [await job.result(timeout_s=60) for job in jobs] == [0, 2, 4, 6, 8]
            await until(lambda: number in handled, 60)

        async with app:
            await work(1)
            await asyncio.to_thread(enable_cluster, old)
            await work(2)
            await asyncio.to_thread(move_to_new_master, old, new, ["orders:0", "sums:0", "meta"])
            await work(3)
        assert set(handled) == {1, 2, 3}  # the server can be killed before a commit
        assert new.command("XLEN", "rb:{orders:0}:log") == 3


async def test_commands_stay_in_order_if_their_slot_has_moved_before_the_process_knows_the_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with Server(*DURABLE) as old, Server(*CLUSTERED) as new:
        async with opened(old.url, storage_retry_ms=60_000, storage_timeout_ms=60_000) as storage:
            assert await storage.run(ONCE, keys_of("moved"), [1, ""]) == 1
            monkeypatch.setattr(storage.masters, "refresh_soon", lambda: None)
            await asyncio.to_thread(enable_cluster, old)
            await asyncio.to_thread(move_to_new_master, old, new, ["moved"])
            cluster = await ask_node(parse_address(old.address), storage.target.access)
            second = storage.run(ONCE, keys_of("moved"), [2, ""])
            await until(lambda: storage.stats.refusals.get("MOVED"))
            storage.masters.apply(cluster)
            third = storage.run(ONCE, keys_of("moved"), [3, ""])
            assert await asyncio.gather(second, third) == [2, 3]
            assert await storage.run(ONCE, keys_of("stayed"), [1, ""]) == 1


async def test_a_cluster_of_one_can_become_a_single_server_again() -> None:
    with Server(*DURABLE) as server:
        async with opened(server.url) as storage, Load(storage, ["a", "b"]) as load:
            await asyncio.to_thread(enable_cluster, server)
            await until(lambda: storage.cluster)
            await load.goes_on()
            await asyncio.to_thread(restart, server, DURABLE)
            await until(lambda: storage.masters.refresh_soon() or not storage.cluster)
            await load.goes_on()


async def test_the_replica_of_the_single_server_is_not_awaited_in_the_cluster() -> None:
    with a_master() as (master, replica):
        async with open_engine(Settings(storage_url=master.url, metadata_refresh_ms=100)) as engine:
            await accepted(engine)
            master.command("SAVE")
            replica.kill()
            await asyncio.to_thread(restart, master, ("--cluster-enabled", "yes"))
            await asyncio.to_thread(take_all_slots, master)
            await accepted(engine)
            assert str(engine.durability) == "1 copy (0 replicas by the cluster)"


async def test_another_address_cannot_lead_a_process_away_from_its_data(monkeypatch: pytest.MonkeyPatch) -> None:
    with Server() as single, a_cluster(1, 0) as cluster:
        for own, other in [(single, cluster.nodes[0]), (cluster.nodes[0], single)]:
            async with opened(own.url) as storage:
                other_address = parse_address(other.address)
                monkeypatch.setattr(storage.masters, "_find_masters", lambda _: ask_node(other_address, Access()))  # noqa: B023
                await storage.masters.refresh()
                assert list(storage.slots()) == [own.address]


async def test_with_sentinel_the_error_says_to_change_the_url() -> None:
    with a_sentinel() as servers, Server(*CLUSTERED) as new:
        async with opened(servers.url) as storage:
            await asyncio.to_thread(enable_cluster, servers.master)
            await asyncio.to_thread(move_to_new_master, servers.master, new, ["moved"])
            await until(storage.masters.list_connections)
            with pytest.raises(KafkaError, match="Let storage_url name the servers of that cluster, and restart"):
                await storage.run(ONCE, keys_of("moved"), [1, ""])
        async with opened(servers.master.url) as storage:
            assert await storage.run(ONCE, keys_of("moved"), [1, ""]) == 1
