"""Writes with acks=all wait for replicas, and time out if a replica hangs."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.acked_pipeline import WAIT_SLICE_MS
from redbroker.engine.redis.pipeline import CHECK_S
from redbroker.engine.slots import SLOTS, key_slot
from redbroker.settings.config import Settings
from tests.engine.redis.replicated import BINARIES, SLOW_BINARIES, stopped
from tests.support.clusters import a_cluster, a_master, in_step
from tests.support.errors import raises_code
from tests.support.servers import Server, wait_until
from tests.support.storages import ONCE, Load, keys_of, opened
from tests.support.waiting import at_best_within, until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def pair() -> Iterator[tuple[Server, Server]]:
    """A master and its replica."""
    with a_master() as (master, replica):
        yield master, replica


async def test_a_write_returns_the_number_of_replicas_that_have_it(pair: tuple[Server, Server]) -> None:
    async with opened(pair[0].url) as storage:
        keys = keys_of("counted")
        assert storage.replicas == 1
        assert await storage.run_acked(ONCE, keys, [1, b""], replicas=1, timeout_ms=4000) == (1, 1)
        assert await storage.run_acked(ONCE, keys, [2, b""], replicas=0, timeout_ms=1000) == (2, 0)
        assert pair[1].command("HGET", keys[1], "last") == b"2"


async def test_the_first_script_waits_for_a_slow_connection(
    pair: tuple[Server, Server], monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(pair[0].url, storage_retry_ms=1) as storage:
        connect = storage._router.open_connection

        async def slowly(pipeline: Any) -> Any:
            await asyncio.sleep(3 * CHECK_S)
            return await connect(pipeline)

        monkeypatch.setattr(storage._router, "open_connection", slowly)
        assert await storage.run_acked(ONCE, keys_of("slow"), [1, b""], replicas=1, timeout_ms=5_000) == (1, 1)


async def test_a_replica_that_hangs_is_not_counted_and_each_call_keeps_its_timeout(pair: tuple[Server, Server]) -> None:
    master, replica = pair
    async with opened(master.url) as storage:
        loop = asyncio.get_running_loop()
        await storage.run_acked(ONCE, keys_of("warm"), [1, b""], replicas=1, timeout_ms=1000)
        numbers = itertools.count()
        long = list[Any]()

        async def short_calls() -> float:
            start = loop.time()
            keys = [keys_of(f"a{next(numbers)}") for _ in range(9)]
            short = [storage.run_acked(ONCE, each, [1, b""], replicas=1, timeout_ms=100) for each in keys]
            long.append(storage.run_acked(ONCE, keys_of(f"long{len(long)}"), [1, b""], replicas=1, timeout_ms=60_000))
            assert await asyncio.gather(*short) == [(1, 0)] * 9
            assert loop.time() - start > 0.09
            return loop.time() - start

        with stopped(replica):
            await at_best_within(0.5, short_calls)
            # Other calls do not wait for the replica.
            assert await storage.run(ONCE, keys_of("other"), [1, b""]) == 1
            rejected = storage.run_acked(ONCE, keys_of("rejected"), [5, b""], replicas=1, timeout_ms=5000)
            with raises_code(ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER):
                await rejected
            assert not any(each.done() for each in long)
        assert set(await asyncio.gather(*long)) == {(1, 1)}


@contextlib.asynccontextmanager
async def lagging_replica(master: Server, lag_s: float) -> AsyncIterator[Server]:
    """A replica that receives each write so much later."""
    loop = asyncio.get_running_loop()
    current_lag_s = 0.0

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, lags: bool) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                loop.call_later(
                    current_lag_s if lags else 0, lambda data=data: writer.is_closing() or writer.write(data)
                )

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        master_reader, master_writer = await asyncio.open_connection("127.0.0.1", master.port)
        await asyncio.gather(copy(reader, master_writer, lags=False), copy(master_reader, writer, lags=True))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        with Server("--replicaof", f"127.0.0.1 {proxy.sockets[0].getsockname()[1]}") as replica:
            await asyncio.to_thread(in_step, master)
            current_lag_s = lag_s
            yield replica
        await until(lambda: master.info("connected_slaves") == "0")


async def test_a_write_ends_when_a_lagging_replica_has_it_although_newer_ones_follow() -> None:
    with Server() as master:
        async with lagging_replica(master, lag_s=1.0) as replica, opened(master.url) as storage:
            keys = keys_of("steady")

            async def write(number: int) -> None:
                assert await storage.run_acked(ONCE, keys, [number, b""], replicas=1, timeout_ms=15_000) == (number, 1)
                assert replica.command("XLEN", keys[0]) >= number

            writes = []
            while len(writes) < 20 or not writes[10].done():
                writes.append(asyncio.create_task(write(len(writes) + 1)))
                await asyncio.sleep(0.05)
            await asyncio.gather(*writes)


async def test_after_a_lost_replica_connection_the_next_wait_decides(pair: tuple[Server, Server]) -> None:
    master, _ = pair
    async with opened(master.url) as storage:
        assert await storage.run_acked(ONCE, keys_of("gone"), [1, b""], replicas=1, timeout_ms=1000) == (1, 1)
        [node] = storage.masters.nodes.values()
        node.acked._listed_client_count = 2  # as if a migration tool had disconnected
        master.command("CONFIG", "RESETSTAT")
        assert await storage.run_acked(ONCE, keys_of("gone"), [2, b""], replicas=1, timeout_ms=1000) == (2, 1)
        assert "calls=2," in master.info("cmdstat_wait")


async def test_many_acked_calls_share_few_waits(pair: tuple[Server, Server]) -> None:
    master, _ = pair
    async with opened(master.url) as storage:
        master.command("CONFIG", "RESETSTAT")
        async with Load(storage, [f"group{i}" for i in range(50)], replicas=1) as load:
            await load.goes_on(5000)
        await load.check()
        waits = int(master.info("cmdstat_wait").partition("calls=")[2].partition(",")[0])
        assert waits < load.total / 10
        assert load.errors == []


async def test_acked_writes_survive_a_lost_connection(pair: tuple[Server, Server]) -> None:
    master, _ = pair
    async with opened(master.url) as storage:
        async with Load(storage, [f"cut{i}" for i in range(5)], replicas=1) as load:
            for _ in range(5):
                await load.goes_on(100)
                await asyncio.to_thread(master.command, "CLIENT", "KILL", "TYPE", "normal")
        await load.check()
        assert load.errors == []


async def test_an_unacknowledged_write_is_sent_again_before_a_later_rejected_one() -> None:
    """A slot moves without its data, as in a forced failover: both writes must reach the new master in order."""
    with a_cluster(2, 0) as cluster:
        keys = keys_of("ordered")
        slot = key_slot(keys[0])
        home = cluster.master_of(slot)
        other = next(node for node in cluster.nodes if node is not home)
        other.command("CLUSTER", "BUMPEPOCH")  # otherwise a ping between the two SETSLOT gives the slot back
        async with opened(cluster.url, storage_retry_ms=8_000) as storage:
            first = storage.run_acked(ONCE, keys, [1, b""], replicas=1, timeout_ms=3000)
            await until(lambda: home.command("EXISTS", keys[1]) == 1)
            await asyncio.sleep(2 * WAIT_SLICE_MS / 1000)  # it has run, and its own WAIT has ended
            home.command("DEL", *keys)
            node_id = other.command("CLUSTER", "MYID").decode()
            for node in (other, home):
                node.command("CLUSTER", "SETSLOT", slot, "NODE", node_id)
            second = storage.run_acked(ONCE, keys, [2, b""], replicas=1, timeout_ms=500)
            assert await second == (2, 0)
            assert await first == (1, 0)
        assert other.command("HGET", keys[1], "last") == b"2"
        assert other.command("HGET", keys[1], "duplicates") is None


@pytest.mark.parametrize("binary", BINARIES)
async def test_a_master_that_was_a_replica_meanwhile_does_not_confirm_earlier_writes(binary: str) -> None:
    """WAIT counts replicas of the present history, and a worker that was paused does not see it change."""
    with Server(binary=binary) as other, a_master(binary=binary) as (master, replica):
        async with opened(master.url) as storage:
            log, state = keys = keys_of("twice")
            replica.stop()
            written = storage.run_acked(ONCE, keys, [1, b""], replicas=1, timeout_ms=30_000)
            await until(lambda: master.command("EXISTS", log) == 1)
            await asyncio.sleep(2 * WAIT_SLICE_MS / 1000)  # its own WAIT has ended
            time.sleep(2 * WAIT_SLICE_MS / 1000)  # noqa: ASYNC251 - and every other, while this process does nothing
            replica.kill()
            master.command("REPLICAOF", "127.0.0.1", other.port)
            wait_until(lambda: master.info("master_link_status") == "up" and not master.command("EXISTS", log))
            master.command("REPLICAOF", "NO", "ONE")
            other.command("REPLICAOF", "127.0.0.1", master.port)
            wait_until(lambda: "state=online" in master.info("slave0"), what="the other follows")
            master.commands(*([("SET", "more", bytes(100_000))] * 20), ("WAIT", 1, 500))
            assert await written == (1, 1)
            assert (master.command("XLEN", log), other.command("XLEN", log)) == (1, 1)
            assert master.command("HGET", state, "duplicates") is None


@pytest.mark.parametrize("binary", SLOW_BINARIES)
async def test_acks_all_waits_for_a_replica_that_was_down_when_the_worker_started(binary: str) -> None:
    """The worker starts after a failover, before the old master is back."""
    with a_cluster(3, 1, binary=binary) as cluster:
        old = cluster.master_of(0)
        new = cluster.replica_of(old)
        witness = cluster.master_of(SLOTS - 1)
        with stopped(old):
            new.command("CLUSTER", "FAILOVER", "TAKEOVER")
            alone = [new.port]

            def replaced() -> bool:
                flags = witness.command("CLUSTER", "NODES").decode()
                assert new.command("ROLE")[2] == [], f"a signal has continued the old master:\n{flags}"
                first = next(span for span in witness.command("CLUSTER", "SLOTS") if span[0] == 0)
                return [node[1] for node in first[2:]] == alone and "fail " in flags

            wait_until(replaced, 20, what="the old master fails and its replica is alone")
            async with open_engine(Settings(storage_url=witness.url)) as engine:
                assert (engine.durability.copies_default, engine.durability.replicas_max) == (2, 1)
