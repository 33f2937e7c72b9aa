"""One connection that receives messages of sharded pub/sub channels from one Redis node.

    SSUBSCRIBE c  ->  ["ssubscribe", c, n]      confirmed
                  ->  -MOVED …                  rejected: another node serves the channel's slot
                      ["smessage", c, payload]  a message
                      ["sunsubscribe", c, n]    not requested: the slot has moved
    PING          ->  ["pong", ""]              sent every `PING_S`, stretched, to detect a node that hangs

It never reconnects. It reports a lost connection once, and `RedisNotifications` subscribes its channels elsewhere.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable
from typing import Any, Protocol

import hiredis

from redbroker.engine.redis.connection import Connection, Owner, open_connection
from redbroker.engine.redis.resp import encode
from redbroker.engine.redis.target import Access
from redbroker.engine.redis.topology import Topology
from redbroker.engine.storage import Address
from redbroker.engine.stretch import Stretch

PING_S = 1.0


class Listener(Protocol):
    """What a subscriber reports to."""

    stretch: Stretch

    def received(self, channel: bytes, message: bytes) -> None:
        """A message has arrived."""

    def confirmed(self, channel: bytes) -> None:
        """From now on, messages of the channel arrive."""

    def dropped(self, subscriber: Subscriber, channel: bytes, reason: str) -> None:
        """The node has rejected or ended the subscription."""

    def lost(self, subscriber: Subscriber, error: Exception) -> None:
        """The connection is closed, and all its subscriptions have ended."""


class MessageConnection(Connection):
    """A connection that passes everything after its login to the subscriber."""

    def buffer_updated(self, nbytes: int) -> None:
        """Handle replies and messages."""
        self.last_reply_s = self._loop.time()
        owner = self.owner
        assert isinstance(owner, Subscriber)
        try:
            self._reader.feed(self._buffer, 0, nbytes)  # type: ignore[arg-type]
            while (reply := self._reader.gets()) is not False:
                if self.pending:
                    self.pending.popleft().receive(reply)
                else:
                    owner.received(reply)
        except hiredis.ProtocolError as error:
            self.abort(ConnectionError(f"not a Redis reply: {error}"))

    def _ping_if_idle(self) -> None:
        """The subscriber sends its own: here, a message would be taken for the reply."""

    def write(self, *commands: Iterable[bytes]) -> None:
        """Send commands whose replies are messages."""
        self._transport.write(b"".join(_encoded(arguments) for arguments in commands))


class Subscriber(Owner):
    """The subscriptions at one node."""

    def __init__(self, listener: Listener, address: Address, timeout_s: float) -> None:
        self.address = address
        self.channels: set[bytes] = set()
        self._listener = listener
        self._timeout_s = timeout_s
        self._requested: deque[tuple[bytes, bytes]] = deque()
        self._connection: MessageConnection | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def open(self, access: Access, timeout_s: float, *, to_master: bool = False) -> None:
        """Connect. Raises OSError or StorageError if that fails. `to_master`: see `open_connection`."""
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
        if self._connection is None or not channels:
            return
        if command == b"SSUBSCRIBE":
            self.channels.update(channels)
        else:
            self.channels.difference_update(channels)
        self._requested.extend((command.lower(), channel) for channel in channels)
        self._connection.write(*((command, channel) for channel in channels))

    def received(self, reply: Any) -> None:
        """Handle one reply or message."""
        if isinstance(reply, hiredis.ReplyError):
            command, channel = self._requested.popleft() if self._requested else (b"", b"")
            if command == b"ssubscribe":
                self._drop(channel, str(reply))
        elif isinstance(reply, list) and reply[0] == b"smessage":
            self._listener.received(reply[1], reply[2])
        elif isinstance(reply, list) and reply[0] in (b"ssubscribe", b"sunsubscribe"):
            if self._requested and self._requested[0] == (reply[0], reply[1]):
                self._requested.popleft()
                if reply[0] == b"ssubscribe" and reply[1] in self.channels:
                    self._listener.confirmed(reply[1])
            elif reply[0] == b"sunsubscribe":
                self._drop(reply[1], "its slot has moved")

    def _drop(self, channel: bytes, reason: str) -> None:
        if channel in self.channels:
            self.channels.discard(channel)
            self._listener.dropped(self, channel, reason)

    def _ping(self) -> None:
        """Send PING, or close the connection if the node has sent nothing for too long.

        In a large cluster, the first part of a silence does not count for either.
        """
        connection = self._connection
        if connection is None:
            return
        loop = asyncio.get_running_loop()
        pause_s = min(PING_S, self._timeout_s / 3)
        silent_s = loop.time() - connection.last_reply_s - pause_s * (self._listener.stretch() - 1)
        if silent_s > self._timeout_s:
            connection.abort(TimeoutError("no reply"))
            return
        if silent_s >= 0:
            connection.write((b"PING",))
        self._timer = loop.call_later(pause_s, self._ping)

    def lost(self, connection: Connection, error: Exception) -> None:
        """Report the lost connection."""
        super().lost(connection, error)
        if self._timer is not None:
            self._timer.cancel()
        if self._connection is not None:
            self._connection = None
            self._listener.lost(self, error)

    async def close(self) -> None:
        """Close the connection, without a report to the listener."""
        connection = self._connection
        self._connection = None
        if self._timer is not None:
            self._timer.cancel()
        if connection is not None:
            await connection.close()


def _encoded(arguments: Iterable[bytes]) -> bytes:
    payload = encode(arguments)
    return payload if isinstance(payload, bytes) else b"".join(payload)
