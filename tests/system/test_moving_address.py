"""A failover behind the one address of a managed Redis: open connections lead to the old master, new ones do not."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from redbroker import RedBroker
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.settings.config import Settings
from tests.engine.redis.replicated import SLOW_BINARIES
from tests.support.clusters import a_master
from tests.support.moving_address import MovingAddress
from tests.support.storages import Load, opened
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


TAIL = b"rb:{one:0}:tail"
RECOVERY_S = 15


@pytest.fixture(params=SLOW_BINARIES, ids=["valkey", "redis"])
async def address(request: pytest.FixtureRequest) -> AsyncIterator[MovingAddress]:
    """A master and its replica behind one address."""
    with a_master(binary=request.param) as (master, replica):
        async with MovingAddress(master, replica).listening() as listening:
            yield listening


@pytest.mark.parametrize("replicas", [0, 1])
async def test_writes_go_on_at_the_new_master_and_each_is_stored_once(address: MovingAddress, replicas: int) -> None:
    async with opened(address.url) as storage:
        async with Load(storage, [f"moved{i}" for i in range(5)], replicas=replicas) as load:
            for _ in range(2):
                await load.goes_on()
                await address.fail_over()
                await load.goes_on()
        await load.check()


async def test_subscriptions_move_to_the_new_master(address: MovingAddress) -> None:
    async with opened(address.url) as storage:
        notifications = RedisNotifications(storage, Settings())
        try:
            assert await notifications.wait({TAIL: 0}, 1_000_000, 5)  # subscribed
            await address.separate()
            storage.masters.refresh_soon()

            async def receives() -> bool:
                address.master.command("SPUBLISH", TAIL.decode(), "1 07")
                return notifications.get_counter(TAIL) == 7

            await until(receives)
            assert not address.replica.command("PUBSUB", "SHARDCHANNELS")
        finally:
            await notifications.close()


async def test_a_process_that_only_reads_follows_the_address(address: MovingAddress) -> None:
    """The old master rejects no read, and does not know that it was replaced: its data stay as they are."""
    settings = Settings(storage_url=address.url, metadata_refresh_ms=200)
    async with open_engine(settings) as engine:

        async def reads(value: bytes | None) -> bool:
            found: Any = await engine.storage.call(b"rb:value", "GET", "rb:value")
            return bool(found == value)

        assert await reads(None)
        await address.separate()
        address.master.command("SET", "rb:value", "new")
        await until(lambda: reads(b"new"), 5)


async def test_while_the_address_leads_to_a_replica_the_reason_is_logged(
    address: MovingAddress, caplog: pytest.LogCaptureFixture
) -> None:
    async with opened(address.url) as storage:
        await address.fail_over()
        # a DNS entry changes late
        new = address.master
        address.master = address.replica
        with pytest.raises(KafkaError) as failed:
            await storage.call(b"k", "SET", "k", 1)
        assert failed.value.retriable
        await until(lambda: "is a replica, its master is needed" in caplog.text)
        address.master = new

        async def accepted() -> bool:
            with contextlib.suppress(KafkaError):
                return bool(await storage.call(b"k", "SET", "k", 1) == b"OK")
            return False

        await until(accepted)


async def test_an_app_handles_each_job_and_record_once(address: MovingAddress) -> None:
    app = RedBroker(address.url)
    seen = Counter[str]()
    mails = app.queue("mails", value=int)
    orders = app.topic("orders", value=int, partitions=1)

    @mails.worker
    async def deliver(number: int) -> None:
        seen[f"mail {number}"] += 1

    @orders.subscribe(group="billing")
    async def bill(number: int) -> None:
        seen[f"order {number}"] += 1

    async with app:
        for number in range(3):
            await mails.send(number)
            await orders.send(number)
            await until(lambda: len(seen) == 2 * number + 2, RECOVERY_S)  # noqa: B023
            await address.fail_over()
    assert set(seen.values()) == {1}


async def test_kafka_clients_send_and_receive_each_record_once(address: MovingAddress) -> None:
    worker = WorkerProcess(address.url, num_partitions="1")
    try:
        bootstrap = f"127.0.0.1:{await asyncio.to_thread(worker.wait_ready)}"
        async with (
            AIOKafkaProducer(bootstrap_servers=bootstrap, enable_idempotence=True) as producer,
            AIOKafkaConsumer(
                "orders",
                bootstrap_servers=bootstrap,
                group_id="billing",
                auto_offset_reset="earliest",
                enable_auto_commit=False,  # aiokafka never ends its last commit if it has just lost the coordinator
            ) as consumer,
        ):
            for number in range(3):
                async with asyncio.timeout(RECOVERY_S):
                    await producer.send_and_wait("orders", b"%d" % number)
                    assert (await consumer.getone()).value == b"%d" % number
                await address.fail_over()
    finally:
        await asyncio.to_thread(worker.stop)
