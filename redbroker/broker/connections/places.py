"""Who may use the connections of a worker, so that no user keeps the others out.

    room ─► handshake, login ─► seat: the worker knows who the client is, and it gets one of `max.connections` places

While a place is free, any client gets it. If none is free, one whose user has less than half as many connections as the
user with most gets a place of the latter, whose longest idle connection is closed. Super users always do. All others
are rejected. So one user may have all places as long as the others do not need them. Without a login, the machine of
the client counts instead of the user.

A user with less than a hundredth of the places keeps them. Otherwise, with more clients than places, all would lose
connections, and none could work.

Clients that the worker does not know yet share the free places. If none is free, they have `LOGINS_MAX` more.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import sys
from collections import Counter
from collections.abc import Mapping
from itertools import islice
from typing import TYPE_CHECKING, Protocol

from redbroker.base.folded_log import FoldedLog
from redbroker.security.addresses import machine_of, normal_address
from redbroker.security.holders import Holders

if TYPE_CHECKING:
    from redbroker.broker.session import Session
    from redbroker.metrics import Metrics
    from redbroker.settings.config import Settings


log = logging.getLogger("redbroker.broker.places")

LOGINS_MAX = 64
"""More than these would need the open files that clients leave for Redis (open_files.py)."""
OWN_IDLE_S = 10.0
"""If a super user has most connections itself, only one that was idle for so long makes room for another."""
COMPARED_MAX = 100
"""The longest idle connection is searched among so many of the oldest ones."""


class Client(Protocol):
    """The part of a `ClientConnection` that `Places` uses."""

    session: Session

    def idle_s(self, now_s: float) -> float:
        """Return for how long the client has sent nothing."""
        ...

    def close(self, reason: str) -> None:
        """Close the connection now."""
        ...


class BrokerConfigs(Protocol):
    """The dynamic configs of all workers."""

    @property
    def broker(self) -> Mapping[str, str]: ...


class Places:
    """The places of one worker. It can have `possible` open connections."""

    def __init__(self, settings: Settings, configs: BrokerConfigs, metrics: Metrics, possible: int) -> None:
        self._settings = settings
        self._configs = configs
        self._metrics = metrics
        self._possible = possible
        self._unknown: Holders[Client] = Holders()  # by machine
        self._seated: Holders[Client] = Holders()  # by `Session.holder`
        self._from: Counter[str] = Counter()  # address -> connections
        self._log = FoldedLog(log)

    def room(self, host: str) -> int:
        """Return how many more unknown clients may connect. If there is no room for one from this address, count it.

        If unknown clients have taken all the room, the oldest one of the machine with most of them must go.
        """
        address = normal_address(host)
        if self._from[address] >= (most := self._most_from(address)):
            self._reject(address, most, most, "increase max.connections.per.ip")
            return 0
        limit, _ = self._limit()
        room = max(limit - len(self._seated), min(LOGINS_MAX, 1 + limit // 100)) - len(self._unknown)
        if room > 0:
            return room
        oldest = next(iter(self._unknown.most()[1]))
        self._unknown.remove(oldest)
        oldest.close("no_login")
        return 1

    def enter(self, client: Client) -> None:
        """Add a client that has connected, after `room`."""
        self._from[normal_address(client.session.host)] += 1
        self._unknown.add(client, machine_of(client.session.host))

    def seat(self, client: Client) -> bool:
        """Give a place to a client that the worker knows now. Return False if there is none for it."""
        if client not in self._unknown:
            return client in self._seated  # it has logged in again, or was closed during its login
        self._unknown.remove(client)
        session = client.session
        limit, fix = self._limit()
        if len(self._seated) >= limit:
            own = self._seated.count(session.holder)
            holder, clients = self._seated.most()
            most = self._seated.count(holder)
            now_s = asyncio.get_running_loop().time()
            idle = max(islice(clients, COMPARED_MAX), key=lambda each: each.idle_s(now_s))
            if session.holder in self._settings.super_users:
                replaces = holder != session.holder or idle.idle_s(now_s) >= OWN_IDLE_S
            else:
                replaces = 2 * max(own + 1, limit // 200) <= most
            if not replaces:
                self._reject(session.holder, own, limit, fix)
                return False
            self._seated.remove(idle)
            idle.close("replaced")
            message = "%s has %d of %d connections, so one of them was closed for %s. fix: %s."
            self._log.add("replaced", logging.WARNING, message, holder, most, limit, session.holder, fix)
        self._seated.add(client, session.holder)
        return True

    def leave(self, client: Client) -> None:
        """Remove a client that has disconnected."""
        self._unknown.remove(client)
        self._seated.remove(client)
        address = normal_address(client.session.host)
        self._from[address] -= 1
        if self._from[address] <= 0:
            del self._from[address]

    def _reject(self, holder: str, own: int, limit: int, fix: str) -> None:
        self._metrics.connections_refused += 1
        message = "%s has %d connections. New ones are rejected, because %d connections are open. fix: %s."
        self._log.add(fix, logging.WARNING, message, holder, own, limit, fix)

    def _limit(self) -> tuple[int, str]:
        """Return the number of places, and how to increase it."""
        limit = int(self._configs.broker.get("max.connections", self._settings.connections_max))
        if self._possible < limit:
            return self._possible, "let the worker open more files (ulimit -n, or LimitNOFILE of systemd)"
        return limit, "increase max.connections"

    def _most_from(self, address: str) -> int:
        """Return how many connections an address may have."""
        configs = self._configs.broker
        usual = int(configs.get("max.connections.per.ip", sys.maxsize))
        return overrides(configs.get("max.connections.per.ip.overrides", "")).get(address, usual)


@functools.lru_cache(1)
def overrides(text: str) -> dict[str, int]:
    """Return the limits in max.connections.per.ip.overrides, by address."""
    limits = (each.rpartition(":") for each in text.split(",") if each)
    return {normal_address(address): int(most) for address, _, most in limits}
