"""One connection that receives messages of sharded pub/sub channels from one Redis node.

    SSUBSCRIBE c  ->  ["ssubscribe", c, n]      confirmed
                  ->  -MOVED …                  rejected: another node serves the channel's slot
                      ["smessage", c, payload]  a message; Redis 7.0.0 calls it "message"
                      ["sunsubscribe", c, n]    not requested: the slot has moved
    PING          ->  ["pong", ""]              sent every `PING_S` or less often, to detect a node that hangs

It never reconnects. It reports a lost connection once, and `RedisNotifications` subscribes its channels elsewhere.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Any, Protocol

import hiredis

from redbroker.base.periodic import shorten_to_tick
from redbroker.engine.poll_interval import IntervalMultiplier
from redbroker.engine.redis.connection import Connection, Owner, open_connection
from redbroker.engine.redis.resp import encode
from redbroker.engine.redis.target import Access
from redbroker.engine.redis.topology import Topology
from redbroker.engine.storage import Address

PING_S = 1.0


class Listener(Protocol):
    """What a subscriber reports to."""

    interval_multiplier: IntervalMultiplier

    @property
    def silence_max_s(self) -> float: ...

    def received(self, channel: bytes, message: bytes) -> None:
        """Handle a message of a channel."""

    def handle_confirmed(self, channel: bytes) -> None:
        """Note that the messages of a channel arrive from now on."""

    def handle_dropped(self, subscriber: Subscriber, channel: bytes, reason: str) -> None:
        """Handle that the node has rejected or ended a subscription."""

    def handle_lost(self, subscriber: Subscriber, error: Exception) -> None:
        """Handle that the connection is closed, which has ended all its subscriptions."""


class MessageConnection(Connection):
    """A connection that passes everything after its login to the subscriber."""

    _has_written = False

    def buffer_updated(self, nbytes: int) -> None:
        """Pass each complete reply to the oldest pending login command, or else to the subscriber."""
        self.last_reply_s = self._loop.time()
        owner = self.owner
        assert isinstance(owner, Subscriber)
        try:
            self._reader.feed(self._buffer, 0, nbytes)  # type: ignore[arg-type]
            while (reply := self._reader.gets()) is not False:
                if self.pending:
                    self.pending.popleft().receive(reply)
                elif self._has_written:  # the subscriber has sent something, so replies and messages are expected
                    owner.handle_reply(reply)
                else:
                    self._abort_after_unrequested(reply)
        except hiredis.ProtocolError as error:
            self._abort_after_foreign_data(error)

    def _ping_if_idle(self) -> None:
        """Do nothing, because the subscriber sends its own PING.

        The inherited method would wait for a reply, and could mistake a message of a channel for that reply.
        """

    def write(self, *commands: Iterable[bytes]) -> None:
        """Send commands without waiting for replies. The replies go to the subscriber, like messages."""
        self._has_written = True
        self._transport.write(b"".join(_encode_to_bytes(arguments) for arguments in commands))


class Subscriber(Owner):
    """The subscriptions at one node."""

    def __init__(self, listener: Listener, address: Address, timeout_s: float) -> None:
        self.address = address
        self.channels: set[bytes] = set()
        self._listener = listener
        self._timeout_s = timeout_s
        self._unconfirmed: deque[tuple[bytes, bytes]] = deque()  # command and channel, until the reply
        self._connection: MessageConnection | None = None
        self._reply_deadline_s: float | None = None  # set while a PING waits for any reply
        self._timer: asyncio.TimerHandle | None = None

    async def open(self, access: Access, timeout_s: float, *, to_master: bool = False) -> None:
        """Connect, and start to send PING. Raises OSError or `StorageError` if that fails.

        With `to_master`, it also fails if the address leads to a replica.
        """
        connection = await open_connection(
            self.address, access, self, timeout_s=timeout_s, connection_class=MessageConnection, to_master=to_master
        )
        assert isinstance(connection, MessageConnection)
        if connection.closed.is_set():
            raise ConnectionError("closed by the server")
        self._connection = connection
        self._ping()

    def close_if_replaced(self, topology: Topology) -> None:
        """End all subscriptions at a former master whose address leads to another server now."""
        if self._connection is not None and topology.has_replaced(self._connection.server_ids):
            self._connection.abort(ConnectionError("no longer the master"))

    def subscribe(self, channels: Iterable[bytes]) -> None:
        """Subscribe to channels, each with its own command: channels of different slots cannot share one."""
        self._request(b"SSUBSCRIBE", [channel for channel in channels if channel not in self.channels])

    def unsubscribe(self, channels: Iterable[bytes]) -> None:
        """End subscriptions."""
        self._request(b"SUNSUBSCRIBE", [channel for channel in channels if channel in self.channels])

    def _request(self, command: bytes, channels: list[bytes]) -> None:
        """Send SSUBSCRIBE or SUNSUBSCRIBE for each channel, and update `channels`. Without a connection, do nothing."""
        if self._connection is None or not channels:
            return
        if command == b"SSUBSCRIBE":
            self.channels.update(channels)
        else:
            self.channels.difference_update(channels)
        self._unconfirmed.extend((command.lower(), channel) for channel in channels)
        self._connection.write(*((command, channel) for channel in channels))

    def handle_reply(self, reply: Any) -> None:
        """Handle a message, the reply to a subscription request, or the end of a subscription whose slot has moved."""
        self._reply_deadline_s = None  # any reply shows that the node is alive, not only that to PING
        if isinstance(reply, hiredis.ReplyError):
            if self._unconfirmed:  # replies arrive in order, so the error belongs to the oldest request
                command, channel = self._unconfirmed.popleft()
                if command == b"ssubscribe":
                    self._drop(channel, str(reply))
            return
        if not isinstance(reply, list):  # PONG, while there is no subscription
            return
        reply_type = reply[0]
        if reply_type in (b"smessage", b"message"):
            _, channel, message = reply
            self._listener.received(channel, message)
        elif reply_type in (b"ssubscribe", b"sunsubscribe"):
            channel = reply[1]
            was_requested = self._unconfirmed and self._unconfirmed[0] == (reply_type, channel)
            if was_requested:
                self._unconfirmed.popleft()
                if reply_type == b"ssubscribe" and channel in self.channels:
                    self._listener.handle_confirmed(channel)
            elif reply_type == b"sunsubscribe":
                self._drop(channel, "its slot has moved")

    def _drop(self, channel: bytes, reason: str) -> None:
        """Forget a subscription that the node has rejected or ended, and report that to the listener."""
        if channel in self.channels:
            self.channels.discard(channel)
            self._listener.handle_dropped(self, channel, reason)

    def _ping(self) -> None:
        """Send PING and schedule the next one, or close the connection if the node has sent nothing for too long.

        In a cluster with many workers, the interval multiplier is above 1, and PING is sent less often to spare Redis.
        So it is in an idle process. The node may then be silent for a while before a PING is sent, and before the
        timeout begins.
        """
        connection = self._connection
        if connection is None:
            return
        loop = asyncio.get_running_loop()
        interval_s = min(PING_S, self._timeout_s / 3)
        tolerated_s = interval_s * (self._listener.interval_multiplier() - 1)
        tolerated_s = max(tolerated_s, self._listener.silence_max_s)
        now_s = loop.time()
        if self._reply_deadline_s is not None and now_s > self._reply_deadline_s:
            connection.abort(TimeoutError("no reply"))
            return
        if self._reply_deadline_s is None and now_s - connection.last_reply_s >= tolerated_s:
            connection.write((b"PING",))
            self._reply_deadline_s = now_s + self._timeout_s - interval_s
        self._timer = loop.call_later(shorten_to_tick(interval_s), self._ping)

    def lost(self, connection: Connection, error: Exception) -> None:
        """Stop sending PING, and report the lost connection to the listener unless `close` has caused it."""
        super().lost(connection, error)
        if self._timer is not None:
            self._timer.cancel()
        if self._connection is not None:
            self._connection = None
            self._listener.handle_lost(self, error)

    async def close(self) -> None:
        """Close the connection, without a report to the listener."""
        connection = self._connection
        self._connection = None
        if self._timer is not None:
            self._timer.cancel()
        if connection is not None:
            await connection.close()


def _encode_to_bytes(arguments: Iterable[bytes]) -> bytes:
    payload = encode(arguments)
    return payload if isinstance(payload, bytes) else b"".join(payload)
