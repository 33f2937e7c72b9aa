"""acks=all counts each replica once, and no other client."""

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine import Engine
from redbroker.engine.log.log import Read
from redbroker.engine.redis.inspection import inspect
from redbroker.engine.redis.replicas import count_acked, names_of, non_replicas
from redbroker.settings.config import Settings
from tests.engine.redis.replicated import SLOW_BINARIES, TOO_FEW, accepted, put, rejected, stopped
from tests.support.clusters import a_cluster, a_master, a_sentinel
from tests.support.engines import read_partition
from tests.support.repetitions import in_long
from tests.support.replication_client import replication_client
from tests.support.servers import Server, free_port, wait_until
from tests.support.waiting import at_best_within, until

pytestmark = pytest.mark.slow


COUNTS_ALL = "acks=all counts every replication client as a replica"


@contextlib.asynccontextmanager
async def an_engine(url: str) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=url, metadata_refresh_ms=100)) as engine:
        await engine.topics.ensure("orders")
        yield engine


async def findings(engine: Engine) -> dict[str, str]:
    """What the checks find now, and the fix of each."""
    return {each.sentence: each.fix for each in await inspect(engine.storage, engine.settings, engine.durability)}


async def read_to(engine: Engine) -> int:
    """The high watermark."""
    return (await read_partition(engine, await engine.topics.ensure("orders"))).high_watermark


async def check_rejected_while_hanging(engine: Engine, replica: Server) -> None:
    """Check that no append is acknowledged while a replica hangs. Later, none is written."""
    await accepted(engine)
    with stopped(replica):
        end = await read_to(engine)
        codes = []
        async with asyncio.timeout(15):
            while ErrorCode.NOT_ENOUGH_REPLICAS not in codes:
                codes.append(await put(engine, timeout_ms=300))
        assert set(codes) == TOO_FEW
        assert await read_to(engine) == end
    await accepted(engine)


@pytest.mark.parametrize("ahead", [*in_long(0), 10**9])
@pytest.mark.parametrize("binary", SLOW_BINARIES)
async def test_a_migration_tool_is_not_counted_as_a_replica(binary: str, ahead: int) -> None:
    with a_master(binary=binary) as (master, replica):
        async with an_engine(master.url) as engine:
            with replication_client(master, port=free_port(), ahead=ahead):
                wait_until(lambda: "state=online" in master.info("slave1"), what="the client replicates")
                await check_rejected_while_hanging(engine, replica)


@pytest.mark.long
async def test_a_migration_tool_is_not_counted_in_a_cluster() -> None:
    with a_cluster(1, 1) as cluster:
        master = cluster.master_of(0)
        async with an_engine(cluster.url) as engine:
            with replication_client(master, ahead=10**9):
                wait_until(lambda: "state=online" in master.info("slave1"), what="the client replicates")
                await check_rejected_while_hanging(engine, cluster.replica_of(master))


async def test_appends_succeed_after_a_migration_tool_has_disconnected() -> None:
    with a_master() as (master, _):
        async with an_engine(master.url) as engine:
            with replication_client(master, port=free_port()):
                wait_until(lambda: "state=online" in master.info("slave1"), what="the client replicates")
                await asyncio.sleep(0.5)  # the replicas are counted several times
                assert engine.durability.copies_default == 2
                assert await put(engine) == ErrorCode.NONE
                found = await inspect(engine.storage, engine.settings, engine.durability)
                assert sum("is not one of its replicas" in each.sentence for each in found) == 1
                assert not [each for each in found if "replicas are connected" in each.sentence]
                async with an_engine(master.url) as late:
                    assert late.durability.copies_default == 2
            assert await put(engine) == ErrorCode.NONE
        async with an_engine(master.url) as engine:
            assert await put(engine) == ErrorCode.NONE


async def test_a_replica_with_two_connections_counts_once() -> None:
    """Its old connection can stay open for repl-timeout."""
    with a_master(2) as (master, silent, twice):
        async with an_engine(master.url) as engine:
            with replication_client(master, port=twice.port):
                wait_until(lambda: "state=online" in master.info("slave2"), what="the second connection")
                assert engine.durability.copies_default == 3
                await accepted(engine)
                silent.stop()
                end = await read_to(engine)
                assert await put(engine, timeout_ms=300) == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
                assert await read_to(engine) == end


async def test_a_replica_that_returns_with_another_address_is_recognized() -> None:
    with a_master() as (master, replica):
        async with open_engine(Settings(storage_url=master.url, metadata_refresh_ms=60_000)) as engine:
            await accepted(engine)
            replica.kill()
            wait_until(lambda: master.info("connected_slaves") == "0", what="the replica is gone")
            with Server("--replicaof", f"127.0.0.1 {master.port}"):
                await accepted(engine)  # sooner than metadata_refresh_ms


async def test_with_sentinel_only_replicas_count() -> None:
    with a_sentinel() as servers, contextlib.ExitStack() as clients:
        clients.enter_context(replication_client(servers.master, port=free_port()))
        wait_until(lambda: "state=online" in servers.master.info("slave1"), what="the client replicates")
        servers.sentinel.restart()  # it lists the replicas when it starts
        wait_until(lambda: len(servers.sentinel.command("SENTINEL", "REPLICAS", "mymaster")) == 2, what="it is listed")
        async with an_engine(servers.url) as engine:
            assert engine.durability.copies_default == 2
            await check_rejected_while_hanging(engine, servers.replica)
        clients.close()
        servers.kill_master()
        promoted = str(servers.replica.port).encode()
        wait_until(lambda: servers.sentinel.command("SENTINEL", "MASTER", "mymaster")[5] == promoted, what="a failover")
        async with open_engine(Settings(storage_url=servers.url)) as engine:
            assert engine.durability.copies_default == 2  # the old master can return


async def test_after_the_fix_of_doctor_a_removed_replica_no_longer_counts() -> None:
    with a_sentinel() as servers:
        async with open_engine(Settings(storage_url=servers.url)) as engine:
            assert engine.durability.copies_default == 2
        servers.replica.kill()
        wait_until(lambda: servers.master.info("connected_slaves") == "0", what="the replica is gone")
        async with open_engine(Settings(storage_url=servers.url)) as engine:
            [missing] = [each for each in engine.risks if "replicas are connected" in each.sentence]
            assert "SENTINEL RESET on every Sentinel, `DEL rb:{meta}:replicas`" in missing.fix
        servers.sentinel.command("SENTINEL", "RESET", "mymaster")
        servers.master.command("DEL", "rb:{meta}:replicas")
        async with open_engine(Settings(storage_url=servers.url)) as engine:
            assert engine.durability.copies_default == 1


# --- replicas without known names ---------------------------------------------------------------------------------


async def test_replicas_count_if_their_master_lists_another_address_than_the_cluster() -> None:
    with a_cluster(1, 1) as cluster:
        master = cluster.master_of(0)
        replica = cluster.replica_of(master)
        replica.command("CONFIG", "SET", "replica-announce-ip", "192.0.2.1")
        master.command("CLIENT", "KILL", "TYPE", "replica")
        wait_until(lambda: "ip=192.0.2.1" in master.info("slave0") and "online" in master.info("slave0"))
        async with an_engine(cluster.url) as engine:
            reason = f"the replica {replica.address} is connected to its master under another address"
            assert engine.storage.masters.unnamed_reason == reason
            await accepted(engine)
            assert "replica-announce-ip" in (await findings(engine))[COUNTS_ALL]
            replica.stop()
            assert await rejected(engine)
            replica.cont()


async def test_a_replica_that_changes_its_address_is_counted_again() -> None:
    with a_cluster(1, 1) as cluster:
        master = cluster.master_of(0)
        async with an_engine(cluster.url) as engine:
            await accepted(engine)
            cluster.replica_of(master).command("CONFIG", "SET", "replica-announce-ip", "192.0.2.1")
            master.command("CLIENT", "KILL", "TYPE", "replica")
            await until(lambda: "ip=192.0.2.1" in master.info("slave0") and "online" in master.info("slave0"))
            await put(engine, timeout_ms=300)
            await until(lambda: engine.storage.masters.unnamed_reason)
            await accepted(engine)

            async def five_writes() -> float:
                began_s = time.monotonic()
                for _ in range(5):
                    assert await put(engine) == ErrorCode.NONE
                return time.monotonic() - began_s

            await at_best_within(0.5, five_writes)  # a WAIT for more than there are takes 0.2 s


async def test_without_permission_for_role_all_connections_count() -> None:
    with a_master() as (master, replica):
        master.command("ACL", "SETUSER", "default", "-role")
        async with open_engine(Settings(storage_url=master.url)) as engine:
            assert "+role" in (await findings(engine))[COUNTS_ALL], "also before the first write"
        async with an_engine(master.url) as engine:
            await accepted(engine)
            assert "rejects ROLE" in engine.storage.masters.unnamed_reason
            master.command("CONFIG", "RESETSTAT")
            await accepted(engine)
            assert master.info("cmdstat_role") == ""  # ROLE is not sent again
            assert "+role" in (await findings(engine))[COUNTS_ALL]
            replica.stop()
            assert await rejected(engine)
            replica.cont()
            await accepted(engine)


async def test_an_unreachable_replica_counts_while_it_is_connected_to_its_master() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        hidden = ("--replica-announce-port", str(silent.getsockname()[1]))
        with a_master(1, *hidden) as (master, replica):
            async with an_engine(master.url) as engine:
                assert engine.durability.copies_default == 2
                await accepted(engine)
                replica.stop()
                assert await rejected(engine)
                assert "a replica is unreachable from here" in await findings(engine)
                replica.kill()
                await until(lambda: engine.durability.copies_default == 1)
                await accepted(engine)


async def test_a_slow_replica_does_not_count_twice() -> None:
    with a_master() as (master, replica):
        async with an_engine(master.url) as engine:
            await accepted(engine)
            replica.stop()
            await until(lambda: any(each.unverified for each in engine.storage.replicas_of(master.address)))
            assert engine.durability.copies_default == 2
            replica.cont()
            await accepted(engine)


async def test_a_temporary_replica_does_not_lower_the_high_watermark() -> None:
    """Without replicas, the log end offset was the high watermark."""
    with a_master(0) as (master,):
        async with an_engine(master.url) as engine:
            await accepted(engine)
            end = await read_to(engine)
            with Server("--replicaof", f"127.0.0.1 {master.port}"):
                await until(lambda: engine.durability.copies_default == 2)
            # The first replica changes the replication id, so the leader epoch changes too. Requests fail for a second.
            await engine.log.read([Read(await engine.topics.ensure("orders"), 0, 0, 1)], max_bytes=1)
            await asyncio.sleep(1.2)
            async with an_engine(master.url) as late:
                assert await put(late) == ErrorCode.NOT_ENOUGH_REPLICAS
                assert [await read_to(each) for each in (engine, late)] == [end, end]


# --- counting -----------------------------------------------------------------------------------------------------


def test_the_newest_connection_of_each_replica_counts() -> None:
    a = names_of(["10.0.0.1", "a.example"], [1])
    b = names_of(["10.0.0.2"], [1, 2])
    assert a == ((b"10.0.0.1", b"1"), (b"a.example", b"1"))
    one = [b"a.example", b"1", b"100"]
    two = [b"10.0.0.2", b"2", b"90"]
    tool = [b"10.0.0.9", b"0", b"500"]
    assert count_acked([one, two], 2, (a, b)) == 2
    assert [count_acked([one, two], count, (a, b)) for count in (1, 0)] == [1, 0]
    assert [count_acked([tool, one, two], count, (a, b)) for count in (3, 2, 1)] == [2, 1, 0]
    assert count_acked([one, [*one[:2], b"80"], two], 2, (a, b)) == 1  # a new connection, with a lower offset
    assert count_acked([], 1, (a,)) == 0
    assert count_acked([tool], 1, None) == 1  # the names are unknown
    assert non_replicas([one, two], (a, b)) == b""
    assert non_replicas([tool, one, two], (a,)) == b":ip=10.0.0.2,port=2, :ip=10.0.0.9,port=0,"
