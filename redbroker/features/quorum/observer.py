"""Watches one data server: its role, its offset, its replicas and its copy list.

A closed connection is noticed at once, a silent server after `copy_timeout_ms`.

    INFO replication   role, replication id and offset; of a master: what each replica has acknowledged
    INFO persistence   whether a replica's files have all that it has received
    INFO keyspace      whether it has data
    HMGET              the copy list
    WAIT               asks the replicas for their offsets; otherwise they report only once a second
    CLUSTER NODES      in a Redis Cluster: the master of a replica, and the slots of a master

All observers poll at the same moments, multiples of their interval: the process then wakes up once for all of them.
While a shard is healthy, its observers may rest: they poll at a longer interval.
"""

import asyncio
import logging
import re
from collections import deque
from collections.abc import Callable, Collection, Sequence
from typing import Any

from redbroker.base.backoff import Backoff
from redbroker.base.periodic import keep_running
from redbroker.engine.keys import copies_key
from redbroker.engine.redis.command import ControlCommand
from redbroker.engine.redis.connection import CommandRejected, Connection, Owner, open_connection
from redbroker.engine.redis.connection_errors import ConnectionRejected
from redbroker.engine.redis.permissions import PERMISSION_CHECK_SCRIPT
from redbroker.engine.redis.queries import read_pairs
from redbroker.engine.redis.resp import encode
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import Argument, StorageError, parse_address, parse_info
from redbroker.features.quorum.cluster_node import CLUSTER_CONFIG, ClusterNode, build_name_config, read_myself
from redbroker.features.quorum.redis.permissions import build_voter_check_requests
from redbroker.features.quorum.rules.shard import Observation

log = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.1
RECENT_S = 0.3
"""If the master is silent, other servers must have replied so recently. Otherwise it is the keeper that is cut off."""
RETRY_S = 0.05
"""The delay before the next attempt to connect."""
ERROR_BACKOFF_S = 0.5
NODE_INTERVAL_S = 0.45
"""How often CLUSTER NODES is read if the role of the server stays the same."""
EARLY_S = 0.005
"""A timer may end so much too early."""
NEVER = float("-inf")
"""A time before all others."""
GetCopies = Callable[[], Collection[str]]
REPLICA_LINE = re.compile(r"\nslave\d+:ip=([^,]+),port=(\d+),state=online,offset=(\d+)")
INFO_FIELD = re.compile(
    r"\n(role|master_(?:host|port|link_status|replid|repl_offset)|slave_repl_offset|aof_rewrite_in_progress):([^\r]*)"
)
INFO = encode(("INFO", "replication", "persistence", "keyspace"))
SERVE_STALE_DATA = ("CONFIG", "SET", "replica-serve-stale-data", "yes")
"""Otherwise a replica without its master rejects all that is needed to make it the master."""
WAIT = encode(("WAIT", 99, 1))
"""WAIT for more replicas than there are: it returns after its timeout of 1 ms."""


class Observer(Owner):
    """Polls one copy, and keeps its last `Observation`.

    `key` is that of the copy list. `changed` is set when there is something new to decide on: after each poll of a
    master, and when the server refuses connections. In a Redis Cluster, `get_copies` returns the copies of the shard.
    Elsewhere it is None.
    """

    def __init__(
        self,
        copy: str,
        access: Access,
        key: bytes,
        copy_timeout_s: float,
        changed: asyncio.Event,
        get_copies: GetCopies | None,
    ) -> None:
        self._copy = copy
        self._access = access
        self._copy_timeout_s = copy_timeout_s
        self._changed = changed
        self._read_list_command = encode(("HMGET", key, "rid", "epoch", "term", "required"))
        self._get_copies = get_copies
        self.node: ClusterNode | None = None
        """What it has reported about itself in a Redis Cluster."""
        self._node_role: str | None = None  # the role and master for which `node` was read. None: read it again
        self._node_read_s = NEVER
        self.error = "not asked yet"
        """Why there is no observation."""
        self._observation: Observation | None = None
        self._loop = asyncio.get_running_loop()
        self._started_s = self._loop.time()
        self._silent_from_s = NEVER  # its last reply, or the end of the rest after it
        self._interval_s = POLL_INTERVAL_S
        self._wake = asyncio.Event()
        self._fresh_poll_due_s = NEVER  # after a rest, decisions wait for a new poll, at most until then
        self._refused = False
        self._offset_history: deque[tuple[float, int]] = deque()  # (time, offset) of a master, the oldest first
        self._error_backoff = Backoff(ERROR_BACKOFF_S)
        self._reconnect_backoff = Backoff(RETRY_S / 10)

    @property
    def is_ready(self) -> bool:
        """Whether this observer knows enough about its server for decisions, such as the election of a master.

        That is so if the server refuses connections, has replied, or has had `copy_timeout_ms` to reply. After `hurry`
        has ended a time of slow polling, a replica must first be polled again, or that poll must be overdue.
        """
        if self._refused:
            return True
        now = self._loop.time()
        has_result = self._observation is not None or now - self._started_s > self._copy_timeout_s
        return has_result and now > self._fresh_poll_due_s

    @property
    def keeps_up(self) -> bool:
        """Whether the server replies to the polls in time and, if it is a master, none of its replicas lags.

        A replica lags if it lacks data that the master already had half of `copy_timeout_ms` ago.
        """
        observation = self.get_observation(RECENT_S)
        if observation is None:
            return False
        if not observation.acked:  # it has no replicas
            return True
        cutoff_s = self._loop.time() - self._copy_timeout_s / 2
        for time_s, offset in reversed(self._offset_history):
            if time_s <= cutoff_s:
                return min(observation.acked.values()) >= offset
        return True

    def get_observation(self, within_s: float) -> Observation | None:
        """Return the last observation, or None if the server refuses connections or is silent for over `within_s`."""
        silent_s = self._loop.time() - self._silent_from_s
        return self._observation if silent_s <= within_s else None

    def rest(self, interval_s: float) -> None:
        """Poll only once in `interval_s` from now on. The longer interval does not count as silence of the server."""
        self._interval_s = interval_s

    def hurry(self) -> None:
        """End the slow polling that `rest` has begun, and poll at once.

        If the server is a replica, `is_ready` is False until that poll, because an election must compare current
        offsets.
        """
        now = self._loop.time()
        observation = self.get_observation(RECENT_S)
        if observation and not observation.is_master:
            self._fresh_poll_due_s = now + RECENT_S
        self._interval_s = POLL_INTERVAL_S
        self._silent_from_s = min(self._silent_from_s, now)  # during slow polling, it can be in the future
        self._wake.set()

    def lost(self, connection: Connection, error: Exception) -> None:
        """React to a closed connection: wake up at once, and count the server as silent from now on at the latest."""
        super().lost(connection, error)
        self._silent_from_s = min(self._silent_from_s, self._loop.time())
        self._wake.set()

    async def run(self) -> None:
        """Connect and poll, and connect again after any error. Never returns."""
        await keep_running(f"The observation of {self._copy}", self._connect_and_watch)

    async def _connect_and_watch(self) -> None:
        """Poll with one connection until it fails. Then note the error, and sleep until the next attempt is due."""
        address = parse_address(self._copy)
        try:
            connection = await open_connection(address, self._access, self, timeout_s=self._copy_timeout_s)
        except (OSError, StorageError) as error:
            self._note_error(error)
            may_serve_others = isinstance(error, ConnectionRejected) and error.reason != "loading"
            if isinstance(error, ConnectionError) and not may_serve_others:  # it has stopped, or has just started
                self._observation = None
                self._refused = True
                self._changed.set()
            is_resting = self._interval_s != POLL_INTERVAL_S
            await self._sleep(self._interval_s if is_resting else RETRY_S)
            return
        try:
            await self._watch(connection)
        except OSError as error:
            self._note_error(error)
            await self._reconnect_backoff.sleep()
        except Exception as error:  # such as a reply that cannot be parsed
            self._note_error(error)
            await self._error_backoff.sleep()
        finally:
            connection.abort(ConnectionError("done"))

    def _note_error(self, error: Exception) -> None:
        """Keep the message of an error in `self.error`, and log it if it is new and will not pass by itself.

        Network errors, and a server that is loading its data, are temporary and are not logged.
        """
        message = str(error) or "no reply"
        is_temporary = isinstance(error, OSError) or message.startswith("LOADING")
        needs_repair = isinstance(error, ConnectionRejected) and error.needs_repair
        if (needs_repair or not is_temporary) and message != self.error:
            log.error("This voter cannot use %s: %s", self._copy, message)
        self.error = message

    async def _watch(self, connection: Connection) -> None:
        """Read the server's run id and configuration, then poll it until the connection closes.

        A closed connection alone does not mean that the server has failed: it may have closed it on purpose.
        """
        self._offset_history.clear()
        redis_cluster = self._get_copies is not None
        name_config = build_name_config(self._copy)
        required_config = CLUSTER_CONFIG if redis_cluster else {}
        read_config = ("CONFIG", "GET", "appendonly", "appendfsync", *name_config, *required_config)
        server_info, _, config_reply = await connection.request(
            ("INFO", "server"), SERVE_STALE_DATA, read_config, timeout_s=self._copy_timeout_s
        )
        run_id = parse_info(server_info)["run_id"]
        config = read_pairs(config_reply)
        durable = (config["appendonly"], config["appendfsync"]) == ("yes", "always")
        is_configured = required_config.items() <= config.items()
        has_name = name_config.items() <= config.items()
        await self._check_permissions(connection)
        if redis_cluster:
            await connection.request(("READONLY",), timeout_s=self._copy_timeout_s)
        while not connection.closed.is_set():
            await self._poll(connection, run_id, durable, is_configured, has_name)
            now = self._loop.time()
            is_master = self._observation is not None and self._observation.is_master
            if is_master or now < self._fresh_poll_due_s:
                self._changed.set()
            # Sleep until the next multiple of the interval, so that all observers wake up together. `EARLY_S` prevents
            # a second poll for the same multiple if the last timer has ended a little too early.
            sleep_s = self._interval_s - (now + EARLY_S) % self._interval_s + EARLY_S
            # If this observer sleeps for longer than usual (`rest`), that time must not count as silence of the server.
            resting_s = max(0.0, sleep_s - POLL_INTERVAL_S)
            self._silent_from_s = now + resting_s
            self._fresh_poll_due_s = NEVER
            if not connection.closed.is_set():
                await self._sleep(sleep_s)

    async def _sleep(self, seconds: float) -> None:
        """Sleep for this time, or until `hurry` or a closed connection ends it."""
        self._wake.clear()
        timer = self._loop.call_later(seconds, self._wake.set)
        try:
            await self._wake.wait()
        finally:
            timer.cancel()

    async def _check_permissions(self, connection: Connection) -> None:
        """Log an error if the voter's Redis user lacks a permission. Otherwise only the next failover would show it."""
        check: tuple[Argument, ...] = ("EVAL", PERMISSION_CHECK_SCRIPT, 0, *build_voter_check_requests())
        (reply,) = await connection.request(check, timeout_s=self._copy_timeout_s)
        denied, denied_with_fewer_arguments, _unknown = reply
        if forbidden_commands := denied + denied_with_fewer_arguments:
            # The reply repeats each command with its arguments. Only the words before the key are its name.
            key_argument = f" {copies_key().decode()}"
            names = ", ".join(command.decode().partition(key_argument)[0] for command in forbidden_commands)
            log.error(
                "The Redis user of this voter may not run %s on %s, so another copy may not replace its master."
                " fix: redbroker doctor --redis-acl voter",
                names,
                self._copy,
            )

    async def _poll(
        self, connection: Connection, run_id: str, durable: bool, is_configured: bool, has_name: bool
    ) -> None:
        """Ask the server once for its replication status and its copy list, and store them as the last observation.

        `durable` says that the server writes to disk before it replies. `is_configured` says that it has the settings
        that a replica needs. A replica without them is reported as following no master. It then gets an order to
        follow, which also sets them. `has_name` counts in the same way, but only while the replica is connected to
        its master: no order could name it before that.
        """
        info_reply, copy_list = await self._read_info_and_list(connection)
        list_replication_id, list_epoch, list_term, required_replicas = copy_list
        info = dict(INFO_FIELD.findall(info_reply))
        now = self._loop.time()
        empty = ":keys=" not in info_reply
        if self._get_copies is not None:
            role = f"{info['role']} {info.get('master_host')} {info.get('master_port')}"
            await self._refresh_node(connection, role, now)
        epoch = int(list_epoch or 0)
        if info["role"] != "master":
            self._offset_history.clear()
            is_link_up = info["master_link_status"] == "up"
            needs_order = not is_configured or (is_link_up and not has_name)
            is_rewriting = info["aof_rewrite_in_progress"] != "0"
            self._observation = Observation(
                run_id,
                is_master=False,
                durable=durable,
                offset=int(info.get("slave_repl_offset", 0)),
                follows="" if needs_order else self._find_followed_copy(info),
                connected=is_link_up and not is_rewriting,
                epoch=epoch,
                empty=empty,
            )
        else:
            acked = {f"{host}:{port}": int(offset) for host, port, offset in REPLICA_LINE.findall(info_reply)}
            replication_id = info["master_replid"]
            end_offset = int(info["master_repl_offset"])
            on_time = self._track_replicas(acked, now, end_offset)
            oldest_poll_s, _ = self._offset_history[0]
            # A copy list is only valid for the replication history for which it was written.
            has_valid_list = list_replication_id == replication_id.encode()
            self._observation = Observation(
                run_id,
                is_master=True,
                durable=durable,
                offset=end_offset,
                replication_id=replication_id,
                acked=acked,
                on_time=on_time,
                settled=now - oldest_poll_s >= self._copy_timeout_s,
                epoch=epoch,
                empty=empty,
                list_version=(epoch, int(list_term)) if has_valid_list else None,
                listed=frozenset((self._copy, *required_replicas.decode().split())) if has_valid_list else frozenset(),
            )
        self._refused = False
        self.error = ""

    async def _read_info_and_list(self, connection: Connection) -> tuple[str, Sequence[Any]]:
        """Return the reply to INFO, and the copy list's replication id, epoch, term and required replicas.

        Both are read in one round trip. In a Redis Cluster, the list cannot be read if its slot has moved or the
        cluster is down. Then its four fields are None. Any other error reply is raised.
        """
        if self._observation and self._observation.acked:
            # This makes the replicas report their offsets. If the server is a replica now, the reply is an error.
            connection.submit(ControlCommand(self._loop, payload=WAIT))
        info_command = ControlCommand(self._loop, payload=INFO)
        connection.submit(info_command)
        list_command = ControlCommand(self._loop, payload=self._read_list_command)
        connection.submit(list_command)
        async with asyncio.timeout(self._copy_timeout_s):
            copy_list = await list_command
            info_reply = await info_command
        if isinstance(copy_list, Exception) and str(copy_list).startswith(("MOVED", "ASK", "CLUSTERDOWN")):
            copy_list = (None, None, None, None)
            self._node_role = None  # this makes `_refresh_node` read CLUSTER NODES again
        for reply in (info_reply, copy_list):
            if isinstance(reply, OSError):
                raise reply
            if isinstance(reply, Exception):
                raise CommandRejected(str(reply))
        return info_reply.decode(errors="replace"), copy_list

    async def _refresh_node(self, connection: Connection, role: str, now: float) -> None:
        """Update `node` from CLUSTER NODES if the server's role or master has changed, or after `NODE_INTERVAL_S`."""
        if role != self._node_role or now - self._node_read_s >= NODE_INTERVAL_S:
            (reply,) = await connection.request(("CLUSTER", "NODES"), timeout_s=self._copy_timeout_s)
            self.node = read_myself(reply)
            self._node_role = role
            self._node_read_s = now

    def _find_followed_copy(self, info: dict[str, str]) -> str:
        """Return the address of a replica's master. In a Redis Cluster, it is "" if that is no copy of the shard."""
        if self._get_copies is None or self.node is None:
            return f"{info['master_host']}:{info['master_port']}"
        return next((copy for copy in self._get_copies() if copy in self.node.follows), "")

    def _track_replicas(self, acked: dict[str, int], now: float, end_offset: int) -> frozenset[str]:
        """Add the master's `end_offset` to the history of its offsets, and return the replicas that are on time.

        A replica is on time if its offset in `acked` has reached the offset that the master had `copy_timeout_ms` ago.
        While the history is shorter than that, all replicas are on time.
        """
        history = self._offset_history
        if history:
            # During slow polling (`rest`), replicas are not asked for their offsets. That extra time must not count as
            # their lag, so the last entry gets the time at which the extra sleep has ended.
            _, last_offset = history[-1]
            history[-1] = (min(self._silent_from_s, now), last_offset)
        history.append((now, end_offset))
        # Of the entries that are at least `copy_timeout_ms` old, keep only the newest.
        while len(history) > 1 and now - history[1][0] >= self._copy_timeout_s:
            history.popleft()
        oldest_poll_s, oldest_offset = history[0]
        if now - oldest_poll_s < self._copy_timeout_s:
            return frozenset(acked)
        return frozenset(copy for copy, offset in acked.items() if offset >= oldest_offset)
