"""Reads the settings of all Redis servers, and checks them with the rules of `checks.py`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, cast

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.health.pressure import memory_share
from redbroker.engine.health.rejections import SHORTER
from redbroker.engine.redis.checks import CONFIGS, Finding, check_replica, check_server, check_version, without_config
from redbroker.engine.redis.discovery import ask, read_info, read_pairs, reason
from redbroker.engine.redis.permissions import CHECK, CORE, missing_rules, questions, read_check
from redbroker.engine.redis.quorum_checks import QUORUM_CONFIGS, check_copies, check_copy, check_voters
from redbroker.engine.storage import Address, Argument, parse_info, read_address
from redbroker.engine.storage_url import free_disk_bytes, is_embedded

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.target import Access
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

REPLICA_TIMEOUT_S = 1.0


async def inspect(storage: RedisStorage, settings: Settings, durability: Durability | None = None) -> list[Finding]:
    """Check every master and its replicas, risks first. Raises `StorageError` if a server is too old.

    `durability` has the number of replicas that each master should have. An unreachable master is a risk, because the
    others can still be used. If all are unreachable, or with `strict`, its error is raised.
    """
    slots = storage.slots()
    names = _configs(storage)
    infos, configs, roles, states, rejections = await asyncio.gather(
        _replies(storage, "INFO"),
        _replies(storage, "CONFIG", "GET", *names) if storage.reads_config else _no_replies(),
        _replies(storage, "ROLE"),
        _replies(storage, "CLUSTER", "INFO") if storage.is_redis_cluster else _no_replies(),
        storage.rejections(settings.storage_timeout_ms / 1000),
    )
    found: list[Finding] = []
    replica_addresses: list[Address] = []
    embedded = is_embedded(settings.storage_url)
    unreachable = sum(isinstance(reply, KafkaError) for reply in infos.values())
    for server, reply in infos.items():
        if isinstance(reply, KafkaError):
            if settings.strict or unreachable == len(infos) or not reply.retriable:
                raise reply
            found.append(
                Finding(
                    "risk",
                    server,
                    f"this master could not be checked ({reply.message})",
                    "its partitions and groups are unavailable",
                    "start it, or find out why it does not reply",
                )
            )
            continue
        state = states.get(server)
        pairs = configs.get(server)
        info = parse_info(reply) | ({} if state is None or isinstance(state, KafkaError) else parse_info(state))
        check_version(server, info)
        config = read_pairs(pairs) if pairs and not isinstance(pairs, KafkaError) else None
        storage.reads_config &= not isinstance(pairs, KafkaError) or pairs.retriable  # a proxy can reject it
        expected = durability.replicas(slots[server]) if durability and server in slots else None
        role = roles.get(server)
        if isinstance(role, KafkaError) and not role.retriable and info.get("connected_slaves", "0") != "0":
            storage.count_connections(f"{server} rejects ROLE ({role.message})")
        replicas, others = storage.replication_clients(server, reply)
        info["connected_slaves"] = str(len(replicas))
        found += check_server(
            server,
            info,
            config,
            settings,
            embedded=embedded,
            replicas=expected,
            voters=storage.keeps_in_sync,
            rejects=rejections.get(server, ""),
        )
        found += check_copy(server, info, config, storage.topology.quorum)
        found += _unrecognized(storage, server, others, settings)
        replica_addresses += [address for address in replicas if address.port]
    for findings in await asyncio.gather(
        *(_inspect_replica(address, storage, settings) for address in replica_addresses)
    ):
        found += findings
    if storage.is_redis_cluster and not storage.lists_unreachable and settings.replicas is None:
        found.append(
            Finding(
                "risk",
                next(iter(infos)),
                "CLUSTER SHARDS and CLUSTER NODES are forbidden",
                "acks=all does not wait for a replica that was unreachable since the workers started",
                "ACL SETUSER … +cluster|shards, or set replicas",
            )
        )
    if storage.unnamed_reason and not storage.service:
        found.append(
            Finding(
                "note",
                next(iter(infos)),
                "acks=all counts every replication client as a replica",
                f"a migration tool can be counted instead of a replica ({storage.unnamed_reason})",
                "ACL SETUSER … +role; on each replica CONFIG SET replica-announce-ip and replica-announce-port",
            )
        )
    return sorted(_allowed(storage, found), key=lambda finding: finding.level != "risk")


def _allowed(storage: RedisStorage, found: list[Finding]) -> list[Finding]:
    """The findings, with advice that the server allows."""
    if storage.sets_config:
        return found
    return [without_config(each, managed=storage.removes_config, replicated=storage.replicas > 0) for each in found]


def _unrecognized(storage: RedisStorage, server: str, others: list[Address], settings: Settings) -> Iterable[Finding]:
    for address in others:
        yield Finding(
            "note",
            server,
            f"{address} replicates from this master and is not one of its replicas",
            "acks=all does not wait for it",
            "if it is a replica: CONFIG SET replica-announce-ip and replica-announce-port there, to its own address",
        )
    if settings.replicas is None and any(replica.unverified for replica in storage.replicas_of(server)):
        yield Finding(
            "note",
            server,
            "a replica is unreachable from here",
            "acks=all waits for it only while it is connected to its master",
            "set replicas",
        )


async def _inspect_replica(address: Address, storage: RedisStorage, settings: Settings) -> Iterable[Finding]:
    asked = questions(settings, cluster=storage.is_redis_cluster, voters=storage.keeps_in_sync)
    permissions: tuple[Argument, ...] = ("EVAL", CHECK, 0, *asked)
    config = ("CONFIG", "GET", *_configs(storage)) if storage.reads_config else ("PING",)
    access = storage.target.access
    try:
        info, found, pairs = await ask(
            address, access, ("INFO",), permissions, config, timeout_s=REPLICA_TIMEOUT_S, optional=2
        )
    except (OSError, KafkaError) as error:
        if isinstance(error, KafkaError) and error.code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            return [
                _other_user(address, storage, f"this replica rejects the Redis user of its master ({error.message})")
            ]
        return [
            Finding(
                "note",
                str(address),
                f"this replica could not be checked ({reason(error)})",
                "after a failover, its settings decide what can be lost",
                "use the same settings as on its master",
            )
        ]
    known = read_pairs(pairs) if pairs and storage.reads_config else None
    fields = parse_info(info)
    findings = check_replica(str(address), fields, known, voters=storage.keeps_in_sync)
    findings += check_copy(str(address), fields, known, storage.topology.quorum)
    denied, shorter, _ = ({asked[each] for each in part} for part in read_check(found))
    if rules := missing_rules(denied | shorter & CORE, settings):
        findings.append(_other_user(address, storage, f"on this replica, the Redis user lacks {' '.join(rules)}"))
    return findings


def _other_user(address: Address, storage: RedisStorage, sentence: str) -> Finding:
    """Redis does not copy users to replicas. Without a cluster or Sentinel, there is no automatic failover."""
    level: Literal["risk", "note"] = (
        "risk" if storage.cluster or storage.keeps_in_sync or storage.target.sentinel else "note"
    )
    return Finding(
        level,
        str(address),
        sentence,
        "after a failover to it, no process can use its partitions",
        "create the same user there: redbroker doctor --redis-acl worker",
    )


async def check_quorum(opened: Storage) -> list[Finding]:
    """Check the voters, and the copies of each shard. They do not stop a worker."""
    report = await opened.ask_voters(REPLICA_TIMEOUT_S)
    if report is None:
        return []
    access = cast("RedisStorage", opened).target.access
    names = [copy for shard in report.state.shards for copy in shard.copies]
    copies = dict(zip(names, await asyncio.gather(*(_read_clock(name, access) for name in names)), strict=True))
    return [*check_voters(report), *check_copies(report.state, copies)]


async def _read_clock(name: str, access: Access) -> float | str:
    """How many seconds its clock is ahead of this one, or why it does not respond."""
    try:
        server = await read_info(read_address(name), access, "server", REPLICA_TIMEOUT_S)
    except (OSError, KafkaError) as error:
        return reason(error)
    return int(server.get("server_time_usec", 0)) / 1_000_000 - time.time()


async def check_memory(storage: Storage, settings: Settings, evictable: Mapping[str, int]) -> list[Finding]:
    """Find masters and replicas that have little free memory, or no limit.

    They do not stop a worker, which can free memory. `evictable`: see `Pressure`.
    """
    redis = cast("RedisStorage", storage)
    masters = await _replies(redis, "INFO", "memory")
    free = await free_disk_bytes(settings.storage_url)
    found = [
        finding
        for server, reply in masters.items()
        if not isinstance(reply, KafkaError)
        for finding in _memory(server, reply, settings, evictable.get(server, 0), free=free)
    ]
    replicas = [replica.address for master in redis.topology.masters for replica in master.named_replicas]
    cache = max(evictable.values(), default=0)
    checks = (_replica_memory(each, redis.target.access, settings, cache) for each in replicas if each and each.port)
    for findings in await asyncio.gather(*checks):
        found += findings
    return _allowed(redis, found)


async def _replica_memory(address: Address, access: Access, settings: Settings, cache: int) -> Iterable[Finding]:
    try:
        (reply,) = await ask(address, access, ("INFO", "memory"), timeout_s=REPLICA_TIMEOUT_S)
    except (OSError, KafkaError):
        return ()  # `inspect` reports it
    return _memory(str(address), reply, settings, cache, when="after a failover, ")


def _memory(
    server: str, reply: bytes, settings: Settings, cache: int, when: str = "", free: int | None = None
) -> Iterable[Finding]:
    """Check the memory of one server. `when`: what must happen first to matter. `free`: see `free_disk_bytes`."""
    if free is not None and free < int(parse_info(reply)["used_memory"]):
        yield Finding(
            "note",
            server,
            f"only {free / 1e9:.1f} GB are free on its disk",
            "the append-only file cannot be rewritten, and grows until the disk is full",
            "free space on the disk",
        )
    share = memory_share(reply, cache)
    if share is None and not is_embedded(settings.storage_url):
        yield Finding(
            "note",
            server,
            "maxmemory is not set",
            "Redis can use all memory of its machine, and the system then kills it",
            "CONFIG SET maxmemory, to 60 to 70 % of the machine's memory",
        )
    elif share is not None and share >= settings.memory_throttle_share:
        full = share >= settings.memory_refuse_share
        yield Finding(
            "risk" if full and not when else "note",
            server,
            f"{share:.0%} of maxmemory is used",
            f"{when}{'records are rejected' if full else 'producers are slowed down'} until memory is free"
            " (`redbroker memory` shows what fills it)",
            f"raise maxmemory, or {SHORTER}",
        )


def _configs(storage: RedisStorage) -> tuple[str, ...]:
    return CONFIGS + QUORUM_CONFIGS if storage.keeps_in_sync else CONFIGS


async def _replies(storage: Storage, *command: str) -> dict[str, Any]:
    """The reply of each master, or its error: it is unreachable, or the command is forbidden, renamed or unknown."""
    calls = storage.each_master(*command)
    replies = await asyncio.gather(*calls.values(), return_exceptions=True)
    for reply in replies:
        if isinstance(reply, BaseException) and not isinstance(reply, KafkaError):
            raise reply
    return dict(zip(calls, replies, strict=True))


async def _no_replies() -> dict[str, Any]:
    return {}
