"""Switches the elections of Sentinel or of a Redis Cluster off, and on again (`redbroker cluster adopt`).

    Sentinel        SENTINEL REMOVE, and SENTINEL MONITOR with the settings that it had
    Redis Cluster   cluster-replica-no-failover and cluster-allow-replica-migration of each node
    one master      there is nothing to switch

Each change can be repeated, and is checked on every server afterwards.
"""

import asyncio
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any

from redbroker.engine.redis.queries import ask_allowing_errors, read_pairs
from redbroker.engine.redis.target import Access, Target
from redbroker.engine.storage import Address, Argument, parse_address
from redbroker.features.quorum.changes import command_error
from redbroker.features.quorum.rules.state import QuorumState

REPLICA_DISCOVERY_S = 20.0
"""Sentinel reads the replicas of a master every 10 s."""
POLL_INTERVAL_S = 0.2
SENTINELS_MAX = 64
SENTINEL_SETTINGS = ("down-after-milliseconds", "failover-timeout", "parallel-syncs")
NO_MIGRATION = {"cluster-allow-replica-migration": "no"}
NO_FAILOVER = {"cluster-replica-no-failover": "yes"}
NO_CONFIG_FILE = "without a config file"

SettingsByServer = dict[str, dict[str, str]]
"""The settings of each Sentinel or node while it selects masters."""


class RedisElections:
    """Switches the elections by Redis off and on. This base class does nothing: it is for a master without Sentinel."""

    async def read_settings(self) -> SettingsByServer:
        """Return the present election settings of each server, which `switch_on` restores later."""
        return {}

    async def prepare(self) -> None:
        """Ensure that replicas stay with their master. Call this before the voters begin to watch the servers."""

    async def switch_off(self, state: QuorumState) -> None:
        """Stop Redis or Sentinel from selecting masters. Raises `StorageError`; the call can be repeated."""

    async def switch_on(self, state: QuorumState) -> None:
        """Let Redis or Sentinel select masters as before. Raises `StorageError`; the call can be repeated."""


class SentinelElections(RedisElections):
    """Switches the elections of Sentinel off and on."""

    def __init__(self, target: Target) -> None:
        self._target = target

    async def read_settings(self) -> SettingsByServer:
        """Return the settings with which each Sentinel monitors the master.

        Raises `StorageError` if a Sentinel does not reply or does not know the master, or if two name different ones.
        """
        reports = await self._read_master_reports(map(str, self._target.seeds))
        for address, fields in reports.items():
            if not fields:
                raise command_error(f"The Sentinel at {address} does not know the master {self._target.sentinel}.")
        masters = {address: f"{fields['ip']}:{fields['port']}" for address, fields in reports.items()}
        if len(set(masters.values())) > 1:
            opinions = ", ".join(f"{address} names {master}" for address, master in sorted(masters.items()))
            raise command_error(
                f"The Sentinels disagree: {opinions}. fix: wait until a failover has ended, and try again"
            )
        settings = {}
        for address, fields in reports.items():
            settings[address] = {name: fields[name] for name in ("quorum", *SENTINEL_SETTINGS)}
        return settings

    async def switch_off(self, state: QuorumState) -> None:
        """Remove the master from all Sentinels. Raises `StorageError` if one still monitors a copy under another name.

        The Sentinels in `storage_url` are changed last. The others are found through them, so they must still know the
        others if the command is interrupted and repeated.
        """
        seeds = [str(seed) for seed in self._target.seeds]
        reports = await self._read_master_reports([*state.redis_elections, *seeds])
        for address in sorted(reports, key=lambda address: address in seeds):
            if reports[address]:  # it still monitors the master
                await self._ask(address, ("SENTINEL", "REMOVE", self._target.sentinel))
        copies = set(state.all_copies)
        for address in reports:
            (masters,) = await self._ask(address, ("SENTINEL", "MASTERS"))
            for fields in map(read_pairs, masters):
                if f"{fields['ip']}:{fields['port']}" in copies:
                    name = fields["name"]
                    raise command_error(
                        f"The Sentinel at {address} still monitors {name}. fix: name it in the URL: …/{name}"
                    )

    async def switch_on(self, state: QuorumState) -> None:
        """Let all Sentinels monitor the present master with their old settings, and wait until they know its copies."""
        name = self._target.sentinel
        master = parse_address(state.shards[0].master)
        access = self._target.access
        password = access.read_password()
        for address, settings in state.redis_elections.items():
            changes: list[tuple[str, str | bytes]] = [(setting, settings[setting]) for setting in SENTINEL_SETTINGS]
            if access.username:
                changes.append(("auth-user", access.username))
            if password:
                changes.append(("auth-pass", password))
            monitor = ("SENTINEL", "MONITOR", name, *master, settings["quorum"])
            # "Duplicate" means that this Sentinel monitors the master already.
            await self._ask(address, monitor, ignored_error="Duplicate")
            await self._ask(address, *(("SENTINEL", "SET", name, *change) for change in changes))
        await self._wait_for_discovery(state.redis_elections, master, replica_count=len(state.shards[0].copies) - 1)

    async def _wait_for_discovery(self, sentinels: Collection[str], master: Address, replica_count: int) -> None:
        """Wait until all Sentinels know the master and so many replicas. Raises `StorageError` if it takes too long."""

        def knows_all(fields: dict[str, str]) -> bool:
            if not fields:
                return False
            return (fields["ip"], int(fields["port"])) == master and int(fields["num-slaves"]) >= replica_count

        deadline_s = time.monotonic() + REPLICA_DISCOVERY_S
        while True:
            reports = await self._read_master_reports(sentinels)
            behind = [address for address, fields in reports.items() if not knows_all(fields)]
            if not behind:
                return
            if time.monotonic() > deadline_s:
                raise command_error(
                    f"The Sentinel at {behind[0]} does not know {master} and all its replicas. fix: try again"
                )
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _read_master_reports(self, addresses: Iterable[str]) -> dict[str, dict[str, str]]:
        """Return what each Sentinel reports about the master, by address; an empty dict if it does not monitor it.

        This asks these Sentinels, and also all that they know, up to `SENTINELS_MAX`.
        """
        name = self._target.sentinel
        reports: dict[str, dict[str, str]] = {}
        to_ask = list(addresses)
        while to_ask and len(reports) < SENTINELS_MAX:
            address = to_ask.pop(0)
            if address in reports:
                continue
            replies = await self._ask(
                address, ("SENTINEL", "MASTER", name), ("SENTINEL", "SENTINELS", name), ignored_error="No such master"
            )
            master, others = replies
            reports[address] = {} if master is None else read_pairs(master)
            to_ask += [f"{other['ip']}:{other['port']}" for other in map(read_pairs, others or ())]
        return reports

    async def _ask(self, address: str, *commands: Sequence[Argument], ignored_error: str = "") -> list[Any]:
        """Send commands to a Sentinel, and return the replies. An error reply with `ignored_error` becomes None.

        Raises `StorageError` for any other error reply, or if the Sentinel does not reply.
        """
        try:
            return await ask_all(
                parse_address(address), self._target.seed_access, *commands, ignored_error=ignored_error
            )
        except OSError as error:
            reason = str(error) or "timeout"  # a TimeoutError has no message
            raise command_error(
                f"The Sentinel at {address} does not reply: {reason}. It could select a master later."
                f" fix: start it, or run SENTINEL RESET {self._target.sentinel} at the others"
            ) from None


class ClusterElections(RedisElections):
    """Switches the elections of a Redis Cluster off and on."""

    def __init__(self, access: Access, nodes: Sequence[str]) -> None:
        self._access = access
        self._nodes = nodes

    async def read_settings(self) -> SettingsByServer:
        """Return the present settings of each node for failovers and for the migration of replicas."""
        settings = {}
        for node in self._nodes:
            pairs = await self._ask(node, *(("CONFIG", "GET", name) for name in NO_MIGRATION | NO_FAILOVER))
            settings[node] = {name.decode(): value.decode() for name, value in pairs}
        return settings

    async def prepare(self) -> None:
        """Forbid replicas to move to another master, because that master's acks=all would not wait for them."""
        await self._apply_settings(dict.fromkeys(self._nodes, NO_MIGRATION))

    async def switch_off(self, state: QuorumState) -> None:
        """Forbid replicas to become a master by themselves, and to move to another master."""
        await self._apply_settings(dict.fromkeys(self._nodes, NO_MIGRATION | NO_FAILOVER))

    async def switch_on(self, state: QuorumState) -> None:
        """Restore the settings that each node had before `cluster adopt`."""
        await self._apply_settings(state.redis_elections)

    async def _apply_settings(self, settings_by_node: Mapping[str, Mapping[str, str]]) -> None:
        """Set the settings of each node, also in its config file if it has one. Raises `StorageError` if one fails."""
        for node, settings in settings_by_node.items():
            await self._ask(node, *(("CONFIG", "SET", *setting) for setting in settings.items()))
            await self._ask(node, ("CONFIG", "REWRITE"), ignored_error=NO_CONFIG_FILE)
        present = await self.read_settings()
        for node, settings in settings_by_node.items():
            for name, value in settings.items():
                if present[node][name] != value:
                    raise command_error(f"{node} has {name} {present[node][name]}, not {value}. fix: try again")

    async def _ask(self, node: str, *commands: Sequence[Argument], ignored_error: str = "") -> list[Any]:
        """Send commands to a node, and return the replies. An error reply that contains `ignored_error` becomes None.

        Raises `StorageError` for any other error reply, or if the node does not reply.
        """
        try:
            return await ask_all(parse_address(node), self._access, *commands, ignored_error=ignored_error)
        except OSError as error:
            reason = str(error) or "timeout"  # a TimeoutError has no message
            raise command_error(f"Redis at {node} does not reply: {reason}. fix: start it") from None


def select_elections(target: Target, nodes: Sequence[str], *, redis_cluster: bool) -> RedisElections:
    """Return the switch for what selects masters without voters: Redis Cluster, Sentinel, or nothing."""
    if redis_cluster:
        return ClusterElections(target.access, nodes)
    return SentinelElections(target) if target.sentinel else RedisElections()


async def ask_all(
    address: Address, access: Access, *commands: Sequence[Argument], ignored_error: str = ""
) -> list[Any]:
    """Send commands to one server, and return the replies. Raises OSError if the connection fails.

    An error reply raises `StorageError`. But if its message contains `ignored_error`, None is returned in its place.
    """
    replies = await ask_allowing_errors(address, access, *commands)
    for index, (command, reply) in enumerate(zip(commands, replies, strict=True)):
        if isinstance(reply, Exception):
            is_ignored = ignored_error and ignored_error in str(reply)
            if not is_ignored:
                raise command_error(f"{address} rejects {command[0]!s} {command[1]!s}: {reply}")
            replies[index] = None
    return replies
