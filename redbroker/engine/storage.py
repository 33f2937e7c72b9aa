"""The interface of the storage: what topics, logs, groups and the janitor need from Redis.

`RedisStorage` (`redis/storage.py`) implements it for every form of Redis, and `MemoryStorage` (`memory/storage.py`) for
tests without a server. Both send the same scripts (`scripts.py`) with the same keys (`keys.py`).

    reply = await storage.run(script("store_group_summary"), (keys.groups, keys.changed_groups), arguments)
    value = await storage.call(keys.state, "HGET", keys.state, "next")

Each call returns a future at once. It ends with the reply (bytes, int, list or None) or with a `KafkaError`. Calls
whose first key has the same hash slot run in the order in which they were sent.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from redbroker.engine.idleness import Idleness
    from redbroker.engine.scripts import Script
    from redbroker.metrics import RedisStats

Argument = bytes | str | int | memoryview | bytearray
"""One argument of a command or script."""

ReplicaSource = Literal["setting", "cluster", "sentinel", "seen", "voters"]
"""Where the number of replicas comes from. `seen`: the most that were ever connected (see `replica_counts.py`)."""


class Address(NamedTuple):
    """A server's address: a host and its port, or the path of a unix socket and port 0."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}" if self.port else self.host


def parse_address(address: str) -> Address:
    """Parse `host:port` or `[v6]:port`."""
    host, _, port = address.rpartition(":")
    return Address(host.strip("[]"), int(port))


class StorageError(KafkaError):
    """The storage cannot be opened; the message is one sentence that names the setting to change."""


class PendingReply(asyncio.Future[Any]):
    """The future that a call returns."""

    may_have_run: bool = False
    """The call was sent before, and its reply was lost: although it fails now, it may have changed data."""


class VotedShard(Protocol):
    """The Redis servers that hold the same data, as voters have stored them. Each is named `host:port`."""

    @property
    def master(self) -> str:
        """The server that accepts writes."""

    @property
    def copies(self) -> Sequence[str]:
        """All servers, including the master."""

    @property
    def in_sync(self) -> Collection[str]:
        """The servers that have each acknowledged write."""

    @property
    def slots(self) -> Sequence[tuple[int, int]]:
        """The first and last hash slot of each of its ranges."""


class VotedState(Protocol):
    """What the core reads of the state that voters have stored. The object stays the same until that state changes."""

    @property
    def cluster_id(self) -> str:
        """Changes if the cluster is created again."""

    @property
    def voters(self) -> Mapping[int, str]:
        """The address of each voter, by its number."""

    @property
    def shards(self) -> Sequence[VotedShard]:
        """All shards, in a fixed order."""

    @property
    def redis_cluster(self) -> bool:
        """Whether the servers form a Redis Cluster. Otherwise each shard is a single server with replicas."""


class Storage(Protocol):
    """One or more Redis masters behind one interface. A call goes to the master that serves its first key."""

    stats: RedisStats
    """Counters for the metrics."""
    idleness: Idleness
    """Whether this process is an idle sender, whose polls pause."""
    mixes_slots: bool  # whether a script may have keys of several slots
    database: int
    keeps_in_sync: bool
    """Voters keep a list of in-sync copies, and `run_acked` waits for all of these. This can be the master alone."""
    service: Any  # None, unless it is a service that forbids INFO in scripts (`redis/service/`)

    @property
    def cluster(self) -> bool:
        """Whether each key belongs to the master of its hash slot. Otherwise, one server has all keys, for now."""

    def call(self, key: bytes, *command: Argument, fail_fast: bool = False) -> asyncio.Future[Any]:
        """Send one command to the master of `key`. After a lost connection it may run twice.

        With `fail_fast`, the call fails as soon as its master hangs: after a tenth of `storage_timeout_ms` without any
        reply. Use it for reads from several masters whose results are returned together, so that one that hangs does
        not delay the others. With a single master it has no effect.
        """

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
        """Run a script on the master of `keys[0]`: all of it, or nothing.

        After a lost connection the script is sent again and may run twice. With `once` it is never sent again: the call
        fails with REQUEST_TIMED_OUT if it is unknown whether the script has run. `fail_fast`: see `call`.

        `on_done` is added as a callback to the future, and is for a caller that expects no other calls soon. On an idle
        connection, neither the write nor this callback then waits for the next iteration of the event loop.
        With `is_followed`, it is not written at once, because the caller submits another command and calls `flush`.
        """

    def flush(self, slot: int) -> None:
        """Send the commands that were submitted for the master of a hash slot now.

        Without this call they are sent a little later, in the next iteration of the event loop.
        """

    def forget_unused_calls(self) -> None:
        """Drop what is cached for the script calls that were not made since the last call of this method."""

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

        The result is a pair: the script's reply, and the number of replicas that have acknowledged. The caller must
        check this number, because it may be too small. With voters, it is at least 1 if all in-sync copies have the
        writes and there are enough of them, even if the master is the only one.
        """

    def each_master(self, *command: Argument, fail_fast: bool = False) -> dict[str, asyncio.Future[Any]]:
        """Send one command to every master. Returns the calls by address; each ends, or fails, on its own."""

    def slots(self) -> dict[str, int]:
        """Return one hash slot of each master, by the master's address."""

    def master_of(self, key: bytes) -> Address:
        """Return the address of the master that serves a key now."""

    def non_replicas(self, slot: int) -> bytes:
        """Return the clients that replicate from the master of a slot but are no replicas, such as migration tools.

        Scripts that count the replicas in INFO use this to leave them out. So each is written as in INFO,
        `:ip=HOST,port=PORT,`, with spaces between them. The result is usually empty.
        """

    def replication_clients(self, server: str, info: bytes) -> tuple[list[Address], list[Address]]:
        """Split the replication clients in a master's INFO reply into its replicas and the others."""

    @property
    def quorum(self) -> VotedState | None:
        """What the voters had stored at the last refresh of the masters; None if there are no voters."""

    async def find_stalled_slots(self, wait_s: float) -> dict[int, str]:
        """Return the master of each slot of a Redis Cluster that stays open for `wait_s`, while no key moves."""

    async def rejections(self, timeout_s: float | None = None) -> dict[str, str]:
        """Return why masters reject all writes, by address: a key of `REJECTIONS`. Healthy masters are omitted."""

    @property
    def last_reply_s(self) -> float:
        """When any master last sent something, on the event loop's clock; 0 without a connection."""


def parse_hash(reply: Sequence[bytes]) -> dict[str, bytes]:
    """Return the fields and values of an HGETALL reply."""
    return {name.decode(): value for name, value in zip(reply[::2], reply[1::2], strict=True)}


def parse_info(reply: bytes) -> dict[str, str]:
    """Return the fields of an INFO reply, whose lines are `name:value`."""
    fields = {}
    for line in reply.decode(errors="replace").splitlines():
        name, colon, value = line.partition(":")
        if colon:
            fields[name] = value.strip()
    return fields
