"""Notifications from real servers end waits. So does a gap in which some may be missing."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Mapping

import pytest

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.redis.subscriber import Subscriber
from redbroker.engine.redis.target import Access
from redbroker.engine.scripts import script
from redbroker.engine.slots import key_slot
from redbroker.engine.storage import Address
from redbroker.features import jobs
from redbroker.settings.config import Settings
from tests.support.clusters import Cluster
from tests.support.servers import Server
from tests.support.storages import opened
from tests.support.waiting import at_best_within, until

pytestmark = pytest.mark.slow


ONE = b"rb:{one:0}:tail"
FAILED_RESULT = (b"", b"", b"", b"", 0, b"!", 1_000)
"""The arguments of store_result.lua for a failure, without a queue and a delivery."""
TWO = b"rb:{two:0}:tail"


@contextlib.asynccontextmanager
async def subscribed(url: str, **settings: object) -> AsyncIterator[tuple[RedisStorage, RedisNotifications]]:
    async with opened(url) as storage:
        notifications = RedisNotifications(storage, Settings(**settings))  # type: ignore[arg-type]
        try:
            yield storage, notifications
        finally:
            await notifications.close()


async def settled(notifications: RedisNotifications, *channels: bytes) -> None:
    """Wait until the subscriptions are active. Each confirmation ends a wait once."""
    for channel in channels:
        assert await notifications.wait({channel: 0}, 1_000_000, 5)


@pytest.fixture
async def storage(valkey: Server) -> AsyncIterator[RedisStorage]:
    async with opened(valkey.url) as storage:
        yield storage


@pytest.fixture
async def notifications(storage: RedisStorage) -> AsyncIterator[RedisNotifications]:
    """Notifications whose subscription of `ONE` is active."""
    notifications = RedisNotifications(storage, Settings())
    await settled(notifications, ONE)
    yield notifications
    await notifications.close()


async def announce(storage: RedisStorage, channel: bytes, written: int) -> None:
    await storage.call(channel, "SPUBLISH", channel, f"1 0{written}")


def waiting(
    notifications: RedisNotifications, known: Mapping[bytes, int], missing: int, timeout_s: float = 5
) -> asyncio.Task[bool]:
    return asyncio.create_task(notifications.wait(known, missing, timeout_s))


async def test_a_wait_ends_when_all_channels_together_have_enough_bytes(
    storage: RedisStorage, notifications: RedisNotifications
) -> None:
    await settled(notifications, TWO)
    wait = waiting(notifications, {ONE: 100, TWO: 50}, 30)
    await asyncio.sleep(0)
    await announce(storage, ONE, 110)
    await announce(storage, TWO, 69)
    await asyncio.sleep(0.05)
    assert not wait.done()
    await announce(storage, TWO, 70)
    assert await wait is True


async def test_a_late_reply_to_an_append_does_not_hide_a_later_notification(
    storage: RedisStorage, notifications: RedisNotifications
) -> None:
    other = waiting(notifications, {ONE: 0}, 20)
    await asyncio.sleep(0)
    await storage.call(ONE, "SPUBLISH", ONE, "2 020")
    assert await other
    notifications.notify_locally(ONE, 1, 10)
    assert notifications.get_end_offset(ONE) == 2
    assert await notifications.wait({ONE: 10}, 1, 0.1) is True


async def test_a_notification_between_read_and_wait_is_not_missed(
    storage: RedisStorage, notifications: RedisNotifications
) -> None:
    other = waiting(notifications, {ONE: 0}, 1)
    await asyncio.sleep(0)
    await announce(storage, ONE, 10)
    assert await other
    assert await notifications.wait({ONE: 0}, 10, 0.1) is True

    async def wait_in_vain() -> float:
        start = time.monotonic()
        assert await notifications.wait({ONE: 10}, 1, 0.1) is False
        assert time.monotonic() - start > 0.08
        return time.monotonic() - start

    await at_best_within(0.5, wait_in_vain)  # without a new one, a wait ends at its timeout


async def test_an_append_of_the_same_worker_ends_a_wait_without_redis(notifications: RedisNotifications) -> None:
    wait = waiting(notifications, {ONE: 5}, 1)
    await asyncio.sleep(0)
    notifications.notify_locally(ONE, 1, 6)
    notifications.notify_locally(b"no waiter", 1, 6)
    assert wait.done() is False and await wait is True


async def test_a_message_of_a_group_ends_waits_for_a_newer_version(
    storage: RedisStorage, notifications: RedisNotifications
) -> None:
    wake = b"rb:{g:orders}:wake"
    await settled(notifications, wake)
    before = 1_763_800_000_000_000  # versions are the server's microseconds
    waits = [waiting(notifications, {wake: before}, 1) for _ in range(3)]
    later = waiting(notifications, {wake: before + 5}, 1)
    await asyncio.sleep(0)
    await storage.call(wake, "SPUBLISH", wake, f"CompletingRebalance 0{before + 5}")
    assert await asyncio.gather(*waits) == [True, True, True]
    assert notifications.get_end_offset(wake) == -1
    assert not later.done()
    assert await notifications.wait({wake: before}, 1, 0.1) is True  # it arrived before the wait
    await storage.call(wake, "SPUBLISH", wake, f"Dead 0{before + 6}")
    assert await later is True


@pytest.mark.parametrize("message", [b"", b"topics", b"Stable", b"Stable x", b"7", b"1 2 3", b"\xff\xfe 9a"])
async def test_other_messages_are_ignored(
    storage: RedisStorage, notifications: RedisNotifications, message: bytes
) -> None:
    wait = waiting(notifications, {ONE: 5}, 1)
    await asyncio.sleep(0)
    assert await storage.call(ONE, "SPUBLISH", ONE, message) == 1
    await asyncio.sleep(0.02)
    assert not wait.done()
    await announce(storage, ONE, 6)
    assert await wait is True


@pytest.mark.parametrize(("own", "other"), [(0, 1), (1, 0), (3, 12)])
async def test_notifications_of_another_database_are_ignored(valkey: Server, own: int, other: int) -> None:
    async with (
        subscribed(f"{valkey.url}/{own}") as (storage, notifications),
        opened(f"{valkey.url}/{other}") as others,
    ):
        await settled(notifications, ONE)
        wait = waiting(notifications, {ONE: 5}, 1)
        for _ in range(2):
            await others.run(script("store_result", jobs.LUA), (ONE,), FAILED_RESULT)
        await asyncio.sleep(0.05)
        assert not wait.done() and notifications.get_counter(ONE) == 0
        await storage.run(script("store_result", jobs.LUA), (ONE,), FAILED_RESULT)
        assert await wait is True


async def test_a_lower_counter_ends_a_wait_because_the_log_was_replaced(
    storage: RedisStorage, notifications: RedisNotifications
) -> None:
    wait = waiting(notifications, {ONE: 500}, 1)
    await asyncio.sleep(0)
    await announce(storage, ONE, 0)
    assert await wait is True


async def test_idle_subscriptions_end_and_are_renewed(valkey: Server) -> None:
    async with subscribed(valkey.url, wait_idle_ms=1000) as (storage, notifications):
        await settled(notifications, ONE)
        assert await storage.call(ONE, "PUBSUB", "SHARDCHANNELS") == [ONE]
        await until(lambda: not valkey.command("PUBSUB", "SHARDCHANNELS"))
        await settled(notifications, ONE)
        wait = waiting(notifications, {ONE: 0}, 1)
        await asyncio.sleep(0)
        await announce(storage, ONE, 1)
        assert await wait is True


async def test_a_listener_receives_messages_and_an_empty_one_after_a_gap() -> None:
    with Server() as server:
        async with subscribed(server.url) as (storage, notifications):
            received: list[bytes] = []
            await notifications.listen(ONE, received.append)
            await until(lambda: received == [b""])
            await storage.call(ONE, "SPUBLISH", ONE, "topics")
            await until(lambda: received == [b"", b"topics"])
            await asyncio.to_thread(server.restart)
            await until(lambda: received[-2:] == [b"", b""])
            await storage.call(ONE, "SPUBLISH", ONE, "workers")
            await until(lambda: received[-1] == b"workers")


async def test_a_lost_subscription_ends_waits_and_is_renewed() -> None:
    with Server() as server:
        async with subscribed(server.url) as (storage, notifications):
            await settled(notifications, ONE)
            wait = waiting(notifications, {ONE: 0}, 1)
            await asyncio.sleep(0.01)
            server.kill()
            assert await wait is True
            again = waiting(notifications, {ONE: 0}, 1)
            await asyncio.to_thread(server.start)
            assert await again is True
            last = waiting(notifications, {ONE: 0}, 1)
            await asyncio.sleep(0)
            await announce(storage, ONE, 1)
            assert await last is True


async def test_a_channel_that_moves_during_the_connection_is_subscribed_at_its_new_master(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Server() as other:
        async with subscribed(valkey.url) as (storage, notifications):
            masters = [storage.master_of(ONE), Address("127.0.0.1", other.port)]
            monkeypatch.setattr(storage, "master_of", lambda key: masters[0])
            open_ = Subscriber.open

            async def slowly(self: Subscriber, access: Access, timeout_s: float, **options: bool) -> None:
                await open_(self, access, timeout_s, **options)
                masters[:] = masters[1:] or masters

            monkeypatch.setattr(Subscriber, "open", slowly)
            await settled(notifications, ONE)
            wait = waiting(notifications, {ONE: 0}, 10)
            await asyncio.sleep(0)
            other.command("SPUBLISH", ONE.decode(), "1 010")
            assert await wait is True


async def test_subscriptions_move_with_their_slots(cluster: Cluster) -> None:
    async with subscribed(cluster.url) as (storage, notifications):
        channels = [b"rb:{many:%d}:tail" % i for i in range(12)]
        await settled(notifications, *channels)

        async def still_received() -> None:
            async with asyncio.timeout(10):
                for written, channel in enumerate(channels, int(time.monotonic() * 1000)):
                    while not (wait := waiting(notifications, {channel: written}, 1, 0.2)).done():
                        await asyncio.sleep(0)
                        await announce(storage, channel, written + 1)
                        if await wait:
                            break

        await still_received()
        slot = key_slot(channels[0])
        owner = cluster.master_of(slot)
        target = next(master for master in map(cluster.master_of, (0, 8000, 16000)) if master is not owner)
        await asyncio.to_thread(cluster.migrate_atomically, slot, target)
        await still_received()
        await asyncio.to_thread(cluster.failover, key_slot(channels[1]))
        await still_received()
        cluster.master_of(key_slot(channels[2])).kill()
        async with asyncio.timeout(30):
            while True:
                with contextlib.suppress(KafkaError):  # until the failover has ended
                    await still_received()
                    break
