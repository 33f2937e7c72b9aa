"""Distinguishes a move of slots from a restart or a failover. All begin a new leader epoch, but a move keeps the data.

It compares the masters with those that it has seen before:

    the same, or fewer                         no failure: at most, slots have moved
    the same, and more that were no replicas   no failure: the cluster has grown
    anything else, or no reply                 a master may have restarted or failed over

A process sends these requests only if it has stored delayed jobs in a Redis Cluster, and only after a change.
"""

import asyncio
import math
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.background import TaskSet
from redbroker.engine.storage import parse_info

if TYPE_CHECKING:
    from redbroker.engine.redis.routing.masters import Masters
    from redbroker.engine.storage import Storage

NEVER_PROMOTED = "0" * 40


class MasterRun(NamedTuple):
    """Identifies a master. A restart changes `run_id`, and a promotion changes `former_replication_id`."""

    run_id: str
    former_replication_id: str


def may_have_failed(earlier: set[MasterRun], present: set[MasterRun]) -> bool:
    """Return whether a restart or a failover can explain the present masters. An empty set means unknown.

    That is so if one master has gone and another has appeared, or if a new one was a replica before. Otherwise the
    cluster has at most grown or shrunk.
    """
    if not earlier or not present:
        return True
    added = present - earlier
    if added and earlier - present:
        return True
    return any(master.former_replication_id != NEVER_PROMOTED for master in added)


class MasterFailures:
    """Knows when a master may last have restarted or failed over."""

    def __init__(self, storage: Storage, masters: Masters) -> None:
        self._storage = storage
        self._masters = masters
        self._known_runs: set[MasterRun] | None = None  # None until `watch`
        self._failed_s = -math.inf
        self._lock = asyncio.Lock()
        self._tasks = TaskSet()
        masters.on_topology_change(self._compare_soon)

    async def watch(self) -> None:
        """Notice failures from now on. Only the first call sends requests."""
        if self._known_runs is None:
            async with self._lock:
                if self._known_runs is None:
                    self._known_runs = await self._read_masters()

    async def find_last_s(self) -> float:
        """Ask the masters, and return when a possible failure was last noticed, by the event loop."""
        async with self._lock:
            masters = await self._read_masters()
            if may_have_failed(self._known_runs or set(), masters):
                self._failed_s = asyncio.get_running_loop().time()
            self._known_runs = masters
        return self._failed_s

    def _compare_soon(self) -> None:
        """Get to know a new master at once. Otherwise its restart would go unnoticed."""
        if self._known_runs is not None:
            self._tasks.start(self.find_last_s())

    async def _read_masters(self) -> set[MasterRun]:
        """Return what identifies each master of a Redis Cluster.

        The set is empty, which means unknown, if one of them does not reply with its ids, without a Redis Cluster, and
        on a managed service.
        """
        if not self._masters.topology.is_redis_cluster or self._storage.service:
            return set()
        calls = self._storage.each_master("INFO", "server", "replication", fail_fast=True)
        masters = set()
        for reply in await asyncio.gather(*calls.values(), return_exceptions=True):
            info = parse_info(reply) if isinstance(reply, bytes) else {}
            if "run_id" not in info or "master_replid2" not in info:
                return set()
            if info.get("role") == "master":  # one that has given away its last slot can be a replica now
                masters.add(MasterRun(info["run_id"], info["master_replid2"]))
        return masters

    async def close(self) -> None:
        """Stop watching."""
        self._known_runs = None
        await self._tasks.stop()
