"""`redbroker dlq`: shows the records that an app's handlers could not process, and sends them to their topics again."""

import shlex
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.lookups import find_topic
from redbroker.admin.moments import format_time
from redbroker.admin.visible_renames import load_visible_renames
from redbroker.admin.wording import format_duration
from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls, report_error, to_string_or_base64
from redbroker.base.types import format_record_position
from redbroker.base.units import format_count
from redbroker.cli import dlq_dismiss
from redbroker.cli.completion import complete_topics
from redbroker.cli.consume import build_decoded_fields, warn_of_registry
from redbroker.cli.dlq_shared import (
    CAUSE_CHARS_MAX,
    ForceOption,
    Name,
    open_sender,
    parse_position,
    report_findings,
    require_dead_letters,
)
from redbroker.cli.dlq_value import UncheckedOption, load_correction
from redbroker.cli.output import make_console, print_json, print_rows, show_progress
from redbroker.cli.running import load_cluster_settings, run
from redbroker.cli.shared import (
    DryRunOption,
    Format,
    FormatOption,
    StorageOption,
    YesOption,
    add_storage_name,
    confirm,
    print_note,
    run_with_cluster,
)

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.dead_letters.letters import DeadLetter
    from redbroker.admin.dead_letters.resend_plan import ResendPlan
    from redbroker.admin.dead_letters.resending import ResendOutcome, Selection
    from redbroker.settings.config import Settings
    from redbroker.wire.records import Record

UNREAD_NAMES_MAX = 5
OTHER_SOURCE_NOTE = (
    "Some of these records have failed in another topic than the one that they are sent to, for example in a"
    " dead-letter topic. To reach the handler that has failed, use `redbroker dlq retry`."
)

app = typer.Typer(no_args_is_help=True, help="Show dead letters, and retry, resend or dismiss them.")


@app.command("list")
def list_dead_letters(
    name: Annotated[
        str | None,
        typer.Argument(metavar="TOPIC", autocompletion=complete_topics, help="Default: list the dead-letter topics."),
    ] = None,
    count: Annotated[int, typer.Option("--count", "-n", min=1, help="Number of dead letters to show.")] = 20,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """List the newest dead letters of a topic, or all topics whose newest record is a dead letter."""
    settings = load_cluster_settings(storage)
    if name is None:
        _list_topics(settings, output)
    else:
        _list_newest(settings, name, count, output)


def _list_topics(settings: Settings, output: Format) -> None:
    """Print each dead-letter topic, with how many of its dead letters are open, resent and dismissed."""
    from redbroker.admin.dead_letters.letters import count_by_state, find_dead_letter_topics

    unread_topics: list[str] = []

    async def load_rows(cluster: Cluster) -> list[dict[str, object]]:
        waiting_column = "waiting" if output is Format.JSON else "not resent"
        rows: list[dict[str, object]] = []
        for topic in await find_dead_letter_topics(cluster):
            counts = await count_by_state(cluster, topic)
            row = {"topic": topic.name, waiting_column: counts["open"], "resent": counts["resent"]}
            rows.append(row | {"dismissed": counts["dismissed"]})
        unread_topics.extend(sorted(name for name in cluster.get_topics() if not cluster.is_readable(name)))
        return rows

    topic_rows = run_with_cluster(settings, load_rows)
    sentence = "no topic that you may read has dead letters" if unread_topics else "no topic has dead letters"
    print_rows(topic_rows, output, if_empty=add_storage_name(sentence, settings))
    if unread_topics:
        names = ", ".join(unread_topics[:UNREAD_NAMES_MAX])
        if len(unread_topics) > UNREAD_NAMES_MAX:
            names += f" and {len(unread_topics) - UNREAD_NAMES_MAX:,} more"
        print_note(f"not searched, because you lack the permission Read: {names}")


def _list_newest(settings: Settings, topic_name: str, count: int, output: Format) -> None:
    """Print the newest `count` dead letters of a topic. Below a table, a note says if there are more."""
    from redbroker.admin.dead_letters.letters import count_by_state

    async def load_rows_and_total(cluster: Cluster) -> tuple[list[dict[str, Any]], int]:
        newest_rows = await _load_newest(cluster, topic_name, count)
        if output is Format.JSON or not newest_rows:
            return newest_rows, 0
        counts = await count_by_state(cluster, await find_topic(cluster, topic_name))
        return newest_rows, sum(counts.values())

    rows, total = run_with_cluster(settings, load_rows_and_total)
    if output is Format.TEXT:
        rows = [
            {
                "letter": f"{row['partition']}:{row['offset']}",
                "failed": _format_age(row["timestamp"]),
                "from": row["topic"],
                "group": row["group"],
                "attempts": row["attempts"],
                "resent": "yes" if row["resent"] else None,
                "dismissed": "yes" if row["dismissed"] else None,
                "cause": row["cause"][:CAUSE_CHARS_MAX],
            }
            for row in rows
        ]
    print_rows(rows, output, if_empty=f"{topic_name} has no dead letters")
    if total > count:
        print_note(f"this shows only the newest {len(rows):,} of {total:,} dead letters; for all, use --count {total}")


async def _load_newest(cluster: Cluster, topic_name: str, count: int) -> list[dict[str, Any]]:
    """Return summaries of the newest `count` dead letters of a topic, the oldest of them first."""
    from redbroker.admin.dead_letters.letters import load_letter_states, read_dead_letters, resolve_newest_span

    topic = await find_topic(cluster, topic_name)
    letter_states = await load_letter_states(cluster, topic)
    span = await resolve_newest_span(cluster, topic, count)  # `count` of each partition
    renames = await load_visible_renames(cluster)
    rows = []
    async for dead_letter in read_dead_letters(cluster, topic, span):
        state = letter_states[dead_letter.partition].get_state(dead_letter.record.offset)
        summary = _summarize(dead_letter, dead_letter.find_group(renames))
        rows.append(summary | {"resent": state == "resent", "dismissed": state == "dismissed"})
    rows.sort(key=lambda row: int(row["timestamp"]))
    return rows[-count:]


def _summarize(dead_letter: DeadLetter, group: str) -> dict[str, Any]:
    """Return the JSON fields that `list` and `show` share. `topic` is the topic that the record came from."""
    return {
        "partition": dead_letter.partition,
        "offset": dead_letter.record.offset,
        "timestamp": dead_letter.record.timestamp,
        "topic": dead_letter.history.topic,
        "group": group,
        "attempts": dead_letter.history.attempts,
        "cause": dead_letter.get_failure_header("cause"),
        "error_location": dead_letter.error_location or None,
    }


def _format_age(timestamp_ms: int) -> str:
    """Format a time as its age, such as `5 s ago`."""
    age_s = max(0, round(time.time() - timestamp_ms / 1_000))
    return f"{format_duration(age_s)} ago"


@app.command("show")
def show_dead_letter(
    name: Name,
    position: Annotated[str | None, typer.Argument(metavar="PARTITION:OFFSET", help="Default: the newest.")] = None,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Show one dead letter: why it failed, where it came from, and the record itself."""
    from redbroker.features.schemas.admin.schema_values import SchemaValues

    chosen_positions = [] if position is None else [parse_position(position)]
    settings = load_cluster_settings(storage)
    schemas = SchemaValues(settings)
    schemas.import_formats()

    from redbroker.admin.dead_letters.letters import read_dead_letters, resolve_newest_span, resolve_span

    async def load_dead_letter(cluster: Cluster) -> tuple[DeadLetter, str]:
        topic = await find_topic(cluster, name)
        if chosen_positions:
            span = await resolve_span(cluster, topic, chosen_positions)
        else:
            span = await resolve_newest_span(cluster, topic, count=1)
        candidates = [dead_letter async for dead_letter in read_dead_letters(cluster, topic, span)]
        if not candidates:
            sentence = f"{name} has no dead letter {position or ''}".rstrip()
            raise UsageError(f"{sentence}; see `redbroker dlq list {name}`")
        dead_letter = max(candidates, key=lambda dead_letter: dead_letter.record.timestamp)
        if problem := await schemas.load([dead_letter.record]):
            warn_of_registry(problem)
        return dead_letter, dead_letter.find_group(await load_visible_renames(cluster))

    dead_letter, group = run_with_cluster(settings, load_dead_letter)
    if output is Format.TEXT:
        screen = make_console()
        for line in _format_page(dead_letter, group, schemas.decode_record(dead_letter.record)):
            screen.print(line)
        return
    content = {
        "key": to_string_or_base64(dead_letter.record.key),
        "value": to_string_or_base64(dead_letter.record.value),
    }
    content |= build_decoded_fields(schemas, dead_letter.record)
    headers = [[name, to_string_or_base64(value)] for name, value in dead_letter.headers]
    print_json(
        {
            **_summarize(dead_letter, group),
            "traceback": dead_letter.get_failure_header("traceback"),
            **content,
            "headers": headers,
        }
    )


def _format_page(dead_letter: DeadLetter, group: str, record: Record) -> Iterator[str]:
    """Yield the lines that show a dead letter to people. `record` is its record, decoded if it has a schema."""
    history = dead_letter.history
    yield f"cause      {dead_letter.get_failure_header('cause')}"
    if dead_letter.error_location:
        yield f"raised at  {dead_letter.error_location}"
    yield f"failed     {format_time(record.timestamp)}, attempt {history.attempts} of group {group}"
    origin = format_record_position(history.topic, history.partition, history.offset)
    yield f"came from  {origin}, {format_time(history.timestamp_ms)}"
    yield f"key        {_decode_or_null(record.key)}"
    yield from (f"header     {name}={_decode_or_null(value)}" for name, value in dead_letter.headers)
    for part in (_decode_or_null(record.value), dead_letter.get_failure_header("traceback")):
        if part:
            yield ""  # an empty line before the value, and before the traceback
            yield from part.split("\n")


def _decode_or_null(data: bytes | None) -> str:
    return "NULL" if data is None else bytes(data).decode(errors="replace")


Positions = Annotated[
    list[str] | None,
    typer.Argument(metavar="PARTITION:OFFSET", help="The dead letters to send, also dismissed or resent ones."),
]
AllOption = Annotated[bool, typer.Option("--all", "-a", help="All dead letters that were neither sent nor dismissed.")]
ValueOption = Annotated[
    Path | None,
    typer.Option(
        "--value",
        metavar="FILE",
        exists=True,
        dir_okay=False,
        allow_dash=True,
        help="Send one dead letter with the corrected value in this file; - is standard input."
        " The groups that get it must be able to decode it. For a schema, give it as JSON.",
    ),
]


@app.command()
def retry(
    name: Name,
    positions: Positions = None,
    send_all: AllOption = False,
    value: ValueOption = None,
    unchecked: UncheckedOption = False,
    force: ForceOption = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Send dead letters back to only the group that failed on them; their attempts start at 1 again.

    A record goes to a retry topic of its group, a job to its queue, and the failed part of a record
    to its stream application. No other group sees it. The question and --dry-run show these topics.
    A dead letter that cannot reach its group alone stays open, and the exit code is 1.
    The output then has the `redbroker dlq resend` that sends it to all groups.
    If the record was sent to that group again before, this needs --force.
    The dead-letter topic keeps them, marked as resent.
    Ctrl-C stops after the dead letters that are being sent. If the process is killed,
    the next --all may send up to 100 dead letters twice.
    """
    _send_back(
        name,
        positions,
        send_all=send_all,
        is_retry=True,
        value=value,
        unchecked=unchecked,
        force=force,
        storage=storage,
        output=output,
        yes=yes,
        dry_run=dry_run,
    )


@app.command()
def resend(
    name: Name,
    positions: Positions = None,
    send_all: AllOption = False,
    value: ValueOption = None,
    unchecked: UncheckedOption = False,
    force: ForceOption = False,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
    yes: YesOption = False,
    dry_run: DryRunOption = False,
) -> None:
    """Send dead letters to the topics they came from, for all groups; their attempts start at 1 again.

    The headers of a dead letter name its topic. The question and --dry-run show these topics.
    The records get a new timestamp, and their key selects the partition.
    Every group that reads the topic receives a record: once, also if several failed on it.
    To reach only the group that failed, use `redbroker dlq retry`.
    The dead-letter topic keeps them, marked as resent.
    Ctrl-C stops after the dead letters that are being sent. If the process is killed,
    the next --all may send up to 100 dead letters twice.
    """
    _send_back(
        name,
        positions,
        send_all=send_all,
        is_retry=False,
        value=value,
        unchecked=unchecked,
        force=force,
        storage=storage,
        output=output,
        yes=yes,
        dry_run=dry_run,
    )


def _send_back(
    name: str,
    positions: list[str] | None,
    *,
    send_all: bool,
    is_retry: bool,
    value: Path | None,
    unchecked: bool,
    force: bool,
    storage: str | None,
    output: Format,
    yes: bool,
    dry_run: bool,
) -> None:
    """Check the arguments of `retry` or `resend`, say what is known about the dead letters, ask, and send them."""
    chosen_positions = {parse_position(position) for position in positions or ()}
    if send_all == bool(chosen_positions):  # both are given, or neither
        raise UsageError("name dead letters as PARTITION:OFFSET, or choose all with --all")
    if value is not None and len(chosen_positions) != 1:
        raise UsageError("--value corrects one dead letter: name it as PARTITION:OFFSET")
    if unchecked and value is None:
        raise UsageError("--unchecked is for a corrected value: add --value FILE")
    settings = load_cluster_settings(storage)
    corrected = None
    if value is not None:
        [position] = chosen_positions
        corrected = load_correction(
            settings, name, position, value, is_checked=not unchecked, only_failed_group=is_retry
        )

    from redbroker.admin.dead_letters.resending import Selection
    from redbroker.admin.repeats import Findings, check_resend

    # Dead letters that the user names are sent even if they were resent before.
    selection = Selection(
        frozenset(chosen_positions),
        again=bool(chosen_positions),
        corrected=corrected,
        only_failed_group=is_retry,
        sends_parts=is_retry,
    )

    def propose_resend(left_positions: list[tuple[int, int]]) -> None:
        if is_retry and left_positions:
            print_note(escape_controls(_describe_resend_to_all(name, left_positions, value, unchecked)))

    async def check_selected(cluster: Cluster) -> Findings:
        topic = await find_topic(cluster, name)
        await cluster.require_readable(name)
        if not yes and not dry_run:  # scripts rely on a result that lists the missing ones
            await require_dead_letters(cluster, topic, chosen_positions)
        return await check_resend(cluster, topic, selection, may_read=cluster.is_readable)

    report_findings(run_with_cluster(settings, check_selected), allows_repeats=force or not is_retry)
    confirm_and_resend(settings, name, selection, output=output, yes=yes, dry_run=dry_run, on_no_route=propose_resend)


def _describe_resend_to_all(name: str, positions: list[tuple[int, int]], value: Path | None, unchecked: bool) -> str:
    """Return a sentence with the command that sends these dead letters to their topics."""
    words = ["redbroker", "dlq", "resend", name, *(f"{partition}:{offset}" for partition, offset in sorted(positions))]
    if value is not None:
        words += ["--value", str(value)]
    if unchecked:
        words.append("--unchecked")
    return f"To send to all groups, also to those that have handled a record already, run `{shlex.join(words)}`."


def confirm_and_resend(
    settings: Settings,
    name: str,
    selection: Selection,
    *,
    output: Format,
    yes: bool,
    dry_run: bool,
    refusal: Callable[[str], str] = lambda target: "",
    on_no_route: Callable[[list[tuple[int, int]]], None] = lambda positions: None,
) -> None:
    """Ask whether to resend dead letters of the topic `name`, send them, and print the outcome.

    The question names their targets, and nothing is sent to another topic, also if dead letters arrive meanwhile.
    `refusal` returns why nothing may be sent to a topic, or an empty string.
    `on_no_route` gets the positions of dead letters that can reach their group only through their topic.
    """
    from redbroker.admin.dead_letters.letters import count_dead_letters
    from redbroker.admin.dead_letters.resend_plan import ResendPlan, plan_resend
    from redbroker.admin.dead_letters.resending import resend
    from redbroker.admin.dead_letters.targets import explain_not_shown

    has_preview = dry_run or not yes

    async def load_plan(cluster: Cluster) -> tuple[ResendPlan, int]:
        """Return the plan, which is empty without a preview, and the number of dead letters for the progress bar."""
        topic = await find_topic(cluster, name)
        if has_preview:
            plan = await plan_resend(cluster, topic, selection, refusal=refusal)
            return plan, plan.targets.total() + plan.merged_count
        if selection.positions:
            return ResendPlan(), len(selection.positions)
        open_count, _ = await count_dead_letters(cluster, topic)
        return ResendPlan(), open_count

    plan, count = run_with_cluster(settings, load_plan)
    for reason, number in plan.skipped.items():
        print_note(escape_controls(f"{format_count(number, 'record')} will not be sent: {reason}"))
    on_no_route(plan.for_all_groups)
    if plan.has_other_source:
        print_note(OTHER_SOURCE_NOTE)
    for note in sorted(plan.notes):
        print_note(escape_controls(note))
    details = {"topic": name, "records": plan.targets.total(), "targets": plan.targets, "refused_targets": plan.refused}
    if not confirm(_describe_resend(name, plan), yes=yes, dry_run=dry_run, output=output, details=details):
        return

    def explain_refusal(target: str) -> str:
        if reason := refusal(target):
            return reason
        return explain_not_shown(plan.targets, target) if has_preview else ""

    async def resend_selected() -> ResendOutcome:
        async with open_sender(settings, name) as sender:
            with show_progress(f"resend {name}", total=count) as advance:
                return await resend(sender, selection, advance, refusal=explain_refusal)

    outcome = run(resend_selected())
    for note in sorted(outcome.notes - plan.notes):
        print_note(escape_controls(note))
    try:
        _report_outcome(name, outcome, output)
    finally:  # after the reasons, which end with an exit
        on_no_route(outcome.for_all_groups)


def _describe_resend(topic_name: str, plan: ResendPlan) -> str:
    """Return the sentence that a user confirms."""
    sentence = f"resend {format_count(plan.targets.total(), 'record')} of {topic_name}"
    if plan.targets:
        sentence += ": " + _describe_destinations(plan.targets, plan.groups)
    sentence += _describe_merged(plan.merged_count)
    if plan.refused:
        sentence += "; leave " + ", ".join(f"{count:,} for {target}" for target, count in plan.refused.items())
    return sentence


def _describe_destinations(count_by_target: Counter[str], group_by_target: dict[str, str]) -> str:
    """Return how many records go to each topic, or to the group that alone reads it."""
    destinations = []
    for target, count in count_by_target.items():
        destination = f"the group {group_by_target[target]} ({target})" if target in group_by_target else target
        destinations.append(f"{count:,} to {destination}")
    return ", ".join(destinations)


def _describe_merged(count: int) -> str:
    return f"; this also covers {format_count(count, 'other dead letter')} of the same records" if count else ""


def _report_outcome(topic_name: str, outcome: ResendOutcome, output: Format) -> None:
    """Print what was resent. If a dead letter was skipped or is missing, print that, too, and exit with code 1."""
    missing = [f"{partition}:{offset}" for partition, offset in outcome.missing]
    if output is Format.JSON:
        result: dict[str, object] = {
            "topic": topic_name,
            "sent": outcome.sent,
            "left": outcome.skipped,
            "missing": missing,
        }
        if outcome.merged_count:
            result["merged"] = outcome.merged_count
        print_json(result)
    else:
        sentence = f"resent {format_count(outcome.sent.total(), 'record')}"
        if outcome.sent:
            sentence += ": " + _describe_destinations(outcome.sent, outcome.groups)
        print(escape_controls(sentence + _describe_merged(outcome.merged_count)))
    problems = [f"{format_count(count, 'record')} not sent: {reason}" for reason, count in outcome.skipped.items()]
    problems += [f"{topic_name} has no dead letter {position}" for position in missing]
    for problem in problems:
        report_error(problem)
    if problems:
        raise typer.Exit(1)


app.command()(dlq_dismiss.dismiss)
