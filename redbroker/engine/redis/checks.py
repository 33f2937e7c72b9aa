"""Rules about the settings of a Redis server: what can be lost with each, and the command that fixes it.

A risk can lose acknowledged records. `engine/lossy_masters.py` says which of them refuse a start. `redbroker doctor`
also shows notes. All functions are pure. `inspection.py` reads the settings from the servers.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode
from redbroker.engine.health.findings import Finding
from redbroker.engine.health.rejections import IN_SETTINGS, REJECTIONS, REJECTS_ALL
from redbroker.engine.metadata.durability import MIN_INSYNC, Durability, format_count_range
from redbroker.engine.storage import StorageError

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.settings.config import Settings

VERSION_MIN = (7, 0)
UNSUITABLE_SERVERS = {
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
WRITES_STOP_WARNING = " (then writes stop while a copy is missing)"


def sort_risks_first(findings: Iterable[Finding]) -> list[Finding]:
    """Return the findings with the risks first, and otherwise in the same order."""
    return sorted(findings, key=lambda finding: finding.level != "risk")


def check_version(server: str, info: Mapping[str, str]) -> None:
    """Raise `StorageError` for a server older than 7.0, or one of `UNSUITABLE_SERVERS`.

    Valkey reports a compatible `redis_version`.
    """
    for field_prefix, description in UNSUITABLE_SERVERS.items():
        if any(name.startswith(field_prefix) for name in info):
            message = (
                f"storage_url leads to {server}, which is {description}; fix: use a Redis with one master for each key."
            )
            raise StorageError(ErrorCode.UNSUPPORTED_VERSION, message)
    version = info.get("redis_version", "")
    major_and_minor = tuple(int(part) for part in re.findall(r"\d+", version)[:2])
    if major_and_minor < VERSION_MIN:
        name = f"{info.get('server_name', 'redis')} {version or 'of an unknown version'}"
        raise StorageError(
            ErrorCode.UNSUPPORTED_VERSION,
            f"storage_url leads to {server}, which runs {name}: Redis 7.0 or any Valkey is needed (sharded pub/sub).",
        )


def reword_without_config_set(finding: Finding, *, managed: bool, replicated: bool) -> Finding:
    """Return a finding with a fix that does not need CONFIG SET, for a user who may not run that command.

    `managed` means that no user may run it, as on a managed service. `replicated` means that the masters have replicas.

    Some managed services have no append-only file. They do not restart a failed master, but replace it by a replica. So
    with replicas, a missing append-only file is only a note there.
    """
    if managed and finding.kind == "no_append_only_file":
        fix = "turn on persistence in the provider's console, or have automatic failover to another zone"
        if replicated:
            consequence = "records are lost if all copies fail at once, or if a master restarts without a failover"
            return replace(finding, level="note", loses=consequence, fix=fix)
        return replace(finding, fix=fix)
    if finding.kind == "no_append_only_file":
        fix = (
            "let an administrator run CONFIG SET appendonly yes and CONFIG REWRITE, or turn on persistence in the"
            " provider's console. If you only edit redis.conf and restart, Redis starts empty"
        )
        return replace(finding, fix=fix)
    if "CONFIG SET" not in finding.fix:
        return finding
    fix = finding.fix.replace("CONFIG SET", "set")
    return replace(finding, fix=f"{fix} ({IN_SETTINGS})")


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
    """Check the settings and the state of one master, and return the findings, risks first.

    `config` is None if the server does not allow CONFIG GET. `replicas` is how many replicas the master should have;
    None means as many as are connected. `rejects` is the reason why it rejects all writes: a key of `REJECTIONS`, or
    empty. With `voters`, the replicas are not counted here, because `features/quorum/redis/checks.py` does that.
    """
    known_config = _merge_config(info, config)
    findings = [
        *_check_eviction(server, known_config),
        *_check_persistence(server, info, known_config, embedded, voters=voters),
        *_check_cluster(server, info, known_config, voters=voters),
        *_check_rejected_writes(server, info, known_config, rejects),
    ]
    if not voters:
        rejecting = _lacks_replicas_to_write(info, known_config)
        findings += _check_copies(server, info, settings, embedded, expected_replicas=replicas, rejecting=rejecting)
    if info.get("connected_slaves", "0") != "0":
        findings += _check_timeouts(server, info, known_config)
    if config is None:
        findings.append(
            Finding(
                "note",
                server,
                "CONFIG GET is forbidden here (usual for managed Redis)",
                f"{', '.join(CONFIGS)} could not be checked",
                "run `redbroker doctor` as an administrator of Redis, or check them in the provider's console",
            )
        )
    return sort_risks_first(findings)


def _check_rejected_writes(
    server: str, info: Mapping[str, str], config: Mapping[str, str], rejects: str
) -> Iterable[Finding]:
    """Yield a risk if a master rejects all writes. `rejects` is its reason: a key of `REJECTIONS`, or empty."""
    if _lacks_replicas_to_write(info, config):
        connected = info.get("connected_slaves", "0")
        sentence = f"min-replicas-to-write is {config['min-replicas-to-write']}, and {connected} replicas are connected"
        yield Finding(
            "risk", server, sentence, REJECTS_ALL, REJECTIONS["replicas"].fix, problem_kind="redis_rejects_writes"
        )
    elif rejects in REJECTIONS and rejects not in ("append-only-file", "cluster", "memory"):  # other checks report them
        yield Finding(
            "risk",
            server,
            REJECTIONS[rejects].cause,
            REJECTS_ALL,
            REJECTIONS[rejects].fix,
            problem_kind="redis_rejects_writes",
        )


def _lacks_replicas_to_write(info: Mapping[str, str], config: Mapping[str, str]) -> bool:
    """Return whether fewer replicas are connected than `min-replicas-to-write` requires."""
    required = config.get("min-replicas-to-write", "")
    return required.isdigit() and int(required) > int(info.get("connected_slaves", "0"))


def check_replica(
    server: str, info: Mapping[str, str], config: Mapping[str, str] | None, *, voters: bool = False
) -> list[Finding]:
    """Check how a replica stores data, and its timeouts, because it can become a master."""
    info = {**info, "connected_slaves": "1"}  # as a master it will have replicas too
    known_config = _merge_config(info, config)
    return [
        *_check_eviction(server, known_config),
        *_check_persistence(server, info, known_config, embedded=False, voters=voters),
        *_check_snapshot(server, info, known_config),
        *_check_timeouts(server, info, known_config),
    ]


def _merge_config(info: Mapping[str, str], config: Mapping[str, str] | None) -> dict[str, str]:
    """Return the known configuration: two settings from INFO, and all from CONFIG GET if that is allowed."""
    return {
        "maxmemory-policy": info.get("maxmemory_policy", ""),
        "appendonly": {"0": "no", "1": "yes"}.get(info.get("aof_enabled", ""), ""),
        **(config or {}),
    }


def _check_eviction(server: str, config: Mapping[str, str]) -> Iterable[Finding]:
    """Yield a finding if `maxmemory-policy` lets Redis evict keys.

    It is a risk if that includes keys without expiry.
    """
    policy = config["maxmemory-policy"]
    if policy and policy != "noeviction":
        sentence = f"maxmemory-policy is {policy}"
        fix = "CONFIG SET maxmemory-policy noeviction"
        if policy.startswith("allkeys"):
            consequence = "Redis may delete whole partitions to free memory"
            yield Finding("risk", server, sentence, consequence, fix, kind="evicts_any_key")
        else:
            consequence = "Redis may evict reports about jobs, and the results of jobs that were stored with an expiry"
            yield Finding("note", server, sentence, consequence, "if no cache uses this server, choose noeviction")


def _check_persistence(
    server: str, info: Mapping[str, str], config: Mapping[str, str], embedded: bool, *, voters: bool
) -> Iterable[Finding]:
    """Yield findings about the append-only file: whether it is on, how often it is synced, and failed writes."""
    if config["appendonly"] == "no":
        yield Finding(
            "risk",
            server,
            "appendonly is no",
            "a restart loses every record since the last snapshot",
            "CONFIG SET appendonly yes",
            kind="no_append_only_file",
        )
        return
    fsync = config.get("appendfsync")
    if fsync == "no":
        yield Finding(
            "risk",
            server,
            "appendfsync is no",
            "a crash of the machine loses half a minute of records or more",
            "CONFIG SET appendfsync always (or everysec)",
            kind="lazy_fsync",
        )
    elif fsync == "everysec":
        fix = "" if embedded else "CONFIG SET appendfsync always"
        consequence = "a power loss can cost about two seconds"
        if voters:
            consequence = "if all copies lose power at once, the last two seconds are lost"
        elif info.get("connected_slaves", "0") != "0":
            consequence = (
                "a master that is killed and restarts before a failover may lack records acknowledged with acks=all"
            )
        yield Finding("note", server, "appendfsync is everysec", consequence, fix, kind="lazy_fsync")
    if config.get("no-appendfsync-on-rewrite") == "yes":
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
            problem_kind="redis_rejects_writes",
        )
    elif info.get("aof_last_bgrewrite_status", "ok") != "ok":
        reaction = "exits" if fsync == "always" else "rejects all writes"
        yield Finding(
            "note",
            server,
            "the last rewrite of the append-only file has failed",
            f"the file grows until the disk is full, and Redis then {reaction}",
            "free as much space on its disk as Redis uses memory, then BGREWRITEAOF",
        )


def _check_snapshot(server: str, info: Mapping[str, str], config: Mapping[str, str]) -> Iterable[Finding]:
    """Yield a risk if a replica would reject writes as a master, because its last snapshot has failed.

    A master needs no such check: it is asked directly whether it accepts writes.
    """
    stops_after_failure = config.get("save") and config.get("stop-writes-on-bgsave-error") == "yes"
    if stops_after_failure and info.get("rdb_last_bgsave_status", "ok") != "ok":
        rejection = REJECTIONS["snapshot"]
        yield Finding("risk", server, rejection.cause, "after a failover to it, it rejects all writes", rejection.fix)


def _check_cluster(
    server: str, info: Mapping[str, str], config: Mapping[str, str], *, voters: bool
) -> Iterable[Finding]:
    """Yield findings about the state and the settings of a Redis Cluster. Other servers have none."""
    if info.get("cluster_enabled") != "1":
        return
    if info.get("cluster_state", "ok") != "ok":
        yield Finding(
            "risk",
            server,
            "cluster_state is not ok",
            "partitions in uncovered slots can be neither read nor written",
            f"redis-cli --cluster check {server}",
            problem_kind="redis_rejects_writes",
        )
    if config.get("cluster-allow-replica-migration") == "yes" and not voters:  # voters set it on each replica
        yield Finding(
            "note",
            server,
            "cluster-allow-replica-migration is yes",
            "a master that loses its last slot becomes a replica, and acks=all can wait until it has a full copy",
            "CONFIG SET cluster-allow-replica-migration no",
        )
    if config.get("cluster-require-full-coverage") == "yes":
        yield Finding(
            "note",
            server,
            "cluster-require-full-coverage is yes",
            "if one master and its replicas are down, all partitions stop and not only theirs",
            "CONFIG SET cluster-require-full-coverage no",
        )


def _check_timeouts(server: str, info: Mapping[str, str], config: Mapping[str, str]) -> Iterable[Finding]:
    """Yield notes about replication timeouts that delay acks=all, or let an outdated replica be promoted."""
    timeout_s = config.get("repl-timeout", "")
    if timeout_s.isdigit() and int(timeout_s) > REPL_TIMEOUT_S:
        yield Finding(
            "note",
            server,
            f"repl-timeout is {timeout_s}",
            "a replica whose connection hangs reconnects only after as many seconds",
            "CONFIG SET repl-timeout 10 repl-ping-replica-period 2",
        )
    period_s = config.get("repl-ping-replica-period", "")
    if timeout_s.isdigit() and period_s.isdigit() and 2 * int(period_s) > int(timeout_s):
        yield Finding(
            "note",
            server,
            f"repl-timeout is {timeout_s}, and repl-ping-replica-period {period_s}",
            "the replicas of a master without writes disconnect again and again, and acks=all waits for them",
            "CONFIG SET repl-ping-replica-period 2",
        )
    if info.get("cluster_enabled") == "1" and config.get("cluster-replica-validity-factor") == "0":
        yield Finding(
            "note",
            server,
            "cluster-replica-validity-factor is 0",
            "a replica that was disconnected for long may be promoted; it lacks records acknowledged with acks=1",
            "CONFIG SET cluster-replica-validity-factor 10",
        )


def _check_copies(
    server: str,
    info: Mapping[str, str],
    settings: Settings,
    embedded: bool,
    expected_replicas: int | None,
    *,
    rejecting: bool,
) -> Iterable[Finding]:
    """Yield findings if a master's replicas do not fit the settings `replicas` and `min_insync_replicas`.

    `expected_replicas` is how many it should have; None means as many as are connected. The setting `replicas`
    overrides it. `rejecting` means that `min-replicas-to-write` rejects all writes.
    """
    connected = int(info.get("connected_slaves", "0"))
    if settings.replicas is not None:
        replicas = settings.replicas
    elif expected_replicas is not None:
        replicas = expected_replicas
    else:
        replicas = connected
    required_copies = settings.min_insync_replicas
    if connected < replicas:
        cluster = info.get("cluster_enabled") == "1"
        yield describe_missing_replicas(server, connected, replicas, settings, cluster=cluster, rejecting=rejecting)
    if required_copies is not None and required_copies > 1 + replicas:
        yield Finding(
            "risk",
            server,
            f"min_insync_replicas is {required_copies}, but there are {1 + replicas} copies",
            "acks=all is always rejected",
            "add replicas, or leave min_insync_replicas unset",
        )
    replicas_max = max(connected, replicas)
    if required_copies is None and settings.replicas is not None and replicas < connected:
        yield Finding(
            "risk",
            server,
            f"{connected} replicas are connected, and acks=all waits for {replicas}",
            "a failover may promote one that lacks records acknowledged with acks=all",
            "raise replicas",
        )
    if required_copies is not None and required_copies < 1 + replicas_max:
        yield Finding(
            "risk",
            server,
            f"min_insync_replicas is {required_copies} of {1 + replicas_max} copies",
            "a failover may promote a replica that lacks records acknowledged with acks=all",
            f"leave min_insync_replicas unset{WRITES_STOP_WARNING}",
        )
    if replicas == 0 and not embedded:
        yield Finding("note", server, "there are no replicas", "a lost disk loses the log", "add a replica per master")


def describe_missing_replicas(
    server: str, connected: int, replicas: int, settings: Settings, *, cluster: bool, rejecting: bool = False
) -> Finding:
    """Return the finding that a master has too few replicas.

    `rejecting` means that `min-replicas-to-write` rejects all writes.
    """
    how_to_forget = _explain_how_to_forget(settings, cluster=cluster)
    if rejecting and "DEL " in how_to_forget:  # the master would reject that DEL, too
        how_to_forget = f"`CONFIG SET min-replicas-to-write 0`, {how_to_forget}"
    return Finding(
        "risk",
        server,
        f"{connected} of {replicas} replicas are connected",
        "acks=all is rejected while min.insync.replicas needs them",
        f"start the missing replicas; if they were removed: {how_to_forget}",
        problem_kind="replica_missing",
    )


def _explain_how_to_forget(settings: Settings, *, cluster: bool) -> str:
    """Return what an operator must do so that acks=all no longer waits for removed replicas."""
    restart = "then restart all workers and apps"
    if settings.replicas is not None:
        return f"lower replicas, {restart}"
    if cluster:
        return "CLUSTER FORGET on every node"
    delete_count = f"`DEL {settings.key_prefix}:{{meta}}:replicas`, {restart}"
    if settings.storage_url.startswith(("sentinel:", "redis+sentinel:", "rediss+sentinel:")):
        return f"SENTINEL RESET on every Sentinel, {delete_count}"
    return delete_count


def check_topics(
    topics: Iterable[Topic], durability: Durability, broker_configs: Mapping[str, str] | None = None
) -> list[Finding]:
    """Return a risk for each `min.insync.replicas` of topics or brokers that does not fit the number of copies.

    That happens, for example, after replicas were removed or added. A value above the number of copies is always a
    risk. A lower one is a risk only in the broker configs, because a topic may choose to need fewer copies. The setting
    `min_insync_replicas` is checked by `check_server`.

    With voters, every value fits: all copies in sync have each record, and no topic needs more copies than there are.
    """
    if durability.source == "voters":
        return []
    copies = durability.replication_factor
    copies_max = 1 + durability.replicas_max
    formatted_copies = format_count_range(copies, copies, "copy", "copies")

    def describe_too_high(where: str, unset_command: str) -> Finding:
        return Finding(
            "risk",
            where,
            f"{MIN_INSYNC} is above the {formatted_copies} that storage keeps",
            "acks=all is always rejected",
            f"add replicas, or {unset_command}",
        )

    findings = []
    topic_names = sorted(topic.name for topic in topics if int(topic.configs.get(MIN_INSYNC, 0)) > copies)
    if topic_names:
        where = f"topic {topic_names[0]}"
        if len(topic_names) > 1:
            where += f" and {len(topic_names) - 1} more"
        findings.append(describe_too_high(where, f"redbroker topic config TOPIC --unset {MIN_INSYNC}"))
    required_copies = int((broker_configs or {}).get(MIN_INSYNC, 0))  # 0: it is not set
    unset_command = f"redbroker cluster config --unset {MIN_INSYNC}"
    if required_copies > copies:
        findings.append(describe_too_high("broker configs", unset_command))
    if 0 < required_copies < copies_max:
        findings.append(
            Finding(
                "risk",
                "broker configs",
                f"{MIN_INSYNC} is {required_copies} of {copies_max} copies",
                "a failover may promote a replica that lacks records acknowledged with acks=all",
                unset_command + WRITES_STOP_WARNING,
            )
        )
    return findings
