"""Work that a group has passed without doing it: dead letters, events of an unexpected type, and dropped records."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.admin.reports.dead_letters import find_earliest
from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.admin.wording import format_duration, join_names, list_names
from redbroker.base.command_lines import format_command
from redbroker.base.units import format_count
from redbroker.engine.rules.skipped_events import DROPS_KEPT_MS, DropReason, format_resend_command

if TYPE_CHECKING:
    from redbroker.admin.reports.dead_letters import DeadLetterRow
    from redbroker.admin.reports.service_facts import ServiceFacts
    from redbroker.admin.reports.service_rows import LinkRow, ServiceMap
    from redbroker.admin.reports.skipped import Skips

SOON_SHARE = 0.25
"""Retention deletes a dead letter soon if only this share of its time is left."""
ENDS_BY_ITSELF = f"Then dismiss this problem, or it ends {DROPS_KEPT_MS // 86_400_000} days after the last one."


def find_left_behind(
    facts: ServiceFacts, service_map: ServiceMap, dead_letters: Sequence[DeadLetterRow]
) -> list[Problem]:
    """Return the problems of all groups, whether their processes run or not."""
    rows_by_topic = defaultdict[str, list["DeadLetterRow"]](list)
    for row in dead_letters:
        rows_by_topic[row["topic"]].append(row)
    problems = [_describe_dead_letters(facts, rows, service_map["links"]) for rows in rows_by_topic.values()]
    for name, group in facts.groups.items():
        visible_skips = [skips for skips in group.skips if skips.topic in facts.topics]
        problems += _find_unexpected_events(name, [skips for skips in visible_skips if skips.unexpected])
        problems += _find_drops(facts, name, visible_skips, "failed")
        problems += _find_drops(facts, name, visible_skips, "late")
    return problems


def _describe_dead_letters(facts: ServiceFacts, rows: Sequence[DeadLetterRow], links: Sequence[LinkRow]) -> Problem:
    """Return the problem of one topic with open dead letters."""
    topic = rows[0]["topic"]
    count = sum(row["open"] for row in rows)
    groups = [row["group"] for row in rows if row["group"]]
    effect = f"Apps could not process {format_count(count, 'message')}"
    if groups:
        effect += f", in {join_names('group', groups)}"
    effect += "."
    # A dismissal of the problem ends when this changes: with each new record, and when a deletion is near.
    fingerprint = str(rows[0].get("written", count))
    since_ms = find_earliest(row.get("since_ms") for row in rows)
    expiring_rows = [row for row in rows if row.get("retention_ms", -1) >= 0]
    expiring_since_ms = find_earliest(row.get("since_ms") for row in expiring_rows)
    if expiring_since_ms is not None:
        retention_ms = expiring_rows[0]["retention_ms"]
        left_ms = expiring_since_ms + retention_ms - facts.now_ms
        if left_ms <= retention_ms * SOON_SHARE:
            when = f"in {format_duration(left_ms / 1000)}" if left_ms > 0 else "at any moment"
            effect += f" Retention deletes the oldest {when}."
            fingerprint += " soon"  # a last reminder
    remedy = "See why, and retry or dismiss them."
    if consumers := sorted(name for name, group in facts.groups.items() if topic in group.lags):
        advice = "dismiss this problem with --always"
        if len(expiring_rows) < len(rows):  # to read them does not close them, so they would fill Redis unseen
            limit = format_command("topic config", topic, options=["--set", "retention.ms=31d"])
            advice += f", and let them expire with `{limit}`"
        remedy = f"If they are left to {join_names('group', consumers)}, {advice}. {remedy}"
    return build_problem(
        "dead_letters",
        "warning",
        "topic",
        topic,
        sentence=f"Open dead letters in {topic}",
        effect=effect,
        remedy=remedy,
        fix=format_command("dlq list", topic),
        since_ms=since_ms,
        count=count,
        readers=[reader for row in rows for reader in _list_readers(facts, row, links)],
        fingerprint=fingerprint,
    )


def _list_readers(facts: ServiceFacts, row: DeadLetterRow, links: Sequence[LinkRow]) -> list[tuple[str, str]]:
    """Return the group of a row with each topic from which its dead letters come; with "" if none is known."""
    group = row["group"]
    if group is None:
        return []
    topics = facts.topics.intersection(row.get("sources", ()))
    if not topics:  # such as the results of a stream
        own_links = [link for link in links if link["group"] == group and link["open_dead_letters"]]
        topics = frozenset(link["topic"] for link in own_links if link["dead_letter_topic"] == row["topic"])
    return [(group, topic) for topic in topics or [""]]


def _find_unexpected_events(group: str, all_skips: Sequence[Skips]) -> Iterator[Problem]:
    """Yield one problem if a group has skipped events of types that its service does not declare."""
    if not all_skips:
        return
    unexpected = [events for skips in all_skips for events in skips.unexpected]
    count = sum(events.event_count for events in unexpected)
    types = sorted({"unlisted types" if events.type is None else repr(events.type) for events in unexpected})
    topics = sorted({skips.topic for skips in all_skips})
    effect = f"It had no handler for {format_count(count, 'event')} of {list_names(topics)}: {list_names(types)}."
    remedy = "If it does not need them, declare their types and dismiss this. Otherwise add a handler, and resend them."
    fix = format_resend_command(group)
    deleted_count = sum(map(_count_deleted, all_skips))
    if deleted_count >= count:
        effect += " They have been deleted from the topic since."
        remedy = "If it needs them, add a handler, and let their producer send them again. Then dismiss this problem."
        fix = ""
    elif deleted_count:
        effect += f" The topic no longer has at least {deleted_count:,} of them."
    yield build_problem(
        "unexpected_events",
        "warning",
        "group",
        group,
        sentence=f"Group {group} has skipped events of an unexpected type",
        effect=effect,
        remedy=remedy,
        fix=fix,
        since_ms=find_earliest(skips.since_ms for skips in all_skips),
        count=count,
        readers=[(group, topic) for topic in topics],
        fingerprint=str(sum(events.end for events in unexpected)),
    )


def _count_deleted(skips: Skips) -> int:
    """Return how many unexpected events of a partition are deleted for certain: the rest of the log has no room."""
    deleted_count = 0
    for events in skips.unexpected:
        kept_offsets = max(0, events.end - skips.log_start_offset)
        deleted_count += max(0, events.event_count - kept_offsets)
    return deleted_count


def _find_drops(facts: ServiceFacts, group: str, all_skips: Sequence[Skips], reason: DropReason) -> Iterator[Problem]:
    """Yield one problem if a group has recently dropped records for this reason.

    The reason is that they came too late for a stream's window or join, or that they failed and have no dead letter.
    """
    recent = [skips for skips in all_skips if reason in skips.drops and skips.drops[reason].is_recent(facts.now_ms)]
    if not recent:
        return
    all_drops = [skips.drops[reason] for skips in recent]
    count = sum(drops.record_count for drops in all_drops)
    last_ms = max(drops.last_ms for drops in all_drops)
    messages = format_count(count, "message")
    last = f"the last one {format_duration(max(0, facts.now_ms - last_ms) / 1000)} ago"
    describe = partial(
        build_problem,
        severity="warning",
        subject="group",
        name=group,
        since_ms=min(drops.first_ms for drops in all_drops),
        count=count,
        readers=[(group, skips.topic) for skips in recent],
        fingerprint=str(last_ms),
    )
    if reason == "late":
        yield describe(
            "late_records",
            sentence=f"Stream application {group} has late messages",
            effect=f"{messages} came too late for a window or join, {last}. Results can be incomplete.",
            remedy=f"Allow more time, as its log says, or keep them with late=. {ENDS_BY_ITSELF}",
        )
    else:
        yield describe(
            "skipped_records",
            sentence=f"Group {group} has skipped messages that failed",
            effect=f"{messages} could not be decoded or processed, {last}. There are no dead letters of them.",
            remedy=f"Fix the error that its log names, or keep such messages as dead letters. {ENDS_BY_ITSELF}",
        )
