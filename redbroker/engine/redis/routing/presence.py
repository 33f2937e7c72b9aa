"""Keeps the members of this process present on Redis: each subscribes to a channel in the slot of its group.

There is one connection per master, only for this. It receives too little for Redis to close it for a full output
buffer. This process never closes it for a timeout either: that would make it look dead.

A check seldom finds anything new. So the members of a group first share a probe, which only reads. If it shows the era
of a member's last check and no closed connection, the result of that check still holds.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import hiredis

from redbroker.base.background import TaskSet, await_shielded
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import keep_running
from redbroker.base.timeouts import timeout
from redbroker.engine.groups.presence import Probe, create_holder
from redbroker.engine.redis.connection import Connection, Owner, open_connection
from redbroker.engine.redis.reply_errors import is_refusal
from redbroker.engine.storage import Address, StorageError
from redbroker.machines.presence import Sighting

if TYPE_CHECKING:
    from redbroker.engine.groups.presence import Presence
    from redbroker.engine.redis.routing.masters import Masters
    from redbroker.engine.redis.target import Access
    from redbroker.engine.redis.topology import Topology

RETRY_S = 0.2
"""The delay between two attempts to subscribe. It does not grow: a living process must be back within the grace."""
REFUSED_RETRY_S = 60.0
CONNECT_S = 1.0
RENEW_S = 30.0
"""After this time, a member checks without a probe. That renews its entry, and deletes those of former members."""
NO_HOLDER = ""


class PresenceConnection(Connection):
    """A connection that drops the messages with which checks count the subscribers."""

    def __init__(self, owner: Owner, pending_max: int) -> None:
        super().__init__(owner, pending_max)
        self.holder = create_holder(is_subscriber=True)

    def buffer_updated(self, nbytes: int) -> None:
        """Pass each reply to the oldest pending command. Close the connection if Redis has ended a subscription."""
        try:
            self._reader.feed(self._buffer, 0, nbytes)  # type: ignore[arg-type]
            while (reply := self._reader.gets()) is not False:
                if isinstance(reply, list) and reply[0] in (b"smessage", b"message"):
                    continue
                self.last_reply_s = self._loop.time()  # not for messages: proxies count only commands as activity
                self.pending.popleft().receive(reply)
        except (hiredis.ProtocolError, IndexError):  # no command awaits the reply that says that a slot has moved
            self.abort(ConnectionError("an unexpected reply"))


class Subscription:
    """The subscription of one member. `was_seen` says whether a check has found it on the master."""

    def __init__(self, address: Address, connection: PresenceConnection) -> None:
        self.address = address
        self.connection = connection
        self.was_seen = False
        self.last_sighting = Sighting()
        self.checked_s = 0.0

    @property
    def is_probe_enough(self) -> bool:
        """Whether a recent check has found other members, and none of them absent."""
        is_recent = asyncio.get_running_loop().time() - self.checked_s < RENEW_S
        return is_recent and self.last_sighting.has_peers and not self.last_sighting.absent_ids


class RedisPresenceLink:
    """Implements `PresenceLink` on Redis."""

    def __init__(
        self, presence: Presence, masters: Masters, master_of: Callable[[bytes], Address], access: Access
    ) -> None:
        self._masters = masters
        self._master_of = master_of
        self._access = access
        self._presence = presence
        self._connections: dict[Address, asyncio.Task[PresenceConnection | None]] = {}
        self._subscriptions: dict[bytes, Subscription] = {}  # by channel
        self._member_counts: Counter[str] = Counter()  # by group
        self._running_probes: dict[tuple[str, str], asyncio.Task[Probe | KafkaError]] = {}  # by group and holder
        self._tasks = TaskSet()
        masters.on_topology_change(self._follow_moved_slots)
        masters.on_refresh(self._leave_replaced_servers)

    async def hold(self, group: str, member_id: str, on_change: Callable[[bool], None]) -> None:
        """Keep a member subscribed until cancelled, and then delete its entry."""
        channel = self._presence.get_channel(group, member_id)
        self._member_counts[group] += 1

        async def subscribe_until_lost() -> None:
            subscription = await self._subscribe(channel)
            self._subscriptions[channel] = subscription
            on_change(True)
            await subscription.connection.closed.wait()
            del self._subscriptions[channel]
            on_change(False)
            if not subscription.was_seen:
                await asyncio.sleep(RETRY_S)  # the server may close each connection at once

        try:
            await keep_running("The subscription of a member", subscribe_until_lost)
        finally:
            self._member_counts -= Counter([group])  # also drops a group without members
            self._presence.forget(group, member_id)
            if last_subscription := self._subscriptions.pop(channel, None):
                self._tasks.start(last_subscription.connection.ask(("SUNSUBSCRIBE", channel)))

    async def check(self, group: str, member_id: str, suspect_ids: Sequence[str]) -> Sighting:
        """Check with the member's subscription. If the master has lost that without a word, subscribe again.

        If a probe finds nothing new, return the last sighting, whose `has_peers` and `group_epoch` can be outdated.
        """
        subscription = self._subscriptions.get(self._presence.get_channel(group, member_id))
        if subscription is None:
            return await self._presence.check(group, member_id, NO_HOLDER, suspect_ids)
        holder = subscription.connection.holder
        if subscription.is_probe_enough:
            probe = await self._share_probe(group, member_id, holder)
            if probe.era == subscription.last_sighting.era and not probe.suspect_ids:
                return subscription.last_sighting
            suspect_ids = probe.suspect_ids
        sighting = await self._presence.check(group, member_id, holder, suspect_ids)
        subscription.last_sighting = sighting
        subscription.checked_s = asyncio.get_running_loop().time()
        if sighting.is_present:
            subscription.was_seen = True
        elif subscription.was_seen:
            subscription.connection.abort(ConnectionError("the master has no such subscription"))
        return sighting

    async def _share_probe(self, group: str, member_id: str, holder: str) -> Probe:
        """Return the result of the probe that is running for this group and connection, or of a new one.

        Only the member that starts a probe gets its suspects: otherwise each would remove them all. Raises KafkaError.
        """
        is_first = (group, holder) not in self._running_probes
        if is_first:
            self._running_probes[group, holder] = self._tasks.start(self._run_probe(group, member_id, holder))
        probe = await await_shielded(self._running_probes[group, holder])
        if isinstance(probe, KafkaError):
            raise probe
        return probe if is_first else Probe(probe.era)

    async def _run_probe(self, group: str, member_id: str, holder: str) -> Probe | KafkaError:
        """Probe a group. An error is returned and not raised, because no member may be left to receive it."""
        try:
            return await self._presence.probe(group, member_id, holder, self._member_counts[group])
        except KafkaError as error:
            return error
        finally:
            del self._running_probes[group, holder]

    async def remove_gone(self, group: str, member_id: str, era: str, gone_ids: Sequence[str]) -> None:
        """Free the work of members that are gone."""
        await self._presence.remove_gone(group, era, gone_ids)

    async def _subscribe(self, channel: bytes) -> Subscription:
        """Subscribe to a channel at its master, and repeat that until it succeeds."""
        while True:
            address = self._master_of(channel)
            connection = await self._connect(address)
            delay_s = RETRY_S
            if connection is not None:
                reply = await _request_subscription(connection, channel)
                if not isinstance(reply, Exception):
                    return Subscription(address, connection)
                if is_refusal(reply):
                    delay_s = REFUSED_RETRY_S
            self._masters.refresh_soon()
            await asyncio.sleep(delay_s)

    async def _connect(self, address: Address) -> PresenceConnection | None:
        """Return the open connection to a master, or None if it cannot be reached. All members share one attempt."""
        opening = self._connections.get(address)
        if opening is None or (opening.done() and self._get_connection(address) is None):
            opening = self._tasks.start(self._open(address))
            self._connections[address] = opening
        return await await_shielded(opening)

    def _get_connection(self, address: Address) -> PresenceConnection | None:
        """Return the connection to a master if it is open."""
        opening = self._connections[address]
        if not opening.done() or opening.cancelled():
            return None
        connection = opening.result()
        return None if connection is None or connection.closed.is_set() else connection

    async def _open(self, address: Address) -> PresenceConnection | None:
        """Connect to a master, or return None. The other connections of the process log the reason."""
        try:
            connection = await open_connection(
                address,
                self._access,
                timeout_s=CONNECT_S,
                connection_class=PresenceConnection,
                to_master=self._masters.topology.follows_address,
            )
        except StorageError:
            await asyncio.sleep(CONNECT_S)  # a rejected login must not be repeated fast
            return None
        except OSError:
            return None
        assert isinstance(connection, PresenceConnection)
        return connection

    def _follow_moved_slots(self) -> None:
        """Close the connections with a channel that has another master now, so that it is subscribed there."""
        for channel, subscription in self._subscriptions.items():
            if self._master_of(channel) != subscription.address:
                subscription.connection.abort(ConnectionError("no longer the master"))

    def _leave_replaced_servers(self, topology: Topology) -> None:
        """Close the connections to a former master whose address leads to another server now."""
        for subscription in self._subscriptions.values():
            if topology.has_replaced(subscription.connection.server_ids):
                subscription.connection.abort(ConnectionError("no longer the master"))

    async def close(self) -> None:
        """Close the connections."""
        await self._tasks.stop()
        for address in self._connections:
            if connection := self._get_connection(address):
                await connection.close()


async def _request_subscription(connection: Connection, channel: bytes) -> Any:
    """Send SSUBSCRIBE, and return its reply or an error."""
    try:
        async with timeout(CONNECT_S):
            [reply] = await connection.ask(("SSUBSCRIBE", channel))
    except TimeoutError as error:
        return error
    return reply
