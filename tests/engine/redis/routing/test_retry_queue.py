"""On a real cluster, writes stay in order while slots and masters change under load."""

import asyncio
import contextlib
from typing import Any
from unittest import mock

import hiredis
import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.routing.retry_queue import RetryQueue
from redbroker.engine.slots import key_slot
from tests.support.clusters import Cluster
from tests.support.errors import raises_code
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.storages import ONCE, Load, keys_of, on_masters, opened
from tests.support.waiting import until

pytestmark = pytest.mark.slow


NAMES = [f"c{i}" for i in range(30)]


def slot_of(name: str) -> int:
    return key_slot(keys_of(name)[0])


def other_master(cluster: Cluster, slot: int) -> Server:
    owner = cluster.master_of(slot)
    others = [cluster.master_of(s) for s in (0, 8000, 16000)]
    return next(master for master in others if master is not owner)


async def test_calls_go_to_the_master_of_their_key(cluster: Cluster) -> None:
    async with opened(cluster.url) as storage:
        assert storage.cluster
        assert await asyncio.gather(*(storage.run(ONCE, keys_of(name), [1, b""]) for name in NAMES)) == [1] * 30
        for name in NAMES:
            log = keys_of(name)[0]
            assert storage.master_of(log) == ("127.0.0.1", cluster.master_of(key_slot(log)).port)
        sizes = await on_masters(storage, "DBSIZE")
        assert len(sizes) == 3 and sum(size for _, size in sizes) == 60
        assert await storage.run_acked(ONCE, keys_of("c0"), [2, b""], replicas=1, timeout_ms=1000) == (2, 1)


async def test_a_manual_failover_under_load_causes_no_error(cluster: Cluster) -> None:
    async with opened(cluster.url, storage_retry_ms=2000) as storage:
        async with Load(storage, NAMES) as calls, Load(storage, [f"acked{i}" for i in range(9)], replicas=1) as acked:
            await asyncio.to_thread(cluster.failover, slot_of("c1"))
            await calls.goes_on(1000)
            await acked.goes_on(300)
        assert calls.errors == [] and acked.errors == []
        await acked.check()


@pytest.mark.parametrize("all_masters", quick_and_long(False, True))
async def test_after_a_master_is_killed_each_acknowledged_write_exists_once(
    cluster: Cluster, all_masters: bool
) -> None:
    master = cluster.master_of(slot_of("c2"))
    names = [name for name in NAMES if all_masters or cluster.master_of(slot_of(name)) is master]
    async with opened(cluster.url) as storage:
        async with Load(storage, names, replicas=1) as load:
            master.kill()
            # The new master has no replica: writes are not acknowledged until the old master is back.
            await asyncio.sleep(3)
            await asyncio.to_thread(cluster.heal)
            await load.goes_on(1000)
        await load.check()
        allowed = {ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.REQUEST_TIMED_OUT}
        assert {error.code for error in load.errors} <= allowed


async def test_calls_move_to_the_new_master_before_they_time_out(cluster: Cluster) -> None:
    async with opened(cluster.url, storage_timeout_ms=8000) as storage:
        await storage.run(ONCE, keys_of("c3"), [1, b""])
        cluster.master_of(slot_of("c3")).stop()
        start = asyncio.get_running_loop().time()
        assert await storage.run(ONCE, keys_of("c3"), [2, b""]) == 2
        assert asyncio.get_running_loop().time() - start < 7


class FaultyServer:
    """A server that returns the number of each script call and notes it in `executed`.

    Connections in `bad` reject call 1 with LOADING, do not reply to others, and close.
    """

    def __init__(self) -> None:
        self.connections = 0
        self.bad: set[int] = set()
        self.loading = False  # rejects every script
        self.executed: list[int] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.connections += 1
        own = self.connections
        parser = hiredis.Reader()
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(65_536):
                parser.feed(data)
                while words := parser.gets():
                    if words[0] == b"INFO":
                        writer.write(b"$32\r\ncluster_enabled:0\r\nrole:master\r\n\r\n")
                    elif words[0] != b"EVALSHA":
                        writer.write(b"" if own in self.bad else b"+OK\r\n")
                    elif self.loading:
                        writer.write(b"-LOADING data\r\n")
                    elif own not in self.bad:
                        self.executed.append(int(words[5]))
                        writer.write(b":%b\r\n" % words[5])
                    elif words[5] == b"1":
                        writer.write(b"-LOADING data\r\n")
                        await asyncio.sleep(0.05)
                        return


async def test_calls_stay_in_order_if_the_connection_is_lost_after_a_rejection() -> None:
    server = FaultyServer()
    listening = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    port = listening.sockets[0].getsockname()[1]
    async with opened(f"redis://127.0.0.1:{port}") as storage:
        server.bad.add(server.connections)
        calls = [storage.run(ONCE, keys_of("unsteady"), [number, b""]) for number in (1, 2, 3)]
        await asyncio.sleep(0.02)
        calls += [storage.run(ONCE, keys_of("unsteady"), [number, b""]) for number in (4, 5)]
        assert await asyncio.gather(*calls) == [1, 2, 3, 4, 5]
    assert server.executed == [1, 2, 3, 4, 5]
    listening.close()


async def test_if_a_rejected_call_fails_later_ones_for_the_same_log_fail() -> None:
    server = FaultyServer()
    listening = await asyncio.start_server(server.serve, "127.0.0.1", 0)
    port = listening.sockets[0].getsockname()[1]
    async with opened(f"redis://127.0.0.1:{port}", storage_retry_ms=1_000) as storage:
        server.loading = True
        calls = [storage.run(ONCE, keys_of("loading"), [1, b""])]
        await asyncio.sleep(0.5)  # so the retries of the second call would end later
        calls.append(storage.run(ONCE, keys_of("loading"), [2, b""]))
        await asyncio.wait(calls[:1])
        server.loading = False
        for call in calls:
            with raises_code(ErrorCode.NOT_LEADER_OR_FOLLOWER):
                await call
        assert await storage.run(ONCE, keys_of("loading"), [3, b""]) == 3
    assert server.executed == [3]
    listening.close()


async def test_writes_stay_in_order_while_slots_move_at_once(cluster: Cluster) -> None:
    async with opened(cluster.url, storage_retry_ms=2000) as storage:
        async with Load(storage, NAMES) as load:
            for name in NAMES[:3]:
                slot = slot_of(name)
                await asyncio.to_thread(cluster.migrate_atomically, slot, other_master(cluster, slot))
                await load.goes_on()
        await load.check()
        assert load.errors == []


@pytest.mark.parametrize("moved_slots", quick_and_long(2, 4))
async def test_writes_stay_in_order_while_slots_move_key_by_key(cluster: Cluster, moved_slots: int) -> None:
    async with opened(cluster.url, storage_retry_ms=2000) as storage:
        async with Load(storage, NAMES[::2]) as load, Load(storage, NAMES[1::2], replicas=1) as acked:
            for name in NAMES[:moved_slots]:
                slot = slot_of(name)
                source = cluster.master_of(slot)
                for step in cluster.migrate_key_by_key(slot, other_master(cluster, slot)):
                    await asyncio.sleep(0.05)
                    if step == "moved" and not source.command("CLUSTER", "COUNTKEYSINSLOT", slot):
                        # On a busy machine, the writer may not have had its turn yet.
                        await until(lambda node=source: node.info("errorstat_ASK"))
                await load.goes_on()
                await acked.goes_on()
        await load.check()
        await acked.check()
        assert load.errors == [] and acked.errors == []
    assert any(node.info("errorstat_ASK") for node in cluster.nodes), "no call met a half-moved slot"


async def test_a_command_of_a_lost_connection_is_sent_between_rejected_and_new_ones() -> None:
    sent: list[Any] = []
    route_table = mock.Mock(route=sent.append)
    rejected, unanswered, new = (mock.Mock(done=lambda: False) for _ in range(3))
    ping = asyncio.get_running_loop().create_future()
    queue = RetryQueue(route_table, routes=[], slot=0, commands_max=10)
    queue.retry(mock.Mock(send_control=lambda _: ping), rejected, delay_s=0)
    queue.submit(new)
    queue.retry_unanswered(unanswered)
    await asyncio.sleep(0)
    assert sent == []
    ping.set_result(None)
    await asyncio.sleep(0)
    assert sent == [rejected, unanswered, new]
