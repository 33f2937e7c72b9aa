"""Finds out who else can use Redis: without a password, by listening, with unneeded permissions, or by a known hole.

Only `redbroker doctor` runs these checks. None of them needs CONFIG or ACL, which managed services forbid.
"""

import asyncio
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from redbroker.base.errors import KafkaError
from redbroker.engine.health.findings import Finding
from redbroker.engine.redis.checks import sort_risks_first
from redbroker.engine.redis.permissions import PERMISSION_CHECK_SCRIPT, format_check_request, read_check_reply
from redbroker.engine.redis.probes import probe_masters
from redbroker.engine.redis.queries import ask
from redbroker.engine.redis.url_options import IGNORED_OPTIONS, read_options
from redbroker.engine.storage import Address, parse_address, parse_info
from redbroker.engine.storage_url import is_embedded, normalize_url
from redbroker.security.addresses import is_loopback

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.target import Access, Target
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

FIXED_VERSIONS = {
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
UNNEEDED_COMMANDS = (
    "CONFIG GET",
    "CONFIG SET",
    "ACL SETUSER",
    "FLUSHALL",
    "KEYS",
    "MONITOR",
    "SHUTDOWN",
    "MODULE LOAD",
)
"""Commands that RedBroker never sends, or can do without. One of them is enough to take over or delete other data."""
TIMEOUT_S = 1.0


async def check_exposure(opened: Storage, settings: Settings) -> list[Finding]:
    """Return findings about how others could read or misuse the masters and voters, risks first.

    It checks for missing TLS, missing passwords, known security holes, and permissions that RedBroker does not need. A
    check that Redis forbids is skipped.
    """
    if is_embedded(settings.storage_url):
        return []
    storage = cast("RedisStorage", opened)
    access = storage.target.access
    addresses = [master.address for master in storage.topology.masters]
    # A unix socket has port 0.
    remote_masters = [address for address in addresses if address.port and not is_loopback(address.host)]
    findings: list[Finding] = []
    for address in remote_masters:
        findings += check_encryption(address, access, settings)

    options = read_options(normalize_url(settings.storage_url))
    if ignored := ", ".join(name for name in options if name in IGNORED_OPTIONS):
        findings.append(Finding("note", "storage_url", f"ignored: {ignored}", "this is for other clients", "remove it"))

    open_masters = await _find_open_servers(remote_masters, access)
    findings += map(describe_open_server, open_masters)
    if storage.topology.quorum is not None:
        voters = [parse_address(voter) for voter in storage.topology.quorum.voters.values()]
        remote_voters = [voter for voter in voters if not is_loopback(voter.host)]
        findings += await _check_voters(remote_voters, storage.target)

    for server, call in storage.each_master("INFO", "server").items():
        try:
            findings += check_version(server, parse_info(await call))
        except KafkaError:
            continue  # `inspect` reports it
    if remote_masters or access.username:
        findings += await _check_unneeded_permissions(storage, settings)
    return sort_risks_first(findings)


def check_encryption(address: Address, access: Access, settings: Settings) -> Iterable[Finding]:
    """Yield a note if the connection to a server on another machine has no TLS, or does not verify the server."""
    if access.tls is None:
        yield Finding(
            "note",
            str(address),
            "the connection to Redis is not encrypted",
            "the network can read and change records, and read the password",
            "use rediss:// in storage_url, and set storage_tls_ca_file",
        )
        return
    options = ", ".join(sorted(access.tls.weakened_by))
    if options or not settings.storage_tls_verify:
        yield Finding(
            "note",
            str(address),
            f"storage_url has {options}" if options else "storage_tls_verify is false",
            "another server can pretend to be this one, and receives records and the password",
            f"set storage_tls_ca_file, and remove {options or 'storage_tls_verify'}",
        )


async def accepts_anyone(address: Address, access: Access) -> bool:
    """Return whether the server replies to a client that has not logged in."""
    anonymous = replace(access, username="", password="", password_file=None, credentials=None, database=0)
    try:
        await ask(address, anonymous, ("PING",), timeout_s=TIMEOUT_S)
    except OSError, KafkaError:
        return False
    return True


async def _find_open_servers(addresses: list[Address], access: Access) -> list[Address]:
    """Ask these servers concurrently, and return those that reply to a client that has not logged in."""
    verdicts = await asyncio.gather(*(accepts_anyone(address, access) for address in addresses))
    return [address for address, is_open in zip(addresses, verdicts, strict=True) if is_open]


async def _check_voters(addresses: list[Address], target: Target) -> list[Finding]:
    """Return a risk for each of these voters that needs no password."""
    open_voters = await _find_open_servers(addresses, target.seed_access)
    return [
        Finding(
            "risk",
            str(address),
            "this voter accepts clients without a password",
            "each machine that can connect can select another master, which may lack records",
            "set storage_voters_password_file for all voters, workers and apps",
        )
        for address in open_voters
    ]


def describe_open_server(address: Address) -> Finding:
    """Return the finding that a server on another machine needs no password."""
    return Finding(
        "risk",
        str(address),
        "Redis accepts clients without a password",
        "each machine that can connect can read, change and delete all records",
        "`redbroker doctor --redis-acl worker` prints a user for RedBroker; then: ACL SETUSER default off",
    )


def check_version(server: str, info: Mapping[str, str]) -> Iterable[Finding]:
    """Yield a note if the server's version, from its INFO reply, has a known serious security hole."""
    name = info.get("server_name", "redis")
    version_string = info.get(f"{name}_version", "")
    version = tuple(int(part) for part in re.findall(r"\d+", version_string)[:3])
    mode = info.get("redis_mode", info.get("server_mode"))
    product = f"{name} cluster" if mode == "cluster" else name
    # The fixed version of this release line, or of the next line if this one has none.
    candidates = (fixed for fixed in FIXED_VERSIONS.get(product, ()) if fixed[:2] >= version[:2])
    fixed_version = next(candidates, None)
    if version and fixed_version is not None and version < fixed_version:
        yield Finding(
            "note",
            server,
            f"{name} {version_string} has known security holes, unless its distributor has closed them",
            "a Redis user can run code on the server, or act as another user; with TLS, this may need no login"
            " (for example CVE-2025-46818 and 49844, CVE-2026-25243 and 81934)",
            f"update to {name} {'.'.join(map(str, fixed_version))} or later",
        )


async def _check_unneeded_permissions(storage: RedisStorage, settings: Settings) -> Iterable[Finding]:
    """Return a note for each master on which the Redis user has dangerous permissions that RedBroker does not need."""
    key = f"{settings.key_prefix}:{{meta}}:changes"
    requests = {format_check_request(command, key): command for command in UNNEEDED_COMMANDS}
    # A user who may read this key, which lacks our prefix, is not limited to RedBroker's keys.
    requests[format_check_request("GET", f"not-{key}")] = "commands on all keys"
    replies_by_master = await probe_masters(
        storage, lambda probe_key: {"EVAL": ("EVAL", PERMISSION_CHECK_SCRIPT, 1, probe_key, *requests)}
    )
    findings = []
    for server, replies in replies_by_master.items():
        if not isinstance(replies.get("EVAL"), list):
            continue
        result = read_check_reply(replies["EVAL"], requests)
        rejected = result.denied | result.denied_with_fewer_arguments | result.unknown
        allowed = [name for name in requests.values() if name not in rejected]
        if allowed:
            findings.append(
                Finding(
                    "note",
                    server,
                    f"the Redis user of RedBroker may also run {', '.join(allowed)}",
                    "a process that knows its password can read and delete other data, too",
                    "`redbroker doctor --redis-acl worker` prints the permissions that are enough",
                )
            )
    return findings
