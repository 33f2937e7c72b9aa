"""Waits for notifications, without polling: for new records of a partition, and for changes of a group.

A notification has a counter that only grows. A caller waits until the counter exceeds the one of its last read, so it
needs no lock and misses nothing:

    partition   <log end offset> <bytes ever appended>   after each append (`keys.tail`)
    group       <phase> <version>                        after each change that concerns other members (`keys.wake`)
    job         <result> <time>                          after it has ended (`features/jobs/lua/store_result.lua`)

    Log.read -> written 900          Notifications.wait({channel: 900}, missing 100)  ->  True at "… 1000"

After the notification of a small batch, the message `batch <position and bytes> <counter>` can follow. It ends no wait
(see `log/fetches.py`).

If a partition has replicas, `gate` holds its notifications back. `advance` wakes the readers when the high watermark
has reached the new end. The messages `promised …` and `confirmed …` also concern that (see `watermark.py`).

Pub/sub knows no databases. So a counter in Redis begins with zeros that name its database (`lua/lib/announce.lua`), and
notifications of other databases are ignored.

A wait may end too early: once after a subscription begins or breaks, because notifications in between are unknown. The
caller then reads again and, until its own deadline, waits again.

`RedisNotifications` (`redis/notifications.py`) subscribes to the channels in Redis. `MemoryNotifications`
(`memory/storage.py`) needs no subscription.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator, Mapping

NO_END = -1
"""In place of a log end offset: no notification has arrived yet, or the channel is that of a group."""
RETAINED_S = 1.0
"""A new waiter counts the last notification if it is at most this old: the notification may have arrived during the
caller's last read. An older one is part of that read, or void because a failover has truncated the log.
"""
Take = Callable[[bytes], int | None]


class Waiter:
    """A reader that waits for notifications on some channels.

    Each notification carries a counter that grows, such as the bytes ever appended to a partition. `seen_counters` has
    the counter that the reader last saw on each channel, and `gained` how much each has grown since. The wait ends when
    they have grown by `required_growth` in total.
    """

    __slots__ = ("gained", "required_growth", "seen_counters")

    def __init__(self, seen_counters: Mapping[bytes, int], required_growth: int) -> None:
        self.seen_counters = seen_counters
        self.required_growth = max(1, required_growth)
        self.gained: dict[bytes, int] = {}

    def note_counter(self, channel: bytes, counter: int) -> None:
        """Note the new counter of a channel, and end the wait if the counters have grown enough.

        A counter that has decreased ends the wait, too, because the log was then truncated or replaced.
        """
        gain = counter - self.seen_counters[channel]
        self.gained[channel] = gain
        if gain < 0 or sum(self.gained.values()) >= self.required_growth:
            self.wake(True)

    def wake(self, result: bool) -> None:
        """End the wait: with True if the caller should read again, with False after a timeout or a close.

        Further calls have no effect.
        """
        raise NotImplementedError


class WaitingTask(Waiter):
    """A waiter whose task awaits `woken`."""

    __slots__ = ("woken",)

    def __init__(self, seen_counters: Mapping[bytes, int], required_growth: int) -> None:
        super().__init__(seen_counters, required_growth)
        self.woken: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def wake(self, result: bool) -> None:
        """End the wait."""
        if not self.woken.done():
            self.woken.set_result(result)


class TakingTask(WaitingTask):
    """A waiting task that first offers each notification to `take`, and goes on waiting if that has dealt with it.

    `take` gets the channel. It returns the counter up to which the reader has now seen everything, or None.
    """

    __slots__ = ("_take",)
    seen_counters: dict[bytes, int]

    def __init__(self, seen_counters: Mapping[bytes, int], required_growth: int, take: Take) -> None:
        super().__init__(dict(seen_counters), required_growth)
        self._take = take

    def note_counter(self, channel: bytes, counter: int) -> None:
        """Offer a notification in the next iteration of the event loop, when the message behind it has arrived."""
        if not self.woken.done():  # so each offer comes before the task continues
            self.woken.get_loop().call_soon(self._offer, channel, counter)

    def _offer(self, channel: bytes, counter: int) -> None:
        if self.woken.cancelled():
            return
        if counter > self.seen_counters[channel] and (taken_counter := self._take(channel)) is not None:
            self.seen_counters[channel] = taken_counter
        super().note_counter(channel, counter)


class Channel:
    """The state of one pub/sub channel in this process: its last notification, and who is interested in it.

    `waiters` wait for the channel's counter to grow. `listeners` are called with each whole message, and `readers` with
    the part of a notification before its counter.
    """

    __slots__ = (
        "batch",
        "counter",
        "end",
        "idle_since_s",
        "listeners",
        "name",
        "notified_s",
        "readers",
        "subscription_number",
        "waiters",
    )

    def __init__(self, name: bytes) -> None:
        self.name = name
        self.waiters: set[Waiter] = set()
        self.listeners: list[Callable[[bytes], None]] = []
        self.readers: tuple[Callable[[bytes], None], ...] = ()
        self.subscription_number = 0  # the number of the active subscription; 0: there is none
        self.counter = 0
        self.end = NO_END  # the log end offset of the last notification
        self.batch: bytes | None = None  # see `get_batch`
        self.notified_s = float("-inf")
        self.idle_since_s = 0.0

    def wake_all(self) -> None:
        """End every wait, because notifications may have been missed: the callers read again."""
        self.notified_s = float("-inf")  # new waiters must not use the last notification either
        self.batch = None
        for waiter in list(self.waiters):
            waiter.wake(True)


class Notifications:
    """Waits for notifications on channels. Subclasses subscribe to them."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._channels: dict[bytes, Channel] = {}
        self._subscription_count = 0  # how many have begun: the number of the newest one
        self.gate: Callable[[bytes, int, int], bool] = lambda channel, end, counter: False
        """Whether a notification (channel, log end offset, counter) must wait for the high watermark."""
        self.on_confirmation: Callable[[bytes, list[bytes]], None] = lambda channel, words: None
        """Called with the words of each message `promised …` or `confirmed …`."""
        self.database = 0
        """The number of the database. Others on the same server can have channels with the same names."""
        self.keeps_batches = False
        """Whether `get_batch` is used. Otherwise published batches are dropped, and need no memory."""

    # --- for readers ---------------------------------------------------------------------------------------------

    async def wait(
        self, seen_counters: Mapping[bytes, int], required_growth: int, timeout_s: float, take: Take | None = None
    ) -> bool:
        """Wait until the counters of some channels have grown by `required_growth` in total.

        Each notification carries a counter, such as the bytes ever appended to a partition. `seen_counters` maps each
        channel to the counter that the caller last saw. What `take` deals with does not count: see `TakingTask`.

        Return False at the timeout, and otherwise True. True may come too early: when a subscription begins or breaks,
        notifications can be lost. So the caller reads and, if necessary, waits again.
        """
        if take is None:
            waiter = WaitingTask(seen_counters, required_growth)
        else:
            waiter = TakingTask(seen_counters, required_growth, take)
        timer = self._loop.call_later(timeout_s, waiter.wake, False)
        try:
            self.enter(waiter)
            return await waiter.woken
        finally:
            timer.cancel()
            self.leave(waiter)

    def enter(self, waiter: Waiter) -> None:
        """Register a waiter on its channels. It is woken when its counters have grown enough, perhaps at once."""
        # A notification may have arrived during the caller's last read. So the last one counts, if it is recent.
        oldest_valid_s = self._loop.time() - RETAINED_S
        for name in waiter.seen_counters:
            channel = self._ensure_channel(name)
            channel.waiters.add(waiter)
            if channel.notified_s >= oldest_valid_s and channel.counter > waiter.seen_counters[name]:
                waiter.note_counter(name, channel.counter)

    def leave(self, waiter: Waiter) -> None:
        """Remove a waiter from its channels."""
        for name in waiter.seen_counters:
            channel = self._ensure_channel(name)
            channel.waiters.discard(waiter)
            channel.idle_since_s = self._loop.time()

    def watch(self, channel: bytes) -> None:
        """Subscribe to a channel, so that `get_counter` reflects its notifications even before the first `wait`."""
        self._ensure_channel(channel)

    @contextlib.contextmanager
    def reading(self, channel: bytes, reader: Callable[[bytes], None]) -> Iterator[None]:
        """Subscribe to a channel, and call `reader` for each notification that arrives during the block.

        `reader` gets the part of the message before the counter. Some notifications may be missing.
        """
        state = self._ensure_channel(channel)
        state.readers += (reader,)
        try:
            yield
        finally:
            state.readers = tuple(other for other in state.readers if other is not reader)

    @contextlib.contextmanager
    def listening(self, channel: bytes, callback: Callable[[bytes], None]) -> Iterator[None]:
        """Call `callback` during the block, as `listen` does. The subscription stays until it has been idle."""
        state = self._ensure_channel(channel)
        state.listeners = [*state.listeners, callback]
        try:
            yield
        finally:
            state.listeners = [other for other in state.listeners if other is not callback]
            state.idle_since_s = self._loop.time()

    def release(self, channel: bytes) -> None:
        """End the subscription to a channel now, unless it is in use. Otherwise it ends when it has been idle."""
        state = self._channels.get(channel)
        if state is not None and not (state.waiters or state.listeners or state.readers):
            self._drop_channel(channel)

    def is_awaited(self, channel: bytes) -> bool:
        """Return whether any call waits on this channel now."""
        state = self._channels.get(channel)
        return state is not None and bool(state.waiters)

    def get_end_offset(self, channel: bytes) -> int:
        """Return the log end offset of the channel's last notification, or `NO_END` before the first one."""
        state = self._channels.get(channel)
        return NO_END if state is None else state.end

    def get_counter(self, channel: bytes) -> int:
        """Return the counter of the channel's last notification, or 0 before the first one."""
        state = self._channels.get(channel)
        return 0 if state is None else state.counter

    def get_batch(self, channel: bytes) -> bytes | None:
        """Return the newest batch that was published on the channel, with its position in the log, or None."""
        state = self._channels.get(channel)
        return None if state is None else state.batch

    def has_advanced(self, channel: bytes, counter: int) -> bool:
        """Return whether the channel's last notification had a greater counter than `counter`."""
        state = self._channels.get(channel)
        return state is not None and state.counter > counter

    def get_subscription(self, channel: bytes) -> int:
        """Return the number of the channel's active subscription, or 0 if it has none.

        Each new subscription gets a new number. So if the number is the same before a read and now, no notification
        since that read was lost: each has arrived, or is on the way and will end the wait.
        """
        state = self._channels.get(channel)
        return 0 if state is None else state.subscription_number

    def is_unchanged(self, channel: bytes, end: int, subscription: int) -> bool:
        """Return whether, according to the notifications, a partition has had no append since the caller read it.

        `end` is the log end offset of that read, and `subscription` is what `get_subscription` returned before it. The
        result is False if there was no subscription (0), or if it has broken since: notifications may then be missing.
        """
        state = self._channels.get(channel)
        if state is None or subscription <= 0:
            return False
        return subscription == state.subscription_number and state.end <= end

    async def listen(self, channel: bytes, callback: Callable[[bytes], None]) -> None:
        """Call `callback` with every message of `channel`, until `close` is called.

        The callback gets an empty message whenever messages may have been missed.
        """
        self._ensure_channel(channel).listeners.append(callback)

    async def close(self) -> None:
        """End every wait with False."""
        for channel in self._channels.values():
            for waiter in list(channel.waiters):
                waiter.wake(False)

    # --- for writers ---------------------------------------------------------------------------------------------

    def notify_locally(self, channel: bytes, end: int, counter: int) -> None:
        """Wake the waiters of this process at once, without Redis, after it has made a change itself.

        The reply of an append may arrive after the notification of a later one. While a subscription is active, an
        older counter is therefore ignored.
        """
        state = self._channels.get(channel)
        if state is not None and (counter > state.counter or not state.subscription_number):
            self._record_and_wake(state, end, counter)

    def advance(self, channel: bytes, end: int, counter: int) -> None:
        """Wake the waiters of a partition for an append whose notification was postponed.

        With replicas, readers must not see records before the high watermark has reached them, so `gate` postpones the
        notification. Call this when the high watermark has reached `end`, the log end offset after that append.
        """
        state = self._channels.get(channel)
        if state is not None:
            self._record_and_wake(state, end, counter)

    # --- for subclasses ------------------------------------------------------------------------------------------

    def received(self, channel: bytes, message: bytes) -> None:
        """Handle a message: pass it to the channel's listeners, and wake its waiters if it is a notification.

        A notification has the form `<prefix> <counter>`. For a partition, the prefix is the log end offset. Waiters are
        not woken yet if `gate` says that the high watermark must reach this offset first.

        A message `batch <position and bytes> <counter>` carries the appended batch itself. It is kept for `get_batch`,
        and wakes no one.
        """
        state = self._channels.get(channel)
        if state is None:
            return
        # This runs for each append, so it stays in one function.
        if state.waiters or not state.listeners:  # a channel with only listeners has messages without counters
            prefix, _, digits = message.partition(b" ")
            if digits.isdigit() and self._is_from_own_database(digits):
                end = int(prefix) if prefix.isdigit() else NO_END
                counter = int(digits)
                if counter == 0 and state.subscription_number:
                    # The counter 0 means that the partition or group was deleted. If it was empty, its counter was 0
                    # before, so readers would see no change. A new subscription number makes them read it again.
                    self._mark_subscribed(state)
                    state.wake_all()
                for reader in state.readers:
                    reader(prefix)
                if not self.gate(channel, end, counter):
                    self._record_and_wake(state, end, counter)
            elif self.keeps_batches and prefix == b"batch":
                batch, _, digits = digits.rpartition(b" ")
                if digits.isdigit() and self._is_from_own_database(digits):
                    state.batch = batch
            elif prefix in (b"promised", b"confirmed"):
                words = message.split()
                if words[-1].isdigit() and self._is_from_own_database(words[-1]):
                    self.on_confirmation(channel, words)
        for callback in state.listeners:
            callback(message)

    def _is_from_own_database(self, counter: bytes) -> bool:
        """Return whether a notification was published in the Redis database that this process uses.

        All databases of a server share its channels. So scripts put zeros before the counter: one for database 0, two
        for database 1, and so on (lib/announce.lua).
        """
        leading_zero_count = len(counter) - len(b"%d" % int(counter))
        return leading_zero_count == self.database + 1

    def _ensure_channel(self, name: bytes) -> Channel:
        """Return the state of a channel. At its first use, create the state and subscribe to the channel."""
        channel = self._channels.get(name)
        if channel is None:
            channel = Channel(name)
            channel.idle_since_s = self._loop.time()  # otherwise it could end before its first wait
            self._channels[name] = channel
            self._subscribe(channel)
        return channel

    def _subscribe(self, channel: Channel) -> None:
        """Subscribe to a new channel, and call `_mark_subscribed` when its messages arrive."""
        raise NotImplementedError

    def _drop_channel(self, name: bytes) -> None:
        """Forget a channel. Subclasses also end its subscription."""
        del self._channels[name]

    def _mark_subscribed(self, channel: Channel) -> None:
        """Give a channel a new subscription number: its subscription is active from now on."""
        self._subscription_count += 1
        channel.subscription_number = self._subscription_count

    def _record_and_wake(self, channel: Channel, end: int, counter: int) -> None:
        """Store a notification as the channel's last one, and pass its counter to all waiters."""
        channel.end = end
        channel.counter = counter
        channel.notified_s = self._loop.time()
        for waiter in list(channel.waiters):
            waiter.note_counter(channel.name, counter)
