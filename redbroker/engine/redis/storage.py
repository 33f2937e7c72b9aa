"""The storage in Redis. A single server, Sentinel and Redis Cluster have the same interface.

    RedisStorage.run(script, keys, args) -- slot of keys[0] --> Pipeline (or a RetryQueue in its place) --> Redis
                                                      ^                                                       |
                                                      +--- MOVED, ASK, NOSCRIPT, TRYAGAIN, lost connection ---+

A call is one future: there is no task, coroutine or lock. Errors are handled when they arrive. The command is
redirected, or sent again until its retries end (`storage_retry_ms`); then it fails with a `KafkaError`. Commands of one
slot stay in order meanwhile (see `retry_queue.py`), unless Redis rejects one and runs the next: after NOSCRIPT.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import hiredis

from redbroker.base.background import stop
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import FoldedLog
from redbroker.engine.keys import MetaKeys
from redbroker.engine.redis.acked_pipeline import AckedCommand, AckedPipeline
from redbroker.engine.redis.command import Command, FailFastCommand
from redbroker.engine.redis.connection import Connection, open_connection
from redbroker.engine.redis.discovery import discover, read_report
from redbroker.engine.redis.in_sync_pipeline import InSyncPipeline
from redbroker.engine.redis.login_renewal import renew_logins
from redbroker.engine.redis.pipeline import Pipeline
from redbroker.engine.redis.rejections import read_rejections
from redbroker.engine.redis.replicas import Replica, replication_clients
from redbroker.engine.redis.reply_errors import TOO_OLD, TRANSIENT, UNSETTLED, code_of, translate
from redbroker.engine.redis.resp import ScriptPrefix, encode
from redbroker.engine.redis.retry_queue import RetryQueue
from redbroker.engine.redis.service.pipeline import ServicePipeline
from redbroker.engine.redis.service.service import PROBE, Service
from redbroker.engine.redis.target import Target, parse_target
from redbroker.engine.redis.topology import Topology, read_redirect
from redbroker.engine.scripts import Script, for_database, script
from redbroker.engine.slots import SLOTS, key_slot
from redbroker.engine.storage import Address, Argument, PendingReply, ReplicaSource
from redbroker.machines.quorum.report import QuorumReport
from redbroker.machines.quorum.state import QuorumState
from redbroker.metrics import RedisStats
from redbroker.settings.config import Settings

ATTEMPTS_MIN = 5
PREFIXES_MAX = 65_536
PREFIX_KEYS_MAX = 100
REFRESH_PAUSE_S = 0.2
TRANSIENT_PAUSE_S = 0.01
CONFIRM_TIMEOUT_MS = 1_000
OTHER_MASTERS_S = 0.2
"""How long a process that starts waits for a master without metadata. It may be down."""
REJECTED_WRITES = {"OOM", "MISCONF", "NOREPLICAS"}
"""Errors of a master whose memory or disk is full, or that lacks replicas. An operator must act."""
COUNTED_ERRORS = TRANSIENT | REJECTED_WRITES | {"MOVED", "ASK", "NOSCRIPT", "READONLY"}

log = logging.getLogger(__name__)

Route = Pipeline | RetryQueue


class Refusal(NamedTuple):
    """Takes the place of all routes in a process that is too old for the data: it would misread them."""

    message: str

    def submit(self, command: Command) -> None:
        """Fail the command."""
        command.fail(ErrorCode.UNSUPPORTED_VERSION, self.message)


class Node:
    """One master, with two connections: `acked` for scripts that wait for replicas, `pipeline` for other commands."""

    __slots__ = ("acked", "address", "pipeline")

    def __init__(self, storage: RedisStorage, address: Address) -> None:
        self.address = address
        self.pipeline = Pipeline(storage, address)
        if storage.service:
            self.acked: AckedPipeline = ServicePipeline(storage, address, storage.service)
        elif storage.topology.quorum is None:
            self.acked = AckedPipeline(storage, address)
        else:
            self.acked = InSyncPipeline(storage, address, storage.topology.copies_key(address))

    def set_replicas(self, replicas: Sequence[Replica]) -> None:
        """Set the replicas that acks=all counts. One that still loads its first copy counts only if it did before."""
        known = self.acked.names
        names = tuple(each.names for each in replicas if not each.loading or not known or each.names in known)
        if names != known:
            self.acked.names = names
        self.acked.in_sync.listed(replicas)

    def retire(self) -> None:
        """It is no longer a master."""
        self.pipeline.retire()
        self.acked.retire()

    def has_ended(self) -> bool:
        """Whether it has no connection, and will not connect again."""
        return all(each.retired and each.connection is None for each in (self.pipeline, self.acked))

    def was_replaced(self, topology: Topology) -> bool:
        """Whether a connection leads to a former master, although new ones to the same address do not."""
        connections = (self.pipeline.connection, self.acked.connection)
        return any(each is not None and topology.has_replaced(each.server_ids) for each in connections)

    async def close(self) -> None:
        """Close both connections."""
        await self.pipeline.close()
        await self.acked.close()


class RedisStorage:
    """Implements `engine.storage.Storage`. Opened with `RedisStorage.open`."""

    def __init__(self, settings: Settings, target: Target, topology: Topology) -> None:
        self.settings = settings
        self.stats = RedisStats()
        self.cluster = topology.cluster
        self.lists_unreachable = topology.lists_unreachable
        self.keeps_in_sync = topology.quorum is not None
        self.target = target
        self.database = target.access.database
        self.topology = topology
        self.several_masters = False
        self.mixes_slots = not self.is_redis_cluster
        self.service: Service | None = None
        self.unnamed_reason = ""
        """Why acks=all counts every replication client as a replica. Empty: replicas are recognized by name."""
        self.reads_config = True
        self.sets_config = True
        """Whether the Redis user may run CONFIG GET, and CONFIG SET (see `permissions.py`)."""
        self.removes_config = False
        """Whether no user may run CONFIG SET. That is the sign of a managed service."""
        self._loop = asyncio.get_running_loop()
        self._nodes: dict[Address, Node] = {}
        self._to_close: list[Node] = []  # also former masters: they stay connected until their last reply
        self._owners: list[Node] = []  # by slot
        self._slots: dict[str, int] = {}  # computed from `_owners`; empty after they have changed
        self._refreshed_owners: list[Node] = []  # at the last refresh; MOVED changes `_owners` in between
        self._routes: list[Route] = []
        self._acked_routes: list[Route] = []
        self._refusal: Refusal | None = None
        self._prefixes: dict[tuple[bytes, tuple[bytes, ...], int], ScriptPrefix] = {}
        self._scripts: dict[bytes, Script] = {}  # those that this process has called, by the hash for database 0
        self._refreshing: asyncio.Task[None] | None = None
        self._renewing: asyncio.Task[None] | None = None
        self._refresh_error = ""  # of the last refresh; logged once
        self._confirming: dict[bytes, asyncio.Task[None]] = {}
        self._rejections = FoldedLog(log)
        self._closed = False
        self._probing = True
        self._on_topology_change: list[Callable[[], None]] = []
        self._on_refresh: list[Callable[[Topology], None]] = []
        self._apply(topology)
        if target.access.can_change:
            self._renewing = self._loop.create_task(renew_logins(target.access, self.connections))

    @classmethod
    async def open(cls, settings: Settings) -> RedisStorage:
        """Find the masters and connect. Raises `StorageError`, which names the setting to change."""
        target = parse_target(settings)
        topology = await discover(target, timeout_s=settings.storage_timeout_ms / 1000)
        storage = cls(settings, target, topology)
        connecting = [node.pipeline.connect() for node in storage._nodes.values()]
        needed = storage._nodes[storage.master_of(MetaKeys(settings.key_prefix).topics)].pipeline.connect()
        try:
            await asyncio.wait([needed], timeout=settings.storage_timeout_ms / 1000)
            await asyncio.wait(connecting, timeout=OTHER_MASTERS_S)
        except asyncio.CancelledError:
            await storage.close()
            raise
        probed = [each.first_replies[-1] for _, each in storage.connections()]
        storage._probing = False
        if problem := next((each for each in probed if each and isinstance(each, bytes)), None):
            storage.service = Service(problem.decode())
            storage.unnamed_reason = "the service hides its replicas"
            for node in storage._nodes.values():
                node.acked = ServicePipeline(storage, node.address, storage.service)
            storage.mixes_slots = False
            storage._apply(storage.topology)
        return storage

    @property
    def replicas(self) -> int:
        """The number of replicas of the master that has the fewest. Unreachable ones count if they are known."""
        if self.service:
            return min(self.service.replicas.values(), default=0)
        return min(master.replicas for master in self.topology.masters)

    @property
    def last_reply_s(self) -> float:
        """When any master last sent something, on the event loop's clock; 0 without a connection."""
        return max((each.last_reply_s for _, each in self.connections()), default=0.0)

    def connections(self) -> list[tuple[Address, Connection]]:
        """The open connections to all masters."""
        pipelines = [each for node in self._nodes.values() for each in (node.pipeline, node.acked)]
        return [(each.address, each.connection) for each in pipelines if each.connection is not None]

    @property
    def source(self) -> ReplicaSource:
        """What the number of replicas is based on."""
        if not self.lists_unreachable:
            return "seen"
        if self.keeps_in_sync:
            return "voters"
        return "cluster" if self.cluster else "sentinel"

    @property
    def is_redis_cluster(self) -> bool:
        """Whether the servers accept CLUSTER commands. With voters, several single servers have hash slots, too."""
        quorum = self.topology.quorum
        return self.cluster and (quorum is None or quorum.redis_cluster)

    @property
    def follows_address(self) -> bool:
        """Whether only the address shows which server is the master: neither a cluster, Sentinel nor voters do."""
        return bool(self.topology.replication_id)

    def master_of(self, key: bytes) -> Address:
        """The master that serves a key now."""
        return self._owners[key_slot(key) if self.cluster else 0].address

    def replicas_of(self, server: str) -> tuple[Replica, ...]:
        """The replicas of a master at the last refresh."""
        return next((master.named_replicas for master in self.topology.masters if str(master.address) == server), ())

    def replication_clients(self, server: str, info: bytes) -> tuple[list[Address], list[Address]]:
        """The clients that replicate from a master, by its INFO reply: its replicas, and the others."""
        if self.service:
            return [Address("", 0)] * self.service.replicas.get(server, 0), []
        known = {name for replica in self.replicas_of(server) for name in replica.names}
        replicas: list[Address] = []
        others: list[Address] = []
        for host, port in replication_clients(info):
            is_replica = self.unnamed_reason or (host, port) in known
            (replicas if is_replica else others).append(Address(host.decode(), int(port)))
        return replicas, others

    def non_replicas(self, slot: int) -> bytes:
        """The clients that replicate from the master of a slot and are no replicas, written as in INFO."""
        return self._owners[slot if self.cluster else 0].acked.non_replicas

    @property
    def quorum(self) -> QuorumState | None:
        """What the voters had stored at the last refresh. See `Storage.quorum`."""
        return self.topology.quorum

    async def ask_voters(self, timeout_s: float) -> QuorumReport | None:
        """What all voters report now. See `Storage.ask_voters`."""
        known = self.topology.quorum
        return None if known is None else await read_report(known, self.target.seed_access, timeout_s)

    async def rejections(self, timeout_s: float | None = None) -> dict[str, str]:
        """Why masters reject all writes. See `Storage.rejections`."""
        return await read_rejections(self.probe_keys(), timeout_s, cluster=self.is_redis_cluster)

    def probe_keys(self) -> dict[Pipeline, bytes]:
        """For each master, a key of it that never exists. Some services reject scripts without a key."""
        found: dict[Pipeline, bytes] = {}
        masters = len(self.slots())
        for number in range(16 * SLOTS):  # these tags reach every slot
            key = f"{self.settings.key_prefix}:{{{number or 'meta'}}}:probe".encode()
            found.setdefault(self._owners[key_slot(key) if self.cluster else 0].pipeline, key)
            if len(found) == masters:
                break
        return found

    # --- commands --------------------------------------------------------------------------------------------

    def call(self, key: bytes, *command: Argument, fail_fast: bool = False) -> asyncio.Future[Any]:
        """Send one command to the master of `key`. See `Storage.call`."""
        return self._send(key_slot(key) if self.cluster else 0, command, fail_fast)

    def run(
        self,
        script: Script,
        keys: Sequence[bytes],
        args: Sequence[Argument],
        *,
        once: bool = False,
        fail_fast: bool = False,
    ) -> PendingReply:
        """Run a script on the master of `keys[0]`. See `Storage.run`."""
        loop = self._loop
        command = FailFastCommand(loop=loop) if fail_fast else Command(loop=loop)
        if self.service:
            script, args = self.service.translate(command, script, keys, args)
        names = keys if keys.__class__ is tuple else tuple(keys)
        prefix = self._prefixes.get((script.sha, names, len(args))) or self._prefix(script, names, len(args))
        command.prefix = prefix
        command.payload = encode(args, prefix.evalsha)
        command.slot = slot = prefix.slot
        command.created_s = loop.time()
        if once:
            command.once = True
        (self._refusal or self._routes[slot]).submit(command)
        return command

    def flush(self, slot: int) -> None:
        """Send what waits for the end of this iteration. See `Storage.flush`."""
        self._routes[slot if self.cluster else 0].flush()

    def run_acked(
        self,
        script: Script,
        keys: Sequence[bytes],
        args: Sequence[Argument],
        *,
        replicas: int,
        timeout_ms: int,
        once: bool = False,
    ) -> PendingReply:
        """Run a script, then wait for replicas. See `Storage.run_acked`."""
        command = AckedCommand(loop=self._loop)
        if self.service:
            script, args = self.service.translate(command, script, keys, args)
        names = tuple(keys)
        prefix = self._prefixes.get((script.sha, names, len(args))) or self._prefix(script, names, len(args))
        command.prefix = prefix
        command.slot = prefix.slot
        command.once = once
        command.payload = encode(args, prefix.evalsha)
        command.created_s = self._loop.time()
        command.replicas = replicas
        command.waits = replicas > 0 or self.keeps_in_sync
        command.deadline_s = command.created_s + timeout_ms / 1000
        (self._refusal or (self._acked_routes if command.waits else self._routes)[command.slot]).submit(command)
        return command

    def _prefix(self, script: Script, names: tuple[bytes, ...], arguments: int) -> ScriptPrefix:
        if len(self._prefixes) >= PREFIXES_MAX:
            self._prefixes.clear()
        own = self._scripts.get(script.sha) if script.source else script
        if own is None:
            own = self._scripts[script.sha] = for_database(script, self.target.access.database)
            for node in self._nodes.values():
                node.pipeline.send_control("SCRIPT", "LOAD", own.source)
        slot = key_slot(names[0]) if self.cluster else 0
        prefix = ScriptPrefix(own, names, arguments, slot)
        if len(names) <= PREFIX_KEYS_MAX:
            self._prefixes[script.sha, names, arguments] = prefix
        return prefix

    def each_master(self, *command: Argument, fail_fast: bool = False) -> dict[str, asyncio.Future[Any]]:
        """Send one command to every master. Returns the replies, by the master's address."""
        return {server: self._send(slot, command, fail_fast) for server, slot in self.slots().items()}

    def slots(self) -> dict[str, int]:
        """One slot of each master, by the master's address."""
        if not self._slots:
            slots = {node: slot for slot, node in enumerate(self._owners)}
            self._slots = {str(node.address): slot for node, slot in slots.items()}
        return dict(self._slots)

    def _send(self, slot: int, arguments: Iterable[Argument], fail_fast: bool = False) -> Command:
        command = FailFastCommand(loop=self._loop) if fail_fast else Command(loop=self._loop)
        command.payload = encode(arguments)
        command.slot, command.created_s, command.prefix = slot, self._loop.time(), None
        (self._refusal or self._routes[slot]).submit(command)
        return command

    # --- errors: what pipelines and retry queues call ----------------------------------------------------------

    async def open_connection(self, pipeline: Pipeline) -> Connection:
        """Connect a pipeline, and load the scripts that were called: EVALSHA then rarely fails with NOSCRIPT."""
        probe = [("EVAL", PROBE, 1, MetaKeys(self.settings.key_prefix).topics)] * self._probing
        return await open_connection(
            pipeline.address,
            self.target.access,
            pipeline,
            timeout_s=self.settings.storage_timeout_ms / 1000,
            pending_max=self.settings.storage_pending_max,
            commands=[*(("SCRIPT", "LOAD", script.source) for script in self._scripts.values()), *probe],
            to_master=self.follows_address,
        )

    def route(self, command: Command) -> None:
        """Submit a command to the node that serves its slot now."""
        self._routes_for(command)[command.slot].submit(command)

    def _routes_for(self, command: Command) -> list[Route]:
        return self._acked_routes if isinstance(command, AckedCommand) and command.waits else self._routes

    def rejected(self, pipeline: Pipeline, command: Command, error: hiredis.ReplyError) -> None:
        """Redirect a rejected command, send it again, or end it with a `KafkaError`."""
        text = str(error)
        code = code_of(text)
        if code in COUNTED_ERRORS:
            self.stats.refusals[code] = self.stats.refusals.get(code, 0) + 1
        if code in ("MOVED", "ASK"):
            self._redirect(pipeline, command, text)
        elif code == "NOSCRIPT" and command.prefix is not None:
            command.payload = command.prefix.with_source(command.payload)
            self.retry(pipeline, command)
        elif self.service and text.startswith("ERR Function not found") and command.prefix is not None:
            self.service.load(pipeline)
            self.retry(pipeline, command, TRANSIENT_PAUSE_S)
        elif code == UNSETTLED:
            self._confirm_epoch(text)
            self.retry(pipeline, command, TRANSIENT_PAUSE_S)
        elif code in TRANSIENT:
            self.refresh_soon()
            self.retry(pipeline, command, TRANSIENT_PAUSE_S * 2 ** min(command.attempts, 4))
        else:
            kafka_code, message = translate(text)
            self.mixes_slots &= code != "CROSSSLOT"  # the address is a proxy for several servers
            if code in REJECTED_WRITES:
                address = pipeline.address
                self._rejections.add((address, code), logging.WARNING, "%s rejects writes. %s", address, message)
            if code == TOO_OLD:
                self._refusal = Refusal(message)
            if kafka_code is ErrorCode.NOT_ENOUGH_REPLICAS:
                self.refresh_soon()  # a former master has no replicas, and scripts check that before they write
            command.fail(kafka_code, message)

    def _confirm_epoch(self, text: str) -> None:
        """A partition has a new leader epoch, and rejects requests until replicas have it: wait for them."""
        _, replicas, key, *_ = text.encode().split()
        if key not in self._confirming:
            task = self._loop.create_task(self._confirm_epoch_of(key, int(replicas)))
            self._confirming[key] = task
            task.add_done_callback(lambda _: self._confirming.pop(key, None))

    async def _confirm_epoch_of(self, key: bytes, replicas: int) -> None:
        confirm = script("confirm_epoch")
        replicas = 0 if self.keeps_in_sync else replicas  # then all in-sync copies count
        with contextlib.suppress(KafkaError):  # the partition accepts requests again after a while in any case
            epoch, acked = await self.run_acked(
                confirm, (key,), (b"",), replicas=self.keeps_in_sync or replicas, timeout_ms=CONFIRM_TIMEOUT_MS
            )
            if acked >= replicas:
                await self.run(confirm, (key,), (epoch,))

    def _redirect(self, pipeline: Pipeline, command: Command, text: str) -> None:
        slot, address = read_redirect(text, pipeline.address)
        if not self.cluster or address is None or (self.keeps_in_sync and address not in self._nodes):
            # With voters: a replica that is being promoted names the master before it.
            self.refresh_soon()
            self.retry(pipeline, command, TRANSIENT_PAUSE_S)
        elif text.startswith("MOVED"):
            self._owners[slot] = self._node(address)
            self._slots = {}
            self.refresh_soon()
            self.retry(pipeline, command)
        elif isinstance(self._routes_for(command)[slot], RetryQueue):
            self.retry(pipeline, command)  # after an earlier command that waits there
        elif self._may_retry(command):
            node = self._node(address)
            (node.acked if self._routes_for(command) is self._acked_routes else node.pipeline).submit_asking(command)

    def retry(self, pipeline: Pipeline, command: Command, delay_s: float = 0.0) -> None:
        """Send a command again after `pipeline` has the replies to all commands sent before, in order."""
        may_retry = self._may_retry(command)
        if not may_retry and command.ordered_by is None:
            return
        routes = self._routes_for(command)
        queue = routes[command.slot]
        if not isinstance(queue, RetryQueue):
            queue = routes[command.slot] = RetryQueue(self, routes, command.slot, self.settings.storage_pending_max)
        if may_retry:
            queue.retry(pipeline, command, delay_s)
        elif command.ordered_by is not None:
            queue.fail_later(pipeline, command.ordered_by)

    def retry_unanswered(self, command: Command) -> bool:
        """Add a command of a lost connection to its slot's `RetryQueue`. Returns False if there is none."""
        queue = self._routes_for(command)[command.slot]
        if isinstance(queue, RetryQueue):
            queue.retry_unanswered(command)
        return isinstance(queue, RetryQueue)

    def _may_retry(self, command: Command) -> bool:
        """Count an attempt. After `ATTEMPTS_MIN` attempts and `storage_retry_ms`, fail the command instead."""
        now = self._loop.time()
        if command.retry_until_s is None:
            command.retry_until_s = now + self.settings.storage_retry_ms / 1000
        command.attempts += 1
        if command.attempts > ATTEMPTS_MIN and now >= command.retry_until_s:
            self.fail_without_master(command)
            return False
        return True

    def fail_without_master(self, command: Command) -> None:
        """Fail a command that no master has accepted."""
        why = "redbroker cluster status" if self.keeps_in_sync else "redbroker doctor"
        message = f"Redis is moving slots or failing over; try again. If this lasts, {why} shows the cause."
        command.fail(ErrorCode.NOT_LEADER_OR_FOLLOWER, message)

    def restore_route(self, routes: list[Route], slot: int) -> None:
        """Replace the slot's `RetryQueue` by the pipeline to its master."""
        owner = self._owners[slot]
        routes[slot] = owner.acked if routes is self._acked_routes else owner.pipeline

    # --- topology ------------------------------------------------------------------------------------------------

    def count_connections(self, reason: str) -> None:
        """From now on, acks=all counts every replication client: replicas cannot be recognized by name."""
        if self.unnamed_reason:
            return
        log.warning("acks=all counts every client that replicates from a master as a replica: %s.", reason)
        self.unnamed_reason = reason
        for node in self._nodes.values():
            node.acked.count_connections()

    def on_topology_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` when a slot has another master."""
        self._on_topology_change.append(callback)

    def on_refresh(self, callback: Callable[[Topology], None]) -> None:
        """Call `callback` with the topology each time it was read."""
        self._on_refresh.append(callback)

    def refresh_soon(self) -> None:
        """Read the topology again, at most once per `REFRESH_PAUSE_S`.

        A single address can lead to another master, too: that of a proxy or of a managed Redis, after a failover. Then
        open connections still lead to the old master.
        """
        if self._refreshing is None and not self._closed:
            self._refreshing = self._loop.create_task(self._refresh())

    async def _refresh(self) -> None:
        try:
            self._apply(await discover(self.target, list(self._nodes)))
            self._refresh_error = ""
        except KafkaError as error:
            unreported = len(self.target.seeds) > 1 or any(each.pipeline.connection for each in self._nodes.values())
            if unreported and error.message != self._refresh_error:  # the pipeline reports a single server that is down
                log.warning("The masters of Redis cannot be determined: %s", error.message)
            self._refresh_error = error.message
        except Exception:
            log.exception("The masters of Redis cannot be determined")
        await asyncio.sleep(REFRESH_PAUSE_S)
        self._refreshing = None

    def _node(self, address: Address) -> Node:
        node = self._nodes.get(address)
        if node is None:
            node = self._nodes[address] = Node(self, address)
            self._to_close.append(node)
            if self.unnamed_reason:
                node.acked.count_connections()
            node.pipeline.connect()
        return node

    def _apply(self, topology: Topology) -> None:
        """Use a new topology: change the routes, except for retry queues, and close connections to former masters."""
        if topology.cluster != self.cluster:
            return  # another kind of server has this address now; commands to it will fail
        if topology.is_older_than(self.topology):
            return  # a voter that is behind would lead back to a former master
        self.topology = topology
        for callback in self._on_refresh:
            callback(topology)
        count = SLOTS if self.cluster else 1
        self._to_close = [node for node in self._to_close if not node.has_ended()]
        former = [node for node in self._nodes.values() if node.was_replaced(topology)]
        for node in former:
            log.info("%s leads to another server now, probably after a failover.", node.address)
            del self._nodes[node.address]
        first = self._node(topology.masters[0].address)
        before = self._refreshed_owners
        self._owners = self._owners or [first] * count
        for master in topology.masters:
            node = self._node(master.address)
            if isinstance(node.acked, InSyncPipeline):
                node.acked.use_list(topology.copies_key(master.address))
            elif not self.unnamed_reason:
                node.set_replicas(master.named_replicas)
            for start, end in master.ranges:
                self._owners[start : end + 1] = [node] * (end + 1 - start)
        self._slots = {}
        self._routes[:] = _new_routes(self._routes, [node.pipeline for node in self._owners])
        self._acked_routes[:] = _new_routes(self._acked_routes, [node.acked for node in self._owners])
        serving = set(self._owners)
        self.several_masters = len(serving) > 1
        for node in [*former, *self._nodes.values()]:
            if node not in serving:
                if node not in former:
                    del self._nodes[node.address]
                node.retire()
            else:
                node.pipeline.reroute_if_closed()
                node.acked.reroute_if_closed()
        self._refreshed_owners = self._owners[:]
        if before != self._refreshed_owners:
            for changed in self._on_topology_change:
                changed()

    # --- closing -------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Close every connection. Pending commands fail with NOT_LEADER_OR_FOLLOWER."""
        self._closed = True
        await stop(*self._confirming.values(), self._refreshing, self._renewing)
        for routes in (self._routes, self._acked_routes):
            for route in routes:
                if isinstance(route, RetryQueue):
                    route.close()
        for node in self._to_close:  # not a copy: a redirect can add a node meanwhile
            await node.close()


def _new_routes(old: list[Route], pipelines: Sequence[Pipeline]) -> list[Route]:
    if not any(isinstance(route, RetryQueue) for route in old):
        return list(pipelines)
    return [route if isinstance(route, RetryQueue) else new for route, new in zip(old, pipelines, strict=True)]
