"""Checks Redis servers before they become copies. Nothing is changed here.

A copy takes over all data of its master, and deletes its own. So a server with other data is rejected, unless it is
named in `overwrite`.
"""

import asyncio
import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from redbroker.engine.health.findings import Finding
from redbroker.engine.keys import copies_key
from redbroker.engine.redis.checks import check_version
from redbroker.engine.redis.queries import ask, describe_connection_error, read_pairs
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_address, parse_info
from redbroker.features.quorum.changes import command_error
from redbroker.features.quorum.redis.checks import check_new_copy
from redbroker.features.quorum.rules.state import Shard

KEY_COUNT = re.compile(r"^db\d+:keys=(\d+)", re.M)


class ListVersion(NamedTuple):
    """Identifies a copy list. Versions compare field by field: the greatest is the newest."""

    epoch: int
    term: int
    step: int


@dataclass(frozen=True, slots=True)
class Server:
    """What a server reports."""

    address: str
    run_id: str
    keys: int
    """The number of its keys, without the copy list."""
    list_version: ListVersion | None
    """The version of its copy list. If it has one, it is, or was, a copy of a cluster with voters."""
    findings: Sequence[Finding]
    info: dict[str, str]

    def is_contained_in(self, master: Server) -> bool:
        """Return whether the master has all data of this server, so that nothing is lost if the data is replaced.

        That is so if this server is empty, or if it is at or behind the end of the master's present or previous
        replication history.
        """
        offset = int(self.info["master_repl_offset"])
        if not self.keys:
            return True
        histories = (("master_replid", "master_repl_offset"), ("master_replid2", "second_repl_offset"))
        for id_field, end_field in histories:
            if self.info["master_replid"] == master.info[id_field] and offset <= int(master.info[end_field]):
                return True
        return False


async def examine(addresses: Iterable[str], access: Access) -> dict[str, Server]:
    """Return what each server reports, by its address.

    Raises `StorageError` if one does not reply, is too old, or is there twice under two names.
    """
    names = list(addresses)
    reports = await asyncio.gather(*(_examine_server(name, access) for name in names))
    servers = dict(zip(names, reports, strict=True))
    names_by_run_id: dict[str, str] = {}
    for name, server in servers.items():
        first_name = names_by_run_id.setdefault(server.run_id, name)
        if first_name != name:
            raise command_error(f"{first_name} and {name} are the same server. fix: name it once")
    return servers


async def _examine_server(name: str, access: Access) -> Server:
    """Read the INFO, copy list and configuration of a server. Raises `StorageError` if it is unreachable or too old.

    The copy list is the key in which voters name the servers that acks=all waits for. Only a server that has belonged
    to a cluster with voters has one.
    """
    commands = (("INFO",), ("HMGET", copies_key(), "epoch", "term", "step"), ("CONFIG", "GET", "*"))
    try:
        reply, copy_list, config_reply = await ask(parse_address(name), access, *commands, optional=len(commands))
    except OSError as error:
        reason = describe_connection_error(error)
        raise command_error(
            f"Redis at {name} does not reply ({reason}). fix: start it, or correct the address"
        ) from None
    if reply is None:
        raise command_error(f"{name} rejects INFO. fix: name a Redis server, not a voter, and a user who may run INFO")
    info = parse_info(reply)
    check_version(name, info)
    config = read_pairs(config_reply) if config_reply else None
    info_lines = reply.decode(errors="replace").replace("\r", "")
    key_count = sum(map(int, KEY_COUNT.findall(info_lines)))
    list_version = None
    if copy_list and None not in copy_list:
        list_version = ListVersion(*map(int, copy_list))
        key_count -= 1  # the copy list is no data
    return Server(
        address=name,
        run_id=info["run_id"],
        keys=key_count,
        list_version=list_version,
        findings=check_new_copy(name, info, config),
        info=info,
    )


async def read_list_epoch(copy: str, shard: Shard, access: Access) -> int:
    """Return the epoch in the copy list of a server: the key in which voters name the copies that acks=all waits for.

    Returns 0 if the server has no such key, as after a lost disk, or if it does not reply.
    """
    first_slot = shard.slots[0][0]
    # The key has another name in a Redis Cluster. Ask for both names: a rejected command gives None.
    keys = (copies_key(), copies_key(first_slot))
    commands = (("READONLY",), *(("HGET", key, "epoch") for key in keys))
    with suppress(OSError, StorageError):
        _, *epochs = await ask(parse_address(copy), access, *commands, optional=len(commands))
        return max(int(epoch or 0) for epoch in epochs)
    return 0


def check_data(master: Server, others: Iterable[Server], overwrite: Collection[str]) -> None:
    """Raise `StorageError` if one of `others` has data that the master may lack, unless it is in `overwrite`."""
    for server in others:
        if server.is_contained_in(master) or server.address in overwrite:
            continue
        keys = f"{server.keys:,} {'key' if server.keys == 1 else 'keys'}"
        if not master.keys:
            raise command_error(
                f"{server.address} has data ({keys}), and the master {master.address} is empty."
                f" fix: name {server.address} first, so that it becomes the master"
            )
        raise command_error(
            f"{server.address} has data ({keys}) that the master {master.address} may lack. As a copy, it would delete"
            f" them. fix: add --overwrite {server.address} if they are not needed"
        )


async def check_users(master: str, copies: Iterable[str], access: Access) -> None:
    """Reject copies that lack a Redis user of their master. Raises `StorageError`.

    Redis does not replicate users. After a failover to such a copy, workers, apps or replicas could not log in.
    """
    replicas = list(copies)
    calls = (ask(parse_address(name), access, ("ACL", "USERS"), optional=1) for name in (master, *replicas))
    (master_users,), *replica_replies = await asyncio.gather(*calls)
    for copy, (users,) in zip(replicas, replica_replies, strict=True):
        if users is None:  # the copy rejects ACL USERS, so its users cannot be checked
            continue
        if missing := sorted(set(master_users or ()) - set(users)):
            raise command_error(
                f"{copy} lacks Redis users that {master} has: {b', '.join(missing).decode()}. As the master, it would"
                " reject their processes. fix: create them there, and run ACL SAVE or CONFIG REWRITE"
            )
