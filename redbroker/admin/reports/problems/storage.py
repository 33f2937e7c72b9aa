"""The problems of Redis, of its replicas and voters, and of the workers. What stops writes or loses data is critical.

storage_state.py loads what these rules need.
"""

from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import TYPE_CHECKING

from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.admin.reports.problems.open_slots import describe_open_slot
from redbroker.admin.wording import format_duration, join_names
from redbroker.base.command_lines import format_command
from redbroker.base.units import format_count
from redbroker.engine.health.losses import SHOWN_DAYS, Loss
from redbroker.engine.health.pressure import REJECTING
from redbroker.engine.health.rejections import FREE_MEMORY_FIX, IN_SETTINGS, LASTING_REJECTIONS, REJECTIONS
from redbroker.engine.metadata.durability import MIN_INSYNC
from redbroker.security.acls import CLUSTER_NAME
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.problems.storage_state import Master, StorageState

RENEWED_BEFORE = timedelta(days=30)
"""A certificate should be renewed so long before it expires."""
FORGET_LOSSES = "redbroker doctor --forget-losses"
NOTICE_MS = 30_000
"""An outbox may repair a loss so long before another process notices it."""


def find_storage_problems(
    state: StorageState, request: ReportRequest, repaired_ms: Mapping[str, int] | None = None
) -> list[Problem]:
    """Return the problems, as far as the reader may know them.

    Without Describe on the cluster, a reader learns only that something fails, which its clients notice anyway.
    `repaired_ms` says by service when its outbox has last sent lost events again.
    """
    problems = list(_find_faults(state))
    if request.allows(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME):
        problems += _find_emptying(state)
    else:
        is_empty = state.awaits_recovery or (state.is_emptied and not state.has_topics)
        has_fault = is_empty or any(problem["severity"] == "critical" for problem in problems)
        problems = [_describe_hidden_fault()] if has_fault else []
    if losses := [loss for loss in state.losses or () if request.sees_topic(loss.topic)]:
        problems.append(describe_losses(losses, repaired_ms or {}))
    if state.losses is None and not state.stops_reports:
        sentence = "It is not known whether records were lost"
        problems.append(_describe_unknown("losses", sentence, "Redis is slow, or returns errors."))
    return problems


def _find_faults(state: StorageState) -> Iterator[Problem]:
    """Yield what is wrong now with the masters, their slots and voters, and the workers."""
    voters = state.voters
    slot_sources = {open_slot.source for open_slot in state.open_slots}
    for master in state.masters:
        if master.rejects:
            yield _describe_rejection(master)
        elif master.replies:
            yield from _find_memory_problems(master)
            if voters is None or not voters.stops_writes:
                yield from _find_missing_replicas(master, state.now_ms, has_voters=voters is not None)
        elif master.address not in slot_sources:  # INFO can wait behind the requests for an open slot
            yield _describe_silence(master, state)
    yield from map(describe_open_slot, state.open_slots)
    if voters is not None and voters.problem is not None:
        yield voters.problem.copy()  # each reader changes its own list
    yield from _find_ended_workers(state)
    yield from _find_certificate_problems(state)


# --- Redis ---------------------------------------------------------------------------------------------------------


def _describe_silence(master: Master, state: StorageState) -> Problem:
    """Return the problem of a master that does not reply. If it should have replicas, advise a failover first."""
    remedy = "If it runs, read its log, and check the network. If it has stopped, start it."
    if master.expected and state.voters is None:  # voters would not know of a promotion by hand
        remedy += " But if it has a replica and no append-only file, the replica would copy its older snapshot."
        if state.is_redis_cluster:
            remedy += " Then first run `CLUSTER FAILOVER TAKEOVER` on the replica."
        else:
            remedy += (
                " Then first run `REPLICAOF NO ONE` on the replica, and start the old master with"
                " `--replicaof HOST PORT` of the new one. Restart workers and services with both in storage_url,"
                " unless they have that."
            )
    return build_problem(
        "redis_down",
        "critical",
        "redis",
        master.address,
        sentence=f"Redis at {master.address} does not reply",
        effect="Its partitions and groups wait.",
        remedy=remedy,
    )


def _describe_rejection(master: Master) -> Problem:
    cause, fix = REJECTIONS[master.rejects]
    if master.rejects == "memory":  # what frees memory is still allowed: see lua/lib/allow_when_full.lua
        rejected = "new records"
        consequence = "No record or job can be sent. Consumers still read and commit."
    elif master.rejects in LASTING_REJECTIONS:
        rejected = "new connections"
        consequence = "Processes that need a connection wait."
    else:
        rejected = "all writes"
        consequence = "No record, commit or topic can be stored."
    problem = build_problem(
        "redis_rejects_writes",
        "critical",
        "redis",
        master.address,
        sentence=f"Redis at {master.address} rejects {rejected}",
        effect=f"{capitalize(cause)}. {consequence}",
        remedy=f"{capitalize(fix)}.",
    )
    problem["rejects"] = master.rejects
    return problem


def _find_memory_problems(master: Master) -> Iterator[Problem]:
    """Yield a problem if a master has evicted keys, and one if it is so full that producers are held back."""
    if master.evicted:
        yield build_problem(
            "redis_lost_data",
            "critical",
            "redis",
            master.address,
            sentence=f"Redis at {master.address} has lost data",
            effect=f"It was full, and has deleted {format_count(master.evicted, 'key')}.",
            remedy=f"Set maxmemory-policy noeviction {IN_SETTINGS}.",
            count=master.evicted,
        )
    if master.memory_level:
        is_full = master.memory_level >= REJECTING
        consequence = "New records are rejected" if is_full else "Producers are slowed down"
        yield build_problem(
            "memory_high",
            "critical" if is_full else "warning",
            "redis",
            master.address,
            sentence=f"Redis at {master.address} {'is full' if is_full else 'fills up'}",
            effect=f"{consequence}, because {master.share:.0%} of its memory is used.",
            remedy=f"Raise maxmemory, or {FREE_MEMORY_FIX}. See what fills it.",
            fix="redbroker memory",
        )


def _find_missing_replicas(master: Master, now_ms: int, *, has_voters: bool) -> Iterator[Problem]:
    """Yield a problem if a master has too few replicas in sync. It is critical if any write with acks=all fails."""
    copies = master.copies
    missing_count = 1 + master.expected - copies.in_sync
    stops_all = copies.in_sync < copies.required
    if missing_count <= 0 and not stops_all and not copies.stopped_topics:
        return
    since_ms = None if copies.silent_s is None else now_ms - 1000 * copies.silent_s
    build = partial(build_problem, subject="redis", name=master.address, since_ms=since_ms)
    lacking = format_count(missing_count, "replica") if missing_count > 0 else "replicas"
    condition = f"Redis at {master.address} lacks {lacking}"
    if copies.silent_s is not None:
        condition = f"Redis at {master.address} has a silent replica"
        remedy = "The replica is connected, but acknowledges nothing: restart it, or check the network."
    elif master.replicas >= copies.in_sync:
        remedy = "A replica still loads its data: wait for it."
    else:
        remedy = "Start the missing replicas."

    # Writes stop by default, or only in topics that require more copies, or not at all. `fix` lowers the requirement.
    options = ["--set", f"{MIN_INSYNC}={copies.in_sync}"]
    if stops_all:
        sentence = f"Writes have stopped: {condition}"
        exception = f", except those to {join_names('topic', copies.spared_topics)}" if copies.spared_topics else ""
        effect = f"Commits and writes with acks=all need more copies than are in sync, and fail{exception}."
        fix = "" if has_voters else format_command("cluster config", options=options)
    elif copies.stopped_topics:
        build = partial(build, detail="topics")  # its alert must not silence those of other services
        sentence = f"Writes to {join_names('topic', copies.stopped_topics)} have stopped: {condition}"
        effect = f"With acks=all, they need more copies than are in sync ({MIN_INSYNC}). Other writes continue."
        fix = format_command("topic config", copies.stopped_topics[0], options=options)
    else:
        effect = "Writes continue. If it fails now, records may be lost."
        yield build("replica_missing", "warning", sentence=condition, effect=effect, remedy=remedy)
        return
    if fix:
        remedy += " Or continue with fewer copies, at the risk that a failover loses records."
    yield build("replica_missing", "critical", sentence=sentence, effect=effect, remedy=remedy, fix=fix)


# --- losses --------------------------------------------------------------------------------------------------------


def _find_emptying(state: StorageState) -> Iterator[Problem]:
    """Yield a problem if Redis has lost all topics. If the bucket has records, it advises to recover them."""
    build = partial(build_problem, "redis_lost_data", "critical", "cluster", "", since_ms=state.emptied_ms)
    if state.awaits_recovery:
        yield build(
            sentence="Redis has lost its data",
            effect="Groups wait. The bucket has the older records.",
            remedy="If Redis has a wrong folder, correct that. Otherwise, recover them.",
            fix="redbroker tier recover",
        )
    elif state.is_emptied:
        yield build(
            sentence="Redis was emptied",
            effect="All topics and groups were lost, by FLUSHALL or a lost disk.",
            remedy="Stop workers and apps, and restore a backup. To continue without one, run `redbroker outbox move`"
            " for each outbox, and dismiss this problem.",
            fingerprint="emptied",  # if it happens again, the dismissal is lost, too
        )


def describe_losses(losses: Sequence[Loss], repaired_ms: Mapping[str, int]) -> Problem:
    """Return one problem for all these losses. It stays after a repair, because nothing says who had sent them."""
    topics = sorted({loss.topic for loss in losses})
    sentence = f"Records of {join_names('topic', topics)} were lost"
    advice = "An outbox sends its events again by itself. Send the others again"
    last_ms = max(loss.time_ms for loss in losses)
    if services := sorted(name for name, time_ms in repaired_ms.items() if time_ms >= last_ms - NOTICE_MS):
        sentence += f"; those from the outbox of {join_names('service', services)} are sent again"
        advice = "Only records that were sent without an outbox are left to check. Send those again"
    return build_problem(
        "records_lost",
        "critical",
        "cluster",
        "",
        sentence=sentence,
        effect=f"In a restart or failover, Redis has lost records: {summarize_losses(losses)}."
        " They were the last ones written before Redis failed.",
        remedy=f"{advice} if you still have their data, unless a stream has done that."
        " If you have restored a backup, repeat the erasures since then."
        " Find out why Redis came back without them."
        f" Then end this report, which otherwise stays for {SHOWN_DAYS} days.",
        fix=FORGET_LOSSES,
        since_ms=min(loss.time_ms for loss in losses),
        count=sum(loss.records for loss in losses),
    )


def summarize_losses(losses: Sequence[Loss]) -> str:
    """Say how many were lost, and when that was noticed: `at least 20 offsets of 2 partitions, noticed at … UTC`."""
    offsets = format_count(sum(loss.records for loss in losses), "offset")
    partitions = format_count(len({(loss.topic, loss.partition) for loss in losses}), "partition")
    first_time = _format_time(min(loss.time_ms for loss in losses))
    last_time = _format_time(max(loss.time_ms for loss in losses))
    when = f"at {last_time}" if first_time == last_time else f"between {first_time} and {last_time}"
    return f"at least {offsets} of {partitions}, noticed {when} UTC"


def _format_time(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(time_ms // 1000, UTC):%Y-%m-%d %H:%M:%S}"


# --- workers -------------------------------------------------------------------------------------------------------


def _find_ended_workers(state: StorageState) -> Iterator[Problem]:
    """Yield a problem for each killed worker, or one if that is unknown and no fault of Redis explains why."""
    has_redis_failed = state.stops_reports or not all(master.replies for master in state.masters)
    if state.missing_workers is None and not has_redis_failed:
        effect = "Redis has no new heartbeats, so it is not known which of them run."
        yield _describe_unknown("workers", "The workers could not be read", effect)
    clients = "Kafka clients use the others" if state.live_workers else "No worker is left for Kafka clients"
    for address, seen_ms in (state.missing_workers or {}).items():
        yield build_problem(
            "worker_ended",
            "warning" if state.live_workers else "critical",
            "worker",
            address,
            sentence=f"Worker {address} has ended",
            effect=f"It was killed, or cannot reach Redis. {clients}.",
            remedy="Read its log, and start it again. If it is not needed, forget it.",
            fix=format_command("doctor", options=["--forget-worker", address]),
            since_ms=seen_ms,
        )


def _find_certificate_problems(state: StorageState) -> Iterator[Problem]:
    for address, phrase in find_expiring_certificates(state.certificates, state.now_ms / 1000).items():
        end_ms = int(state.certificates[address] * 1000)
        has_expired = end_ms <= state.now_ms
        yield build_problem(
            "certificate",
            "critical" if has_expired else "warning",
            "worker",
            address,
            sentence=f"The certificate of worker {address} {phrase}",
            effect="Clients cannot connect with TLS after its end.",
            remedy="Renew it: the worker reads the new files by itself.",
            since_ms=end_ms if has_expired else None,
            fingerprint=None if has_expired else str(end_ms),
        )


def find_expiring_certificates(expiry_times_s: Mapping[str, float], now_s: float) -> dict[str, str]:
    """Return `expires in …` or `has expired` for each worker whose TLS certificate should be renewed, by address."""
    descriptions = {}
    for address, expiry_s in expiry_times_s.items():
        remaining_s = expiry_s - now_s
        if remaining_s < RENEWED_BEFORE.total_seconds():
            descriptions[address] = f"expires in {format_duration(remaining_s)}" if remaining_s > 0 else "has expired"
    return descriptions


# --- what is hidden or unknown -------------------------------------------------------------------------------------


def _describe_hidden_fault() -> Problem:
    return build_problem(
        "cluster_fault",
        "critical",
        "cluster",
        "",
        sentence="The cluster has a fault",
        effect="Your clients may get errors, and numbers may be old.",
        remedy="The operator of the cluster can see why.",
    )


def _describe_unknown(detail: str, sentence: str, effect: str) -> Problem:
    remedy = "If that lasts, read the logs of Redis and of the workers."
    return build_problem(
        "unknown", "unknown", "cluster", "", detail=detail, sentence=sentence, effect=effect, remedy=remedy
    )


def capitalize(sentence: str) -> str:
    """Begin with a capital, unless the first word is a name such as `redis-cli` or `cluster_state`."""
    first_word = sentence.split()[0].rstrip(":")
    return sentence[0].upper() + sentence[1:] if first_word.isalpha() else sentence
