"""What a service notices when slots move: nothing, unless Redis loses data.

The tests also run on the redis-server on the PATH, if that can move slots atomically.
"""

import asyncio
import logging
import math
import os
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_engine
from redbroker.base.background import cancel_and_wait
from redbroker.client.consumer import fetcher
from redbroker.engine.log import lost_writes
from redbroker.engine.slots import key_slot
from redbroker.features.jobs.storage.delayed_jobs import StoreCall, note_delayed_jobs
from redbroker.settings.config import Settings
from tests.support.clusters import SLOTS, Cluster, a_cluster, is_moving, start_move
from tests.support.servers import Server, redis_binary, valkey_binary, wait_until

pytestmark = pytest.mark.slow

NO_FAILOVER = ("--cluster-node-timeout", "20000")
WAKE_S = 15.0
DURABLE = ("--appendonly", "yes", "--appendfsync", "always")
ORDERS_SLOT = key_slot(b"{orders:0}")
LARGE_COUNT = 1_000


@pytest.fixture(params=["valkey", pytest.param("redis", marks=pytest.mark.long)])
def binary(request: pytest.FixtureRequest) -> str | None:
    if request.param == "valkey":
        return valkey_binary()
    with Server(binary=redis_binary()) as server:
        if server.command("COMMAND", "INFO", "cluster|migration") == [None]:
            pytest.skip("this Redis moves slots only key by key")
    return redis_binary()


@pytest.fixture
def shards(binary: str) -> Iterator[Cluster]:
    """Two masters with a replica each. The first has all slots but the last."""
    with a_cluster(2, 1, *NO_FAILOVER, binary=binary, slots=[range(SLOTS - 1), [SLOTS - 1]]) as cluster:
        yield cluster


async def until(condition: Callable[[], object]) -> None:
    await asyncio.to_thread(wait_until, condition)


async def move_data(source: Server, target: Server) -> None:
    """Move all slots but the first and the last, which have no keys."""
    start_move(source, target, 1, SLOTS - 2)
    await until(lambda: not is_moving(source) and not is_moving(target))
    assert target.command("EXISTS", "rb:{meta}:topics")


async def cancel_a_move(source: Server, target: Server) -> None:
    source.command("CONFIG", "SET", "rdb-key-save-delay", 1_000_000)
    start_move(source, target, 1, SLOTS - 2)
    await asyncio.sleep(1)
    if source.info("valkey_version"):
        source.command("CLUSTER", "CANCELSLOTMIGRATIONS")
    else:
        assert target.command("CLUSTER", "MIGRATION", "CANCEL", "ALL")
    source.command("CONFIG", "SET", "rdb-key-save-delay", 0)
    await until(lambda: not is_moving(source) and not is_moving(target))


def list_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


class Shop:
    """A sender, and a service that notes which numbers each of its readers gets."""

    def __init__(self, url: str) -> None:
        self.sender = RedBroker(url)
        self.orders = self.sender.topic("orders", value=int, partitions=2)
        self.mails = self.sender.queue("mails", value=int)
        self.sent_count = 0
        self.seen: dict[str, list[int]] = defaultdict(list)
        self.service = RedBroker(url, application_id="shop")
        orders = self.service.topic("orders", value=int, partitions=2)
        invoices = self.service.topic("invoices", value=int, partitions=1)

        @orders.subscribe(group="billing", exactly_once=True)
        async def bill(number: int) -> None:
            self.seen["transaction"].append(number)
            await invoices.send(number)

        @invoices.subscribe(group="archive")
        async def archive(number: int) -> None:
            self.seen["handler"].append(number)

        @self.service.queue("mails", value=int).worker
        async def deliver(number: int) -> None:
            self.seen["job"].append(number)

        def copy(number: int) -> int:
            self.seen["stream"].append(number)
            return number

        self.service.stream("orders", value=int, partitions=2).map(copy).to("copies")

    async def send(self) -> None:
        await self.orders.send(self.sent_count, partition=self.sent_count % 2)
        await self.mails.send(self.sent_count)
        self.sent_count += 1

    async def assert_handled_once(self) -> None:
        for reader in ("transaction", "handler", "job", "stream"):
            numbers = self.seen[reader]
            await until(lambda numbers=numbers: len(set(numbers)) == self.sent_count)
            assert sorted(numbers) == list(range(self.sent_count)), reader


@pytest.mark.long
async def test_moves_repeat_no_work_and_log_no_warning(shards: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    first, second = shards.nodes[:2]
    shop = Shop(shards.url)

    async def move_around() -> None:
        await cancel_a_move(first, second)
        for pause_s in (0, 0, 1, 3):
            await move_data(first, second)
            await asyncio.sleep(pause_s)
            await move_data(second, first)
            await asyncio.sleep(pause_s)

    async with shop.service, shop.sender.sending():
        await shop.send()
        await shop.assert_handled_once()
        caplog.clear()
        await shop.mails.send(-1, delay=3600)
        moving = asyncio.create_task(move_around())
        while not moving.done():
            await shop.send()
        await moving
        await asyncio.sleep(lost_writes.CHECK_S)
        await shop.assert_handled_once()
    assert not first.command("KEYS", "*:aborted")
    assert not list_warnings(caplog)


@pytest.mark.long
async def test_waiting_readers_wake_after_a_move(shards: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "WAIT_S", 60.0)  # as for jobs, so only a notification wakes a reader in time
    source, target = shards.nodes[:2]
    shop = Shop(shards.url)
    async with shop.service, shop.sender.sending():
        await shop.send()
        await shop.assert_handled_once()
        for pause_s in (0, 0, 0.5, 2):
            await asyncio.sleep(1)
            await move_data(source, target)
            await asyncio.sleep(pause_s)
            async with asyncio.timeout(WAKE_S):
                await shop.send()
                await shop.assert_handled_once()
            source, target = target, source


@pytest.mark.parametrize("failure", ["failover", "restart"])
async def test_a_move_warns_of_delayed_jobs_only_together_with_a_failure(
    binary: str, failure: str, caplog: pytest.LogCaptureFixture
) -> None:
    with a_cluster(2, 1, *NO_FAILOVER, *DURABLE, binary=binary) as cluster:
        source = cluster.master_of(ORDERS_SLOT)
        [target] = [node for node in cluster.nodes[:2] if node is not source]
        async with open_engine(Settings(storage_url=cluster.url)) as engine, asyncio.timeout(90):
            topic = await engine.topics.ensure("orders", partitions=1)
            written = await engine.lost_writes.watch_epoch(topic, 0)
            call = StoreCall("0" * 16, is_new=True, began_s=0, ended_s=0, due_s=math.inf)  # Redis lacks this job
            note_delayed_jobs(written, call, sent_ms=0, has_jobs=partial(engine.delayed.has_all, topic, 0))

            async def move_and_check(master: Server) -> None:
                epoch = written.leader_epoch
                cluster.migrate_atomically(ORDERS_SLOT, master)
                while written.leader_epoch == epoch:
                    await engine.lost_writes.check()
                    await asyncio.sleep(0.05)

            await move_and_check(target)
            assert "delayed jobs" not in caplog.text
            if failure == "failover":
                cluster.failover(ORDERS_SLOT)
            else:
                target.restart()
            wait_until(cluster.healthy)
            await move_and_check(source)
            assert "delayed jobs" in caplog.text


async def kill_target_before_its_replica_has_the_slot(cluster: Cluster, app: RedBroker) -> tuple[Server, Server]:
    """Fill a partition, move it while the target's replica is stopped, and kill the target. Return these two."""
    [target, _] = [node for node in cluster.nodes[:3] if node is not cluster.master_of(ORDERS_SLOT)]
    replica = cluster.replica_of(target)
    for _ in range(LARGE_COUNT):
        await app.send("orders", os.urandom(50_000))
    replica.stop()
    cluster.migrate_atomically(ORDERS_SLOT, target)
    target.kill()
    replica.cont()
    return target, replica


@pytest.mark.long
async def test_a_failover_right_after_a_move_loses_records_and_says_so(
    binary: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The replica has the beginning of the log. Which other keys it has is random."""
    with a_cluster(3, 1, "--cluster-node-timeout", "5000", *DURABLE, binary=binary) as cluster:
        app = RedBroker(cluster.url)
        app.topic("orders", value=bytes, partitions=1)
        async with app.sending():
            _, replica = await kill_target_before_its_replica_has_the_slot(cluster, app)
            await until(lambda: replica.info("role") == "master")
            assert replica.command("XLEN", "rb:{orders:0}:log") < LARGE_COUNT
            await asyncio.to_thread(cluster.heal)
            sending = asyncio.ensure_future(app.send("orders", b"later"))  # without the state, it keeps failing
            await until(lambda: re.search("Redis has lost (at least|the state)", caplog.text))
            await cancel_and_wait(sending)


@pytest.mark.long
async def test_without_that_failover_the_target_restarts_with_all_records(binary: str) -> None:
    with a_cluster(3, 1, "--cluster-node-timeout", "5000", *DURABLE, binary=binary) as cluster:
        for node in cluster.nodes[3:]:
            node.command("CONFIG", "SET", "cluster-replica-no-failover", "yes")
        app = RedBroker(cluster.url)
        app.topic("orders", value=bytes, partitions=1)
        async with app.sending():
            target, _ = await kill_target_before_its_replica_has_the_slot(cluster, app)
            await asyncio.sleep(10)
            await asyncio.to_thread(cluster.heal)
            await app.send("orders", b"later")
        assert target.command("XLEN", "rb:{orders:0}:log") == LARGE_COUNT + 1
