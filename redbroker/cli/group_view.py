"""The view of `redbroker group describe`: a group as text, and the live view of `--watch`."""

import time
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.folding import find_unused_retry_topics
from redbroker.admin.groups import load_snapshot
from redbroker.admin.lag_notes import format_lag_note, list_lag_notes
from redbroker.admin.moments import format_time
from redbroker.admin.reports import catalog
from redbroker.admin.reports.groups import BACKLOG_KEYS, GroupSnapshot, MemberRow
from redbroker.admin.reports.outages import OutageRow
from redbroker.admin.reports.waiting_keys import format_next_attempt, format_position, list_refusals
from redbroker.admin.services import list_processes
from redbroker.admin.wording import format_duration, format_ranges
from redbroker.base.command_lines import format_command
from redbroker.base.errors import KafkaError
from redbroker.base.logs import escape_controls
from redbroker.base.units import format_count
from redbroker.cli.folding import describe_folded
from redbroker.cli.output import build_table, select_columns, watch
from redbroker.cli.shared import Format
from redbroker.engine.rules.skipped_events import format_resend_command

if TYPE_CHECKING:
    from rich.console import RenderableType

    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.skipped import SkippedRow


CHANGES_SHOWN = 8
KEYS_SHOWN = 10


async def load_description(cluster: Cluster, name: str) -> GroupSnapshot:
    """Load the snapshot of a group, with its open dead letters. Raises GROUP_ID_NOT_FOUND."""
    group = await load_snapshot(cluster, name)
    try:
        group["open_dead_letters"] = await cluster.load_report(catalog.GROUP_DEAD_LETTERS, name)
    except KafkaError:
        group["open_dead_letters"] = None
    return group


def format_headline(group: GroupSnapshot) -> str:
    """Return one line about the whole group: its state, protocol, members, lag and coordinator."""
    parts = [group["group"], group["state"]]
    if group["protocol"]:
        parts.append(f"{group['type']}, {group['protocol']}")
    else:
        parts.append(group["type"])
    if group["epoch"]:
        epoch_name = "generation" if group["type"] == "classic" else "epoch"
        parts.append(f"{epoch_name} {group['epoch']}")
    if members := group["members"]:
        hosts = {member["host"] for member in members}
        parts.append(f"{format_count(len(members), 'member')} on {format_count(len(hosts), 'host')}")
    else:
        parts.append("no members")
    parts.append(f"lag {format_count(group['lag'], 'record')}, {format_duration(group['lag_s'])}")
    if group["coordinator"]:
        parts.append(f"coordinator {group['coordinator']}")
    return "  ".join(parts)


def describe_outage(outage: OutageRow) -> str:
    """Return a line such as `An outage holds up book since 2026-01-31 12:00:00 (38 s), in 2 processes: OSError`."""
    since = f"{format_time(outage['since_ms'])} ({format_duration(outage['duration_s'])})"
    member_count = len(outage["members"])
    processes = "1 process" if member_count == 1 else f"{member_count:,} processes"
    return f"An outage holds up {outage['function']} since {since}, in {processes}: {outage['reason']}"


def _describe_dead_letters(group: GroupSnapshot) -> list[str]:
    """Return a line for each topic with open dead letters of a group, with the command that lists them."""
    rows = group.get("open_dead_letters", [])
    if rows is None:
        return ["its dead letters could not be read"]
    lines = []
    for row in rows:
        count = format_count(row["open"], "open dead letter")
        if row["is_partial"]:
            count = f"at least {count}"
        lines.append(f"{count}: redbroker dlq list {row['topic']}")
    return lines


def render(group: GroupSnapshot, history: Sequence[str] = (), *, is_folded: bool = False) -> RenderableType:
    """Return the page of a group: a headline, what is wrong, partitions, members, and the changes in `history`."""
    from rich.console import Group as Lines

    outages = map(describe_outage, group["outages"])
    lines: list[RenderableType] = [format_headline(group), *outages, *_describe_dead_letters(group)]
    lines += map(format_lag_note, list_lag_notes(group["group"], group["partitions"]))
    lines += render_details(group, is_folded=is_folded)
    lines += _render_waiting_keys(group)
    lines += _render_skipped(group["group"], group["skipped"])
    if history:
        lines += ["", *history]
    return Lines(*lines)


def render_details(group: GroupSnapshot, *, is_folded: bool = False) -> list[RenderableType]:
    """Return the lines below a group's headline: its problem, if any, its partitions, and its members.

    The table of partitions names the member that reads each one. In a share group, several members can read one
    partition, so they get a second table instead. `is_folded` leaves out the retry topics that were never needed.
    """
    is_share_group = group["type"] == "share"
    lines: list[RenderableType] = []
    if problem := group["problem"]:
        lines.append(problem)
    extra_columns = BACKLOG_KEYS if is_share_group else ("member", "host")
    columns = ("topic", "partition", "committed", "end", "lag", "lag_s", *extra_columns)
    folded_topics = find_unused_retry_topics(group) if is_folded else set()
    shown_rows = [row for row in group["partitions"] if row["topic"] not in folded_topics]
    partition_rows = [select_columns(row, columns) for row in shown_rows]
    lines.append(build_table(partition_rows) if partition_rows else "no assigned partitions and no committed offsets")
    if folded_topics:
        lines.append(describe_folded(len(folded_topics)))
    if is_share_group:
        member_rows = [_build_share_member_row(member) for member in group["members"] if member["partitions"]]
        if member_rows:
            lines += ["", build_table(member_rows)]
    shown_members = {row["member"] for row in shown_rows}
    folded_members = {row["member"] for row in group["partitions"]} - shown_members
    for member in group["members"]:
        if member["standby"]:
            lines.append(f"standby  {member['member']}  {member['host']}  {format_partitions(member['standby'])}")
        elif not member["partitions"]:
            lines.append(f"idle  {member['member']}  {member['host']}")
        elif member["member"] in folded_members:
            lines.append(f"only retry topics  {member['member']}  {member['host']}")
    return lines + _format_processes(group["members"])


def _render_waiting_keys(group: GroupSnapshot) -> list[RenderableType]:
    """Return the number of waiting keys for each cause, the oldest keys of each, and how they go on."""
    rows = group["waiting_keys"][:KEYS_SHOWN]
    if not rows:
        return []
    key_count = group["waiting_key_count"]
    lines: list[RenderableType] = ["", format_count(key_count, "waiting key")]
    if key_count > len(rows):
        cause_counts = {row["cause"]: row["cause_keys"] for row in group["waiting_keys"] if row["cause"]}
        lines += [escape_controls(f"  {count:,} with {cause}") for cause, count in cause_counts.items()]
        lines.append("")
    for row in rows:
        parts = [format_position(row["topic"], row["partition"], row["offset"])]
        if row["key"] is not None:
            parts.append(f"key {row['key']}")
        parts.append(f"{format_count(row['records'], 'record')} for {format_duration(row['duration_s'])}")
        if row["attempts"]:
            parts.append(format_count(row["attempts"], "failed attempt"))
        if due_ms := row["due_ms"]:
            parts.append(f"next {format_next_attempt(due_ms)}")
        error = "the key and the error need the permission Read on the topic" if row["error"] is None else row["error"]
        lines += [escape_controls("  " + "  ".join(parts)), f"    {error}"]
    if key_count > len(rows):
        lines.append(f"  and {key_count - len(rows):,} others; --format json lists more")
    refusals = list_refusals(row.get("refusal") for row in group["waiting_keys"])
    lines += [_render_command(refusal) for refusal in refusals]  # each can end with a command
    if any(row["is_outage"] for row in rows):
        lines.append("records that wait for an outage go on by themselves when it ends")
    failing_rows = [row for row in rows if not row["is_outage"]]
    if not failing_rows:
        return lines
    if any(row["due_ms"] for row in failing_rows):
        try_command = format_command("group try-now", group["group"], options=["--all"])
        lines += ["after a fix, you need not wait for the next attempts:", _render_command(try_command)]
    command = min(failing_rows, key=lambda row: row["cause_keys"])["command"]  # a frequent error needs a fix instead
    if command is None:
        return [*lines, "a key goes on when its error is fixed"]
    lines.append("a key goes on when its error is fixed, or when you turn its record into a dead letter:")
    return [*lines, _render_command(command)]


def _render_skipped(group: str, rows: Sequence[SkippedRow]) -> list[RenderableType]:
    """Return a table of the events that a group has skipped, and the command that gives them to it."""
    if not rows:
        return []
    table_rows = [
        {
            "topic": row["topic"],
            "skipped type": "(further types)" if row["type"] is None else row["type"],
            "events": row["count"],
            "deleted": row["deleted"],
            "why": "no handler" if row["declared"] else "unexpected type",
        }
        for row in rows
    ]
    lines: list[RenderableType] = ["", build_table(table_rows)]
    sendable_rows = [row for row in rows if row["command"]]
    if not sendable_rows:
        return lines
    command = next((row["command"] for row in sendable_rows if not row["declared"]), None)
    if command:
        lines.append("once the group has a handler for an unexpected type, this gives it the skipped events:")
    else:
        lines.append("skipping is normal. If you add a handler later, this gives it the earlier events of its type:")
        command = format_resend_command(group, ["TYPE"])
    return [*lines, _render_command(command)]


def _render_command(command: str) -> RenderableType:
    """Return a command as a segment, so that a narrow terminal adds no line break to it."""
    from rich.segment import Segment, Segments

    return Segments([Segment(f"  {escape_controls(command)}")], new_lines=True)


def _format_processes(members: Sequence[MemberRow]) -> list[str]:
    """Return a paragraph for each process of a service, with the handler behind each of its members."""
    lines = []
    for process in list_processes(members):
        if process.service is not None:
            lines += ["", f"service {process.service}  process {process.name}"]
            lines += [f"  member {member['member']}  runs {member['handler']}" for member in process.members]
    return lines


def _build_share_member_row(member: MemberRow) -> dict[str, object]:
    row = select_columns(member, ("member", "client", "host", "running"))
    row["reads"] = format_partitions(member["assigned"])
    return row


def format_partitions(partitions_by_topic: Mapping[str, Sequence[int]]) -> str:
    """Format partitions by their topic, such as `orders 0–2; payments 1`."""
    return "; ".join(f"{topic} {format_ranges(partitions)}" for topic, partitions in partitions_by_topic.items())


def describe_changes(before: GroupSnapshot | None, now: GroupSnapshot) -> list[str]:
    """Return a phrase for each difference between two snapshots of a group. Without `before`, there is none."""
    if before is None:
        return []
    old_members = {member["member"]: member for member in before["members"]}
    new_members = {member["member"]: member for member in now["members"]}
    phrases = []
    for name, member in new_members.items():
        if name not in old_members:
            phrases.append(f"{name} joined from {member['host']}{_format_service_note(member)}")
    for name, member in old_members.items():
        if name not in new_members:
            phrases.append(f"{name} left{_format_service_note(member)}")
    if before["coordinator"] != now["coordinator"]:
        phrases.append(f"coordinator {before['coordinator']} -> {now['coordinator']}")
    if (before["state"], before["epoch"]) != (now["state"], now["epoch"]):
        phrases.append(f"{before['state']} {before['epoch']} -> {now['state']} {now['epoch']}")
    old_owners = {(row["topic"], row["partition"]): row["member"] for row in before["partitions"]}
    moved_count = 0
    for row in now["partitions"]:
        old_owner = old_owners.get((row["topic"], row["partition"]))
        if row["member"] and old_owner is not None and old_owner != row["member"]:
            moved_count += 1
    if moved_count:
        phrases.append(f"{format_count(moved_count, 'partition')} moved")
    return phrases


def _format_service_note(member: MemberRow) -> str:
    """Return ` (billing, web-1:4711)`, or an empty string for a member without a label."""
    if member["service"] is None:
        return ""
    return f" ({member['service']}, {member['process']})"


async def watch_group(cluster: Cluster, name: str, every_s: float, output: Format, *, is_folded: bool) -> None:
    """Show the group and its recent changes every `every_s` seconds, until Ctrl-C."""
    before: GroupSnapshot | None = None
    history: list[str] = []

    async def load_and_note_changes() -> GroupSnapshot:
        nonlocal before
        group = await load_description(cluster, name)
        history.extend(f"{time.strftime('%H:%M:%S')}  {change}" for change in describe_changes(before, group))
        del history[:-CHANGES_SHOWN]  # keeps only the newest changes
        before = group
        return group

    await watch(load_and_note_changes, lambda group: render(group, history, is_folded=is_folded), every_s, output)
