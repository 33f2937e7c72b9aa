"""Keeps the members of this process present on Redis: each subscribes to a channel in the slot of its group.

There is one connection per master, only for this. It receives too little for Redis to close it for a full output
buffer. This process never closes it for a timeout either, or because one slot has moved: it would look dead.

A check seldom finds anything new. So the members of a group first share a probe, which only reads. If it shows the era
of a member's last check and no closed connection, the result of that check still holds.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import hiredis

from redbroker.base.background import TaskSet, await_shielded
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import keep_running
from redbroker.engine.groups.presence import Probe, create_holder
from redbroker.engine.redis.connection import Connection, Owner, open_connection
from redbroker.engine.redis.reply_errors import is_refusal
from redbroker.engine.rules.presence import Sighting
from redbroker.engine.storage import Address, StorageError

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


class Holder:
    """What the subscriptions of one group on one connection share. They end together, also when their slot moves."""

    def __init__(self) -> None:
        self.name = create_holder(is_subscriber=True)
        self.ended = asyncio.Event()
        self.next_ids: tuple[str, ...] = ()  # from the last probe


class PresenceConnection(Connection):
    """A connection that drops the messages with which checks count the subscribers."""

    def __init__(self, owner: Owner, pending_max: int) -> None:
        super().__init__(owner, pending_max)
        self.holder_by_channel: dict[bytes, Holder] = {}
        self._holder_by_group: WeakValueDictionary[str, Holder] = WeakValueDictionary()

    def add_channel(self, group: str, channel: bytes) -> Holder:
        """Note a subscription that Redis has confirmed, and return its holder."""
        holder = self._holder_by_group.get(group)
        if holder is None or holder.ended.is_set():
            holder = Holder()
            self._holder_by_group[group] = holder
        self.holder_by_channel[channel] = holder
        return holder

    async def unsubscribe(self, channel: bytes) -> None:
        """End a subscription, unless Redis has done so."""
        if self.holder_by_channel.pop(channel, None):
            await self.ask(("SUNSUBSCRIBE", channel))

    def connection_lost(self, exc: Exception | None) -> None:
        """End all subscriptions."""
        super().connection_lost(exc)
        for holder in self.holder_by_channel.values():
            holder.ended.set()

    def buffer_updated(self, nbytes: int) -> None:
        """Pass each reply to the oldest pending command, and end the subscriptions whose slot has moved."""
        try:
            self._reader.feed(self._buffer, 0, nbytes)  # type: ignore[arg-type]
            while (reply := self._reader.gets()) is not False:
                kind = reply[0] if isinstance(reply, list) else None
                if kind in (b"smessage", b"message"):
                    continue
                if kind == b"sunsubscribe" and reply[1] in self.holder_by_channel:
                    self.holder_by_channel.pop(reply[1]).ended.set()
                    continue
                self.last_reply_s = self._loop.time()  # not for messages: proxies count only commands as activity
                self.pending.popleft().receive(reply)
        except hiredis.ProtocolError, IndexError:  # a slot has moved just when its subscription began or ended
            self.abort(ConnectionError("an unexpected reply"))


class Subscription:
    """The subscription of one member. `was_seen` says whether a check has found it on the master."""

    def __init__(self, address: Address, connection: PresenceConnection, holder: Holder) -> None:
        self.address = address
        self.connection = connection
        self.holder = holder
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
        self._running_probes: dict[Holder, asyncio.Task[Probe | KafkaError]] = {}
        self._tasks = TaskSet()
        self._connect_backoff = Backoff(CONNECT_S)
        self._subscribe_backoff = Backoff(RETRY_S)
        masters.on_topology_change(self._follow_moved_slots)
        masters.on_refresh(self._leave_replaced_servers)

    async def hold(self, group: str, member_id: str, on_change: Callable[[bool], None]) -> None:
        """Keep a member subscribed until cancelled, and then delete its entry.

        The subscription shows other members of its group that its process is alive. `on_change` gets True when it
        begins, and False when it is lost. The entry is what the member's checks have stored in Redis.
        """
        channel = self._presence.get_channel(group, member_id)
        self._member_counts[group] += 1

        async def subscribe_until_lost() -> None:
            subscription = await self._subscribe(group, channel)
            self._subscriptions[channel] = subscription
            on_change(True)
            await subscription.holder.ended.wait()
            del self._subscriptions[channel]
            on_change(False)
            if not subscription.was_seen:  # it has ended before any check has found it
                await self._subscribe_backoff.sleep()  # the server may close each connection at once

        try:
            await keep_running("The subscription of a member", subscribe_until_lost)
        finally:
            self._member_counts -= Counter([group])  # also drops a group without members
            self._presence.forget(group, member_id)
            if last_subscription := self._subscriptions.pop(channel, None):
                self._tasks.start(last_subscription.connection.unsubscribe(channel))

    async def check(self, group: str, member_id: str, suspect_ids: Sequence[str]) -> Sighting:
        """Store in Redis that a member is alive, and return which other members of its group are absent.

        A member shows that it is alive by its subscription. If the master has lost that without a notice, it is ended
        here, so that `hold` subscribes again. `suspect_ids` are members that may be absent. If a probe comes first,
        the suspects that it finds replace them.
        """
        channel = self._presence.get_channel(group, member_id)
        subscription = self._subscriptions.get(channel)
        if subscription is None:
            return await self._presence.check(group, member_id, NO_HOLDER, suspect_ids)
        holder = subscription.holder  # shared by the subscriptions of this group on one connection
        # After a recent check without absent members, a cheaper probe, which only reads, comes first. The era changes
        # when a living member has lost its connection. With the same era and no suspects, the last result still holds,
        # although its `has_peers` and `group_epoch` can be outdated.
        if subscription.is_probe_enough:
            probe = await self._share_probe(group, member_id, holder)
            if probe.era == subscription.last_sighting.era and not probe.suspect_ids:
                return subscription.last_sighting
            suspect_ids = probe.suspect_ids
        sighting = await self._presence.check(group, member_id, holder.name, suspect_ids)
        subscription.last_sighting = sighting
        subscription.checked_s = asyncio.get_running_loop().time()
        if sighting.is_present:
            subscription.was_seen = True
        elif subscription.was_seen and self._master_of(channel) != subscription.address:
            holder.ended.set()  # its slot has another master now
        elif subscription.was_seen and not holder.ended.is_set():
            subscription.connection.abort(ConnectionError("the master has no such subscription"))
        return sighting

    async def _share_probe(self, group: str, member_id: str, holder: Holder) -> Probe:
        """Return the result of the probe that is running for this group and connection, or of a new one.

        A probe is a read-only look for members that may be absent: its suspects. Only the member that starts it gets
        them: otherwise each would remove them all. The others get only the group's era, which changes when a living
        member has lost its connection. Raises KafkaError.
        """
        is_first = holder not in self._running_probes
        if is_first:
            self._running_probes[holder] = self._tasks.start(self._run_probe(group, member_id, holder))
        probe = await await_shielded(self._running_probes[holder])
        if isinstance(probe, KafkaError):
            raise probe
        return probe if is_first else Probe(probe.era)

    async def _run_probe(self, group: str, member_id: str, holder: Holder) -> Probe | KafkaError:
        """Look for members of a group that may be absent, on behalf of all its members on one connection (`holder`).

        Each probe tests the members that the previous one has returned as `next_ids`. An error is returned and not
        raised, because no member may be left to receive it.
        """
        try:
            probe = await self._presence.probe(
                group, member_id, holder.name, self._member_counts[group], holder.next_ids
            )
        except KafkaError as error:
            return error
        finally:
            del self._running_probes[holder]
        holder.next_ids = probe.next_ids
        return probe

    async def remove_gone(self, group: str, member_id: str, era: str, gone_ids: Sequence[str]) -> None:
        """Free the work of members that are gone."""
        await self._presence.remove_gone(group, era, gone_ids)

    async def _subscribe(self, group: str, channel: bytes) -> Subscription:
        """Subscribe to a channel at its master, and repeat that until it succeeds."""
        while True:
            address = self._master_of(channel)
            connection = await self._connect(address)
            delay_s = RETRY_S
            if connection is not None:
                reply = await _request_subscription(connection, channel)
                if not isinstance(reply, Exception) and not connection.closed.is_set():
                    return Subscription(address, connection, connection.add_channel(group, channel))
                if is_refusal(reply):  # SSUBSCRIBE is forbidden or unknown, which will hardly change soon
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
            await self._connect_backoff.sleep()  # a rejected login must not be repeated fast
            return None
        except OSError:
            return None
        assert isinstance(connection, PresenceConnection)
        return connection

    def _follow_moved_slots(self) -> None:
        """Let the channels with another master be subscribed there, and close the connections to former masters."""
        for channel, subscription in self._subscriptions.items():
            if self._master_of(channel) != subscription.address:
                subscription.holder.ended.set()  # `hold` then subscribes again
        for address in self._connections:
            connection = self._get_connection(address)
            if connection is not None and address not in self._masters.nodes:
                connection.abort(ConnectionError("no longer the master"))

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
        async with asyncio.timeout(CONNECT_S):
            [reply] = await connection.ask(("SSUBSCRIBE", channel))
    except TimeoutError as error:
        return error
    return reply
