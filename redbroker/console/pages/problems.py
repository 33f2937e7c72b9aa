"""What is wrong now, as one sentence each, the worst first.

The overview has no other source for its headline, its colours, and its sentences that all is well. What could not be
read is a problem, too. So no part of the page can contradict another.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, get_args

from redbroker.engine.health.rejections import IN_SETTINGS, REJECTIONS, REJECTS_ALL, SHORTER
from redbroker.operations.doctor.findings import STOPS_ALL, group_alike_findings
from redbroker.operations.doctor.quorum_health import STOPPED, WELL
from redbroker.operations.wording import counted, format_duration

if TYPE_CHECKING:
    from redbroker.operations.doctor.findings import Finding
    from redbroker.operations.doctor.quorum_health import Health


STOPPED_S = 60.0
"""A group without members is a problem if its oldest unread record has waited for so long."""
BEHIND_S = 300.0
"""The same for a group with members, as in the alert GroupLagsBehind."""

Level = Literal["bad", "warn", "unknown", "note"]
"""Something fails now; it may soon; it could not be read; a check has a remark."""
Part = Literal["redis", "voters", "workers", "checks", "groups", "letters"]


class Problem(NamedTuple):
    """One thing that is wrong."""

    level: Level
    part: Part
    name: str
    """The server, group or topic that it is about; empty for the whole part."""
    sentence: str
    effect: str
    """What it means."""
    fix: str = ""
    """The command that helps."""


class Verdict:
    """All problems, the worst first."""

    def __init__(self, *found: Iterable[Problem]) -> None:
        problems = (each for some in found for each in some)
        self.problems = sorted(problems, key=lambda each: get_args(Level).index(each.level))

    def mark(self, part: Part, name: str | None = None) -> Level | Literal["good"]:
        """The level of the worst problem of a part, or of one name in it."""
        return next((each.level for each in self.problems if each.part == part and name in (None, each.name)), "good")


class Master(NamedTuple):
    """A Redis master as the overview shows it."""

    address: str
    replies: bool
    seconds: float = 0.0
    used: int = 0
    limit: int = 0
    """maxmemory in bytes; 0: none."""
    share: float = 0.0
    """The used share of maxmemory."""
    evicted: int = 0
    """Keys that Redis has deleted for lack of memory, if its policy allows that for records."""
    replicas: int = 0
    expected: int = 0
    """How many replicas it should have. 0 with voters, because `Health` covers the copies then."""
    memory_level: int = 0
    """0: normal. 1: producers are slowed down. 2: their records are rejected."""
    rejects: str = ""
    """Why it rejects all writes: a key of `REJECTIONS`."""


def of_cluster(
    masters: Iterable[Master],
    voters: Health | None,
    *,
    lost: bool,
    live: int,
    missing: Iterable[str] | None,
    certificates: Mapping[str, str],
    emptied: bool = False,
    any_topic: bool = True,
) -> list[Problem]:
    """Return what is wrong with Redis, its voters, and the workers.

    `lost`: whether Redis is empty, although the bucket has records. `live`: how many workers run. `missing`: the
    addresses of those that were killed; None if that could not be read. `certificates`: see `ending_certificates`.
    `emptied`: whether a process that still runs has seen Redis lose all topics.
    """
    found = list(_masters(masters))
    if voters is not None and voters.code != WELL:
        level: Level = "bad" if voters.code == STOPPED else "warn"
        found.append(Problem(level, "voters", "", _capital(voters.sentence), "", "redbroker cluster status"))
    if lost:
        effect = "Groups wait. The bucket has the older messages. If Redis has a wrong folder, correct that."
        found.append(Problem("bad", "redis", "", "Redis has lost its data", effect, "redbroker tier recover"))
    elif emptied:
        effect = (
            "All topics and groups were lost, by FLUSHALL or a lost disk. Stop workers and apps, and restore a backup."
            " This message stays until the workers and the console are restarted."
        )
        found.append(Problem("warn" if any_topic else "bad", "redis", "", "Redis was emptied", effect))
    if missing is None:
        effect = "Redis has no new heartbeats, so it is not known which of them run."
        found.append(Problem("unknown", "workers", "", "The workers could not be read", effect))
    for address in missing or ():
        clients = "Kafka clients use the others" if live else "No worker is left for Kafka clients"
        effect = f"It was killed, or cannot reach Redis. {clients}. Read its log, and start it again."
        found.append(Problem("warn" if live else "bad", "workers", address, f"Worker {address} has ended", effect))
    for address, when in certificates.items():
        level = "bad" if when == "has expired" else "warn"
        effect = "Clients cannot connect with TLS after its end. Renew it: the worker reads the new files by itself."
        found.append(Problem(level, "workers", address, f"The certificate of worker {address} {when}", effect))
    return found


def without_names(cluster: Iterable[Problem]) -> list[Problem]:
    """Return the same for a visitor who may not see the cluster: only that something fails, as their clients see."""
    effect = "Your clients may get errors, and numbers below may be old. The operator of the cluster can see why."
    fails = any(each.level == "bad" for each in cluster)
    return [Problem("bad", "redis", "", "The cluster has a fault", effect)] if fails else []


def _masters(masters: Iterable[Master]) -> Iterator[Problem]:
    for each in masters:
        for level, words, effect, fix in _faults(each):
            yield Problem(level, "redis", each.address, f"Redis at {each.address} {words}", effect, fix)


def _faults(master: Master) -> Iterator[tuple[Level, str, str, str]]:
    if master.rejects:
        cause, fix = REJECTIONS[master.rejects]
        yield "bad", "rejects all writes", f"{_capital(cause)}. No message, commit or topic can be stored.", fix
        return
    if not master.replies:
        yield "bad", "does not reply", "Its partitions and groups wait.", ""
        return
    if master.evicted:
        effect = f"It was full, and has deleted {counted(master.evicted, 'key')}."
        yield "bad", "has lost data", effect, f"set maxmemory-policy noeviction {IN_SETTINGS}"
    why = f"because {master.share:.0%} of its memory is used. Raise maxmemory, or {SHORTER}."
    if master.memory_level > 1:
        yield "bad", "is full", f"New messages are rejected, {why}", ""
    elif master.memory_level:
        yield "warn", "fills up", f"Producers are slowed down, {why}", ""
    if master.replicas < master.expected:
        missing = counted(master.expected - master.replicas, "replica")
        yield "warn", f"lacks {missing}", "If it fails now, messages may be lost.", ""


def of_checks(findings: Sequence[Finding] | str | None, cluster: Iterable[Problem]) -> Iterator[Problem]:
    """Return the problems in the result of `Checkup`. Those that `cluster` explains are not repeated."""
    if findings is None:
        yield Problem("unknown", "checks", "", "The checks still run", "Their result appears in a few seconds.")
        return
    if isinstance(findings, str):
        yield Problem("unknown", "checks", "", "The settings could not be checked", findings, "redbroker doctor")
        return
    explained = any(each.level == "bad" and each.part != "workers" for each in cluster)
    notes = 0
    for each, servers in group_alike_findings(findings):
        notes += each.level == "note"
        cause = f"{', '.join(servers)}: {each.sentence}"
        if each.level == "risk" and each.loses not in (REJECTS_ALL, STOPS_ALL):
            yield Problem("warn", "checks", each.sentence, f"Risk: {each.loses}", f"{cause}.", each.fix)
        elif each.level == "risk" and not explained:
            effect = f"{cause}: {each.loses}."
            yield Problem("bad", "checks", each.sentence, "The storage cannot be used", effect, each.fix)
    if notes:
        yield Problem("note", "checks", "", f"The cluster runs, with {counted(notes, 'note')} from its checks", "")


def of_groups(rows: Sequence[Mapping[str, Any]], *, current: bool) -> Iterator[Problem]:
    """Return the problems in rows of `redbroker lag`. `current`: False if rows may be old, or missing."""
    if not current:
        effect = "Redis is slow, or returns errors. Numbers below may be old, or missing."
        yield Problem("unknown", "groups", "", "Topics and groups could not be read", effect)
    for row in rows:
        group = row["group"]
        empty = row["state"] == "Empty"
        if row["error"]:
            yield Problem("warn", "groups", group, f"The lag of group {group} cannot be read", row["error"])
        elif row["lag_s"] >= (STOPPED_S if empty else BEHIND_S):
            effect = f"{counted(row['lag'], 'message')} of {row['topic']} wait, the oldest for {format_duration(row['lag_s'])}."
            effect += " Start its consumers." * empty
            sentence = f"Group {group} {'has no consumers' if empty else 'is behind'}"
            yield Problem("warn", "groups", group, sentence, effect)


def of_letters(topics: Mapping[str, int] | None) -> Iterator[Problem]:
    """`topics`: how many new dead letters of each were not resent; None if that could not be read."""
    if topics is None:
        yield Problem("unknown", "letters", "", "The dead letters could not be read", "There may be new ones.")
    for name, count in (topics or {}).items():
        effect = f"Apps could not process {counted(count, 'message')}. See why, and send them again."
        yield Problem("warn", "letters", name, f"New dead letters in {name}", effect)


def _capital(sentence: str) -> str:
    return sentence[0].upper() + sentence[1:]
