"""Rules about voters, and about servers whose masters they select. Like `checks.py`: pure functions.

With voters, a missing copy or voter is a note: the others continue. A risk stops writes, or can lose records.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.engine.health.findings import Finding
from redbroker.engine.metadata.durability import format_count_range
from redbroker.engine.redis.checks import check_replica
from redbroker.engine.storage import parse_address
from redbroker.features.quorum.rules.report import SILENT_MS_MAX

if TYPE_CHECKING:
    from redbroker.features.quorum.rules.report import QuorumReport
    from redbroker.features.quorum.rules.state import QuorumState, Shard

QUORUM_CONFIGS = ("cluster-replica-no-failover", "repl-backlog-size", "repl-diskless-load")
BACKLOG_BYTES_MIN = 64 * 1024 * 1024
RECOMMENDED_COPIES = 3
CLOCKS_APART_S = 2.0
SAFE_LOADS = ("disabled", "on-empty-db")


def check_copy(
    server: str, info: Mapping[str, str], config: Mapping[str, str] | None, state: QuorumState | None
) -> list[Finding]:
    """Check the settings of one server, master or replica. Without voters (`state` is None) there is no finding."""
    if state is None or config is None:
        return []
    findings = []
    can_be_promoted = info.get("role") == "slave" and config.get("cluster-replica-no-failover") == "no"
    if can_be_promoted and state.redis_cluster and not state.elections_by_redis:
        findings.append(
            Finding(
                "risk",
                server,
                "cluster-replica-no-failover is no",
                "Redis can promote this copy although it lacks acknowledged records",
                "CONFIG SET cluster-replica-no-failover yes",
            )
        )
    is_redis = info.get("server_name", "redis") == "redis"
    if state.redis_cluster and is_redis and info["redis_version"].startswith("7.0."):
        findings.append(
            Finding(
                "note",
                server,
                f"redis {info['redis_version']} confirms writes before its own file has them",
                "a copy that is killed while it joins can restart as a master with old records",
                "use Valkey for a Redis Cluster with voters",
            )
        )
    return [*findings, *_check_replication(server, config)]


def check_new_copy(server: str, info: Mapping[str, str], config: Mapping[str, str] | None) -> list[Finding]:
    """Check a server before it becomes a copy: what can lose records, and how its replicas catch up."""
    replica_findings = check_replica(server, info, config, voters=True)
    findings = [finding for finding in replica_findings if finding.level == "risk" or finding.kind == "lazy_fsync"]
    if info.get("role") == "master" and info.get("cluster_enabled") != "1":
        findings.append(
            Finding(
                "risk",
                server,
                "it starts as a master",
                "after a restart, workers can write to it although another copy is the master",
                "start it with --replicaof '127.0.0.1 1'",
            )
        )
    return [*findings, *_check_replication(server, config or {})]


def _check_replication(server: str, config: Mapping[str, str]) -> Iterable[Finding]:
    """Yield notes about settings that make it slow or unsafe for a copy to catch up with its master."""
    load = config.get("repl-diskless-load", "disabled")
    if load not in SAFE_LOADS:
        yield Finding(
            "note",
            server,
            f"repl-diskless-load is {load}",
            "if the master fails while this copy loads the data, the copy can have lost its own",
            "CONFIG SET repl-diskless-load disabled",
        )
    if int(config.get("repl-backlog-size", BACKLOG_BYTES_MIN)) < BACKLOG_BYTES_MIN:
        yield Finding(
            "note",
            server,
            f"repl-backlog-size is {int(config['repl-backlog-size']) >> 20} MB",
            "after a short interruption, a copy must copy all data again before it is in sync",
            "CONFIG SET repl-backlog-size 64mb",
        )


def check_voters(report: QuorumReport) -> Iterable[Finding]:
    """Check whether the voters can replace a master, also after the next failure."""
    voters = report.state.voters
    if report.leader is None:
        yield Finding(
            "risk",
            "voters",
            f"{len(report.voters)} of {len(voters)} voters respond, and none leads",
            "a master that fails is not replaced",
            "start the missing voters; more than half must run",
            problem_kind="voters",
        )
    for voter, error in report.errors.items():
        has_empty_disk = voter in report.emptied_voters
        yield Finding(
            "note",
            voters[voter],
            f"voter {voter} is missing ({error})",
            "if more than half of the voters are missing, a master that fails is not replaced",
            f"`redbroker cluster remove-voter {voters[voter]}`, then add-voter" if has_empty_disk else "start it",
            problem_kind="voters",
        )
    for voter, status in report.voters.items():
        if report.leader is not None and status.silent_ms >= SILENT_MS_MAX:
            yield Finding(
                "note",
                voters[voter],
                f"voter {voter} does not accept the changes of voter {report.leader}",
                "it counts as missing",
                "read its log: its disk may be full, or the network between voters is cut",
            )
    if len(voters) % 2 == 0:
        yield Finding(
            "note",
            "voters",
            f"there are {len(voters)} voters",
            f"they tolerate no more failures than {len(voters) - 1}",
            "`redbroker cluster add-voter HOST:PORT`, or remove-voter",
        )
    count_by_host = Counter(parse_address(address).host for address in voters.values())
    [(host, voters_on_host)] = count_by_host.most_common(1)
    voters_elsewhere = len(voters) - voters_on_host
    if 2 * voters_elsewhere <= len(voters):  # they are no majority
        yield Finding(
            "note",
            "voters",
            f"{voters_on_host} of {len(voters)} voters are on the host {host}",
            "if it fails, no master is replaced",
            "run each voter on a machine of its own",
        )


def check_nodes(node_names: Iterable[str], voter_count: int) -> Iterable[Finding]:
    """Check whether the voters keep a majority if one Kubernetes node fails. The addresses of pods do not show that.

    `node_names` has the node of each voter that responds, or an empty string if that is unknown.
    """
    for node_name, voters_on_node in Counter(node_names).items():
        voters_elsewhere = voter_count - voters_on_node
        if node_name and voters_on_node > 1 and 2 * voters_elsewhere <= voter_count:
            yield Finding(
                "note",
                "voters",
                f"{voters_on_node} of {voter_count} voters are on the node {node_name}",
                "if it fails, no master is replaced, and writes can stop",
                "add nodes, and move the pods so that each voter and each copy has a node of its own",
            )


def check_copies(state: QuorumState, copies: Mapping[str, float | str]) -> Iterable[Finding]:
    """Yield findings about the copies of each shard, and about copies whose clocks differ from the others.

    `copies` has a value for the address of each copy. If the copy responds, that is a number: how many seconds its
    clock is ahead of this machine's. Otherwise it is a string with the reason.
    """
    if state.elections_by_redis:
        yield Finding(
            "note",
            "voters",
            "Redis still selects the masters",
            "acks=all stops while a copy is missing",
            "redbroker cluster adopt URL --voters VOTERS --finish",
        )
    for index, shard in enumerate(state.shards):
        yield from _check_shard(f"shard {index}", shard, state.copies_min, copies)
    clocks = {name: clock for name, clock in copies.items() if not isinstance(clock, str)}
    median_s = sorted(clocks.values())[len(clocks) // 2] if clocks else 0.0
    for name, clock_s in clocks.items():
        if abs(clock_s - median_s) > CLOCKS_APART_S:
            yield Finding(
                "note",
                name,
                f"its clock differs by {abs(clock_s - median_s):.0f} s from those of the other copies",
                "if it becomes the master, retention and timeouts are wrong by as much",
                "synchronize it with NTP",
            )


def _check_shard(name: str, shard: Shard, copies_min: int, copies: Mapping[str, float | str]) -> Iterable[Finding]:
    """Yield findings about one shard: too few copies in sync, each copy that is not, and copies that share a host.

    `copies` has a number for each copy that responds (how far its clock is ahead), and a string with the reason for
    each that does not.
    """
    in_sync_count = sum(not isinstance(copies[copy], str) for copy in shard.in_sync)
    spare_count = in_sync_count - copies_min
    if spare_count < 0:
        has_silent_copy = any(isinstance(copies[copy], str) for copy in shard.copies)
        in_sync_copies = format_count_range(in_sync_count, in_sync_count, "copy", "copies")
        yield Finding(
            "risk",
            name,
            f"{in_sync_copies} in sync, and acks=all needs {copies_min}",
            "acks=all is rejected",
            "start the missing copies: they join by themselves"
            if has_silent_copy
            else "wait: the copies receive the data now",
            problem_kind="voters",
        )
    for copy in shard.copies:
        clock_or_error = copies[copy]
        if not isinstance(clock_or_error, str) and copy in shard.in_sync:
            continue
        cause = "it copies the data, or lags"
        fix = "wait; if it lasts, check its disk and network"
        if isinstance(clock_or_error, str):
            cause = f"it does not respond: {clock_or_error}"
            fix = "start it"
        consequence = (
            f"acks=all continues while {spare_count} more fail"
            if spare_count > 0
            else "acks=all stops if another copy fails"
        )
        yield Finding(
            "note", copy, f"this copy of {name} is not in sync ({cause})", consequence, fix, problem_kind="voters"
        )
    if len(shard.copies) < RECOMMENDED_COPIES:
        consequence = (
            "if one fails, acks=all stops" if len(shard.copies) <= copies_min else "if one fails, no other is left"
        )
        yield Finding(
            "note",
            name,
            f"it has {len(shard.copies)} copies",
            consequence,
            f"redbroker cluster add-copy {name.partition(' ')[2]} HOST:PORT",  # `name` is "shard <index>"
        )
    hosts = {parse_address(copy).host for copy in shard.copies}
    if len(hosts) == 1 and len(shard.copies) > 1:
        yield Finding(
            "note",
            name,
            f"all copies are on the host {hosts.pop()}",
            "a lost disk loses the log",
            "run each copy on a machine of its own",
        )
