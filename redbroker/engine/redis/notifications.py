"""Implements `Notifications` with sharded pub/sub channels in Redis.

There is one connection per master (`subscriber.py`). A subscription ends `wait_idle_ms` after its last waiter. If a
slot moves to another master or a connection is lost, its channels are subscribed at the present master.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Iterable

from redbroker.base.background import stop
from redbroker.engine.notifications import Channel, Notifications
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.redis.subscriber import Subscriber
from redbroker.engine.redis.topology import Topology
from redbroker.engine.storage import Address, StorageError
from redbroker.engine.stretch import Stretch, unstretched
from redbroker.settings.config import Settings

RETRY_FIRST_S = 0.02
RETRY_LONGEST_S = 1.0

log = logging.getLogger("redbroker.engine.redis.announcements")  # users filter logs by this name


class RedisNotifications(Notifications):
    """Waits for notifications in Redis."""

    def __init__(self, storage: RedisStorage, settings: Settings) -> None:
        super().__init__()
        self._storage = storage
        self.database = storage.target.access.database
        self.stretch: Stretch = unstretched
        self._timeout_s = settings.storage_timeout_ms / 1000
        self._idle_s = settings.wait_idle_ms / 1000
        self._subscribers: dict[Address, Subscriber] = {}
        self._unsubscribed: set[bytes] = set()
        self._subscribing: asyncio.Task[None] | None = None
        self._retry_s = 0.0
        self._closed = False
        self._cleanup = self._loop.call_later(self._idle_s / 4, self._end_idle)
        storage.on_topology_change(self._move)
        storage.on_refresh(self._end_replaced)

    async def close(self) -> None:
        """End every wait with False, and close the connections."""
        self._closed = True
        self._cleanup.cancel()
        await stop(self._subscribing)
        await super().close()
        for subscriber in self._subscribers.values():
            await subscriber.close()
        self._subscribers.clear()

    # --- called by subscribers -----------------------------------------------------------------------------------

    def confirmed(self, channel: bytes) -> None:
        """A subscription is active from now on. Earlier notifications may be missing."""
        self._retry_s = 0.0
        known = self._channels.get(channel)
        if known is not None:
            self._begin(known)
            self._reread(known)

    def dropped(self, subscriber: Subscriber, channel: bytes, reason: str) -> None:
        """The node has rejected or ended a subscription: subscribe at the node that serves the channel now."""
        log.debug("The subscription to %r at Redis %s has ended: %s", channel, subscriber.address, reason)
        self._storage.refresh_soon()
        self._resubscribe([channel])

    def lost(self, subscriber: Subscriber, error: Exception) -> None:
        """A connection is lost: subscribe its channels at the nodes that serve them now."""
        log.debug("The connection for messages from Redis %s was lost: %s", subscriber.address, error)
        if self._subscribers.get(subscriber.address) is subscriber:
            del self._subscribers[subscriber.address]
        self._storage.refresh_soon()
        self._resubscribe(subscriber.channels)

    def _reread(self, channel: Channel) -> None:
        """Notifications may be missing: waiters and listeners read again."""
        channel.wake_all()
        for callback in channel.listeners:
            callback(b"")

    # --- subscribing -----------------------------------------------------------------------------------------

    def _subscribe(self, channel: Channel) -> None:
        subscriber = self._subscribers.get(self._storage.master_of(channel.name))
        if subscriber is not None:
            subscriber.subscribe([channel.name])
        else:
            self._unsubscribed.add(channel.name)
            self._subscribe_soon()

    def _resubscribe(self, names: Iterable[bytes]) -> None:
        for name in names:
            channel = self._channels.get(name)
            if channel is not None:
                self._unsubscribed.add(name)
                if channel.confirmed:
                    channel.confirmed = 0
                    self._reread(channel)
        self._retry_s = self._retry_s or RETRY_FIRST_S
        self._subscribe_soon()

    def _move(self) -> None:
        """Slots have moved: subscribe their channels at the new masters."""
        for subscriber in list(self._subscribers.values()):
            moved = [name for name in subscriber.channels if self._storage.master_of(name) != subscriber.address]
            if moved:
                subscriber.unsubscribe(moved)
                self._resubscribe(moved)

    def _end_replaced(self, topology: Topology) -> None:
        """The address of a master can lead to another server now: subscribe there."""
        for subscriber in list(self._subscribers.values()):
            subscriber.close_if_replaced(topology)
        if self._storage.service:  # its proxy can keep subscriptions during a failover, which nothing shows
            for name in [name for name, channel in self._channels.items() if channel.confirmed]:
                self.confirmed(name)

    def _subscribe_soon(self) -> None:
        if self._unsubscribed and not self._closed and (self._subscribing is None or self._subscribing.done()):
            self._subscribing = self._loop.create_task(self._subscribe_all())

    async def _subscribe_all(self) -> None:
        """Subscribe all channels at their masters, with growing pauses while that fails."""
        while self._unsubscribed:
            if self._retry_s:
                await asyncio.sleep(self._retry_s * random.uniform(0.5, 1.0))
            by_master: dict[Address, list[bytes]] = {}
            for name in self._unsubscribed:
                by_master.setdefault(self._storage.master_of(name), []).append(name)
            await asyncio.gather(*(self._subscribe_at(address, names) for address, names in by_master.items()))
            self._retry_s = min(2 * self._retry_s or RETRY_FIRST_S, RETRY_LONGEST_S)

    async def _subscribe_at(self, address: Address, names: list[bytes]) -> None:
        subscriber = self._subscribers.get(address)
        if subscriber is None:
            subscriber = Subscriber(self, address, self._timeout_s)
            try:
                await subscriber.open(
                    self._storage.target.access,
                    min(self._timeout_s, RETRY_LONGEST_S),
                    to_master=self._storage.follows_address,
                )
            except (OSError, StorageError) as error:
                log.debug("Cannot subscribe at Redis %s: %s", address, error)
                self._storage.refresh_soon()
                return
            self._subscribers[address] = subscriber
        here = [name for name in names if name in self._channels and self._storage.master_of(name) == address]
        self._unsubscribed.difference_update(here)  # others have moved, or ended, while this connected
        subscriber.subscribe(here)

    def _end_idle(self) -> None:
        """End subscriptions without a waiter for `wait_idle_ms`."""
        idle_before_s = self._loop.time() - self._idle_s
        for name, channel in list(self._channels.items()):
            if not channel.waiters and not channel.listeners and channel.idle_since_s <= idle_before_s:
                del self._channels[name]
                self._unsubscribed.discard(name)
                for subscriber in self._subscribers.values():
                    subscriber.unsubscribe([name])
        self._cleanup = self._loop.call_later(self._idle_s / 4, self._end_idle)
