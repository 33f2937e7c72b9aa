"""Resends dead letters from the console.

A request works for a short time only. Its page then sends the next one by itself, with the offsets where to continue.
Redis stores which dead letters were sent, so neither a second click nor a reload sends them again.
"""

import re
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any

import orjson
from starlette.routing import Route

from redbroker.admin.dead_letters.lease import BusyError
from redbroker.admin.dead_letters.letters import DeadLetter, Span, count_by_state, read_dead_letters, resolve_span
from redbroker.admin.dead_letters.resend_plan import plan_resend
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.dead_letters.targets import explain_not_shown
from redbroker.admin.repeats import check_resend
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.errors import UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_console, get_user, load_topic
from redbroker.console.forms import read_form
from redbroker.console.pages.correcting import CORRECTION_FIELDS, is_edited, parse_correction
from redbroker.console.pages.dead_letters import (
    format_offsets,
    parse_offsets,
    read_for_preview,
    render_dead_letter,
)
from redbroker.console.pages.trace import build_key_trace_url
from redbroker.console.previewing import PreviewCluster
from redbroker.console.rendering import render_page
from redbroker.engine.metadata.configs import default_dlq_name
from redbroker.features.jobs.admin.resending import explain_outside_queue, list_redrive_targets

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.context import Console
    from redbroker.engine.metadata.topic import Topic


REQUEST_S = 1.0
ROUTES_MAX = 100
NO_DEAD_LETTER = "The request names no dead letter. Open the page again."
SELECTION_FIELD = re.compile(r"letter-(\d{1,9}):(\d{1,18})")


async def show_resend_preview(request: Request) -> Response:
    """Show how many dead letters would be resent, and to which topics: `/dead-letters/NAME/resend?cause=KIND`."""
    console = get_console(request)
    topic = await load_topic(request, Permission.READ_TOPIC, change=True)
    cause = request.query_params.get("cause", "")
    starts, ends = await resolve_span(console.cluster, topic, positions=())
    selection = Selection(cause=cause)
    newest = await read_for_preview(console, topic, ends)
    cluster = PreviewCluster(request)
    explain_refusal = await _build_refusal(request, topic)
    to_topics = await plan_resend(cluster, topic, selection, refusal=explain_refusal, open_letters=newest.open_letters)
    to_groups = await plan_resend(
        cluster,
        topic,
        Selection(cause=cause, only_failed_group=True),
        refusal=explain_refusal,
        open_letters=_limit_routes(newest.open_letters, selection),
    )
    counts = await count_by_state(console.cluster, topic)
    findings = await check_resend(cluster, topic, selection, may_read=cluster.may_read)
    return render_page(
        request,
        "dead_letters/resend.html",
        findings=findings,
        topic=topic,
        cause=cause,
        to_topics=to_topics,
        to_groups=to_groups,
        # Only its queue reads the topic of a job, so there is nothing to choose.
        offers_groups=any(route.topic != route.source for route in to_groups.routes),
        explain_refusal=explain_refusal,
        waiting=counts["open"],
        complete=newest.is_complete,
        next=format_offsets(starts),
        ends=format_offsets(ends),
    )


def _limit_routes(dead_letters: list[DeadLetter], selection: Selection) -> list[DeadLetter]:
    """Keep the dead letters of the `ROUTES_MAX` most frequent groups and topics, because each route takes requests."""
    counts = Counter((letter.history.group, letter.source) for letter in dead_letters if selection.includes(letter))
    kept_readers = dict(counts.most_common(ROUTES_MAX))
    return [letter for letter in dead_letters if (letter.history.group, letter.source) in kept_readers]


async def resend_dead_letters(request: Request) -> Response:
    """Resend dead letters for up to `REQUEST_S`, and return a page that continues with the rest.

    The returned page posts the next request by itself, so the form of `POST /dead-letters/NAME/resend` carries all
    state. Its fields are:

    letter-PARTITION:OFFSET  selects one dead letter
    next, ends               select all dead letters between these offsets instead
    cause                    limits the selection to this kind of cause
    only_failed_group        sends each one to only its group, and not to its topic
    force                    does so also if that group then handles a message twice
    shown                    limits the targets to those that the preview has counted
    value                    replaces the value of a single dead letter
    unedited                 the digest of the value that the form was shown with, which replaces nothing
    value_as                 `base64` if that value is given in Base64
    breaks                   `crlf` keeps the line ends that the browser sends
    unchecked                sends that value without checking or encoding it
    first                    the offsets at which the first request began, for the progress bar
    sent, left               how many the earlier requests have sent (by topic) and skipped (by reason)
    groups                   how many they have sent to only one group (by group)
    merged, notes            how many further dead letters their records have repaired, and what the user must know
    """
    console = get_console(request)
    user = get_user(request)
    topic = await load_topic(request, Permission.READ_TOPIC, change=True)
    form = await read_form(request)
    selected_offsets = parse_selected_positions(form, topic)
    if "value" in form and len(selected_offsets) != 1:
        raise UsageError(NO_DEAD_LETTER)
    try:
        selection = Selection(
            frozenset(selected_offsets),
            cause=form.get("cause", ""),
            corrected=await _parse_corrected_value(request, topic, selected_offsets, form),
            only_failed_group=bool(form.get("only_failed_group")),
        )
        new_notes = (
            [] if "first" in form else await _check_selection(request, topic, selection, is_forced="force" in form)
        )
    except UsageError as error:
        if "value" not in form:
            raise
        [(partition, offset)] = selected_offsets
        return await render_dead_letter(request, topic, partition, offset, fault=str(error), rejected=form)
    starts, ends = await resolve_remaining_span(console, topic, form, selected_offsets)
    sent_by_topic = parse_counts(form.get("sent", ""))
    skipped_by_reason = parse_counts(form.get("left", ""))
    sent_by_group = parse_counts(form.get("groups", ""))
    merged = parse_counts(form.get("merged", ""))
    notes = parse_counts(form.get("notes", "")) + Counter(new_notes)
    shown_targets = parse_counts(form.get("shown", ""))
    explain_forbidden = await _build_refusal(request, topic)

    def explain_refusal(target: str) -> str:
        """Return why nothing is sent to a topic, or an empty string."""
        if reason := explain_forbidden(target):
            return reason
        return explain_not_shown(shown_targets, target) if "shown" in form else ""

    busy_reason = ""
    next_offsets = dict(starts)
    try:
        sender = RedisSender(console.connection, ADMIN_EXTENSIONS, topic, user)
        outcome = await resend(sender, selection, span=(starts, ends), seconds_max=REQUEST_S, refusal=explain_refusal)
    except BusyError as error:
        busy_reason = str(error)
    else:
        for target, count in outcome.sent.items():
            if target in outcome.groups:
                sent_by_group[outcome.groups[target]] += count
            else:
                sent_by_topic[target] += count
        skipped_by_reason = skipped_by_reason + outcome.skipped
        merged["letters"] += outcome.merged_count
        notes |= Counter(outcome.notes)
        next_offsets = outcome.next_offsets
    is_done = not busy_reason and all(next_offsets[partition] >= end for partition, end in ends.items())
    log_starts, log_ends = await resolve_span(console.cluster, topic, selected_offsets)
    deleted_count = sum(not log_starts[index] <= offset < log_ends[index] for index, offset in selected_offsets)
    if is_done and deleted_count > 0:
        skipped_by_reason["no longer in the topic"] += deleted_count
    first_offsets = parse_offsets(form.get("first", ""), ends) if "first" in form else starts
    next_form = {
        "first": format_offsets(first_offsets),
        "next": format_offsets(next_offsets),
        "ends": format_offsets(ends),
        "cause": selection.cause,
        "sent": orjson.dumps(sent_by_topic).decode(),
        "groups": orjson.dumps(sent_by_group).decode(),
        "left": orjson.dumps(skipped_by_reason).decode(),
        "merged": orjson.dumps(merged).decode(),
        "notes": orjson.dumps(notes).decode(),
    }
    next_form |= {field: form[field] for field in (*CORRECTION_FIELDS, "shown", "only_failed_group") if field in form}
    return render_page(
        request,
        "dead_letters/resending.html",
        topic=topic,
        done=is_done,
        busy=busy_reason,
        sent=sent_by_topic,
        left=skipped_by_reason,
        merged_count=merged.total(),
        notes=sorted(notes),
        sent_by_group=sent_by_group,
        trace_url=await _find_trace_url(console, topic, selected_offsets),
        selected_offsets=sorted(selected_offsets),
        total=sum(ends.values()) - sum(first_offsets.values()),
        reached=sum(next_offsets.values()) - sum(first_offsets.values()),
        state=next_form,
    )


async def _check_selection(request: Request, topic: Topic, selection: Selection, *, is_forced: bool) -> list[str]:
    """Return what the result must say. Raise `UsageError` if a repair for one group would repeat work unasked."""
    cluster = PreviewCluster(request)
    findings = await check_resend(cluster, topic, selection, may_read=cluster.may_read)
    if findings.repeats and selection.only_failed_group and not is_forced:
        raise UsageError(f"Nothing was sent. {findings.repeats[0]} Fix: dismiss that dead letter, or use its own page.")
    return findings.notes + findings.repeats


async def _find_trace_url(console: Console, topic: Topic, positions: set[tuple[int, int]]) -> str:
    """Return the URL of the trace of the key of a single selected dead letter, or an empty string."""
    if len(positions) != 1:
        return ""
    span = await resolve_span(console.cluster, topic, positions)
    url = ""
    async for dead_letter in read_dead_letters(console.cluster, topic, span):
        await console.load_schemas([dead_letter.record])
        url = build_key_trace_url(console.decode_for_display(dead_letter.record, "key"))
    return url


def parse_selected_positions(form: Mapping[str, str], topic: Topic) -> set[tuple[int, int]]:
    """Return the (partition, offset) that a form selects, or none if it has a span. `UsageError` if it has neither."""
    positions = {(int(match[1]), int(match[2])) for match in map(SELECTION_FIELD.fullmatch, form) if match}
    if not positions and "ends" not in form:
        raise UsageError("Select the dead letters first.")
    if any(partition >= topic.partitions for partition, _ in positions):
        raise UsageError(NO_DEAD_LETTER)
    return positions


async def resolve_remaining_span(
    console: Console, topic: Topic, form: Mapping[str, str], positions: set[tuple[int, int]]
) -> Span:
    """Return the part of a topic that a form selects, without what its earlier requests have finished."""
    starts, ends = await resolve_span(console.cluster, topic, positions)
    if "ends" in form:
        ends = parse_offsets(form["ends"], ends)
        resume_offsets = parse_offsets(form.get("next", ""), ends)
        starts = {partition: max(offset, starts[partition]) for partition, offset in resume_offsets.items()}
    return starts, ends


async def _build_refusal(request: Request, topic: Topic) -> Callable[[str], str]:
    """Return a function that says why the user may not send dead letters of `topic` to a target, or nothing."""
    user = get_user(request)
    explain_outside = await _build_queue_refusal(get_console(request), topic)

    def explain_refusal(target: str) -> str:
        if not user.allows(Permission.WRITE_TOPIC, target):
            return Permission.WRITE_TOPIC.format_missing(user.session.principal, target)
        return explain_outside(target)

    return explain_refusal


async def _build_queue_refusal(console: Console, topic: Topic) -> Callable[[str], str]:
    """Return a function that says why dead letters of `topic` may not go to a target: `QUEUE.dlq` is for its queue."""
    queue, _, _ = topic.name.rpartition(".")
    if topic.name != default_dlq_name(queue) or not console.engine.topics.configs.is_queue(queue):
        return lambda target: ""
    return partial(explain_outside_queue, queue, await list_redrive_targets(console.cluster, queue))


async def _parse_corrected_value(
    request: Request, topic: Topic, positions: set[tuple[int, int]], form: Mapping[str, str]
) -> bytes | None:
    """Return the corrected value, or None if it is unedited or its dead letter is gone. `UsageError` if invalid."""
    if not is_edited(form):
        return None
    cluster = get_console(request).cluster
    span = await resolve_span(cluster, topic, positions)
    dead_letters = [dead_letter async for dead_letter in read_dead_letters(cluster, topic, span)]
    return await parse_correction(request, dead_letters[0], form) if dead_letters else None


def parse_counts(counts_json: str) -> Counter[str]:
    """Parse the counts of earlier requests, a JSON object. If it is missing or invalid, there are none."""
    try:
        counts: Any = orjson.loads(counts_json or "{}")
        return Counter({str(name): int(count) for name, count in counts.items()})
    except ValueError, TypeError, AttributeError:
        return Counter()


routes = [
    Route("/dead-letters/{topic}/resend", show_resend_preview),
    Route("/dead-letters/{topic}/resend", resend_dead_letters, methods=["POST"]),
]
