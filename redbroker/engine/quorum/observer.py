"""Watches one data server: its role, its offset, its replicas and its copy list.

A closed connection is noticed at once, a silent server after `copy_timeout_ms`.

    INFO replication   role, replication id and offset; of a master: what each replica has acknowledged
    INFO keyspace      whether it has data
    HMGET              the copy list
    WAIT               asks the replicas for their offsets; otherwise they report only once a second
    CLUSTER NODES      in a Redis Cluster: the master of a replica, and the slots of a master
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any

from redbroker.engine.keys import copies_key
from redbroker.engine.quorum.cluster_node import ClusterNode, read_myself, settings_of
from redbroker.engine.redis.command import ControlCommand
from redbroker.engine.redis.connection import CommandRejected, Connection, open_connection
from redbroker.engine.redis.discovery import read_pairs
from redbroker.engine.redis.rights import CHECK, voter_questions
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_info, read_address
from redbroker.machines.quorum.shard import Seen
from redbroker.timeouts import timeout

log = logging.getLogger(__name__)

LOOK_S = 0.1
RETRY_S = 0.05
REJECTED_PAUSE_S = 0.5
NODE_S = 0.5
Copies = Callable[[], Collection[str]]
CLIENT = re.compile(r"^slave\d+:ip=([^,]+),port=(\d+),state=online,offset=(\d+)", re.M)
SERVE = ("CONFIG", "SET", "replica-serve-stale-data", "yes")
"""Otherwise a replica without its master rejects all that is needed to make it the master."""
NO_COPIES = 99
"""WAIT for more replicas than there are: it returns after its timeout of 1 ms."""


class Observer:
    """Watches one copy. `key` is that of the copy list. After each look at a master, `changed` is set.

    `copies` returns those of the shard. None: it is no Redis Cluster.
    """

    def __init__(
        self, copy: str, access: Access, key: bytes, late_s: float, changed: asyncio.Event, copies: Copies | None
    ) -> None:
        self._copy, self._access, self._key, self._late_s, self._changed = copy, access, key, late_s, changed
        self._copies = copies
        self.node: ClusterNode | None = None
        """What it has reported about itself in a Redis Cluster."""
        self._node_of = ("", 0.0)  # the role and master for which `node` was read, and when
        self.error = "not asked yet"
        """Why `seen` is None."""
        self._seen: Seen | None = None
        self._loop = asyncio.get_running_loop()
        self._started_s = self._loop.time()
        self._replied_s = float("-inf")
        self._refused = False
        self._ends: deque[tuple[float, int]] = deque()  # a master's offset over time

    @property
    def ready(self) -> bool:
        """Whether it is known if the server runs."""
        return self._refused or self._seen is not None or self._loop.time() - self._started_s > self._late_s

    def seen(self, within_s: float) -> Seen | None:
        """What the server has reported, unless it refuses connections or has been silent for longer."""
        return self._seen if self._loop.time() - self._replied_s <= within_s else None

    async def run(self) -> None:
        """Look again and again. Never returns."""
        address = read_address(self._copy)
        while True:
            try:
                connection = await open_connection(address, self._access, timeout_s=self._late_s)
            except (OSError, StorageError) as error:
                self._failed(error)
                if isinstance(error, ConnectionError):  # it refuses connections, or loads its data after a start
                    self._seen, self._refused = None, True
                    self._changed.set()
                await asyncio.sleep(RETRY_S)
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
        await self._check_rights(connection)
        if self._copies is not None:
            await connection.request(("READONLY",), timeout_s=self._late_s)
        while not connection.closed.is_set():
            await self._look(connection, run_id, durable, prepared)
            if self._seen and self._seen.is_master:
                self._changed.set()
            with contextlib.suppress(TimeoutError):
                async with timeout(LOOK_S):
                    await connection.closed.wait()

    async def _check_rights(self, connection: Connection) -> None:
        """Log a missing right now: otherwise the next failover would show it."""
        (missing,) = await connection.request(("EVAL", CHECK, 0, *voter_questions()), timeout_s=self._late_s)
        if missing:
            names = ", ".join(question.decode().partition(f" {copies_key().decode()}")[0] for question in missing)
            log.error(
                "The Redis user of this voter may not run %s on %s, so another copy may not replace its master."
                " fix: redbroker doctor --redis-acl voter", names, self._copy,
            )  # fmt: skip

    async def _look(self, connection: Connection, run_id: str, durable: bool, prepared: bool) -> None:
        if self._seen and self._seen.acked:  # in the same packet; if it is a replica now, the reply is an error
            connection.submit(ControlCommand(self._loop, "WAIT", NO_COPIES, 1))
        asked = (("INFO", "replication"), ("INFO", "persistence"), ("INFO", "keyspace"))
        text, files, keys = await connection.request(*asked, timeout_s=self._late_s)
        copy_list = await self._read_list(connection)
        info, now = parse_info(text), self._loop.time()
        if self._copies is not None:
            await self._read_node(
                connection, f"{info['role']} {info.get('master_host')} {info.get('master_port')}", now
            )
        list_epoch = int(copy_list[1] or 0)
        if info["role"] != "master":
            self._ends.clear()
            rewriting = parse_info(files)["aof_rewrite_in_progress"] != "0"
            self._seen = Seen(
                run_id,
                is_master=False,
                durable=durable,
                offset=int(info.get("slave_repl_offset", 0)),
                follows=self._master(info) if prepared else "",  # the order to follow also sets the names
                connected=info["master_link_status"] == "up" and not rewriting,
                epoch=list_epoch,
                empty=not parse_info(keys),
            )
        else:
            acked = {f"{host}:{port}": int(offset) for host, port, offset in CLIENT.findall(text.decode())}
            replication_id, end = info["master_replid"], int(info["master_repl_offset"])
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
                empty=not parse_info(keys),
                list_of=(int(epoch), int(term)) if valid else None,
                listed=frozenset((self._copy, *required.decode().split())) if valid else frozenset(),
            )
        self._refused, self._replied_s, self.error = False, now, ""

    async def _read_list(self, connection: Connection) -> Sequence[Any]:
        """Read the copy list. In a Redis Cluster, its slot can have moved, and most masters can be unreachable."""
        fields = ("HMGET", self._key, "rid", "epoch", "term", "required")
        try:
            (copy_list,) = await connection.request(fields, timeout_s=self._late_s)
        except CommandRejected as error:
            if not str(error).startswith(("MOVED", "ASK", "CLUSTERDOWN")):
                raise
            self._node_of = ("", 0.0)
            return (None,) * 4
        return copy_list  # type: ignore[no-any-return]

    async def _read_node(self, connection: Connection, role: str, now: float) -> None:
        """Read CLUSTER NODES if the role has changed, or after `NODE_S`."""
        last, read_s = self._node_of
        if role != last or now - read_s >= NODE_S:
            (reply,) = await connection.request(("CLUSTER", "NODES"), timeout_s=self._late_s)
            self.node, self._node_of = read_myself(reply), (role, now)

    def _master(self, info: dict[str, str]) -> str:
        """The copy that a replica follows."""
        if self._copies is None or self.node is None:
            return f"{info['master_host']}:{info['master_port']}"
        return next((copy for copy in self._copies() if copy in self.node.follows), "")

    def _on_time(self, acked: dict[str, int], now: float, end: int) -> frozenset[str]:
        """The replicas that have what the master had `copy_timeout_ms` ago."""
        self._ends.append((now, end))
        while len(self._ends) > 1 and now - self._ends[1][0] >= self._late_s:
            self._ends.popleft()
        first_s, offset = self._ends[0]
        least = offset if now - first_s >= self._late_s else -1
        return frozenset(copy for copy, has in acked.items() if has >= least)
