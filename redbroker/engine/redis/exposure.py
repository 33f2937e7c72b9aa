"""Finds out who else can use Redis: without a password, by listening, with more permissions than needed, or by a known hole.

Only `redbroker doctor` runs these checks. None of them needs CONFIG or ACL, which managed services forbid.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from redbroker.base.errors import KafkaError
from redbroker.engine.redis.checks import Finding
from redbroker.engine.redis.discovery import ask
from redbroker.engine.redis.permissions import ARGUMENTS, CHECK, read_check
from redbroker.engine.redis.probes import try_each
from redbroker.engine.redis.url_options import IGNORED, read_options
from redbroker.engine.storage import Address, parse_info, read_address
from redbroker.engine.storage_url import is_embedded, plain_url
from redbroker.security.addresses import is_loopback

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.target import Access, Target
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

FIXED = {
    "redis": ((7, 2, 16), (7, 4, 11), (8, 2, 9), (8, 4, 6), (8, 6, 6), (8, 8, 2), (8, 10, 1)),
    "valkey": ((7, 2, 14), (8, 0, 10), (8, 1, 9), (9, 0, 5), (9, 1, 2)),
    "redis cluster": ((7, 2, 17), (7, 4, 12), (8, 2, 11), (8, 4, 8), (8, 6, 8), (8, 8, 4), (8, 10, 3)),
    "valkey cluster": ((7, 2, 15), (8, 0, 12), (8, 1, 11), (9, 0, 7), (9, 1, 3)),
}
"""The first version of each release line without a known serious hole. Redis 8.0 has none.

With a serious hole, someone without administrators' permissions can run code on the server, or act as another user. The
versions are from the release notes of Redis and Valkey up to 26 October 2026, and from the CVE records up to December
2026. After a new serious hole, replace them. Those that count are in:

    scripts             CVE-2025-46817, 46818, 46819, 49844 and 67733, CVE-2026-23631 and 136155
    blocked clients     CVE-2026-23479
    RESTORE             CVE-2026-25243, 63639 and 66373
    TLS                 CVE-2026-56684 (Valkey) and 81934 (Redis), which may need no login
    PUBLISH, SPUBLISH   CVE-2026-136156, only in a Redis Cluster

Others only stop the server (CVE-2026-130822), or need administrators' permissions (CVE-2026-125943 and 125947).
"""
UNNEEDED = ("CONFIG GET", "CONFIG SET", "ACL SETUSER", "FLUSHALL", "KEYS", "MONITOR", "SHUTDOWN", "MODULE LOAD")
"""Commands that RedBroker never sends, or can do without. One of them is enough to take over or delete other data."""
TIMEOUT_S = 1.0


async def check_exposure(opened: Storage, settings: Settings) -> list[Finding]:
    """Check all masters, risks first. A check that the server does not allow is omitted."""
    if is_embedded(settings.storage_url):
        return []
    storage = cast("RedisStorage", opened)
    access = storage.target.access
    addresses = [master.address for master in storage.topology.masters]
    remote = [address for address in addresses if address.port and not is_loopback(address.host)]
    found = [finding for address in remote for finding in check_encryption(address, access, settings)]
    if unused := ", ".join(name for name in read_options(plain_url(settings.storage_url)) if name in IGNORED):
        found.append(Finding("note", "storage_url", f"ignored: {unused}", "this is for other clients", "remove it"))
    replies = await asyncio.gather(*(accepts_anyone(address, access) for address in remote))
    found += [open_to_anyone(address) for address, is_open in zip(remote, replies, strict=True) if is_open]
    if storage.topology.quorum is not None:
        voters = [read_address(voter) for voter in storage.topology.quorum.voters.values()]
        found += await _check_voters([each for each in voters if not is_loopback(each.host)], storage.target)
    for server, call in storage.each_master("INFO", "server").items():
        try:
            found += check_version(server, parse_info(await call))
        except KafkaError:
            continue  # `inspect` reports it
    if remote or access.username:
        found += await _check_unneeded(storage, settings)
    return sorted(found, key=lambda finding: finding.level != "risk")


def check_encryption(address: Address, access: Access, settings: Settings) -> Iterable[Finding]:
    """Check the connection to a server on another machine."""
    if access.tls is None:
        yield Finding(
            "note",
            str(address),
            "the connection to Redis is not encrypted",
            "the network can read and change records, and read the password",
            "use rediss:// in storage_url, and set storage_tls_ca_file",
        )
    elif (options := ", ".join(sorted(access.tls.weakened_by))) or not settings.storage_tls_verify:
        yield Finding(
            "note",
            str(address),
            f"storage_url has {options}" if options else "storage_tls_verify is false",
            "another server can pretend to be this one, and receives records and the password",
            f"set storage_tls_ca_file, and remove {options or 'storage_tls_verify'}",
        )


async def accepts_anyone(address: Address, access: Access) -> bool:
    """True if the server replies to a client that has not logged in."""
    anonymous = replace(access, username="", password="", password_file=None, credentials=None, database=0)
    try:
        await ask(address, anonymous, ("PING",), timeout_s=TIMEOUT_S)
    except (OSError, KafkaError):
        return False
    return True


async def _check_voters(addresses: list[Address], target: Target) -> list[Finding]:
    replies = await asyncio.gather(*(accepts_anyone(address, target.seed_access) for address in addresses))
    return [
        Finding(
            "risk",
            str(address),
            "this voter accepts clients without a password",
            "each machine that can connect can select another master, which may lack records",
            "set storage_voters_password_file for all voters, workers and apps",
        )
        for address, is_open in zip(addresses, replies, strict=True)
        if is_open
    ]


def open_to_anyone(address: Address) -> Finding:
    """The finding that a server on another machine needs no password."""
    return Finding(
        "risk",
        str(address),
        "Redis accepts clients without a password",
        "each machine that can connect can read, change and delete all records",
        "redbroker doctor --redis-acl worker prints a user for RedBroker; then: ACL SETUSER default off",
    )


def check_version(server: str, info: Mapping[str, str]) -> Iterable[Finding]:
    """Find versions with a known serious hole."""
    name = info.get("server_name", "redis")
    text = info.get(f"{name}_version", "")
    version = tuple(int(part) for part in re.findall(r"\d+", text)[:3])
    line = f"{name} cluster" if info.get("redis_mode", info.get("server_mode")) == "cluster" else name
    fixed = next((each for each in FIXED.get(line, ()) if each[:2] >= version[:2]), None)
    if version and fixed is not None and version < fixed:
        yield Finding(
            "note",
            server,
            f"{name} {text} has known security holes, unless its distributor has closed them",
            "a Redis user can run code on the server, or act as another user; with TLS, this may need no login"
            " (for example CVE-2025-46818 and 49844, CVE-2026-25243 and 81934)",
            f"update to {name} {'.'.join(map(str, fixed))} or later",
        )


async def _check_unneeded(storage: RedisStorage, settings: Settings) -> Iterable[Finding]:
    """Find permissions that RedBroker does not need."""
    key = f"{settings.key_prefix}:{{meta}}:changes"
    asked = {" ".join([name, *[key] * ARGUMENTS]): name for name in UNNEEDED}
    other_key = "GET " + " ".join([f"not-{key}"] * ARGUMENTS)
    found = []
    replies = await try_each(storage, lambda own: {"EVAL": ("EVAL", CHECK, 1, own, *asked, other_key)})
    for server, reply in replies.items():
        if not isinstance(reply.get("EVAL"), list):
            continue
        rejected = {command for part in read_check(reply["EVAL"]) for command in part}
        allowed = [name for command, name in asked.items() if command not in rejected]
        if other_key not in rejected:
            allowed.append("commands on all keys")
        if allowed:
            found.append(
                Finding(
                    "note",
                    server,
                    f"the Redis user of RedBroker may also run {', '.join(allowed)}",
                    "a process that knows its password can read and delete other data, too",
                    "redbroker doctor --redis-acl worker prints the permissions that are enough",
                )
            )
    return found
