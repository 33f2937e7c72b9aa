"""The output of `redbroker trace`: lines for people, and a document for scripts."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

from rich.text import Text

from redbroker.admin.moments import format_time
from redbroker.admin.reports.problems.waiting_work import OUTBOX_COMMAND
from redbroker.admin.trace.lines import DONE_MEANING, RecordPosition
from redbroker.admin.trace.outboxes import WaitingOutbox
from redbroker.base.command_lines import format_command
from redbroker.base.logs import escape_controls, to_string_or_base64
from redbroker.base.units import format_count
from redbroker.cli.consume import build_decoded_fields

if TYPE_CHECKING:
    from redbroker.admin.trace.lines import Line, Outcome, State, Timeline
    from redbroker.admin.trace.search import Search
    from redbroker.features.schemas.admin.schema_values import SchemaValues

PREVIEW_CHARS = 100
NAMES_MAX = 5
STATE_STYLES: dict[State, str] = {"done": "green", "retrying": "yellow", "unknown": "yellow", "dead": "bold red"}
STATE_CHARS = len("dismissed")
CORRECTION_FILE = "corrected-value"
INDENT = "  "


def render_timeline(search: Search, timeline: Timeline, schemas: SchemaValues) -> Iterator[Text]:
    """Yield a paragraph for each record or job: where it is, the start of its value, and a row for each group."""
    places = _map_places(search)
    group_chars = max((len(outcome.group) for line in timeline.lines for outcome in line.outcomes), default=0)
    for line in timeline.lines:
        yield _render_heading(line, places.get(line.position))
        yield Text(INDENT + format_preview(schemas.decode_or_keep(line.record, "value")), style="dim")
        for outcome in line.outcomes:
            yield from _render_outcome(line, outcome, group_chars, schemas)
        yield Text()
    yield from _render_resend_commands(timeline)


def _render_resend_commands(timeline: Timeline) -> Iterator[Text]:
    """Yield each command for unexpected events once. Other skips are normal, so they share one general line."""
    skips = [outcome for line in timeline.lines for outcome in line.outcomes if outcome.resend_command]
    if commands := dict.fromkeys(outcome.resend_command for outcome in skips if outcome.is_unexpected):
        yield Text("once a group has a handler for an unexpected type, this gives it the skipped events:")
        for command in commands:
            yield Text(INDENT + escape_controls(command))
    elif skips:
        command = "redbroker group resend-skipped GROUP --type=TYPE"
        yield Text(f"skipping is normal. If you add a handler later: {command}", style="dim")


def _map_places(search: Search) -> dict[RecordPosition, str]:
    """Return where each found record has the value, such as `key` or `header traceparent`."""
    return {
        RecordPosition(found.topic, found.partition, found.record.offset): found.matched_in for found in search.found
    }


def _render_heading(line: Line, place: str | None) -> Text:
    """Return the time and the position of a record, and what else distinguishes it from the others."""
    remarks = []
    if line.queue:
        job_name = "" if line.job_id == str(line.origin) else line.job_id
        remarks.append(" ".join(filter(None, ("job", job_name, line.function))))
    if line.is_delayed_event:
        remarks.append(f"delayed event, due at this time in partition {line.position.partition}")
    if line.position != line.origin:
        remarks.append(f"shown from its copy {_format_position(line.position)}")
    if place not in (None, "key"):
        remarks.append(f"found in {place}")
    heading = Text.assemble(f"{format_time(line.timestamp_ms)}  ", (_format_position(line.origin), "bold"))
    if remarks:
        heading.append("  " + escape_controls(", ".join(remarks)))
    return heading


def _format_position(position: RecordPosition) -> str:
    """Format a position as `orders:3:41`. What waits beside the log has only its topic."""
    return escape_controls(str(position) if position.offset >= 0 else position.topic)


def format_preview(value: bytes | None) -> str:
    """Return the start of a value, in one line."""
    if value is None:
        return "NULL"
    utf8_bytes_max = 4 * (PREVIEW_CHARS + 1)
    string = value[:utf8_bytes_max].decode(errors="replace")
    ellipsis = "…" if len(string) > PREVIEW_CHARS else ""
    return escape_controls(string[:PREVIEW_CHARS]) + ellipsis


def _render_outcome(line: Line, outcome: Outcome, group_chars: int, schemas: SchemaValues) -> Iterator[Text]:
    """Yield the row of a group, and for an open dead letter the commands that show and repair it."""
    facts = []
    if outcome.attempts:
        is_running = outcome.state == "running"
        facts.append(f"attempt {outcome.attempts}" if is_running else format_count(outcome.attempts, "failed attempt"))
    if outcome.due_ms is not None:
        facts.append(f"due {format_time(outcome.due_ms)}")
    facts += filter(None, (outcome.error, outcome.detail))
    style = "yellow" if outcome.is_unexpected else STATE_STYLES.get(outcome.state, "")
    row = Text.assemble(
        f"{INDENT}{escape_controls(outcome.group):<{group_chars}}  ",
        (f"{outcome.state:<{STATE_CHARS}}", style),
        "  " + escape_controls("; ".join(facts)),
    )
    row.rstrip()
    yield row
    if outcome.corrected:
        value = format_preview(schemas.decode_or_keep(outcome.corrected, "value"))
        yield Text(f"{2 * INDENT}with the corrected value: {value}")
    if outcome.error_location:
        yield Text(f"{2 * INDENT}at:     {escape_controls(outcome.error_location)}")
    if outcome.state == "dead" and (letter := outcome.dead_letter):
        position = f"{letter.partition}:{letter.offset}"
        yield Text(f"{2 * INDENT}see:    {format_command('dlq show', letter.topic, position)}")
        for repair_line in _describe_repair(line, outcome, letter.topic, position):
            yield Text(2 * INDENT + escape_controls(repair_line))


def _describe_repair(line: Line, outcome: Outcome, dlq: str, position: str) -> Iterator[str]:
    """Yield the command that repairs an open dead letter, and what the user must know about it."""
    dismiss_command = format_command("dlq dismiss", dlq, position)
    if outcome.is_handled or outcome.is_broken_batch:
        yield f"repair: {dismiss_command}"
    elif outcome.repair == "rerun":
        topic, partition, offset = line.origin
        yield "repair: " + format_command("group rerun", outcome.group, topic, f"{partition}:{offset}")
        yield "        do not resend this dead letter: its headers name another record as its origin"
    else:
        sends_part = outcome.is_part and not outcome.is_undecodable  # a correction replaces the whole record
        reaches_all = outcome.repair == "resend to all" and not sends_part
        value_option = ["--value", CORRECTION_FILE] if outcome.is_undecodable else []
        if reaches_all:
            yield "repair: " + format_command("dlq resend", dlq, position, options=value_option)
        else:
            yield "repair: " + format_command("dlq retry", dlq, position, options=value_option)
        if reaches_all:
            yield "        this group cannot get it alone: all groups of the topic may handle it again"
        elif sends_part:
            yield "        this sends only the part that has failed, and only to this application"
        if outcome.is_undecodable:
            yield f"        it cannot be decoded: first write the right value to the file {CORRECTION_FILE}"
            yield "        if the value is right, fix the service that reads it, and leave out --value"
            yield f"or:     {dismiss_command}"
    if outcome.repair_warning:
        yield f"        {outcome.repair_warning}"


def describe_outboxes(outboxes: Sequence[WaitingOutbox]) -> Iterator[str]:
    """Yield a sentence for each outbox that is behind, and the command that shows its events."""
    for waiting in outboxes:
        yield f"note: {escape_controls(waiting.sentence)}"
    if outboxes:
        yield f"to see the events of an outbox, run with the code of its service: {OUTBOX_COMMAND}"


def describe_search(search: Search, timeline: Timeline) -> Iterator[str]:
    """Yield sentences that say how far the search has looked, what it may lack, and how to go on."""
    progress = search.progress
    if not timeline.lines:
        yield "requests and their replies are not kept, so a trace cannot find them"
    if not search.query.in_values:
        yield "the values of records were not searched; to look into them, too, add: --values"
    topics = format_count(progress.topic_count, "topic")
    if progress.is_finished:
        yield f"searched {format_count(progress.searched_count, 'offset')} in {topics}, back to the oldest"
    else:
        offsets = format_count(progress.searched_count + progress.unread_count, "offset")
        sentence = f"searched only {progress.searched_count:,} of {offsets} in {topics}"
        if progress.searched_back_to_ms is not None:
            sentence += f", all back to {format_time(progress.searched_back_to_ms)}"
        if progress.has_searched_key_partitions:
            sentence += "; the usual partitions of this key are finished"
        yield sentence
    for fault in progress.faults:
        yield f"warning: {fault}"
    if progress.unreadable_topics:
        names = ", ".join(progress.unreadable_topics[:NAMES_MAX])
        if len(progress.unreadable_topics) > NAMES_MAX:
            names += f" and {len(progress.unreadable_topics) - NAMES_MAX:,} more"
        yield f"note: not searched, because you lack the permission Read: {names}"
    for note in timeline.notes:
        yield f"note: {note}"
    if timeline.has_done:
        yield f"done: {DONE_MEANING}"
    if progress.is_full:
        yield f"no more records fit; to see the others, add: --continue {search.cursor}"
    elif not progress.is_finished:
        yield f"to go on, add: --continue {search.cursor}"


def build_document(
    search: Search, timeline: Timeline, outboxes: Sequence[WaitingOutbox], schemas: SchemaValues
) -> dict[str, Any]:
    """Return the JSON form of a trace. Records have the fields of `consume --format json`."""
    progress = search.progress
    places = _map_places(search)
    return {
        "records": [_build_record_fields(line, places.get(line.position), schemas) for line in timeline.lines],
        "finished": progress.is_finished and timeline.is_complete,
        "searched_values": search.query.in_values,
        "cursor": search.cursor,
        "searched_topics": progress.topic_count,
        "searched_records": progress.searched_count,
        "unsearched_records": progress.unread_count,
        "searched_back_to_ms": progress.searched_back_to_ms,
        "unreadable_topics": progress.unreadable_topics,
        "warnings": [*progress.faults, *timeline.notes],
        "outboxes_behind": [{"service": service, **outbox} for service, outbox in outboxes],
        "done_means": DONE_MEANING,
    }


def _build_record_fields(line: Line, place: str | None, schemas: SchemaValues) -> dict[str, Any]:
    record = line.record
    job = {"queue": line.queue, "id": line.job_id, "function": line.function or None}
    return {
        **line.position._asdict(),
        "timestamp": record.timestamp,
        "key": to_string_or_base64(record.key),
        "value": to_string_or_base64(record.value),
        "headers": [[name, to_string_or_base64(value)] for name, value in record.headers],
        **build_decoded_fields(schemas, record),
        "found_in": place,
        "origin": {**line.origin._asdict(), "timestamp": line.timestamp_ms},
        "job": job if line.queue else None,
        "delayed_event": {"due_ms": line.timestamp_ms} if line.is_delayed_event else None,
        "groups": [_build_outcome_fields(outcome) for outcome in line.outcomes],
    }


def _build_outcome_fields(outcome: Outcome) -> dict[str, Any]:
    return {
        "group": outcome.group,
        "state": outcome.state,
        "attempts": outcome.attempts,
        "error": outcome.error or None,
        "error_location": outcome.error_location or None,
        "detail": outcome.detail or None,
        "repair_warning": outcome.repair_warning or None,
        "resend_command": outcome.resend_command or None,
        "due_ms": outcome.due_ms,
        "corrected_value": to_string_or_base64(outcome.corrected.value) if outcome.corrected else None,
        "retry": outcome.retry._asdict() if outcome.retry else None,
        "dead_letter": outcome.dead_letter._asdict() if outcome.dead_letter else None,
    }
