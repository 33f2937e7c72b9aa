"""The storage in Redis. A single server, Sentinel and Redis Cluster have the same interface.

    RedisStorage.run(script, keys, args) -- slot of keys[0] --> Pipeline (or a RetryQueue in its place) --> Redis
                                                      ^                                                       |
                                                      +--- MOVED, ASK, NOSCRIPT, TRYAGAIN, lost connection ---+

A call is one future: there is no task, coroutine or lock. Errors are handled when they arrive. The command is
redirected, or sent again until its retries end (`storage_retry_ms`); then it fails with a `KafkaError`. Commands of one
slot stay in order meanwhile (see `RetryQueue`), unless Redis rejects one and runs the next: after NOSCRIPT.

This module only encodes and submits commands. `routing/` follows the topology, and handles the errors.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.engine.idleness import Idleness
from redbroker.engine.keys import MetaKeys
from redbroker.engine.redis.acked_pipeline import AckedCommand
from redbroker.engine.redis.command import Command, FailFastCommand, PromptCommand
from redbroker.engine.redis.discovery import discover
from redbroker.engine.redis.login_renewal import renew_logins
from redbroker.engine.redis.pipeline import Pipeline
from redbroker.engine.redis.rejections import read_rejections, read_stalled_slots
from redbroker.engine.redis.replicas import Replica, parse_replication_clients
from redbroker.engine.redis.resp import ScriptPrefix, encode
from redbroker.engine.redis.routing.router import CommandRouter
from redbroker.engine.redis.routing.script_cache import ScriptCache
from redbroker.engine.redis.routing.topology_check import TopologyCheck
from redbroker.engine.redis.service.library import build_library
from redbroker.engine.redis.service.service import Service
from redbroker.engine.redis.target import Target, parse_target
from redbroker.engine.redis.topology import Topology
from redbroker.engine.scripts import LUA, Script
from redbroker.engine.slots import SLOTS, key_slot
from redbroker.engine.storage import Address, Argument, PendingReply, ReplicaSource, VotedState
from redbroker.metrics import RedisStats
from redbroker.settings.config import Settings

if TYPE_CHECKING:
    from redbroker.engine.redis.extensions import StorageExtensions, Voters

OTHER_MASTERS_S = 0.2
"""How long a process that starts waits for a master without metadata. It may be down."""


@dataclass
class ConfigAccess:
    """What the servers allow of the command CONFIG, as far as `permissions.py` and `inspection.py` have found out."""

    can_read: bool = True
    """Whether the Redis user may run CONFIG GET."""
    can_set: bool = True
    """Whether the Redis user may run CONFIG SET."""
    is_managed: bool = False
    """Whether no user may run CONFIG SET. That is the sign of a managed service."""


class RedisStorage:
    """Implements `engine.storage.Storage`. Opened with `RedisStorage.open`."""

    def __init__(self, settings: Settings, target: Target, topology: Topology, voters: Voters | None) -> None:
        self.settings = settings
        self.target = target
        self.voters = voters
        """None unless `storage_url` names voters."""
        self.stats = RedisStats()
        self.idleness = Idleness()
        self.keeps_in_sync = topology.quorum is not None
        self.database = target.access.database
        self.mixes_slots = not topology.is_redis_cluster
        self.service: Service | None = None
        self.config_access = ConfigAccess()
        self._loop = asyncio.get_running_loop()
        self._scripts = ScriptCache(self.database)
        self._router = CommandRouter(self, settings, target, topology, self._scripts, voters)
        self._routes = self._router.routes
        self.masters = self._router.masters
        self.masters.on_refresh(self._stop_mixing_slots_in_cluster)
        self.topology_check = TopologyCheck(self, self.masters, target.access, settings)
        self._login_renewal: asyncio.Task[None] | None = None
        if target.access.can_change:
            self._login_renewal = start_own_task(renew_logins(target.access, self.masters.list_connections))

    @classmethod
    async def open(cls, settings: Settings, extensions: StorageExtensions) -> RedisStorage:
        """Find the masters and connect. Raises `StorageError`, which names the setting to change."""
        target = parse_target(settings)
        voters = extensions.load_voters() if target.voters else None
        find_masters = voters.discover if voters else discover
        topology = await find_masters(target, timeout_s=settings.storage_timeout_ms / 1000)
        storage = cls(settings, target, topology, voters)
        try:
            await storage._wait_for_connections()
        except asyncio.CancelledError:
            await storage.close()
            raise
        storage._detect_service(extensions)
        return storage

    async def _wait_for_connections(self) -> None:
        """Wait up to `storage_timeout_ms` for the master with the metadata, and a short time more for the others."""
        nodes = self.masters.nodes
        connect_tasks = [node.pipeline.connect() for node in nodes.values()]
        metadata_master = self.master_of(MetaKeys(self.settings.key_prefix).topics)
        metadata_task = nodes[metadata_master].pipeline.connect()
        await asyncio.wait([metadata_task], timeout=self.settings.storage_timeout_ms / 1000)
        await asyncio.wait(connect_tasks, timeout=OTHER_MASTERS_S)

    def _detect_service(self, extensions: StorageExtensions) -> None:
        """Detect a managed service that forbids INFO in scripts, and switch to Redis functions that do without it.

        Each connection has sent `INFO_PROBE` with its login. The reply is empty if scripts can run INFO, and otherwise
        the reason why they cannot.
        """
        self._router.sends_info_probe = False
        for _, connection in self.masters.list_connections():
            problem = connection.first_replies[-1]  # the reply to `INFO_PROBE`
            if problem and isinstance(problem, bytes):
                library = build_library((LUA, *extensions.list_lua_folders()))
                self.service = Service(problem.decode(), library)
                self.mixes_slots = False  # it may have several shards, so each script gets keys of only one slot
                self._router.switch_to_service(self.service)
                return

    def _stop_mixing_slots_in_cluster(self, topology: Topology) -> None:
        if topology.is_redis_cluster:
            self.mixes_slots = False

    # --- the servers ---------------------------------------------------------------------------------------------

    @property
    def topology(self) -> Topology:
        """The masters and their replicas at the last refresh."""
        return self.masters.topology

    @property
    def cluster(self) -> bool:
        """Whether hash slots decide which master has a key. This changes if a single server becomes a cluster."""
        return self.masters.topology.cluster

    @property
    def lists_unreachable(self) -> bool:
        """Whether the servers also report the replicas that are not connected."""
        return self.masters.topology.lists_unreachable

    @property
    def replicas(self) -> int:
        """The number of replicas of the master that has the fewest. Unreachable ones count if they are known."""
        if self.service:
            return min(self.service.replicas.values(), default=0)
        return min(master.replicas for master in self.topology.masters)

    @property
    def last_reply_s(self) -> float:
        """When any master last sent something, on the event loop's clock; 0 without a connection."""
        return max((connection.last_reply_s for _, connection in self.masters.list_connections()), default=0.0)

    @property
    def source(self) -> ReplicaSource:
        """Where the number of replicas comes from.

        It is "seen" if the servers list only connected replicas. Then the highest number that was ever seen counts.
        """
        if not self.lists_unreachable:
            return "seen"
        if self.keeps_in_sync:
            return "voters"
        return "cluster" if self.cluster else "sentinel"

    @property
    def is_redis_cluster(self) -> bool:
        """Whether the servers accept CLUSTER commands."""
        return self.topology.is_redis_cluster

    @property
    def quorum(self) -> VotedState | None:
        """What the voters had stored at the last refresh of the masters; None if there are no voters."""
        return self.masters.topology.quorum

    def master_of(self, key: bytes) -> Address:
        """Return the address of the master that serves a key now."""
        return self._routes.get_owner(key_slot(key)).address

    def replicas_of(self, server: str) -> tuple[Replica, ...]:
        """Return the replicas that the master with this address had at the last refresh."""
        for master in self.topology.masters:
            if str(master.address) == server:
                return master.named_replicas
        return ()

    def replication_clients(self, server: str, info: bytes) -> tuple[list[Address], list[Address]]:
        """Split the replication clients in a master's INFO reply into its replicas and the others.

        A managed service hides the addresses of its replicas. Each of them is then returned as an empty address.
        """
        if self.service:
            return [Address("", 0)] * self.service.replicas.get(server, 0), []
        replica_names: set[tuple[bytes, bytes]] = set()
        for replica in self.replicas_of(server):
            replica_names.update(replica.names)
        replicas: list[Address] = []
        others: list[Address] = []
        for host, port in parse_replication_clients(info):
            address = Address(host.decode(), int(port))
            # `unnamed_reason` is set if replicas cannot be recognized by address. Then every client counts as one.
            if self.masters.unnamed_reason or (host, port) in replica_names:
                replicas.append(address)
            else:
                others.append(address)
        return replicas, others

    def non_replicas(self, slot: int) -> bytes:
        """Return the clients that replicate from the master of a slot but are no replicas, written as in INFO."""
        return self._routes.get_owner(slot).acked.non_replicas

    async def find_stalled_slots(self, wait_s: float) -> dict[int, str]:
        """Return the master of each slot of a Redis Cluster that stays open for `wait_s`, while no key moves."""
        return await read_stalled_slots(self.find_probe_keys(), wait_s) if self.is_redis_cluster else {}

    async def rejections(self, timeout_s: float | None = None) -> dict[str, str]:
        """Return why masters reject all writes, by address: a key of `REJECTIONS`. Healthy masters are omitted."""
        return await read_rejections(self.find_probe_keys(), timeout_s, cluster=self.is_redis_cluster)

    def find_probe_keys(self) -> dict[Pipeline, bytes]:
        """Return for each master's pipeline a key that it serves, and that never exists.

        Probes need one, because some services reject scripts without a key.
        """
        keys: dict[Pipeline, bytes] = {}
        master_count = len(self.slots())
        # Try hash tags until each master has a key. So many different tags reach every slot.
        for attempt in range(16 * SLOTS):
            hash_tag = str(attempt) if attempt else "meta"
            key = f"{self.settings.key_prefix}:{{{hash_tag}}}:probe".encode()
            owner = self._routes.get_owner(key_slot(key))
            keys.setdefault(owner.pipeline, key)
            if len(keys) == master_count:
                break
        return keys

    # --- commands ------------------------------------------------------------------------------------------------
    # Every command passes these methods. They repeat a few lines, because a shared helper would cost a call.

    def call(self, key: bytes, *command: Argument, fail_fast: bool = False) -> asyncio.Future[Any]:
        """Send one command to the master of `key`. After a lost connection it may run twice.

        With `fail_fast` and several masters, the call fails as soon as its master hangs.
        """
        return self._send(key_slot(key), command, fail_fast)

    def run(
        self,
        script: Script,
        keys: Sequence[bytes],
        args: Sequence[Argument],
        *,
        once: bool = False,
        fail_fast: bool = False,
        on_done: Callable[[PendingReply], object] | None = None,
        is_followed: bool = False,
    ) -> PendingReply:
        """Run a script on the master of `keys[0]`.

        After a lost connection it is sent again, or fails if `once` is set. With `fail_fast` and several masters, the
        call fails as soon as its master hangs. `on_done` is called with the finished call, and makes it a
        `PromptCommand`: that is written at once if its connection is free, and does not fail fast. With `is_followed`
        it is not written at once, because the caller submits another command and calls `flush`.
        """
        loop = self._loop
        if on_done is None:
            command = FailFastCommand(loop=loop) if fail_fast else Command(loop=loop)
        else:
            command = PromptCommand(loop=loop)
            command.on_done = on_done
            command.is_followed = is_followed
            command.add_done_callback(on_done)
        if self.service:  # a managed service needs Redis functions in place of some scripts
            script, args = self.service.translate(command, script, keys, args)
        key_tuple = keys if keys.__class__ is tuple else tuple(keys)
        # The prefix is the encoded command from EVALSHA to the last key.
        prefix = self._scripts.prefixes.get((script.sha, key_tuple, len(args)))
        if prefix is None:
            prefix = self._create_prefix(script, key_tuple, len(args))
        slot = prefix.slot
        command.prefix = prefix
        command.payload = encode(args, prefix.evalsha) if on_done is None else prefix.encode_similar(args)
        command.slot = slot
        command.created_s = loop.time()
        if once:
            command.once = True
        table = self._routes
        route = table.refusal or table.direct[slot & table.slot_mask]  # a refusal is set if this version is too old
        route.submit(command)
        return command

    def flush(self, slot: int) -> None:
        """Send what `run` has submitted to the master of a slot now, not in the next iteration of the event loop."""
        self._routes.direct[slot & self._routes.slot_mask].flush()

    def forget_unused_calls(self) -> None:
        """Drop what is cached for the script calls that were not made since the last call of this method."""
        self._scripts.forget_unused()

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
        """Run a script, then wait up to `timeout_ms` until `replicas` replicas have its writes.

        The result is the reply and the number of replicas that have acknowledged, which may be too small. With voters,
        it waits for all in-sync copies.
        """
        command = AckedCommand(loop=self._loop)
        if self.service:  # a managed service needs Redis functions in place of some scripts
            script, args = self.service.translate(command, script, keys, args)
        key_tuple = tuple(keys)
        # The prefix is the encoded command from EVALSHA to the last key.
        prefix = self._scripts.prefixes.get((script.sha, key_tuple, len(args)))
        if prefix is None:
            prefix = self._create_prefix(script, key_tuple, len(args))
        command.prefix = prefix
        command.slot = prefix.slot
        command.once = once
        command.payload = encode(args, prefix.evalsha)
        command.created_s = self._loop.time()
        command.replicas = replicas
        command.waits = replicas > 0 or self.keeps_in_sync  # that is true with voters
        command.deadline_s = command.created_s + timeout_ms / 1000
        table = self._routes
        routes = table.acked if command.waits else table.direct
        route = table.refusal or routes[command.slot & table.slot_mask]  # a refusal is set if this version is too old
        route.submit(command)
        return command

    def _create_prefix(self, script: Script, keys: tuple[bytes, ...], argument_count: int) -> ScriptPrefix:
        """Encode and cache the beginning of a script call. At a script's first call, load it on all masters."""
        if earlier_prefix := self._scripts.reuse_prefix(script, keys, argument_count):
            return earlier_prefix
        if not script.source:  # a function of a service, which is in Redis already
            database_script = script
        elif script.sha in self._scripts.called:
            database_script = self._scripts.called[script.sha]
        else:
            database_script = self._scripts.add_script(script)
            for node in self.masters.nodes.values():
                node.pipeline.send_control("SCRIPT", "LOAD", database_script.source)
        slot = key_slot(keys[0]) if keys else 0
        prefix = ScriptPrefix(database_script, keys, argument_count, slot)
        self._scripts.add_prefix(script, keys, argument_count, prefix)
        return prefix

    def each_master(self, *command: Argument, fail_fast: bool = False) -> dict[str, asyncio.Future[Any]]:
        """Send one command to every master. Returns the calls by address; each ends, or fails, on its own."""
        return {server: self._send(slot, command, fail_fast) for server, slot in self.slots().items()}

    def call_slot(self, slot: int, *command: Argument) -> asyncio.Future[Any]:
        """Send one command to the master of a slot."""
        return self._send(slot, command, fail_fast=False)

    def slots(self) -> dict[str, int]:
        """Return one slot of each master, by the master's address."""
        return self._routes.get_slot_by_master()

    def _send(self, slot: int, arguments: Iterable[Argument], fail_fast: bool) -> Command:
        """Submit a command that is no script to the master of a slot, and return the future of its reply."""
        command = FailFastCommand(loop=self._loop) if fail_fast else Command(loop=self._loop)
        command.payload = encode(arguments)
        command.slot = slot
        command.created_s = self._loop.time()
        command.prefix = None
        table = self._routes
        route = table.refusal or table.direct[slot & table.slot_mask]  # a refusal is set if this version is too old
        route.submit(command)
        return command

    # --- closing -------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Close every connection. Pending commands fail with NOT_LEADER_OR_FOLLOWER."""
        self.masters.forbid_refreshes()
        await cancel_and_wait(*self._router.epochs.tasks.values(), self.masters.refresh_task, self._login_renewal)
        self._routes.close()
        await self.masters.close_nodes()
