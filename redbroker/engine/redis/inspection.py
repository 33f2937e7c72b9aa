"""Reads the settings of all Redis servers, and checks them with the rules of `checks.py`."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.health.findings import Finding
from redbroker.engine.health.pressure import parse_memory_share
from redbroker.engine.health.rejections import FREE_MEMORY_FIX
from redbroker.engine.redis.checks import (
    CONFIGS,
    check_replica,
    check_server,
    check_version,
    reword_without_config_set,
    sort_risks_first,
)
from redbroker.engine.redis.permissions import (
    CORE_COMMANDS,
    PERMISSION_CHECK_SCRIPT,
    RECORD_COMMANDS,
    build_check_requests,
    find_missing_rules,
    read_check_reply,
)
from redbroker.engine.redis.queries import ask, describe_connection_error, read_pairs
from redbroker.engine.storage import Address, Argument, parse_info
from redbroker.engine.storage_url import is_embedded, read_free_disk_bytes

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.redis.target import Access
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

REPLICA_TIMEOUT_S = 1.0


class MasterReplies(NamedTuple):
    """What one master has replied. A command that has failed has its error, and one that was not sent has None."""

    info: bytes
    config: list[bytes] | KafkaError | None
    role: Any
    cluster_info: bytes | KafkaError | None
    rejects: str
    """Why it rejects all writes: a key of `REJECTIONS`, or empty."""


async def inspect(storage: RedisStorage, settings: Settings, durability: Durability | None = None) -> list[Finding]:
    """Check every master and its replicas, risks first. Raises `StorageError` if a server is too old.

    `durability` has the number of replicas that each master should have. An unreachable master is a risk, because the
    others can still be used. If all are unreachable, its error is raised.
    """
    slots = storage.slots()
    config_names = _select_config_names(storage)
    infos, configs, roles, cluster_infos, rejections = await asyncio.gather(
        _ask_masters(storage, "INFO"),
        _ask_masters(storage, "CONFIG", "GET", *config_names) if storage.config_access.can_read else _skip_request(),
        _ask_masters(storage, "ROLE"),
        _ask_masters(storage, "CLUSTER", "INFO") if storage.is_redis_cluster else _skip_request(),
        storage.rejections(settings.storage_timeout_ms / 1000),
    )
    findings: list[Finding] = []
    replica_addresses: list[Address] = []
    all_unreachable = all(isinstance(reply, KafkaError) for reply in infos.values())
    for server, info_reply in infos.items():
        if isinstance(info_reply, KafkaError):
            if all_unreachable or not info_reply.retriable:
                raise info_reply
            findings.append(_describe_unreachable_master(server, info_reply))
            continue
        replies = MasterReplies(
            info=info_reply,
            config=configs.get(server),
            role=roles.get(server),
            cluster_info=cluster_infos.get(server),
            rejects=rejections.get(server, ""),
        )
        expected_replicas = durability.replicas(slots[server]) if durability and server in slots else None
        master_findings, replicas = _inspect_master(storage, settings, server, replies, expected_replicas)
        findings += master_findings
        replica_addresses += [address for address in replicas if address.port]
    replica_checks = [_inspect_replica(address, storage, settings) for address in replica_addresses]
    for replica_findings in await asyncio.gather(*replica_checks):
        findings += replica_findings
    first_master = next(iter(infos))
    findings += _check_replica_counting(storage, settings, first_master)
    return sort_risks_first(_adapt_fixes(storage, findings))


def _describe_unreachable_master(server: str, error: KafkaError) -> Finding:
    return Finding(
        "risk",
        server,
        f"this master could not be checked ({error.message})",
        "its partitions and groups are unavailable",
        "start it, or find out why it does not reply",
        problem_kind="redis_down",
    )


def _inspect_master(
    storage: RedisStorage, settings: Settings, server: str, replies: MasterReplies, expected_replicas: int | None
) -> tuple[list[Finding], list[Address]]:
    """Check one master by its replies, and return the findings and the addresses of its replicas.

    If the master forbids CONFIG GET or ROLE, this notes in `storage` that it must do without that command. Raises
    `StorageError` if the server is too old.
    """
    info = parse_info(replies.info)
    if isinstance(replies.cluster_info, bytes):
        info |= parse_info(replies.cluster_info)
    check_version(server, info)
    config = None
    if isinstance(replies.config, KafkaError):
        if not replies.config.retriable:  # a proxy can reject it
            storage.config_access.can_read = False
    elif replies.config:
        config = read_pairs(replies.config)
    rejects_role = isinstance(replies.role, KafkaError) and not replies.role.retriable
    if rejects_role and info.get("connected_slaves", "0") != "0":
        storage.masters.count_all_clients(f"{server} rejects ROLE ({replies.role.message})")
    replicas, other_clients = storage.replication_clients(server, replies.info)
    info["connected_slaves"] = str(len(replicas))  # INFO also counts the other clients
    findings = check_server(
        server,
        info,
        config,
        settings,
        embedded=is_embedded(settings.storage_url),
        replicas=expected_replicas,
        voters=storage.keeps_in_sync,
        rejects=replies.rejects,
    )
    findings += _check_for_voters(storage, server, info, config)
    findings += _check_unrecognized_clients(storage, server, other_clients, settings)
    return findings, replicas


def _check_replica_counting(storage: RedisStorage, settings: Settings, server: str) -> Iterable[Finding]:
    """Yield findings if acks=all may count the wrong replicas.

    The findings apply to all masters. `server` is only the one under whose address they are shown.
    """
    if storage.is_redis_cluster and not storage.lists_unreachable and settings.replicas is None:
        yield Finding(
            "risk",
            server,
            "CLUSTER SHARDS and CLUSTER NODES are forbidden",
            "acks=all does not wait for a replica that was unreachable since the workers started",
            "ACL SETUSER … +cluster|shards, or set replicas",
        )
    if storage.masters.unnamed_reason and not storage.service:
        yield Finding(
            "note",
            server,
            "acks=all counts every replication client as a replica",
            f"a migration tool can be counted instead of a replica ({storage.masters.unnamed_reason})",
            "ACL SETUSER … +role; on each replica CONFIG SET replica-announce-ip and replica-announce-port",
        )


def _adapt_fixes(storage: RedisStorage, findings: list[Finding]) -> list[Finding]:
    """Return the findings, with fixes that do not need CONFIG SET if the Redis user may not run it."""
    if storage.config_access.can_set:
        return findings
    managed = storage.config_access.is_managed
    replicated = storage.replicas > 0
    return [reword_without_config_set(finding, managed=managed, replicated=replicated) for finding in findings]


def _check_unrecognized_clients(
    storage: RedisStorage, server: str, other_clients: list[Address], settings: Settings
) -> Iterable[Finding]:
    """Yield a note for each replication client of a master that is no replica, and one if a replica is unverified."""
    for address in other_clients:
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
    """Check the settings of a replica, and the permissions of the Redis user there. If it is unreachable, say that."""
    requests = build_check_requests(settings, cluster=storage.is_redis_cluster, voters=storage.keeps_in_sync)
    check_command: tuple[Argument, ...] = ("EVAL", PERMISSION_CHECK_SCRIPT, 0, *requests)
    config_command: tuple[Argument, ...] = ("PING",)  # only fills the position of the reply
    if storage.config_access.can_read:
        config_command = ("CONFIG", "GET", *_select_config_names(storage))
    commands = (("INFO",), check_command, config_command)
    try:
        info_reply, check_reply, config_reply = await ask(
            address, storage.target.access, *commands, timeout_s=REPLICA_TIMEOUT_S, optional=2
        )
    except (OSError, KafkaError) as error:
        if isinstance(error, KafkaError) and error.code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            sentence = f"this replica rejects the Redis user of its master ({error.message})"
            return [_describe_replica_user(address, storage, sentence)]
        return [
            Finding(
                "note",
                str(address),
                f"this replica could not be checked ({describe_connection_error(error)})",
                "after a failover, its settings decide what can be lost",
                "use the same settings as on its master",
            )
        ]
    config = read_pairs(config_reply) if config_reply and storage.config_access.can_read else None
    info = parse_info(info_reply)
    findings = check_replica(str(address), info, config, voters=storage.keeps_in_sync)
    findings += _check_for_voters(storage, str(address), info, config)
    result = read_check_reply(check_reply, requests)
    # Some commands could be checked only with fewer arguments. Of those, only the essential ones are reported.
    denied = result.denied | result.denied_with_fewer_arguments.intersection([*CORE_COMMANDS, *RECORD_COMMANDS])
    if rules := find_missing_rules(denied, settings):
        sentence = f"on this replica, the Redis user lacks {' '.join(rules)}"
        findings.append(_describe_replica_user(address, storage, sentence))
    return findings


def _describe_replica_user(address: Address, storage: RedisStorage, sentence: str) -> Finding:
    """Return the finding that the Redis user does not work on a replica, with `sentence` as its description.

    This can happen because Redis does not copy users to replicas. It is a risk if a cluster, Sentinel or voters can
    promote the replica automatically, and otherwise only a note.
    """
    has_failover = storage.cluster or storage.keeps_in_sync or storage.target.sentinel
    return Finding(
        "risk" if has_failover else "note",
        str(address),
        sentence,
        "after a failover to it, no process can use its partitions",
        "create the same user there: redbroker doctor --redis-acl worker",
    )


def _check_for_voters(
    storage: RedisStorage, server: str, info: Mapping[str, str], config: Mapping[str, str] | None
) -> list[Finding]:
    """Check the settings of a master or replica that matter only if voters select the masters."""
    state = storage.topology.quorum
    if state is None or storage.voters is None:
        return []
    return storage.voters.check_copy(server, info, config, state)


async def check_quorum(storage: Storage) -> list[Finding]:
    """Check the voters, and the copies of each shard."""
    if storage.quorum is None:
        return []
    redis = cast("RedisStorage", storage)
    assert redis.voters is not None  # they have stored that state
    return await redis.voters.inspect(storage.quorum, redis.target)


async def check_memory(storage: Storage, settings: Settings, evictable: Mapping[str, int]) -> list[Finding]:
    """Return findings about masters and replicas that have little free memory, or no memory limit.

    These findings do not stop a worker, because a running worker can free memory by deleting old records. `evictable`
    has the bytes that each master can free by evicting keys of other programs: these do not count as used.
    """
    redis = cast("RedisStorage", storage)
    replies = await _ask_masters(redis, "INFO", "memory")
    free_disk = await read_free_disk_bytes(settings.storage_url)
    findings: list[Finding] = []
    for server, reply in replies.items():
        if not isinstance(reply, KafkaError):
            findings += _check_server_memory(server, reply, settings, evictable.get(server, 0), free_disk=free_disk)
    evictable_max = max(evictable.values(), default=0)  # replicas are not measured, so this is assumed for them
    replica_checks = []
    for master in redis.topology.masters:
        for replica in master.named_replicas:
            if replica.address and replica.address.port:
                check = _check_replica_memory(replica.address, redis.target.access, settings, evictable_max)
                replica_checks.append(check)
    for replica_findings in await asyncio.gather(*replica_checks):
        findings += replica_findings
    return _adapt_fixes(redis, findings)


async def _check_replica_memory(
    address: Address, access: Access, settings: Settings, evictable_bytes: int
) -> Iterable[Finding]:
    """Ask a replica how much memory it uses, and return findings about it. An unreachable one has none."""
    try:
        (reply,) = await ask(address, access, ("INFO", "memory"), timeout_s=REPLICA_TIMEOUT_S)
    except OSError, KafkaError:
        return ()  # `inspect` reports it
    return _check_server_memory(str(address), reply, settings, evictable_bytes, is_replica=True)


def _check_server_memory(
    server: str,
    reply: bytes,
    settings: Settings,
    evictable_bytes: int,
    *,
    is_replica: bool = False,
    free_disk: int | None = None,
) -> Iterable[Finding]:
    """Yield findings about a server with little free memory or disk space, or without a memory limit.

    `reply` is its reply to INFO memory. `free_disk` is the free bytes on its disk, which are known only for the
    embedded server.
    """
    if free_disk is not None and free_disk < int(parse_info(reply)["used_memory"]):
        yield Finding(
            "note",
            server,
            f"only {free_disk / 1e9:.1f} GB are free on its disk",
            "the append-only file cannot be rewritten, and grows until the disk is full",
            "free space on the disk",
        )
    used_share = parse_memory_share(reply, evictable_bytes)
    if used_share is None and not is_embedded(settings.storage_url):
        yield Finding(
            "note",
            server,
            "maxmemory is not set",
            "Redis can use all memory of its machine, and the system then kills it",
            "CONFIG SET maxmemory, to 60 to 70 % of the machine's memory",
        )
    elif used_share is not None and used_share >= settings.memory_throttle_share:
        is_full = used_share >= settings.memory_refuse_share
        consequence = "records are rejected" if is_full else "producers are slowed down"
        if is_replica:
            consequence = f"after a failover, {consequence}"
        yield Finding(
            "risk" if is_full and not is_replica else "note",
            server,
            f"{used_share:.0%} of maxmemory is used",
            f"{consequence} until memory is free (`redbroker memory` shows what fills it)",
            f"raise maxmemory, or {FREE_MEMORY_FIX}",
            problem_kind="memory_high",
        )


def _select_config_names(storage: RedisStorage) -> tuple[str, ...]:
    return CONFIGS + storage.voters.config_names if storage.voters else CONFIGS


async def _ask_masters(storage: Storage, *command: str) -> dict[str, Any]:
    """Send a command to all masters, and return each reply or `KafkaError` by address.

    An error means that the master is unreachable, or that the command is forbidden, renamed or unknown.
    """
    calls = storage.each_master(*command)
    replies = await asyncio.gather(*calls.values(), return_exceptions=True)
    for reply in replies:
        if isinstance(reply, BaseException) and not isinstance(reply, KafkaError):
            raise reply
    return dict(zip(calls, replies, strict=True))


async def _skip_request() -> dict[str, Any]:
    """Return no replies. It takes the position of a request in `gather` that is not sent."""
    return {}
