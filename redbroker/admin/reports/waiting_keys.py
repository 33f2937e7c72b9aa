"""The keys that wait in a group, as its members report them, and the records that operators have given up."""

import itertools
import re
import time
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Mapping
from typing import TYPE_CHECKING, NotRequired, TypedDict

from redbroker.admin.wording import format_duration
from redbroker.base.command_lines import format_command
from redbroker.base.errors import KafkaError, UsageError, value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.group_types import find_partition_owners
from redbroker.engine.reports.key_reports import (
    NAME_SUFFIX,
    KeyReport,
    ReportedKey,
    decode_key_report,
)
from redbroker.engine.reports.outage_reports import FRESH_MS
from redbroker.engine.rules.reconciliation import get_label
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.rules.group import Group


NO_MEMBER = ""
"""Stands for a member id: the keys whose partitions no member reports now."""
REFUSALS_MAX = 3
OUTDATED_MS = 600_000
"""A report says nothing about a partition with a commit so much later. The group may have been moved back."""


class WaitingKeyRow(TypedDict):
    """A key whose record at this position has failed, and holds up the later ones."""

    topic: str
    partition: int
    offset: int
    key: str | None
    error: str | None
    """None if the reader may not read the topic. So are `key`, `cause`, `dlq` and `refusal`."""
    cause: str | None
    """The type of the error, and the line that has raised it."""
    cause_keys: int
    """How many keys of the group wait with this cause."""
    is_outage: bool
    """Whether it waits for an outage, and not for a fix."""
    since_ms: int
    """When it first failed, as far as the stored reports go back."""
    duration_s: float
    attempts: int
    due_ms: int | None
    """When its next attempt comes. None in an outage, or if no running process reports it."""
    records: int
    """The failed record, and those that wait behind it."""
    member: str
    """Empty if no running process has it."""
    dlq: str | None
    command: str | None
    """Gives the record up. None without a member, or with one of 0.12.0 without `dlq=`."""
    refusal: NotRequired[str | None]
    """Why its dead letter or its copy for a retry topic cannot be stored. A worker of 0.12.0 leaves this key out."""


class WaitingKeysSummary(TypedDict):
    """How many keys wait, and for how long the oldest has."""

    count: int
    duration_s: float
    due_ms: NotRequired[int]
    """The next attempt of the oldest key, if that is known."""


def _drop_moved_keys(reports: Mapping[str, KeyReport]) -> dict[str, KeyReport]:
    """Return the reports, in which a record that two members list is left to its new owner.

    The former owner still lists the keys of a partition that has moved away, until its next report.
    """
    owners = _find_owners(reports)
    trimmed_reports = {}
    for member_id, report in reports.items():
        moved_keys = [key for key in report.oldest if owners[key.position] != member_id]
        trimmed = _remove_keys(report, moved_keys)
        if trimmed.oldest:
            trimmed_reports[member_id] = trimmed
        elif trimmed.key_count:
            # Only unlisted keys are left. A report must list a key, so this one stays whole and they still count.
            trimmed_reports[member_id] = report
    return trimmed_reports


def _find_owners(reports: Mapping[str, KeyReport]) -> dict[tuple[str, int, int], str]:
    """Return the member that has each listed record, by position: the one in which it began to fail last."""
    failures = [(key.since_ms, key.position, member_id) for member_id in reports for key in reports[member_id].oldest]
    return {position: member_id for _, position, member_id in sorted(failures)}  # a later one replaces an earlier one


def _remove_keys(report: KeyReport, removed_keys: list[ReportedKey]) -> KeyReport:
    """Return a report that neither lists nor counts these keys."""
    removed_causes = Counter(key.cause for key in removed_keys)
    kept_keys = [key for key in report.oldest if key not in removed_keys]
    recounted_keys = [key._replace(cause_count=key.cause_count - removed_causes[key.cause]) for key in kept_keys]
    return report._replace(key_count=report.key_count - len(removed_keys), oldest=recounted_keys)


async def load_lasting_reports(
    engine: Engine, name: str, group_lag: GroupLag, member_ids: Container[str], *, only_needing_fix: bool = True
) -> dict[str, KeyReport]:
    """Return the waiting keys that these members report, completed from older reports. Raises KafkaError.

    A key waits until the group has finished its record, so a restart neither ends nor renews it. Keys that had failed
    only briefly, or in an outage, are taken from older reports unless `only_needing_fix`.
    """
    group = group_lag.group
    if group is None or group.type != "consumer":
        return {}
    # The reports about keys are stored beside those about outages, and their names end with `NAME_SUFFIX`.
    stored_reports = await engine.activity.read(name, "outages")
    now_ms = await engine.activity.now_ms(name) if stored_reports else 0
    reports = {}
    lasting_keys = []
    earlier_reports = []
    for report_name, stored in sorted(stored_reports.items(), key=lambda item: -item[1].time_ms):
        report = decode_key_report(stored.text) if report_name.endswith(NAME_SUFFIX) else None
        if report is None:
            continue
        member_id = report_name.removesuffix(NAME_SUFFIX)
        if member_id in member_ids and now_ms - stored.time_ms <= FRESH_MS:
            reports[member_id] = report
        else:
            earlier_reports.append(report)
        open_keys = [key for key in report.oldest if _is_open(key, stored.time_ms, group_lag)]
        lasting_keys += [key for key in open_keys if key.needs_fix(stored.time_ms) or not only_needing_fix]
    reports = _drop_moved_keys(reports)
    # Where no member reports keys now, the group may have finished a failed record without committing it.
    reported_partitions = _find_reported_partitions(group, reports)
    for partition in {TopicPartition(key.topic, key.partition) for key in lasting_keys} - reported_partitions:
        lasting_keys = await _drop_done_keys(engine, name, group_lag, partition, lasting_keys)
    return _add_lasting_keys(reports, reported_partitions, lasting_keys, earlier_reports)


async def load_reports(engine: Engine, name: str, group_lag: GroupLag | None = None) -> dict[str, KeyReport]:
    """Return all keys that wait in a group, by member id. Those that no running process has are under `NO_MEMBER`.

    Without `group_lag`, it is loaded only if a key has waited. Raises KafkaError.
    """
    if group_lag is None:
        if not await engine.activity.read(name, "outages"):
            return {}
        [result] = await engine.lags.read([name])
        group_lag = value_or_raise(result)
    group = group_lag.group
    if group is None or group.type != "consumer":
        return {}
    member_ids = {member.id for member in group.members.values() if get_label(member)}
    return await load_lasting_reports(engine, name, group_lag, member_ids, only_needing_fix=False)


def _find_reported_partitions(group: Group, reports: Mapping[str, KeyReport]) -> set[TopicPartition]:
    """Return the partitions whose keys these reports count. Unlisted keys can be in each partition of their member."""
    partitions = {TopicPartition(key.topic, key.partition) for report in reports.values() for key in report.oldest}
    owners = tuple(f"{member_id} " for member_id, report in reports.items() if report.key_count > len(report.oldest))
    for name, owner in find_partition_owners(group).items():
        if owner.startswith(owners):
            topic, _, number = name.rpartition(":")
            partitions.add(TopicPartition(topic, int(number)))
    return partitions


async def _drop_done_keys(
    engine: Engine, name: str, group_lag: GroupLag, partition: TopicPartition, keys: list[ReportedKey]
) -> list[ReportedKey]:
    """Return the keys without those of this partition whose record the group has finished beyond its commit."""
    lag = value_or_raise(group_lag.partitions[partition])
    position = await engine.positions.load(name, partition, lag.committed)
    own_offsets = {key.offset for key in keys if (key.topic, key.partition) == partition}
    done_positions = {(*partition, offset) for offset in own_offsets if position.list_done(offset, offset + 1)}
    return [key for key in keys if key.position not in done_positions]


def _is_open(key: ReportedKey, reported_ms: int, group_lag: GroupLag) -> bool:
    """Return whether the group still has to commit the failed record of a key that was reported at this time."""
    lag = group_lag.partitions.get(TopicPartition(key.topic, key.partition))
    if lag is None or isinstance(lag, KafkaError) or lag.not_due in ("left", "renamed"):
        return False
    if lag.committed.commit_ms > reported_ms + OUTDATED_MS:
        return False
    return lag.first_offset <= key.offset < lag.high_watermark


def _add_lasting_keys(
    reports: Mapping[str, KeyReport],
    reported_partitions: Container[TopicPartition],
    lasting_keys: list[ReportedKey],
    earlier_reports: list[KeyReport],
) -> dict[str, KeyReport]:
    """Return the current reports, completed by `lasting_keys`: unfinished keys from all reports, also old ones.

    Each key gets the time of its first failure. Those in partitions that no member reports now are listed under
    `NO_MEMBER`.
    """
    first_failures = {key.position: key for key in sorted(lasting_keys, key=lambda key: -key.since_ms)}
    completed = {}
    for member_id, report in reports.items():
        keys = [key._replace(since_ms=first_failures.get(key.position, key).since_ms) for key in report.oldest]
        completed[member_id] = report._replace(oldest=keys)
    unowned_keys = [
        key._replace(due_ms=None)
        for key in sorted(first_failures.values(), key=lambda key: key.since_ms)
        if TopicPartition(key.topic, key.partition) not in reported_partitions
    ]
    if unowned_keys:
        key_count = _count_unowned_keys(unowned_keys, earlier_reports)
        completed[NO_MEMBER] = KeyReport(key_count, dlq=None, oldest=unowned_keys)
    return completed


def _count_unowned_keys(keys: list[ReportedKey], earlier_reports: list[KeyReport]) -> int:
    """Return the number of these keys, and of those that their reports did not list. The newest report comes first.

    A report lists only its oldest keys, and counts the rest. That rest is added for only one report of each partition.
    """
    positions = {key.position for key in keys}
    counted_partitions = set[tuple[str, int]]()
    count = len(keys)
    for report in earlier_reports:
        partitions = {(key.topic, key.partition) for key in report.oldest if key.position in positions}
        if partitions and counted_partitions.isdisjoint(partitions):
            count += report.key_count - len(report.oldest)
            counted_partitions |= partitions
    return count


def build_key_rows(group: str, reports: Mapping[str, KeyReport], request: ReportRequest) -> list[WaitingKeyRow]:
    """Return the reported keys in the topics that the reader may see: the oldest of each cause in turn."""
    cause_counts = Counter[str]()
    for report in reports.values():
        cause_counts.update({key.cause: key.cause_count for key in report.oldest if request.sees_topic(key.topic)})
    rows = []
    for member_id, report in reports.items():
        for key in report.oldest:
            if not request.sees_topic(key.topic):
                continue
            may_read = request.allows(Permission.READ_TOPIC, key.topic)
            position = format_position(key.topic, key.partition, key.offset)
            row = WaitingKeyRow(
                topic=key.topic,
                partition=key.partition,
                offset=key.offset,
                key=key.key if may_read else None,
                error=key.reason if may_read else None,
                cause=key.cause if may_read else None,
                cause_keys=cause_counts[key.cause],
                is_outage=key.is_outage,
                since_ms=key.since_ms,
                duration_s=_measure_age_s(key.since_ms),
                attempts=key.attempts,
                due_ms=key.due_ms,
                records=key.record_count,
                member=member_id,
                dlq=report.dlq if may_read else None,
                command=format_command("group give-up", group, position) if report.dlq else None,
                refusal=key.refusal if may_read and key.refusal else None,
            )
            rows.append(row)
    rows_by_cause = defaultdict(list)
    for row in sorted(rows, key=lambda row: row["since_ms"]):
        rows_by_cause[row["cause"]].append(row)
    return take_turns(rows_by_cause.values())


def list_refusals(refusals: Iterable[str | None]) -> list[str]:
    """Return the first few of the different refusals of waiting keys. They can differ for each key, as in a size."""
    return list(dict.fromkeys(filter(None, refusals)))[:REFUSALS_MAX]


def take_turns[T](lists: Iterable[list[T]]) -> list[T]:
    """Return the first item of each list, then the second of each, and so on."""
    return [item for turn in itertools.zip_longest(*lists) for item in turn if item is not None]


def count_keys(reports: Mapping[str, KeyReport], rows: Iterable[WaitingKeyRow]) -> int:
    """Return how many keys wait in the members of these rows. That includes the keys that they do not list."""
    member_ids = {row["member"] for row in rows}
    return sum(reports[member_id].key_count for member_id in member_ids)


def summarize_keys(reports: Iterable[KeyReport], topics: Container[str]) -> WaitingKeysSummary | None:
    """Return the sum of the keys that wait in these topics, or None. Unlisted keys count where the first one is."""
    keys = []
    unlisted_count = 0
    for report in reports:
        keys += [key for key in report.oldest if key.topic in topics]
        if report.oldest[0].topic in topics:
            unlisted_count += report.key_count - len(report.oldest)
    if not keys:
        return None
    oldest_key = min(keys, key=lambda key: key.since_ms)
    summary = WaitingKeysSummary(count=len(keys) + unlisted_count, duration_s=_measure_age_s(oldest_key.since_ms))
    if oldest_key.due_ms is not None:
        summary["due_ms"] = oldest_key.due_ms
    return summary


def format_next_attempt(due_ms: int) -> str:
    """Return when an attempt comes: `in 4 m 10 s`, or `now`."""
    left_s = round(due_ms / 1000 - time.time())
    return f"in {format_duration(left_s)}" if left_s > 0 else "now"


def advise_next_attempt(group: str, summaries: Iterable[WaitingKeysSummary]) -> str:
    """Return a space, when the oldest key is tried again, and how not to wait for that; "" if it is unknown."""
    due_ms = max(summaries, key=lambda summary: summary["duration_s"]).get("due_ms")
    if due_ms is None:
        return ""
    command = format_command("group try-now", group, options=["--all"])
    return f" Its next attempt comes {format_next_attempt(due_ms)}. After a fix, `{command}` tries all keys at once."


def format_position(topic: str, partition: int, offset: int) -> str:
    return f"{topic}:{partition}:{offset}"


def parse_position(position: str) -> tuple[str, int, int]:
    """Return the parts of `TOPIC:PARTITION:OFFSET`. Raises `UsageError`."""
    match = re.fullmatch(r"([^:]+):([0-9]{1,9}):([0-9]{1,18})", position)
    if match is None:
        raise UsageError(f"name the record as TOPIC:PARTITION:OFFSET, such as orders:0:17, not {position!r}")
    return match[1], int(match[2]), int(match[3])


def _measure_age_s(since_ms: int) -> float:
    return round(max(0.0, time.time() - since_ms / 1000), 1)


async def load_given_up(engine: Engine, request: ReportRequest) -> list[str]:
    """Return the positions of the records that the member in the option `member` is asked to give up."""
    member_id = request.options.get("member", "").encode()
    reports = await engine.activity.read(request.name, "given_up")
    positions = [position for position, report in reports.items() if report.text == member_id]
    return [position for position in positions if request.sees_topic(position.partition(":")[0])]
