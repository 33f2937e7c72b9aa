"""Checks Redis servers before they become copies. Nothing is changed here.

A copy takes over all data of its master, and deletes its own. So a server with other data is rejected, unless it is
named in `overwrite`.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass

from redbroker.engine.keys import copies_key
from redbroker.engine.quorum.changes import failure
from redbroker.engine.redis.checks import Finding, check_version
from redbroker.engine.redis.discovery import ask, read_pairs, reason
from redbroker.engine.redis.quorum_checks import check_new_copy
from redbroker.engine.redis.target import Access
from redbroker.engine.storage import StorageError, parse_info, read_address
from redbroker.machines.quorum.state import Shard

KEYS = re.compile(r"^db\d+:keys=(\d+)", re.M)


@dataclass(frozen=True, slots=True)
class Server:
    """What a server reports."""

    address: str
    run_id: str
    keys: int
    """The number of its keys, without the copy list."""
    list_of: tuple[int, int, int] | None
    """Epoch, term and step of its copy list: it is, or was, a copy of a cluster with voters."""
    findings: Sequence[Finding]
    info: dict[str, str]

    def continues(self, master: Server) -> bool:
        """Whether the master has all data of this server, so that nothing is lost if the data is replaced."""
        offset = int(self.info["master_repl_offset"])
        return not self.keys or any(
            self.info["master_replid"] == master.info[name] and offset <= int(master.info[end])
            for name, end in (("master_replid", "master_repl_offset"), ("master_replid2", "second_repl_offset"))
        )


async def examine(addresses: Iterable[str], access: Access) -> dict[str, Server]:
    """Ask servers. Raises `StorageError` if one does not reply, is too old, or is there twice under two names."""
    names = list(addresses)
    servers = dict(zip(names, await asyncio.gather(*(_examine(name, access) for name in names)), strict=True))
    by_run_id: dict[str, str] = {}
    for name, server in servers.items():
        if (other := by_run_id.setdefault(server.run_id, name)) != name:
            raise failure(f"{other} and {name} are the same server. fix: name it once")
    return servers


async def _examine(name: str, access: Access) -> Server:
    commands = (("INFO",), ("HMGET", copies_key(), "epoch", "term", "step"), ("CONFIG", "GET", "*"))
    try:
        reply, copy_list, config = await ask(read_address(name), access, *commands, optional=3)
    except OSError as error:
        raise failure(
            f"Redis at {name} does not reply ({reason(error)}). fix: start it, or correct the address"
        ) from None
    if reply is None:
        raise failure(f"{name} rejects INFO. fix: name a Redis server, not a voter, and a user who may run INFO")
    info = parse_info(reply)
    check_version(name, info)
    listed = tuple(map(int, copy_list)) if copy_list and None not in copy_list else None
    known = read_pairs(config) if config else None
    keys = sum(map(int, KEYS.findall(reply.decode(errors="replace").replace("\r", "")))) - (listed is not None)
    return Server(name, info["run_id"], keys, listed, check_new_copy(name, info, known), info)  # type: ignore[arg-type]


async def list_epoch(copy: str, shard: Shard, access: Access) -> int:
    """The epoch of the copy list in the data of a copy. 0: it has none, as after a lost disk, or does not reply."""
    keys = (copies_key(), copies_key(shard.slots[0][0]))  # the second one in a Redis Cluster
    asked = (("READONLY",), *(("HGET", key, "epoch") for key in keys))
    with suppress(OSError, StorageError):
        _, *epochs = await ask(read_address(copy), access, *asked, optional=3)
        return max(int(epoch or 0) for epoch in epochs)
    return 0


def check_data(master: Server, others: Iterable[Server], overwrite: Collection[str]) -> None:
    """Reject copies whose data the master lacks. Raises `StorageError`."""
    for server in others:
        if server.continues(master) or server.address in overwrite:
            continue
        keys = f"{server.keys:,} {'key' if server.keys == 1 else 'keys'}"
        if not master.keys:
            raise failure(
                f"{server.address} has data ({keys}), and the master {master.address} is empty."
                f" fix: name {server.address} first, so that it becomes the master"
            )
        raise failure(
            f"{server.address} has data ({keys}) that the master {master.address} may lack. As a copy, it would delete"
            f" them. fix: add --overwrite {server.address} if they are not needed"
        )


async def check_users(master: str, copies: Iterable[str], access: Access) -> None:
    """Reject copies that lack a Redis user of their master. Raises `StorageError`.

    Redis does not replicate users. After a failover to such a copy, workers, apps or replicas could not log in.
    """
    names = [master, *copies]
    replies = await asyncio.gather(*(ask(read_address(name), access, ("ACL", "USERS"), optional=1) for name in names))
    (expected,), *others = replies
    for copy, (users,) in zip(names[1:], others, strict=True):
        if users is not None and (missing := sorted(set(expected or ()) - set(users))):
            raise failure(
                f"{copy} lacks Redis users that {master} has: {b', '.join(missing).decode()}. As the master, it would"
                " reject their processes. fix: create them there, and run ACL SAVE or CONFIG REWRITE"
            )
