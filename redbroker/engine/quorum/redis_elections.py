"""Switches the elections of Sentinel or of a Redis Cluster off, and on again (`redbroker cluster adopt`).

    Sentinel        SENTINEL REMOVE, and SENTINEL MONITOR with the settings that it had
    Redis Cluster   cluster-replica-no-failover and cluster-allow-replica-migration of each node
    one master      there is nothing to switch

Each change can be repeated, and is checked on every server afterwards.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from redbroker.engine.quorum.changes import failure
from redbroker.engine.redis.discovery import read_pairs, replies_of
from redbroker.engine.redis.target import Access, Target
from redbroker.engine.storage import Address, Argument, read_address
from redbroker.machines.quorum.state import QuorumState

KNOWS_REPLICAS_S = 20.0
"""Sentinel reads the replicas of a master every 10 s."""
LOOK_S = 0.2
SENTINELS_MAX = 64
SENTINEL_SETTINGS = ("down-after-milliseconds", "failover-timeout", "parallel-syncs")
NO_MIGRATION = {"cluster-allow-replica-migration": "no"}
NO_FAILOVER = {"cluster-replica-no-failover": "yes"}
NO_FILE = "without a config file"

Before = dict[str, dict[str, str]]
"""The settings of each Sentinel or node while it selects masters."""


class RedisElections:
    """Those of a master without Sentinel: people select it."""

    async def settings(self) -> Before:
        """What `switch_on` needs later."""
        return {}

    async def prepare(self) -> None:
        """Before the voters note anything: fix which replicas a master has."""

    async def switch_off(self, state: QuorumState) -> None:
        """Return when no server selects a master any more. Raises `StorageError`; it can be repeated."""

    async def switch_on(self, state: QuorumState) -> None:
        """Return when they select masters as before. Raises `StorageError`; it can be repeated."""


class SentinelElections(RedisElections):
    """Those of Sentinel."""

    def __init__(self, target: Target) -> None:
        self._target = target

    async def settings(self) -> Before:
        """Raises `StorageError` if a Sentinel does not reply, or if two name different masters."""
        found = await self._monitoring(map(str, self._target.seeds))
        masters = {address: f"{fields['ip']}:{fields['port']}" for address, fields in found.items() if fields}
        if len(masters) < len(found):
            missing = next(address for address, fields in found.items() if not fields)
            raise failure(f"The Sentinel at {missing} does not know the master {self._target.sentinel}.")
        if len(set(masters.values())) > 1:
            named = ", ".join(f"{address} names {master}" for address, master in sorted(masters.items()))
            raise failure(f"The Sentinels disagree: {named}. fix: wait until a failover has ended, and try again")
        kept = ("quorum", *SENTINEL_SETTINGS)
        return {address: {name: fields[name] for name in kept} for address, fields in found.items()}

    async def switch_off(self, state: QuorumState) -> None:
        """Remove the master from all Sentinels. Those of `storage_url` are the last: they know the others."""
        seeds = [str(seed) for seed in self._target.seeds]
        found = await self._monitoring([*state.redis_elections, *seeds])
        for address in sorted(found, key=seeds.__contains__):
            if found[address]:
                await self._ask(address, ("SENTINEL", "REMOVE", self._target.sentinel))
        copies = {copy for shard in state.shards for copy in shard.copies}
        for address in found:
            (masters,) = await self._ask(address, ("SENTINEL", "MASTERS"))
            for fields in map(read_pairs, masters):
                if f"{fields['ip']}:{fields['port']}" in copies:
                    name = fields["name"]
                    raise failure(f"The Sentinel at {address} still monitors {name}. fix: name it in the URL: …/{name}")

    async def switch_on(self, state: QuorumState) -> None:
        """Let all Sentinels monitor the present master."""
        name = self._target.sentinel
        master = read_address(state.shards[0].master)
        access = self._target.access
        password = access.read_password()
        for address, settings in state.redis_elections.items():
            changes: list[tuple[str, str | bytes]] = [(each, settings[each]) for each in SENTINEL_SETTINGS]
            changes += [("auth-user", access.username)] if access.username else []
            changes += [("auth-pass", password)] if password else []
            monitor = ("SENTINEL", "MONITOR", name, *master, settings["quorum"])
            await self._ask(address, monitor, ignored="Duplicate")
            await self._ask(address, *(("SENTINEL", "SET", name, *change) for change in changes))
        replicas = len(state.shards[0].copies) - 1
        deadline_s = time.monotonic() + KNOWS_REPLICAS_S
        while True:
            found = await self._monitoring(state.redis_elections)
            wrong = [
                address
                for address, fields in found.items()
                if not fields or (fields["ip"], int(fields["port"])) != master or int(fields["num-slaves"]) < replicas
            ]
            if not wrong:
                return
            if time.monotonic() > deadline_s:
                raise failure(f"The Sentinel at {wrong[0]} does not know {master} and all its replicas. fix: try again")
            await asyncio.sleep(LOOK_S)

    async def _monitoring(self, addresses: Iterable[str]) -> dict[str, dict[str, str]]:
        """What each Sentinel reports about the master, also those that only other Sentinels know. Empty: nothing."""
        name = self._target.sentinel
        found = dict[str, dict[str, str]]()
        asked = list(addresses)
        while asked and len(found) < SENTINELS_MAX:
            address = asked.pop(0)
            if address in found:
                continue
            replies = await self._ask(
                address, ("SENTINEL", "MASTER", name), ("SENTINEL", "SENTINELS", name), ignored="No such master"
            )
            master, others = replies
            found[address] = {} if master is None else read_pairs(master)
            asked += [f"{other['ip']}:{other['port']}" for other in map(read_pairs, others or ())]
        return found

    async def _ask(self, address: str, *commands: Sequence[Argument], ignored: str = "") -> list[Any]:
        try:
            return await ask_all(read_address(address), self._target.seed_access, *commands, ignored=ignored)
        except OSError as error:
            raise failure(
                f"The Sentinel at {address} does not reply: {error or 'timeout'}. It could select a master later."
                f" fix: start it, or run SENTINEL RESET {self._target.sentinel} at the others"
            ) from None


class ClusterElections(RedisElections):
    """Those of a Redis Cluster."""

    def __init__(self, access: Access, nodes: Sequence[str]) -> None:
        self._access = access
        self._nodes = nodes

    async def settings(self) -> Before:
        """The present settings of all nodes."""
        found = {}
        for node in self._nodes:
            pairs = await self._ask(node, *(("CONFIG", "GET", name) for name in NO_MIGRATION | NO_FAILOVER))
            found[node] = {name.decode(): value.decode() for name, value in pairs}
        return found

    async def prepare(self) -> None:
        """A replica must not move to another master: the copy lists would not name it."""
        await self._set(dict.fromkeys(self._nodes, NO_MIGRATION))

    async def switch_off(self, state: QuorumState) -> None:
        """No replica becomes a master by itself."""
        await self._set(dict.fromkeys(self._nodes, NO_MIGRATION | NO_FAILOVER))

    async def switch_on(self, state: QuorumState) -> None:
        """Replicas become masters by themselves, if they did before."""
        await self._set(state.redis_elections)

    async def _set(self, wanted: Mapping[str, Mapping[str, str]]) -> None:
        for node, settings in wanted.items():
            await self._ask(node, *(("CONFIG", "SET", *each) for each in settings.items()))
            await self._ask(node, ("CONFIG", "REWRITE"), ignored=NO_FILE)
        present = await self.settings()
        for node, settings in wanted.items():
            for name, value in settings.items():
                if present[node][name] != value:
                    raise failure(f"{node} has {name} {present[node][name]}, not {value}. fix: try again")

    async def _ask(self, node: str, *commands: Sequence[Argument], ignored: str = "") -> list[Any]:
        try:
            return await ask_all(read_address(node), self._access, *commands, ignored=ignored)
        except OSError as error:
            raise failure(f"Redis at {node} does not reply: {error or 'timeout'}. fix: start it") from None


def elections_of(target: Target, nodes: Sequence[str], *, redis_cluster: bool) -> RedisElections:
    """What selects the masters of `storage_url` without voters."""
    if redis_cluster:
        return ClusterElections(target.access, nodes)
    return SentinelElections(target) if target.sentinel else RedisElections()


async def ask_all(address: Address, access: Access, *commands: Sequence[Argument], ignored: str = "") -> list[Any]:
    """Send commands to one server, and return the replies. Raises OSError or `StorageError`.

    An error reply that contains `ignored` is None.
    """
    replies = await replies_of(address, access, *commands)
    for index, (command, reply) in enumerate(zip(commands, replies, strict=True)):
        if isinstance(reply, Exception):
            if not ignored or ignored not in str(reply):
                raise failure(f"{address} rejects {command[0]!s} {command[1]!s}: {reply}")
            replies[index] = None
    return replies
