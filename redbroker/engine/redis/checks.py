"""Rules about the settings of a Redis server: what can be lost with each, and the command that fixes it.

A risk can lose acknowledged records; with the setting `strict`, it stops a worker. `redbroker doctor` also shows notes.
All functions are pure. `inspection.py` reads the settings from the servers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Literal

from redbroker.base.errors import ErrorCode
from redbroker.engine.health.rejections import IN_SETTINGS, REJECTIONS, REJECTS_ALL
from redbroker.engine.metadata.durability import MIN_INSYNC, Durability, counted
from redbroker.engine.storage import StorageError

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.config import Settings

VERSION_MIN = (7, 0)
UNSUITABLE = {
    "upstash_": "Upstash. It is only eventually consistent, so two records could get the same offset",
    "crdt_": "an Active-Active database. It merges the writes of regions, so two records could get the same offset",
}
"""By the beginning of a field in INFO."""
REPL_TIMEOUT_S = 15
CONFIGS = (
    "maxmemory-policy",
    "appendonly",
    "appendfsync",
    "no-appendfsync-on-rewrite",
    "cluster-allow-replica-migration",
    "cluster-replica-validity-factor",
    "cluster-require-full-coverage",
    "min-replicas-to-write",
    "repl-ping-replica-period",
    "repl-timeout",
    "save",
    "stop-writes-on-bgsave-error",
)
THEN_STOPS = " (then writes stop while a copy is missing)"


@dataclass(frozen=True, slots=True)
class Finding:
    """One fact about a server, what it can cost, and what fixes it."""

    level: Literal["risk", "note", "advice"]
    server: str
    sentence: str
    loses: str
    fix: str = ""

    def __str__(self) -> str:
        fix = f"{self.fix}, then CONFIG REWRITE to keep it" if self.fix.startswith("CONFIG SET") else self.fix
        return f"{self.server}: {self.sentence}: {self.loses}.{f' Fix: {fix}' if fix else ''}"


def check_version(server: str, info: Mapping[str, str]) -> None:
    """Reject a server older than 7.0, or an `UNSUITABLE` one. Valkey reports a compatible `redis_version`."""
    for field, what in UNSUITABLE.items():
        if any(name.startswith(field) for name in info):
            message = f"storage_url leads to {server}, which is {what}; fix: use a Redis with one master for each key."
            raise StorageError(ErrorCode.UNSUPPORTED_VERSION, message)
    version = info.get("redis_version", "")
    numbers = tuple(int(part) for part in re.findall(r"\d+", version)[:2])
    if numbers < VERSION_MIN:
        name = f"{info.get('server_name', 'redis')} {version or 'of an unknown version'}"
        raise StorageError(
            ErrorCode.UNSUPPORTED_VERSION,
            f"storage_url leads to {server}, which runs {name}: Redis 7.0 or any Valkey is needed (sharded pub/sub).",
        )


def without_config(finding: Finding, *, managed: bool, replicated: bool) -> Finding:
    """The same finding for someone who may not run CONFIG SET. `managed`: no one may.

    Some services have no append-only file. They replace a failed master by a replica, and do not restart it.
    """
    if managed and finding.sentence == "appendonly is no":
        fix = "turn on persistence in the provider's console, or have automatic failover to another zone"
        if replicated:
            loses = "records are lost if all copies fail at once, or if a master restarts without a failover"
            return replace(finding, level="note", loses=loses, fix=fix)
        return replace(finding, fix=fix)
    fix = finding.fix.replace("CONFIG SET", "set")
    return finding if fix == finding.fix else replace(finding, fix=f"{fix} ({IN_SETTINGS})")


def check_server(
    server: str,
    info: Mapping[str, str],
    config: Mapping[str, str] | None,
    settings: Settings,
    *,
    embedded: bool = False,
    replicas: int | None = None,
    voters: bool = False,
    rejects: str = "",
) -> list[Finding]:
    """Check one master, risks first. `config` is None if the server does not allow CONFIG GET.

    `replicas`: how many it should have; None: as many as are connected. With `voters`, see also `quorum_checks.py`.
    `rejects`: why it rejects all writes, a key of `REJECTIONS`.
    """
    known = _known_config(info, config)
    found = [*_eviction(server, known), *_persistence(server, info, known, embedded, voters=voters)]
    found += _cluster(server, info, known, voters=voters)
    least = known.get("min-replicas-to-write", "")
    connected = info.get("connected_slaves", "0")
    lacks_replicas = least.isdigit() and int(least) > int(connected)
    if lacks_replicas:
        sentence = f"min-replicas-to-write is {least}, and {connected} replicas are connected"
        found.append(Finding("risk", server, sentence, REJECTS_ALL, REJECTIONS["replicas"].fix))
    elif rejects in REJECTIONS and rejects not in ("append-only-file", "cluster", "memory"):  # other checks report them
        found.append(Finding("risk", server, REJECTIONS[rejects].cause, REJECTS_ALL, REJECTIONS[rejects].fix))
    if not voters:
        found += _copies(server, info, settings, embedded, replicas, rejecting=lacks_replicas)
    if info.get("connected_slaves", "0") != "0":
        found += _timeouts(server, info, known)
    if config is None:
        found.append(
            Finding(
                "note",
                server,
                "CONFIG GET is forbidden here (usual for managed Redis)",
                f"{', '.join(CONFIGS)} could not be checked",
                "run redbroker doctor as an administrator of Redis, or check them in the provider's console",
            )
        )
    return sorted(found, key=lambda finding: finding.level != "risk")


def check_replica(
    server: str, info: Mapping[str, str], config: Mapping[str, str] | None, *, voters: bool = False
) -> list[Finding]:
    """Check how a replica stores data, and its timeouts, because it can become a master."""
    info = {**info, "connected_slaves": "1"}  # as a master it will have replicas too
    known = _known_config(info, config)
    stored = _persistence(server, info, known, embedded=False, voters=voters)
    return [*_eviction(server, known), *stored, *_snapshot(server, info, known), *_timeouts(server, info, known)]


def _known_config(info: Mapping[str, str], config: Mapping[str, str] | None) -> dict[str, str]:
    """The configuration, as far as it is known. INFO contains two of the settings."""
    return {
        "maxmemory-policy": info.get("maxmemory_policy", ""),
        "appendonly": {"0": "no", "1": "yes"}.get(info.get("aof_enabled", ""), ""),
        **(config or {}),
    }


def _eviction(server: str, known: Mapping[str, str]) -> Iterable[Finding]:
    policy = known["maxmemory-policy"]
    if policy and policy != "noeviction":
        sentence = f"maxmemory-policy is {policy}"
        fix = "CONFIG SET maxmemory-policy noeviction"
        if policy.startswith("allkeys"):
            loses = "Redis may delete whole partitions to free memory"
            yield Finding("risk", server, sentence, loses, fix)
        else:
            loses = "Redis may evict reports about jobs, and the results of jobs that RedBroker 0.7 has stored"
            yield Finding("note", server, sentence, loses, "if no cache uses this server, choose noeviction")


def _persistence(
    server: str, info: Mapping[str, str], known: Mapping[str, str], embedded: bool, *, voters: bool
) -> Iterable[Finding]:
    if known["appendonly"] == "no":
        yield Finding(
            "risk",
            server,
            "appendonly is no",
            "a restart loses every record since the last snapshot",
            "CONFIG SET appendonly yes",
        )
        return
    fsync = known.get("appendfsync")
    if fsync == "no":
        yield Finding(
            "risk",
            server,
            "appendfsync is no",
            "a crash of the machine loses half a minute of records or more",
            "CONFIG SET appendfsync always (or everysec)",
        )
    elif fsync == "everysec":
        fix = "" if embedded else "CONFIG SET appendfsync always"
        loses = "a power loss can cost about two seconds"
        if voters:
            loses = "if all copies lose power at once, the last two seconds are lost"
        elif info.get("connected_slaves", "0") != "0":
            loses = "a master that is killed and restarts before a failover may lack records acknowledged with acks=all"
        yield Finding("note", server, "appendfsync is everysec", loses, fix)
    if known.get("no-appendfsync-on-rewrite") == "yes":
        yield Finding(
            "risk",
            server,
            "no-appendfsync-on-rewrite is yes",
            "a power loss can cost minutes",
            "CONFIG SET no-appendfsync-on-rewrite no",
        )
    if info.get("aof_last_write_status", "ok") != "ok":
        yield Finding(
            "risk",
            server,
            "the append-only file could not be written",
            REJECTS_ALL,
            REJECTIONS["append-only-file"].fix,
        )
    elif info.get("aof_last_bgrewrite_status", "ok") != "ok":
        end = "exits" if fsync == "always" else "rejects all writes"
        yield Finding(
            "note",
            server,
            "the last rewrite of the append-only file has failed",
            f"the file grows until the disk is full, and Redis then {end}",
            "free as much space on its disk as Redis uses memory, then BGREWRITEAOF",
        )


def _snapshot(server: str, info: Mapping[str, str], known: Mapping[str, str]) -> Iterable[Finding]:
    """Find a replica that would reject writes. A master is asked instead."""
    stops = known.get("save") and known.get("stop-writes-on-bgsave-error") == "yes"
    if stops and info.get("rdb_last_bgsave_status", "ok") != "ok":
        rejection = REJECTIONS["snapshot"]
        yield Finding("risk", server, rejection.cause, "after a failover to it, it rejects all writes", rejection.fix)


def _cluster(server: str, info: Mapping[str, str], known: Mapping[str, str], *, voters: bool) -> Iterable[Finding]:
    if info.get("cluster_enabled") != "1":
        return
    if info.get("cluster_state", "ok") != "ok":
        yield Finding(
            "risk",
            server,
            "cluster_state is not ok",
            "partitions in uncovered slots can be neither read nor written",
            "redis-cli --cluster check",
        )
    if known.get("cluster-allow-replica-migration") == "yes" and not voters:  # they set it on each replica
        yield Finding(
            "note",
            server,
            "cluster-allow-replica-migration is yes",
            "if a replica moves to another master, acks=all still waits for it at the old one",
            "CONFIG SET cluster-allow-replica-migration no",
        )
    if known.get("cluster-require-full-coverage") == "yes":
        yield Finding(
            "note",
            server,
            "cluster-require-full-coverage is yes",
            "if one master and its replicas are down, all partitions stop and not only theirs",
            "CONFIG SET cluster-require-full-coverage no",
        )


def _timeouts(server: str, info: Mapping[str, str], known: Mapping[str, str]) -> Iterable[Finding]:
    timeout_s = known.get("repl-timeout", "")
    if timeout_s.isdigit() and int(timeout_s) > REPL_TIMEOUT_S:
        yield Finding(
            "note",
            server,
            f"repl-timeout is {timeout_s}",
            "a replica whose connection hangs reconnects only after as many seconds",
            "CONFIG SET repl-timeout 10 repl-ping-replica-period 2",
        )
    period_s = known.get("repl-ping-replica-period", "")
    if timeout_s.isdigit() and period_s.isdigit() and 2 * int(period_s) > int(timeout_s):
        yield Finding(
            "note",
            server,
            f"repl-timeout is {timeout_s}, and repl-ping-replica-period {period_s}",
            "the replicas of a master without writes disconnect again and again, and acks=all waits for them",
            "CONFIG SET repl-ping-replica-period 2",
        )
    if info.get("cluster_enabled") == "1" and known.get("cluster-replica-validity-factor") == "0":
        yield Finding(
            "note",
            server,
            "cluster-replica-validity-factor is 0",
            "a replica that was disconnected for long may be promoted; it lacks records acknowledged with acks=1",
            "CONFIG SET cluster-replica-validity-factor 10",
        )


def _copies(
    server: str, info: Mapping[str, str], settings: Settings, embedded: bool, known: int | None, *, rejecting: bool
) -> Iterable[Finding]:
    connected = int(info.get("connected_slaves", "0"))
    replicas = (connected if known is None else known) if settings.replicas is None else settings.replicas
    required = settings.min_insync_replicas
    if connected < replicas:
        cluster = info.get("cluster_enabled") == "1"
        yield missing_replicas(server, connected, replicas, settings, cluster=cluster, rejecting=rejecting)
    if required is not None and required > 1 + replicas:
        yield Finding(
            "risk",
            server,
            f"min_insync_replicas is {required}, but there are {1 + replicas} copies",
            "acks=all is always rejected",
            "add replicas, or leave min_insync_replicas unset",
        )
    most = max(connected, replicas)
    if required is None and settings.replicas is not None and replicas < connected:
        yield Finding(
            "risk",
            server,
            f"{connected} replicas are connected, and acks=all waits for {replicas}",
            "a failover may promote one that lacks records acknowledged with acks=all",
            "raise replicas",
        )
    if required is not None and required < 1 + most:
        yield Finding(
            "risk",
            server,
            f"min_insync_replicas is {required} of {1 + most} copies",
            "a failover may promote a replica that lacks records acknowledged with acks=all",
            f"leave min_insync_replicas unset{THEN_STOPS}",
        )
    if replicas == 0 and not embedded:
        yield Finding("note", server, "there are no replicas", "a lost disk loses the log", "add a replica per master")


def missing_replicas(
    server: str, connected: int, replicas: int, settings: Settings, *, cluster: bool, rejecting: bool = False
) -> Finding:
    """The finding that a master has too few replicas. `rejecting`: `min-replicas-to-write` rejects all writes."""
    forget = _forget(settings, cluster=cluster)
    if rejecting and "DEL " in forget:
        forget = f"CONFIG SET min-replicas-to-write 0, {forget}"
    return Finding(
        "risk",
        server,
        f"{connected} of {replicas} replicas are connected",
        "acks=all is rejected while min.insync.replicas needs them",
        f"start the missing replicas; if they were removed: {forget}, then restart the workers",
    )


def _forget(settings: Settings, *, cluster: bool) -> str:
    """What to do so that acks=all no longer waits for removed replicas."""
    if settings.replicas is not None:
        return "lower replicas"
    if cluster:
        return "CLUSTER FORGET on every node"
    sentinel = settings.storage_url.startswith(("sentinel:", "redis+sentinel:", "rediss+sentinel:"))
    return f"{'SENTINEL RESET on every Sentinel, ' if sentinel else ''}DEL {settings.key_prefix}:{{meta}}:replicas"


def check_topics(
    topics: Iterable[Topic], durability: Durability, broker_configs: Mapping[str, str] | None = None
) -> list[Finding]:
    """Find numbers of copies for acks=all that do not fit, for example because replicas were removed or added.

    A topic may need fewer copies than there are. `check_server` checks the setting `min_insync_replicas`. With voters,
    every number fits: all copies in sync have each record, and no topic needs more copies than there are.
    """
    if durability.source == "voters":
        return []
    copies = durability.replication_factor
    most = 1 + durability.replicas_max
    kept = counted(copies, copies, "copy", "copies")
    places = []
    if names := sorted(topic.name for topic in topics if int(topic.configs.get(MIN_INSYNC, 0)) > copies):
        more = f" and {len(names) - 1} more" if names[1:] else ""
        places.append((f"topic {names[0]}{more}", f"redbroker topic config TOPIC --unset {MIN_INSYNC}"))
    required = int((broker_configs or {}).get(MIN_INSYNC, 0))
    unset = f"redbroker cluster config --unset {MIN_INSYNC}"
    if required > copies:
        places.append(("broker configs", unset))
    found = [
        Finding(
            "risk",
            place,
            f"{MIN_INSYNC} is above the {kept} that storage keeps",
            "acks=all is always rejected",
            f"add replicas, or {unset}",
        )
        for place, unset in places
    ]
    if 0 < required < most:
        found.append(
            Finding(
                "risk",
                "broker configs",
                f"{MIN_INSYNC} is {required} of {most} copies",
                "a failover may promote a replica that lacks records acknowledged with acks=all",
                unset + THEN_STOPS,
            )
        )
    return found


def reject_risks(findings: Iterable[Finding]) -> None:
    """Raise `StorageError` if there is a risk: the setting `strict` is on."""
    risks = [finding for finding in findings if finding.level == "risk"]
    if risks:
        more = f" ({len(risks) - 1} more)" if len(risks) > 1 else ""
        raise StorageError(ErrorCode.POLICY_VIOLATION, f"strict is set, and records are at risk{more}: {risks[0]}")
