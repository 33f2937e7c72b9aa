"""An idle sender stops polling, and its next write is as safe as that of any other process."""

import asyncio
import contextlib
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Producer
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine import idleness
from redbroker.engine.interface import require_redis
from redbroker.engine.log import lost_writes
from redbroker.engine.redis import connection as connections
from redbroker.engine.redis import subscriber
from redbroker.engine.redis.routing import masters
from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.schedules import Schedule
from tests.support.clusters import a_cluster, a_master, a_sentinel, in_step
from tests.support.moving_address import MovingAddress
from tests.support.quorum import a_quorum
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

LOG = "rb:{orders:0}:log"


@pytest.fixture(autouse=True)
def short_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idleness, "AWAKE_S", 0.3)
    monkeypatch.setattr(lost_writes, "CHECK_S", 0.1)


class Sender:
    """A producer that has sent to `orders`."""

    def __init__(self, connection: Connection, producer: Producer) -> None:
        self.connection = connection
        self.producer = producer
        self.engine = require_redis(connection.engine)
        self.topic = self.engine.topics.all()["orders"]

    @property
    def is_idle(self) -> bool:
        return self.engine.storage.idleness.is_idle

    async def append(self) -> None:
        await self.producer.send("orders", b"tea")

    async def delay(self) -> None:
        await self.engine.delayed.add(self.topic, 0, "orders", bytes(70), 0, delay_ms=60_000, id=new_id())

    async def schedule(self) -> None:
        await self.engine.part(JobParts).schedules.store(self.topic, "daily", Schedule("1h", 2**42, bytes(70)))

    async def open_set(self) -> None:
        await self.engine.part(JobParts).job_sets.open(
            self.topic, new_id(), bytes(70), final="f", creator="", unique="", keep_ms=1
        )

    async def transact(self) -> None:
        async with self.producer.transaction() as transaction:
            transaction.send("orders", b"tea")

    async def register_job(self) -> None:
        await self.engine.part(JobParts).results.register(new_id(), "orders", b"{}", 0, topic="orders")

    async def delete_schedule(self) -> None:
        await self.engine.part(JobParts).schedules.delete(self.topic, "daily", id=new_id())

    async def create_topic(self) -> None:
        await self.engine.topics.create("invoices", 1)


Write = Callable[[Sender], Awaitable[None]]
RECORD_WRITES = [Sender.append, Sender.delay, Sender.schedule, Sender.open_set, Sender.transact]
WRITES = [*RECORD_WRITES, Sender.register_job, Sender.delete_schedule, Sender.create_topic]
NO_POLLS: dict[str, Any] = {"memory_check_ms": 60_000, "metadata_refresh_ms": 60_000}
FAST_POLLS: dict[str, Any] = {"memory_check_ms": 20, "metadata_refresh_ms": 100}


@contextlib.asynccontextmanager
async def an_idle_sender(url: str, settings: dict[str, Any], **producer_settings: Any) -> AsyncIterator[Sender]:
    async with Connection(url, **settings) as connection, Producer(connection, **producer_settings) as producer:
        await connection.engine.topics.ensure("orders", 1)
        sender = Sender(connection, producer)
        await sender.append()
        await until(lambda: sender.is_idle)
        yield sender


def count_commands(server: Server) -> Counter[str]:
    """Return the calls since CONFIG RESETSTAT, by command."""
    stats = server.command("INFO", "commandstats").decode()
    return Counter({name: int(calls) for name, calls in re.findall(r"cmdstat_(\S+):calls=(\d+)", stats)})


def fill(server: Server) -> None:
    """Fill a server so far that RedBroker rejects records, and Redis does not."""
    server.command("SETRANGE", "ballast", 50_000_000, "x")
    used_bytes = int(server.info("used_memory")) - int(server.info("mem_not_counted_for_evict"))
    server.command("CONFIG", "SET", "maxmemory", int(used_bytes / 0.97))


async def test_an_idle_sender_asks_only_for_the_version_of_the_topics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "IDLE_S", 0.05)
    monkeypatch.setattr(subscriber, "PING_S", 0.05)
    with a_master() as (master, _):
        async with an_idle_sender(master.url, FAST_POLLS) as sender:

            async def is_quiet() -> bool:  # an election or a report can fall into one attempt
                master.command("CONFIG", "RESETSTAT")
                await asyncio.sleep(0.5)
                return count_commands(master).keys() - {"config|resetstat", "replconf"} == {"hget"}

            await until(is_quiet, 10)
            monkeypatch.setattr(masters, "IDLE_SILENCE_S", 0.2)
            await until(lambda: count_commands(master)["ping"] >= 6)
            assert sender.is_idle
            assert not count_commands(master)["client|setname"]


@pytest.mark.parametrize("write", RECORD_WRITES)
async def test_the_first_write_is_rejected_if_redis_has_filled_up(write: Write) -> None:
    with Server() as server:
        async with an_idle_sender(server.url, NO_POLLS, delivery_timeout_ms=1_000) as sender:
            fill(server)
            with pytest.raises(KafkaError, match="of its maxmemory"):
                await write(sender)


async def test_the_first_write_is_accepted_if_redis_has_room_again() -> None:
    with Server() as server:
        async with an_idle_sender(server.url, NO_POLLS) as sender:
            fill(server)
            await sender.engine.pressure.check()
            assert sender.is_idle and sender.engine.pressure.is_memory_short
            server.command("DEL", "ballast")
            await sender.delay()


@pytest.mark.parametrize("write", WRITES)
async def test_the_first_write_waits_for_a_new_replica(write: Write) -> None:
    with Server() as master:
        async with an_idle_sender(master.url, NO_POLLS) as sender:
            with Server("--replicaof", f"127.0.0.1 {master.port}"):
                await until(lambda: "state=online" in master.info("slave0"))
                await asyncio.to_thread(in_step, master)  # at offset 0, it would count as loading
                master.command("CONFIG", "RESETSTAT")
                await write(sender)
                assert count_commands(master)["wait"]


async def test_in_a_cluster_the_first_write_needs_no_connection_and_finds_a_new_replica() -> None:
    with a_cluster(1, 1) as cluster:
        master = cluster.master_of(0)
        async with an_idle_sender(cluster.url, NO_POLLS) as sender:
            master.command("CONFIG", "RESETSTAT")
            await sender.append()
            assert not count_commands(master)["client|setname"]
            await asyncio.to_thread(cluster.add_replica, master)
            await asyncio.to_thread(in_step, master, 2)
            for node in cluster.nodes:
                await until(lambda: str(node.command("CLUSTER", "SHARDS")).count("online") == 3)  # noqa: B023
            await until(lambda: sender.is_idle)
            await sender.append()
            assert sender.engine.durability.replicas_min == 2


async def test_the_first_write_follows_an_address_although_the_old_master_shows_nothing() -> None:
    with Server() as old, Server() as new:
        async with (
            MovingAddress(old, new).listening() as address,
            an_idle_sender(address.url, NO_POLLS) as sender,
        ):
            async with Connection(new.url) as other:
                await other.engine.topics.ensure("orders", 1)
            await address.separate()
            await sender.append()
            assert (old.command("XLEN", LOG), new.command("XLEN", LOG)) == (1, 1)


async def test_the_first_write_goes_to_the_master_that_sentinel_has_promoted() -> None:
    with a_sentinel() as servers:
        async with an_idle_sender(servers.url, NO_POLLS, acks=1) as sender:
            await asyncio.to_thread(servers.failover)
            await sender.append()
            assert servers.replica.command("XLEN", LOG) == 2


async def test_with_voters_the_first_write_leaves_a_master_that_hangs() -> None:
    with contextlib.ExitStack() as stack:
        quorum = await asyncio.to_thread(stack.enter_context, a_quorum())
        async with an_idle_sender(quorum.url, NO_POLLS) as sender:
            assert not await sender.engine.storage.topology_check.check()  # type: ignore[attr-defined]
            old = await asyncio.to_thread(quorum.master)
            old.stop()

            async def is_replaced() -> bool:
                return await asyncio.to_thread(quorum.master) is not old

            await until(is_replaced)
            await sender.append()
            new = await asyncio.to_thread(quorum.master)
            assert new.command("XLEN", LOG) == 2


async def test_a_loss_by_a_restart_is_reported_without_a_write() -> None:
    with Server("--appendonly", "no") as server:
        async with an_idle_sender(server.url, NO_POLLS) as sender:
            server.command("SAVE")
            await sender.append()
            await until(lambda: sender.is_idle)
            await asyncio.to_thread(server.restart)
            await until(lambda: sender.engine.lost_writes.counts["orders"] == 1)


async def test_a_loss_by_a_silent_failover_is_reported_without_a_write(monkeypatch: pytest.MonkeyPatch) -> None:
    with a_master() as (old, new):
        async with (
            MovingAddress(old, new).listening() as address,
            an_idle_sender(address.url, {**FAST_POLLS, "replicas": 0}) as sender,
        ):
            await asyncio.to_thread(in_step, old)
            new.command("REPLICAOF", "NO", "ONE")
            await sender.append()
            await until(lambda: sender.is_idle)
            await address.separate()
            old.command("REPLICAOF", "127.0.0.1", new.port)
            monkeypatch.setattr(masters, "IDLE_SILENCE_S", 0.2)
            await until(lambda: sender.engine.lost_writes.counts["orders"] == 1)


async def test_an_idle_sender_follows_the_topics_and_notices_an_empty_redis() -> None:
    with Server() as server:
        async with an_idle_sender(server.url, FAST_POLLS) as sender:
            topics = sender.engine.topics
            async with open_engine(sender.engine.settings) as other:
                await other.topics.delete("orders")
                await other.topics.create("orders", 3)
                changed = await other.topics.configure("orders", {"max.message.bytes": "5000"})
            await until(lambda: (topic := topics.by_id(changed.id)) and topic.max_message_bytes == 5_000)
            assert sender.is_idle
            await sender.producer.send("orders", b"tea", partition=2)
            await until(lambda: sender.is_idle)
            server.command("FLUSHALL")
            await until(lambda: sender.engine.lost_writes.counts["orders"] == 1)
            await sender.append()


async def test_silent_connections_wake_the_sender_and_are_replaced() -> None:
    with Server() as server:
        async with an_idle_sender(server.url, {**FAST_POLLS, "storage_timeout_ms": 1_000}) as sender:
            server.stop()
            try:
                await until(lambda: sender.engine.storage.stats.lost)
                assert not sender.is_idle
                assert not await sender.engine.is_reachable()
            finally:
                server.cont()
            await sender.append()


@pytest.mark.parametrize("acks", [0, -1])
async def test_records_that_wait_for_the_catch_up_keep_their_order_and_survive_a_close(acks: int) -> None:
    values = [b"%04d" % number * 100 for number in range(20)]
    with Server() as server:
        async with an_idle_sender(server.url, NO_POLLS, acks=acks, batch_bytes=1_024, compression="none") as sender:
            for value in values:
                sender.producer.send_nowait("orders", value)
                await asyncio.sleep(0)
        await until(lambda: values[-1].decode() in str(server.command("XRANGE", LOG, "-", "+")))
        stored = str(server.command("XRANGE", LOG, "-", "+"))
        assert sorted(values, key=lambda value: stored.index(value.decode())) == values


@pytest.mark.parametrize("client", [Admin, Consumer])
async def test_a_process_that_waits_administers_or_reads_is_not_idle(
    valkey: Server, client: type[Admin | Consumer]
) -> None:
    async with an_idle_sender(valkey.url, NO_POLLS) as sender:

        async def stays_awake() -> bool:
            await asyncio.sleep(2 * idleness.AWAKE_S)
            return not sender.is_idle

        waiting = asyncio.create_task(sender.engine.part(JobParts).results.wait(new_id(), 60))
        assert await stays_awake()
        waiting.cancel()
        await until(lambda: sender.is_idle)
        async with client(storage=sender.connection):
            assert await stays_awake()
