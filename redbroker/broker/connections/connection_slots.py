"""Decides who may use the connections of a worker, so that no user keeps the others out.

    make_room ─► add ─► handshake, login ─► assign_slot: the client is identified, and gets one of `max.connections`

While a slot is free, any client gets it. If none is free, one whose user has less than half as many connections as the
user with most gets a slot of the latter, whose longest idle connection is closed. Super users always do. All others
are rejected. So one user may have all slots as long as the others do not need them. Without a login, the machine of
the client counts instead of the user.

A user with less than a hundredth of the slots keeps them. Otherwise, with more clients than slots, all would lose
connections, and none could work.

Clients that are not identified yet share the free slots. If none is free, they have `LOGINS_MAX` more.
"""

import asyncio
import functools
import logging
import sys
from collections import Counter
from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING, Protocol

from redbroker.base.folded_log import RateLimitedLog
from redbroker.security.addresses import identify_machine, normalize_address
from redbroker.security.items_by_owner import ItemsByOwner

if TYPE_CHECKING:
    from redbroker.broker.session import Session
    from redbroker.metrics import Metrics
    from redbroker.settings.config import Settings


log = logging.getLogger(__name__)

LOGINS_MAX = 64
"""More than these would need the open files that clients leave for Redis (open_files.py)."""
OWN_IDLE_S = 10.0
"""If a super user has most connections itself, only one that was idle for so long makes room for another."""
COMPARED_MAX = 100
"""The longest idle connection is searched among so many of the oldest ones."""


class Client(Protocol):
    """The part of a `ClientConnection` that `ConnectionSlots` uses."""

    session: Session

    def measure_idle_s(self, now_s: float) -> float:
        """Return for how long the client has sent nothing."""
        ...

    def close(self, reason: str) -> None:
        """Close the connection now."""
        ...


class BrokerConfigs(Protocol):
    """The dynamic configs of all workers."""

    @property
    def broker(self) -> Mapping[str, str]: ...


class ConnectionSlots:
    """Divides the connections that a worker allows among its users. A slot is the room for one connection.

    `connections_possible` is how many connections the worker's limit of open files allows.
    """

    def __init__(self, settings: Settings, configs: BrokerConfigs, metrics: Metrics, connections_possible: int) -> None:
        self._settings = settings
        self._configs = configs
        self._metrics = metrics
        self._connections_possible = connections_possible
        self._unidentified: ItemsByOwner[Client] = ItemsByOwner()  # by machine
        self._with_slot: ItemsByOwner[Client] = ItemsByOwner()  # by `Session.user_or_machine`
        self._counts_by_address: Counter[str] = Counter()
        self._log = RateLimitedLog(log)

    def make_room(self, host: str) -> int:
        """Make room for a new client from the address `host`, and return how many unidentified clients fit in now.

        A client is unidentified until it has finished its TLS handshake and login. If such clients have taken all the
        room, close the oldest one of the machine that has most of them, and return 1. If the address has reached its
        own limit of connections, count and log a rejection, and return 0.
        """
        address = normalize_address(host)
        address_limit = self._get_address_limit(address)
        if self._counts_by_address[address] >= address_limit:
            self._note_rejection(address, address_limit, address_limit, fix="increase max.connections.per.ip")
            return 0
        limit, _ = self._get_slot_limit()
        free_slots = limit - len(self._with_slot)
        reserve_for_logins = min(LOGINS_MAX, 1 + limit // 100)
        room = max(free_slots, reserve_for_logins) - len(self._unidentified)
        if room > 0:
            return room
        _, clients = self._unidentified.find_largest_owner()
        oldest = next(iter(clients))
        self._unidentified.remove(oldest)
        oldest.close("no_login")
        return 1

    def add(self, client: Client) -> None:
        """Add a client that has connected, after `make_room`. It counts as unidentified until `assign_slot`."""
        self._counts_by_address[normalize_address(client.session.host)] += 1
        self._unidentified.add(client, identify_machine(client.session.host))

    def assign_slot(self, client: Client) -> bool:
        """Give a slot to a client that is identified now, and return True. Return False if there is none for it.

        If all slots are taken, this may close another connection.
        """
        if client not in self._unidentified:
            return client in self._with_slot  # it has logged in again, or was closed during its login
        self._unidentified.remove(client)
        user = client.session.user_or_machine
        limit, fix = self._get_slot_limit()
        if len(self._with_slot) >= limit and not self._free_slot_for(user, limit, fix):
            self._note_rejection(user, self._with_slot.count(user), limit, fix)
            return False
        self._with_slot.add(client, user)
        return True

    def _free_slot_for(self, user: str, limit: int, fix: str) -> bool:
        """Try to free a slot for `user`, by closing the longest idle connection of the user with most connections.

        A super user may always take a slot from another user. An ordinary user may if the other has at least twice as
        many connections as `user` would then have, and at least a hundredth of the slots. Return True if a connection
        was closed. `fix` is advice for the log on how to raise `limit`, the number of slots.
        """
        largest_user, clients = self._with_slot.find_largest_owner()
        largest_count = self._with_slot.count(largest_user)
        now_s = asyncio.get_running_loop().time()
        idlest = max(islice(clients, COMPARED_MAX), key=lambda client: client.measure_idle_s(now_s))
        if user in self._settings.super_users:
            may_replace = largest_user != user or idlest.measure_idle_s(now_s) >= OWN_IDLE_S
        else:
            new_count = self._with_slot.count(user) + 1
            protected_count = 2 * (limit // 200)  # a hundredth of the slots: a user with fewer keeps them
            may_replace = largest_count >= max(2 * new_count, protected_count)
        if not may_replace:
            return False
        self._with_slot.remove(idlest)
        idlest.close("replaced")
        message = "%s has %d of %d connections, so one of them was closed for %s. fix: %s."
        self._log.add("replaced", logging.WARNING, message, largest_user, largest_count, limit, user, fix)
        return True

    def remove(self, client: Client) -> None:
        """Remove a client that has disconnected."""
        self._unidentified.remove(client)
        self._with_slot.remove(client)
        address = normalize_address(client.session.host)
        self._counts_by_address[address] -= 1
        if self._counts_by_address[address] <= 0:
            del self._counts_by_address[address]

    def _note_rejection(self, user_or_address: str, connection_count: int, limit: int, fix: str) -> None:
        """Count a rejected connection in the metrics, and log a warning."""
        self._metrics.connections_refused += 1
        message = "%s has %d connections. New ones are rejected, because %d connections are open. fix: %s."
        self._log.add(fix, logging.WARNING, message, user_or_address, connection_count, limit, fix)

    def _get_slot_limit(self) -> tuple[int, str]:
        """Return the number of slots, and advice on how to increase it."""
        limit = int(self._configs.broker.get("max.connections", self._settings.connections_max))
        if self._connections_possible < limit:
            return self._connections_possible, "let the worker open more files (ulimit -n, or LimitNOFILE of systemd)"
        return limit, "increase max.connections"

    def _get_address_limit(self, address: str) -> int:
        """Return how many connections an address may have."""
        configs = self._configs.broker
        default_limit = int(configs.get("max.connections.per.ip", sys.maxsize))
        overrides = parse_overrides(configs.get("max.connections.per.ip.overrides", ""))
        return overrides.get(address, default_limit)


@functools.lru_cache(1)
def parse_overrides(config_value: str) -> dict[str, int]:
    """Return the limits by address in max.connections.per.ip.overrides, such as `10.0.0.1:100,10.0.0.2:5`."""
    limits = {}
    for entry in config_value.split(","):
        if entry:
            address, _, limit = entry.rpartition(":")
            limits[normalize_address(address)] = int(limit)
    return limits
