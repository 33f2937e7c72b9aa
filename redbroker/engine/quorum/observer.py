"""Watches one data server: its role, its offset, its replicas and its copy list.

A closed connection is noticed at once, a silent server after `copy_timeout_ms`.

    INFO replication   role, replication id and offset; of a master: what each replica has acknowledged
    INFO persistence   whether a replica's files have all that it has received
    INFO keyspace      whether it has data
    HMGET              the copy list
    WAIT               asks the replicas for their offsets; otherwise they report only once a second
    CLUSTER NODES      in a Redis Cluster: the master of a replica, and the slots of a master

All observers look at the same moments, multiples of their pause: the process then wakes up once for all of them.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any

from redbroker.base.timeouts import timeout
from redbroker.engine.keys import copies_key
from redbroker.engine.quorum.cluster_node import ClusterNode, read_myself, settings_of
from redbroker.engine.redis.command import ControlCommand
from redbroker.engine.redis.connection import CommandRejected, Connection, Owner, open_connection
from redbroker.engine.redis.discovery import read_pairs
from redbroker.engine.redis.permissions import CHECK, voter_questions
from redbroker.engine.redis.resp import encode
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_info, read_address
from redbroker.machines.quorum.shard import Seen

log = logging.getLogger(__name__)

LOOK_S = 0.1
RECENT_S = 0.3
"""If the master is silent, other servers must have replied so recently. Otherwise it is the keeper that is cut off."""
RETRY_S = 0.05
REJECTED_PAUSE_S = 0.5
NODE_S = 0.45
EARLY_S = 0.005
"""A timer may end so much too early."""
Copies = Callable[[], Collection[str]]
CLIENT = re.compile(r"\nslave\d+:ip=([^,]+),port=(\d+),state=online,offset=(\d+)")
FIELD = re.compile(
    r"\n(role|master_(?:host|port|link_status|replid|repl_offset)|slave_repl_offset|aof_rewrite_in_progress):([^\r]*)"
)
INFO = encode(("INFO", "replication", "persistence", "keyspace"))
SERVE = ("CONFIG", "SET", "replica-serve-stale-data", "yes")
"""Otherwise a replica without its master rejects all that is needed to make it the master."""
WAIT = encode(("WAIT", 99, 1))
"""WAIT for more replicas than there are: it returns after its timeout of 1 ms."""


class Observer(Owner):
    """Watches one copy. `key` is that of the copy list. After each look at a master, `changed` is set.

    `copies` returns those of the shard. None: it is no Redis Cluster.
    """

    def __init__(
        self, copy: str, access: Access, key: bytes, late_s: float, changed: asyncio.Event, copies: Copies | None
    ) -> None:
        self._copy = copy
        self._access = access
        self._late_s = late_s
        self._changed = changed
        self._read_list = encode(("HMGET", key, "rid", "epoch", "term", "required"))
        self._copies = copies
        self.node: ClusterNode | None = None
        """What it has reported about itself in a Redis Cluster."""
        self._node_of = ("", 0.0)  # the role and master for which `node` was read, and when
        self.error = "not asked yet"
        """Why `seen` is None."""
        self._seen: Seen | None = None
        self._loop = asyncio.get_running_loop()
        self._started_s = self._loop.time()
        self._silent_from_s = float("-inf")  # its last reply, or the end of the rest after it
        self._pause_s = LOOK_S
        self._wake = asyncio.Event()
        self._awaited_until_s = float("-inf")  # after a rest, decisions wait for a new look
        self._refused = False
        self._ends: deque[tuple[float, int]] = deque()  # a master's offset over time

    @property
    def ready(self) -> bool:
        """Whether it is known if the server runs."""
        now = self._loop.time()
        known = self._seen is not None or now - self._started_s > self._late_s
        return self._refused or (known and now > self._awaited_until_s)

    @property
    def keeps_up(self) -> bool:
        """Whether a look is not overdue, and a master's replicas have what it had half of `copy_timeout_ms` ago."""
        found = self.seen(RECENT_S)
        since_s = self._loop.time() - self._late_s / 2
        if found is None or not found.acked:
            return found is not None
        return min(found.acked.values()) >= next((end for at_s, end in reversed(self._ends) if at_s <= since_s), 0)

    def seen(self, within_s: float) -> Seen | None:
        """What the server has reported, unless it refuses connections or has been silent for longer."""
        return self._seen if self._loop.time() - self._silent_from_s <= within_s else None

    def rest(self, pause_s: float) -> None:
        """Look only once in `pause_s`. The longer pause does not count as silence of the server."""
        self._pause_s = pause_s

    def hurry(self) -> None:
        """End the rest, and look at once. Decisions wait for the look at a replica: an election compares offsets."""
        now = self._loop.time()
        if (found := self.seen(RECENT_S)) and not found.is_master:
            self._awaited_until_s = now + RECENT_S
        self._pause_s = LOOK_S
        self._silent_from_s = min(self._silent_from_s, now)
        self._wake.set()

    def lost(self, connection: Connection, error: Exception) -> None:
        """The connection is closed: end the pause."""
        super().lost(connection, error)
        self._silent_from_s = min(self._silent_from_s, self._loop.time())
        self._wake.set()

    async def run(self) -> None:
        """Look again and again. Never returns."""
        address = read_address(self._copy)
        while True:
            try:
                connection = await open_connection(address, self._access, self, timeout_s=self._late_s)
            except (OSError, StorageError) as error:
                self._failed(error)
                if isinstance(error, ConnectionError):  # it refuses connections, or loads its data after a start
                    self._seen = None
                    self._refused = True
                    self._changed.set()
                await self._pause(RETRY_S if self._pause_s == LOOK_S else self._pause_s)
                continue
            try:
                await self._watch(connection)
            except OSError as error:
                self._failed(error)
                await asyncio.sleep(RETRY_S / 10)
            except Exception as error:  # also an unexpected one: if this loop ended, the copy would seem to be down
                self._failed(error)
                await asyncio.sleep(REJECTED_PAUSE_S)
            finally:
                connection.abort(ConnectionError("done"))

    def _failed(self, error: Exception) -> None:
        """Note an error, and log it if the server is there and has its data: only its settings can be wrong."""
        message = str(error) or "no reply"
        if not isinstance(error, OSError) and message != self.error and not message.startswith("LOADING"):
            log.error("This voter cannot use %s: %s", self._copy, message)
        self.error = message

    async def _watch(self, connection: Connection) -> None:
        """Look until the connection closes. That alone means nothing: the server may have closed it on purpose."""
        self._ends.clear()
        settings = settings_of(self._copy, redis_cluster=self._copies is not None)
        asked = (("INFO", "server"), SERVE, ("CONFIG", "GET", "appendonly", "appendfsync", *settings))
        server, _, found = await connection.request(*asked, timeout_s=self._late_s)
        run_id = parse_info(server)["run_id"]
        config = read_pairs(found)
        durable = (config["appendonly"], config["appendfsync"]) == ("yes", "always")
        prepared = settings.items() <= config.items()
        await self._check_permissions(connection)
        if self._copies is not None:
            await connection.request(("READONLY",), timeout_s=self._late_s)
        while not connection.closed.is_set():
            await self._look(connection, run_id, durable, prepared)
            now = self._loop.time()
            if (self._seen and self._seen.is_master) or now < self._awaited_until_s:
                self._changed.set()
            pause_s = self._pause_s - (now + EARLY_S) % self._pause_s + EARLY_S
            self._silent_from_s, self._awaited_until_s = now + max(0.0, pause_s - LOOK_S), float("-inf")
            if not connection.closed.is_set():
                await self._pause(pause_s)

    async def _pause(self, seconds: float) -> None:
        self._wake.clear()
        timer = self._loop.call_later(seconds, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            timer.cancel()

    async def _check_permissions(self, connection: Connection) -> None:
        """Log a missing right now: otherwise the next failover would show it."""
        (found,) = await connection.request(("EVAL", CHECK, 0, *voter_questions()), timeout_s=self._late_s)
        if missing := found[0] + found[1]:
            names = ", ".join(question.decode().partition(f" {copies_key().decode()}")[0] for question in missing)
            log.error(
                "The Redis user of this voter may not run %s on %s, so another copy may not replace its master."
                " fix: redbroker doctor --redis-acl voter",
                names,
                self._copy,
            )

    async def _look(self, connection: Connection, run_id: str, durable: bool, prepared: bool) -> None:
        text, copy_list = await self._ask(connection)
        info = dict(FIELD.findall(text))
        now = self._loop.time()
        empty = ":keys=" not in text
        if self._copies is not None:
            await self._read_node(
                connection, f"{info['role']} {info.get('master_host')} {info.get('master_port')}", now
            )
        list_epoch = int(copy_list[1] or 0)
        if info["role"] != "master":
            self._ends.clear()
            rewriting = info["aof_rewrite_in_progress"] != "0"
            self._seen = Seen(
                run_id,
                is_master=False,
                durable=durable,
                offset=int(info.get("slave_repl_offset", 0)),
                follows=self._master(info) if prepared else "",  # the order to follow also sets the names
                connected=info["master_link_status"] == "up" and not rewriting,
                epoch=list_epoch,
                empty=empty,
            )
        else:
            acked = {f"{host}:{port}": int(offset) for host, port, offset in CLIENT.findall(text)}
            replication_id = info["master_replid"]
            end = int(info["master_repl_offset"])
            rid, epoch, term, required = copy_list
            valid = rid == replication_id.encode()
            self._seen = Seen(
                run_id,
                is_master=True,
                durable=durable,
                offset=end,
                replication_id=replication_id,
                acked=acked,
                on_time=self._on_time(acked, now, end),
                settled=now - self._ends[0][0] >= self._late_s,
                epoch=list_epoch,
                empty=empty,
                list_of=(int(epoch), int(term)) if valid else None,
                listed=frozenset((self._copy, *required.decode().split())) if valid else frozenset(),
            )
        self._refused = False
        self.error = ""

    async def _ask(self, connection: Connection) -> tuple[str, Sequence[Any]]:
        """Read INFO and the copy list in one round trip.

        In a Redis Cluster, the slot of the list can have moved, and most masters can be unreachable.
        """
        if self._seen and self._seen.acked:  # if it is a replica now, the reply is an error
            connection.submit(ControlCommand(self._loop, payload=WAIT))
        connection.submit(info := ControlCommand(self._loop, payload=INFO))
        connection.submit(listed := ControlCommand(self._loop, payload=self._read_list))
        async with timeout(self._late_s):
            copy_list = await listed
            text = await info
        if isinstance(copy_list, Exception) and str(copy_list).startswith(("MOVED", "ASK", "CLUSTERDOWN")):
            copy_list = (None,) * 4
            self._node_of = ("", 0.0)
        for reply in (text, copy_list):
            if isinstance(reply, Exception):
                raise reply if isinstance(reply, OSError) else CommandRejected(str(reply))
        return text.decode(errors="replace"), copy_list

    async def _read_node(self, connection: Connection, role: str, now: float) -> None:
        """Read CLUSTER NODES if the role has changed, or after `NODE_S`."""
        last, read_s = self._node_of
        if role != last or now - read_s >= NODE_S:
            (reply,) = await connection.request(("CLUSTER", "NODES"), timeout_s=self._late_s)
            self.node = read_myself(reply)
            self._node_of = (role, now)

    def _master(self, info: dict[str, str]) -> str:
        """The copy that a replica follows."""
        if self._copies is None or self.node is None:
            return f"{info['master_host']}:{info['master_port']}"
        return next((copy for copy in self._copies() if copy in self.node.follows), "")

    def _on_time(self, acked: dict[str, int], now: float, end: int) -> frozenset[str]:
        """The replicas that have what the master had `copy_timeout_ms` ago."""
        if self._ends:  # replicas are not asked during a rest, so it does not count as their lag
            self._ends[-1] = (min(self._silent_from_s, now), self._ends[-1][1])
        self._ends.append((now, end))
        while len(self._ends) > 1 and now - self._ends[1][0] >= self._late_s:
            self._ends.popleft()
        first_s, offset = self._ends[0]
        least = offset if now - first_s >= self._late_s else -1
        return frozenset(copy for copy, has in acked.items() if has >= least)
