"""Carries out the steps of `redbroker/features/quorum/rules/shard.py` at a data server.

An order may arrive late: its server was paused, or the leader of the voters was replaced meanwhile. So it is sent on a
connection on which the run id was read, and only if the copy list there has no newer epoch:

    WATCH copies   HGET copies epoch
    MULTI   REPLICAOF … or CLUSTER FAILOVER TAKEOVER   name_copies.lua   CLIENT KILL   EXEC

A new master has its copy list from its first moment on, because both are one transaction. CLIENT KILL closes the
connections of workers, so they look for the present master.

In a Redis Cluster, replicas and a former master follow the new master without an order. Only one that does not is
ordered to.
"""

import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from redbroker.base.folded_log import Reminders
from redbroker.engine.redis.connection import CommandRejected, Connection, connected
from redbroker.engine.redis.queries import ask, ask_allowing_errors
from redbroker.engine.redis.target import Access
from redbroker.engine.redis.topology import read_redirect
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_address, parse_info
from redbroker.features.quorum import LUA
from redbroker.features.quorum.cluster_node import CLUSTER_CONFIG, build_name_config, read_myself, serves_slots
from redbroker.features.quorum.rules.shard import Follow, Lead
from redbroker.features.quorum.rules.state import Shard

ORDER_S = 0.5
REDIRECTS_MAX = 3
KILL_CLIENTS = ("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
KILL_LINK = ("CLIENT", "KILL", "TYPE", "master")
"""A replica reports its name when it connects to its master."""
TAKE_OVER = ("EVAL", "redis.set_repl(redis.REPL_NONE) return redis.call('CLUSTER', 'FAILOVER', 'TAKEOVER')", 0)
"""In a takeover, Valkey deletes the keys that are left of a moved slot. Outside this script, it would replicate the
command like a write, and the other replicas would take over, too, and crash. The deletions are still replicated."""
STRANDED_SLOTS = (
    "{copy} has slots that its successor {master} does not have, because it has failed just after their move. Their"
    " partitions have stopped. fix: with Valkey, run `CLUSTER MIGRATESLOTS SLOTSRANGE {ranges} NODE {master_id}` on"
    " {copy}; with Redis, move these ranges to {master} as docs/guides/grow-and-shrink.md shows"
)

log = logging.getLogger(__name__)


class Fenced(Exception):
    """A newer leader of the voters has written the copy list."""


class Orders:
    """Sends the commands that make a server a master or a replica, for the leader of the voters in one term.

    Each write of a copy list gets a higher step number, so a write that arrives late cannot replace a newer list.
    """

    def __init__(self, access: Access, term: int, *, redis_cluster: bool) -> None:
        self._access = access
        self._term = term
        self._redis_cluster = redis_cluster
        self._step = 0
        self._reminders = Reminders(log)

    async def lead(self, order: Lead, run_id: str, shard: Shard, key: bytes) -> tuple[str, int]:
        """Make `order.copy` the master, and write its copy list to `key`: the copies that acks=all waits for.

        Returns the server's replication id and offset at that moment. Raises `Fenced` if a newer leader of the voters
        has written the list, or OSError if it is unknown whether the order was carried out.
        """
        async with self._connect_to_run(order.copy, run_id) as connection:
            self._step += 1
            others = " ".join(sorted(order.required - {order.copy}))
            name_copies = script("name_copies", LUA).source
            write_list = ("EVAL", name_copies, 1, key, shard.epoch, self._term, self._step, others, int(order.promote))
            (info,) = await self._ask(connection, ("INFO", "replication"))
            if parse_info(info)["role"] == "master" or not order.promote:
                # Only write the list. If the server is a replica that must not be promoted, it rejects the write.
                (list_reply,) = await self._ask(connection, write_list)
            else:
                if self._redis_cluster:
                    # A replica takes over all slots of the master that it follows. After slots have moved, that master
                    # can belong to another shard.
                    (nodes,) = await self._ask(connection, ("CLUSTER", "NODES"))
                    if read_myself(nodes).follows.isdisjoint(shard.copies):
                        raise ConnectionError(f"{order.copy} is a replica of another shard")
                promote = TAKE_OVER if self._redis_cluster else ("REPLICAOF", "NO", "ONE")
                _, list_reply, _ = await self._run_transaction(
                    connection, key, shard.epoch, promote, write_list, KILL_CLIENTS
                )
            replication_id, offset = list_reply
            return replication_id.decode(), offset

    async def follow(self, order: Follow, run_id: str, epoch: int, key: bytes) -> None:
        """Make `order.copy` a replica of `order.master`.

        The replica is also configured to announce itself as `order.copy`, which is how the voters know it. While it
        connects to this master by itself, that is left to a later order. If it got its name during the handshake, it
        would wait for the reply to a command that it has not sent, until `repl-timeout`.

        Raises `Fenced` if its copy list at `key` has a newer epoch, or OSError if it was restarted or does not reply.
        """
        async with self._connect_to_run(order.copy, run_id) as connection:
            (reply,) = await self._ask(connection, ("INFO", "replication"))
            info = parse_info(reply)
            set_name = _build_config_command(build_name_config(order.copy))
            if info.get("master_link_status") == "up":
                await self._ask(connection, set_name, KILL_LINK)
            if self._redis_cluster:
                await self._ask(connection, _build_config_command(CLUSTER_CONFIG))
                await self._follow_in_cluster(connection, order.copy, order.master)
            else:
                if f"{info.get('master_host')}:{info.get('master_port')}" != order.master:
                    await self._ask(connection, set_name)  # REPLICAOF begins a new handshake
                follow = ("REPLICAOF", *parse_address(order.master))
                await self._run_transaction(connection, key, epoch, follow, KILL_CLIENTS)

    async def delete_list(self, master: str, key: bytes) -> None:
        """Delete a copy list whose slot moves from `master` to another one. Raises ConnectionError if that fails.

        The key may be at either of them, so this follows redirections.
        """
        delete = ("DEL", key)
        address = parse_address(master)
        asking = False
        for _ in range(REDIRECTS_MAX):
            commands = [("ASKING",), delete] if asking else [delete]
            *_, reply = await ask_allowing_errors(address, self._access, *commands, timeout_s=ORDER_S)
            if not isinstance(reply, Exception):
                return
            if not str(reply).startswith(("MOVED", "ASK ")):
                break
            _, redirected_address = read_redirect(str(reply), address)
            address = redirected_address or address
            asking = str(reply).startswith("ASK ")
        raise ConnectionError(f"the old copy list cannot be deleted: {reply}")

    async def _follow_in_cluster(self, connection: Connection, copy: str, master: str) -> None:
        """Attach a replica in a Redis Cluster to `master` if it follows another node, and disconnect its clients.

        If the server is still a master with slots, it is not attached: Redis makes it a replica when it notices that
        they have another master. But if some have moved to another shard, it can remain a master without slots.
        If `master` has missed that slots have arrived, the server keeps these, with their only data. That is logged.

        Nothing is attached either if `master` serves no slots. This may then be a late order of a former leader of the
        voters, and `master` a former master that lacks writes.
        """
        (nodes,) = await self._ask(connection, ("CLUSTER", "NODES"))
        (master_id,) = await ask(parse_address(master), self._access, ("CLUSTER", "MYID"), timeout_s=ORDER_S)
        myself = read_myself(nodes)
        if myself.master != master_id.decode() and serves_slots(nodes, master_id):
            if myself.slots:
                ranges = " ".join(f"{first} {last}" for first, last in myself.slots)
                message = STRANDED_SLOTS.format(copy=copy, master=master, ranges=ranges, master_id=master_id.decode())
                self._reminders.warn("%s", message)
                return  # the operator's connection must stay open
            set_name = _build_config_command(build_name_config(copy))
            await self._ask(connection, set_name, ("CLUSTER", "REPLICATE", master_id))  # this begins a new handshake
        await self._ask(connection, KILL_CLIENTS)

    @asynccontextmanager
    async def _connect_to_run(self, copy: str, run_id: str) -> AsyncIterator[Connection]:
        """Connect to a copy for the block. Raises ConnectionError if it has another run id: it was restarted."""
        async with connected(parse_address(copy), self._access, ORDER_S) as connection:
            (server,) = await self._ask(connection, ("INFO", "server"))
            if parse_info(server)["run_id"] != run_id:
                raise ConnectionError(f"{copy} was restarted")
            yield connection

    async def _run_transaction(
        self, connection: Connection, key: bytes, epoch: int, *commands: Sequence[Any]
    ) -> list[Any]:
        """Run the commands atomically, and return their results.

        Raises `Fenced` if the copy list has a newer epoch, and ConnectionError if the list changes meanwhile.
        """
        if self._redis_cluster:
            await self._ask(connection, ("READONLY",))
        _, stored_epoch = await self._ask(connection, ("WATCH", key), ("HGET", key, "epoch"))
        if int(stored_epoch or 0) > epoch:
            raise Fenced(f"the copy list has epoch {int(stored_epoch)}, not {epoch}")
        *_, results = await self._ask(connection, ("MULTI",), *commands, ("EXEC",))
        if results is None:
            raise ConnectionError("the copy list has changed meanwhile")
        for result in results:
            if isinstance(result, Exception):
                raise _translate_rejection(CommandRejected(str(result)))
        return results  # type: ignore[no-any-return]

    async def _ask(self, connection: Connection, *commands: Sequence[Any]) -> list[Any]:
        """Send commands, and return their replies. An error reply raises `Fenced` or `CommandRejected`."""
        try:
            return await connection.request(*commands, timeout_s=ORDER_S)
        except CommandRejected as error:
            raise _translate_rejection(error) from None


def _build_config_command(config: Mapping[str, str]) -> list[str]:
    """Return the CONFIG SET command for these settings."""
    command = ["CONFIG", "SET"]
    for name, value in config.items():
        command += [name, value]
    return command


def _translate_rejection(error: CommandRejected) -> Exception:
    """Return `Fenced` for the FENCED error of `name_copies.lua`, and any other error unchanged."""
    return Fenced(str(error)) if str(error).startswith("FENCED") else error
