"""Waits for notifications, without polling: for new records of a partition, and for changes of a group.

A notification has a counter that only grows. A caller waits until the counter exceeds the one of its last read, so it
needs no lock and misses nothing:

    partition   <log end offset> <bytes ever appended>   after each append (`keys.tail`)
    group       <phase> <version>                        after each change that concerns other members (`keys.wake`)
    job         <result> <time>                          after it has ended (`lua/store_result.lua`)

    Log.read -> written 900          Notifications.wait({channel: 900}, missing 100)  ->  True at "… 1000"

If a partition has replicas, `gate` holds its notifications back. `advance` wakes the readers when the high watermark
has reached the new end (see `watermark.py`).

Pub/sub knows no databases. So a counter in Redis begins with zeros that name its database (`lua/lib/announce.lua`), and
notifications of other databases are ignored.

A wait may end too early: once after a subscription begins or breaks, because notifications in between are unknown. The
caller then reads again and, until its own deadline, waits again.

`RedisNotifications` (`redis/notifications.py`) subscribes to the channels in Redis. `MemoryNotifications`
(`memory/storage.py`) needs no subscription.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping

RETAINED_S = 1.0
"""A new waiter counts the last notification if it is at most this old: the notification may have arrived during the
caller's last read. An older one is part of that read, or void because a failover has truncated the log.
"""


class Waiter:
    """One call of `wait`, and how much the counters of its channels must grow together."""

    __slots__ = ("gained", "known", "missing")

    def __init__(self, known: Mapping[bytes, int], missing: int) -> None:
        self.known = known
        self.missing = max(1, missing)
        self.gained: dict[bytes, int] = {}

    def announced(self, channel: bytes, counter: int) -> None:
        """A channel has a new counter. If the counter went back, the log is another one, which also ends the wait."""
        gain = counter - self.known[channel]
        self.gained[channel] = gain
        if gain < 0 or sum(self.gained.values()) >= self.missing:
            self.wake(True)

    def wake(self, result: bool) -> None:
        """End the wait. Further calls have no effect."""
        raise NotImplementedError


class WaitingTask(Waiter):
    """A waiter whose task awaits `woken`."""

    __slots__ = ("woken",)

    def __init__(self, known: Mapping[bytes, int], missing: int) -> None:
        super().__init__(known, missing)
        self.woken: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def wake(self, result: bool) -> None:
        """End the wait."""
        if not self.woken.done():
            self.woken.set_result(result)


class Channel:
    """One channel: its waiters and listeners, and the last notification with its time."""

    __slots__ = (
        "announced_s",
        "confirmed",
        "counter",
        "end",
        "idle_since_s",
        "listeners",
        "name",
        "readers",
        "waiters",
    )

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.waiters: set[Waiter] = set()
        self.listeners: list[Callable[[bytes], None]] = []
        self.readers: tuple[Callable[[bytes], None], ...] = ()
        self.confirmed = 0  # the number of the active subscription; 0: there is none
        self.counter = 0
        self.end = -1  # the log end offset as last announced; groups have none
        self.announced_s = float("-inf")
        self.idle_since_s = 0.0

    def wake_all(self) -> None:
        """End every wait, because notifications may have been missed: the callers read again."""
        self.announced_s = float("-inf")
        for waiter in list(self.waiters):
            waiter.wake(True)


class Notifications:
    """Waits for notifications on channels. Subclasses subscribe to them."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._channels: dict[bytes, Channel] = {}
        self._subscriptions = 0  # how many have begun: the number of the newest one
        self.gate: Callable[[bytes, int, int], bool] = lambda channel, end, counter: False
        """Whether a notification (channel, log end offset, counter) must wait for the high watermark."""
        self.database = 0
        """The number of the database. Others on the same server can have channels with the same names."""

    # --- for readers ---------------------------------------------------------------------------------------------

    async def wait(self, known: Mapping[bytes, int], missing: int, timeout_s: float) -> bool:
        """Wait until the counters exceed `known` (by channel) by `missing` together; False at the timeout.

        True may come too early (see above): the caller reads and, if necessary, waits again.
        """
        waiter = WaitingTask(known, missing)
        timer = self._loop.call_later(timeout_s, waiter.wake, False)
        try:
            self.enter(waiter)
            return await waiter.woken
        finally:
            timer.cancel()
            self.leave(waiter)

    def enter(self, waiter: Waiter) -> None:
        """Wake this waiter as soon as its counters have grown enough, perhaps at once."""
        fresh_s = self._loop.time() - RETAINED_S
        for name in waiter.known:
            channel = self._channel(name)
            channel.waiters.add(waiter)
            if channel.announced_s >= fresh_s and channel.counter > waiter.known[name]:
                waiter.announced(name, channel.counter)

    def leave(self, waiter: Waiter) -> None:
        """Forget a waiter."""
        for name in waiter.known:
            channel = self._channel(name)
            channel.waiters.discard(waiter)
            channel.idle_since_s = self._loop.time()

    def watch(self, channel: bytes) -> None:
        """Subscribe to a channel, so that `counter` notices notifications before the first `wait`."""
        self._channel(channel)

    @contextlib.contextmanager
    def reading(self, channel: bytes, reader: Callable[[bytes], None]) -> Iterator[None]:
        """Watch a channel. In this block, `reader` gets the text before each counter; some may be missing."""
        known = self._channel(channel)
        known.readers += (reader,)
        try:
            yield
        finally:
            known.readers = tuple(each for each in known.readers if each is not reader)

    def awaited(self, channel: bytes) -> bool:
        """Whether any call waits on this channel now."""
        known = self._channels.get(channel)
        return known is not None and bool(known.waiters)

    def end(self, channel: bytes) -> int:
        """The log end offset as last announced; -1 before the first notification."""
        known = self._channels.get(channel)
        return -1 if known is None else known.end

    def counter(self, channel: bytes) -> int:
        """The counter as last announced; 0 before the first notification."""
        known = self._channels.get(channel)
        return 0 if known is None else known.counter

    def moved(self, channel: bytes, counter: int) -> bool:
        """Whether the channel has announced a greater counter."""
        known = self._channels.get(channel)
        return known is not None and known.counter > counter

    def subscription(self, channel: bytes) -> int:
        """The number of the channel's active subscription, which receives every append; 0 without one.

        If the number is the same before a read and now, every append since that read was announced, or its notification
        is on the way and will end the wait.
        """
        known = self._channels.get(channel)
        return 0 if known is None else known.confirmed

    def unchanged(self, channel: bytes, end: int, subscription: int) -> bool:
        """Whether this `subscription` is still active, and has announced no greater log end offset."""
        known = self._channels.get(channel)
        return known is not None and 0 < subscription == known.confirmed and known.end <= end

    async def listen(self, channel: bytes, callback: Callable[[bytes], None]) -> None:
        """Call `callback` with every message of `channel` until this is closed; b"" means that some may be missing."""
        self._channel(channel).listeners.append(callback)

    async def close(self) -> None:
        """End every wait with False."""
        for channel in self._channels.values():
            for waiter in list(channel.waiters):
                waiter.wake(False)

    # --- for writers ---------------------------------------------------------------------------------------------

    def announce(self, channel: bytes, end: int, counter: int) -> None:
        """This process has made a change: wake its own waiters at once, without Redis.

        The reply of an append may arrive after the notification of a later one. While a subscription is active, an
        older counter is therefore ignored.
        """
        known = self._channels.get(channel)
        if known is not None and (counter > known.counter or not known.confirmed):
            self._announced(known, end, counter)

    def advance(self, channel: bytes, end: int, counter: int) -> None:
        """The high watermark has reached an end whose notification `gate` held back."""
        known = self._channels.get(channel)
        if known is not None:
            self._announced(known, end, counter)

    # --- for subclasses ------------------------------------------------------------------------------------------

    def received(self, channel: bytes, message: bytes) -> None:
        """A message has arrived. If it is a notification, it wakes waiters."""
        known = self._channels.get(channel)
        if known is None:
            return
        if known.waiters or not known.listeners:
            text, _, counter = message.partition(b" ")
            if counter.isdigit() and self._is_own(counter):
                end = int(text) if text.isdigit() else -1  # of a partition, or -1 for a group
                if not int(counter) and known.confirmed:  # it is deleted; if it was empty, no counter shows that
                    self._begin(known)  # readers must not use the state that they have read before
                    known.wake_all()
                for reader in known.readers:
                    reader(text)
                if not self.gate(channel, end, int(counter)):
                    self._announced(known, end, int(counter))
        for callback in known.listeners:
            callback(message)

    def _is_own(self, counter: bytes) -> bool:
        """Whether a notification is from this database (lib/announce.lua). Older versions do not say it."""
        zeros = len(counter) - len(b"%d" % int(counter))
        return not zeros or zeros == self.database + 1

    def _channel(self, name: bytes) -> Channel:
        channel = self._channels.get(name)
        if channel is None:
            channel = self._channels[name] = Channel(name)
            self._subscribe(channel)
        return channel

    def _subscribe(self, channel: Channel) -> None:
        """Subscribe to a new channel, and call `_begin` when its messages arrive."""
        raise NotImplementedError

    def _begin(self, channel: Channel) -> None:
        """A subscription is active from now on."""
        self._subscriptions += 1
        channel.confirmed = self._subscriptions

    def _announced(self, channel: Channel, end: int, counter: int) -> None:
        channel.end, channel.counter, channel.announced_s = end, counter, self._loop.time()
        for waiter in list(channel.waiters):
            waiter.announced(channel.name, counter)
