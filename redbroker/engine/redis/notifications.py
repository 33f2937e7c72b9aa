"""Implements `Notifications` with sharded pub/sub channels in Redis.

There is one connection per master (`subscriber.py`). A subscription ends `wait_idle_ms` after its last waiter. If a
slot moves to another master or a connection is lost, its channels are subscribed at the present master.
"""

import asyncio
import logging
from collections.abc import Iterable

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.engine.notifications import Channel, Notifications
from redbroker.engine.poll_interval import IntervalMultiplier, get_default_multiplier
from redbroker.engine.redis.connection_errors import ConnectionRejected
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.redis.subscriber import Subscriber
from redbroker.engine.redis.topology import Topology
from redbroker.engine.storage import Address, StorageError
from redbroker.settings.config import Settings

RETRY_FIRST_S = 0.02
RETRY_LONGEST_S = 1.0

log = logging.getLogger(__name__)


class RedisNotifications(Notifications):
    """Waits for notifications in Redis."""

    def __init__(self, storage: RedisStorage, settings: Settings) -> None:
        super().__init__()
        self._storage = storage
        self.database = storage.target.access.database
        self.interval_multiplier: IntervalMultiplier = get_default_multiplier
        self._timeout_s = settings.storage_timeout_ms / 1000
        self._idle_s = settings.wait_idle_ms / 1000
        self._subscribers: dict[Address, Subscriber] = {}
        self._unsubscribed: set[bytes] = set()  # channels that still need a subscription
        self._subscribe_task: asyncio.Task[None] | None = None
        self._backoff = Backoff(RETRY_FIRST_S, RETRY_LONGEST_S, jitter=(0.5, 1.0))
        self._delays_next_attempt = False  # true from an attempt or a loss until a subscription is confirmed
        self._closed = False
        self._rejecting: set[Address] = set()  # masters whose rejection of the connection was logged
        self._cleanup_timer = self._loop.call_later(self._idle_s / 4, self._end_idle_subscriptions)
        storage.masters.on_topology_change(self._follow_moved_slots)
        storage.masters.on_refresh(self._renew_after_refresh)

    async def close(self) -> None:
        """End every wait with False, and close the connections."""
        self._closed = True
        self._cleanup_timer.cancel()
        await cancel_and_wait(self._subscribe_task)
        await super().close()
        for subscriber in self._subscribers.values():
            await subscriber.close()
        self._subscribers.clear()

    # --- called by subscribers -----------------------------------------------------------------------------------

    @property
    def silence_max_s(self) -> float:
        """How long a connection may stay without a PING while the process is idle; otherwise 0."""
        return self._storage.masters.silence_max_s

    def handle_confirmed(self, channel: bytes) -> None:
        """Mark a subscription as active, and let its waiters read again: earlier notifications may be missing."""
        self._backoff.failures = 0
        self._delays_next_attempt = False
        state = self._channels.get(channel)
        if state is not None:
            self._mark_subscribed(state)
            self._trigger_reread(state)

    def handle_dropped(self, subscriber: Subscriber, channel: bytes, reason: str) -> None:
        """Subscribe at a channel's present master, after a node has rejected or ended the subscription."""
        log.debug("The subscription to %r at Redis %s has ended: %s", channel, subscriber.address, reason)
        self._storage.masters.refresh_soon()
        self._resubscribe([channel])

    def handle_lost(self, subscriber: Subscriber, error: Exception) -> None:
        """Subscribe the channels of a lost connection at the nodes that serve them now."""
        log.debug("The connection for messages from Redis %s was lost: %s", subscriber.address, error)
        if self._subscribers.get(subscriber.address) is subscriber:
            del self._subscribers[subscriber.address]
        self._storage.masters.refresh_soon()
        self._resubscribe(subscriber.channels)

    def _trigger_reread(self, channel: Channel) -> None:
        """Let the waiters and listeners of a channel read again, because notifications may be missing."""
        channel.wake_all()
        for callback in channel.listeners:
            callback(b"")  # an empty message means that messages may have been missed

    # --- subscribing -----------------------------------------------------------------------------------------

    def _subscribe(self, channel: Channel) -> None:
        """Subscribe to a channel: at once if its master is connected, otherwise in the background."""
        subscriber = self._subscribers.get(self._storage.master_of(channel.name))
        if subscriber is not None:
            subscriber.subscribe([channel.name])
        else:
            self._unsubscribed.add(channel.name)
            self._subscribe_soon()

    def _resubscribe(self, names: Iterable[bytes]) -> None:
        """Subscribe to channels again after a delay. The waiters of those that were active read again at once.

        They read again because a notification may be missing. A `subscription_number` of 0 means that a channel has no
        active subscription.
        """
        for name in names:
            channel = self._channels.get(name)
            if channel is not None:
                self._unsubscribed.add(name)
                if channel.subscription_number:
                    channel.subscription_number = 0
                    self._trigger_reread(channel)
        self._delays_next_attempt = True
        self._subscribe_soon()

    def _follow_moved_slots(self) -> None:
        """Move the subscriptions of slots that have another master now."""
        for subscriber in list(self._subscribers.values()):
            moved = [name for name in subscriber.channels if self._storage.master_of(name) != subscriber.address]
            if moved:
                subscriber.unsubscribe(moved)
                self._resubscribe(moved)

    def _renew_after_refresh(self, topology: Topology) -> None:
        """Renew the subscriptions that a failover may have broken. This is called each time the topology was read.

        If a master's address leads to another server now, its connection is closed, so that its channels are subscribed
        at the new server.

        The proxy of a managed service can keep subscriptions open during a failover, so that nothing shows the
        failover. There, all waiters read again after each refresh, in case notifications were lost.
        """
        for subscriber in list(self._subscribers.values()):
            subscriber.close_if_replaced(topology)
        if self._storage.service:
            subscribed = [name for name, channel in self._channels.items() if channel.subscription_number]
            for name in subscribed:
                self.handle_confirmed(name)  # this lets its waiters read again

    def _subscribe_soon(self) -> None:
        """Start the task that subscribes the channels without a subscription, unless it runs or there are none."""
        is_running = self._subscribe_task is not None and not self._subscribe_task.done()
        if self._unsubscribed and not self._closed and not is_running:
            self._subscribe_task = start_own_task(self._subscribe_all())

    async def _subscribe_all(self) -> None:
        """Subscribe all channels at their masters, with backoff while that fails."""
        while self._unsubscribed:
            if self._delays_next_attempt:
                await self._backoff.sleep()
            by_master: dict[Address, list[bytes]] = {}
            for name in self._unsubscribed:
                by_master.setdefault(self._storage.master_of(name), []).append(name)
            await asyncio.gather(*(self._subscribe_at(address, names) for address, names in by_master.items()))
            self._delays_next_attempt = True  # until Redis confirms a subscription

    async def _subscribe_at(self, address: Address, names: list[bytes]) -> None:
        """Subscribe to channels at one master, and connect first if necessary.

        If connecting fails, the channels stay in `_unsubscribed`, so that the caller tries again. A rejection that an
        operator must repair is logged as a warning, once for each master.
        """
        subscriber = self._subscribers.get(address)
        if subscriber is None:
            subscriber = Subscriber(self, address, self._timeout_s)
            try:
                await subscriber.open(
                    self._storage.target.access,
                    min(self._timeout_s, RETRY_LONGEST_S),
                    to_master=self._storage.topology.follows_address,
                )
            except (OSError, StorageError) as error:
                level = logging.DEBUG  # the pipeline reports a server that is away
                if isinstance(error, ConnectionRejected) and error.needs_repair and address not in self._rejecting:
                    self._rejecting.add(address)
                    level = logging.WARNING
                log.log(level, "Cannot subscribe at Redis %s: %s", address, error)
                self._storage.masters.refresh_soon()
                return
            self._rejecting.discard(address)
            self._subscribers[address] = subscriber
        served_here = [name for name in names if name in self._channels and self._storage.master_of(name) == address]
        self._unsubscribed.difference_update(served_here)  # others have moved, or ended, while this connected
        subscriber.subscribe(served_here)

    def _drop_channel(self, name: bytes) -> None:
        """Forget a channel, and end its subscription."""
        super()._drop_channel(name)
        self._unsubscribed.discard(name)
        for subscriber in self._subscribers.values():
            subscriber.unsubscribe([name])

    def _end_idle_subscriptions(self) -> None:
        """End the subscriptions that have had no waiter for `wait_idle_ms` and have no listener.

        Schedule the next check.
        """
        idle_before_s = self._loop.time() - self._idle_s
        for name, channel in list(self._channels.items()):
            if not channel.waiters and not channel.listeners and channel.idle_since_s <= idle_before_s:
                self._drop_channel(name)
        self._cleanup_timer = self._loop.call_later(self._idle_s / 4, self._end_idle_subscriptions)
