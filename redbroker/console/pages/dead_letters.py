"""The dead letters of apps: which topics have some, why messages failed, and each dead letter in full."""

import time
from collections import Counter
from typing import TYPE_CHECKING, Any, NamedTuple

from starlette.routing import Route

from redbroker.admin.dead_letters.letters import (
    DeadLetter,
    Span,
    count_by_state,
    find_dead_letter_topics,
    load_closed_offsets,
    load_letter_states,
    read_dead_letters,
    read_recent,
    resolve_span,
)
from redbroker.admin.dead_letters.reruns import find_route
from redbroker.admin.dead_letters.resending import Selection
from redbroker.admin.dead_letters.retries import find_waiting_retries
from redbroker.admin.repeats import Findings, check_resend
from redbroker.admin.visible_renames import load_visible_renames
from redbroker.admin.wording import generalize_cause
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.retry_topics import USUAL_DEAD_LETTER_TOPIC
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user, load_topic
from redbroker.console.pages.correcting import build_correction_form
from redbroker.console.pages.message import HEADERS_MAX
from redbroker.console.pages.trace import build_key_trace_url
from redbroker.console.previewing import PreviewCluster
from redbroker.console.problem_report import load_work_problem_report
from redbroker.console.rendering import render_page
from redbroker.console.values import display_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.access import ConsoleUser
    from redbroker.console.context import Console
    from redbroker.engine.log.dead_letter_states import DeadLetterState
    from redbroker.engine.metadata.topic import Topic


TOPICS_MAX = 100
TOPICS_AT_ONCE = 100
RECENT_MAX = 1_000
"""How many dead letters are read for the causes."""
RECENT_S = 1.5
ROWS = 50
CAUSES_MAX = 20


async def show_dead_letter_topics(request: Request) -> Response:
    """Show the topics with dead letters, and the records that wait for a retry: `/dead-letters`."""
    console = get_console(request)
    user = get_user(request)
    topics, unchecked_count = await _find_readable_dead_letter_topics(console, user)
    rows: list[dict[str, Any]] = []
    deadline_s = time.monotonic() + RECENT_S  # limits the search for the newest dead letter of all topics together
    for topic in topics[:TOPICS_MAX]:
        counts = await count_by_state(console.cluster, topic)
        _, ends = await resolve_span(console.cluster, topic, positions=())
        recent = await read_recent(console.cluster, topic, ends, count=1, seconds_max=deadline_s - time.monotonic())
        newest = recent.letters[0] if recent.letters else None
        rows.append({"topic": topic.name, "counts": counts, "newest": newest})
    rows.sort(key=lambda row: -row["newest"].record.timestamp if row["newest"] else 0)
    all_retries = await find_waiting_retries(console.cluster)
    retries = [
        retry
        for retry in all_retries
        if user.allows(Permission.READ_TOPIC, retry.topic) and user.sees_group(retry.group)
    ]
    return render_page(
        request,
        "dead_letters/dead_letters.html",
        rows=rows,
        problem_report=await load_work_problem_report(request),
        count=len(topics),
        unchecked=unchecked_count,
        retries=retries[:TOPICS_MAX],
    )


async def _find_readable_dead_letter_topics(console: Console, user: ConsoleUser) -> tuple[list[Topic], int]:
    """Return the topics with dead letters that the user may read, and how many were not checked within `RECENT_S`.

    Those with a name such as orders.dlq are checked first, then those with the newest messages.
    """
    await console.engine.topics.reload()
    await console.history.refresh()
    logs = console.history.logs
    deadline_s = time.monotonic() + RECENT_S

    def rank(topic: Topic) -> tuple[bool, int]:
        newest_ms = max((log.newest_ms for log in logs.get(topic.name, ()) if log), default=0)
        return not USUAL_DEAD_LETTER_TOPIC.search(topic.name), -newest_ms

    readable_topics = [
        topic for topic in console.engine.topics.all().values() if user.allows(Permission.READ_TOPIC, topic.name)
    ]
    unchecked_topics = sorted(readable_topics, key=rank)
    dead_letter_topics = []
    while unchecked_topics and time.monotonic() < deadline_s:
        dead_letter_topics += await find_dead_letter_topics(console.cluster, unchecked_topics[:TOPICS_AT_ONCE])
        del unchecked_topics[:TOPICS_AT_ONCE]
    return dead_letter_topics, len(unchecked_topics)


async def show_dead_letters(request: Request) -> Response:
    """Show the newest dead letters of a topic, and the causes of the last `RECENT_MAX`.

    The URL is `/dead-letters/NAME?cause=KIND&all=1&before=OFFSETS`. `all` includes those that were resent or dismissed.
    """
    console = get_console(request)
    user = get_user(request)
    topic = await load_topic(request, Permission.READ_TOPIC)
    chosen_cause = request.query_params.get("cause", "")
    includes_closed = request.query_params.get("all") == "1"
    before = request.query_params.get("before", "")
    _, ends = await resolve_span(console.cluster, topic, positions=())
    recent = await read_recent(console.cluster, topic, parse_offsets(before, ends), RECENT_MAX, RECENT_S)
    letter_states = await load_letter_states(console.cluster, topic)

    def get_state(dead_letter: DeadLetter) -> DeadLetterState:
        return letter_states[dead_letter.partition].get_state(dead_letter.record.offset)

    cause_counts = Counter[str]()
    matching_indexes = []
    for index, dead_letter in enumerate(recent.letters):
        if includes_closed or get_state(dead_letter) == "open":
            cause = generalize_cause(dead_letter.get_failure_header("cause"))
            cause_counts[cause] += 1
            if not chosen_cause or cause == chosen_cause:
                matching_indexes.append(index)
    listed = [recent.letters[index] for index in matching_indexes[:ROWS]]
    # The next page begins after the last row if more match, and otherwise after all that were read.
    covered_count = matching_indexes[ROWS - 1] + 1 if len(matching_indexes) > ROWS else len(recent.letters)
    older_ends = recent.find_ends_after(covered_count)
    counts = await count_by_state(console.cluster, topic)
    registry_problem = await console.load_schemas(dead_letter.record for dead_letter in listed)
    rows = []
    for dead_letter in listed:
        value = display_bytes(console.decode_for_row(dead_letter.record, "value"))
        key = display_bytes(console.decode_for_row(dead_letter.record, "key"))
        rows.append({"dead_letter": dead_letter, "key": key, "value": value, "state": get_state(dead_letter)})
    return render_page(
        request,
        "dead_letters/topic_dead_letters.html",
        topic=topic,
        cause=chosen_cause,
        all=includes_closed,
        before=before,
        registry_problem=registry_problem,
        rows=rows,
        renames=await load_visible_renames(get_cluster(request)),
        causes=cause_counts.most_common(CAUSES_MAX),
        examined_count=cause_counts.total(),
        counts=counts,
        older=format_offsets(older_ends) if older_ends else "",
        may_resend=user.may_change(Permission.READ_TOPIC, topic.name),
        may_dismiss=user.may_change(Permission.WRITE_TOPIC, topic.name),
    )


class PreviewedLetters(NamedTuple):
    """The newest part of a dead-letter topic. A preview has no time to plan for more."""

    open_letters: list[DeadLetter]
    """Its open dead letters, in the order of their positions."""
    span: Span
    is_complete: bool
    """Whether no older records are left unread."""


async def read_for_preview(console: Console, topic: Topic, ends: dict[int, int]) -> PreviewedLetters:
    """Read the newest dead letters before `ends`."""
    recent = await read_recent(console.cluster, topic, ends, RECENT_MAX, RECENT_S)
    closed = await load_closed_offsets(console.cluster, topic)
    open_letters = [letter for letter in recent.letters if letter.record.offset not in closed[letter.partition]]
    open_letters.sort(key=lambda letter: (letter.partition, letter.record.offset))
    is_complete = recent.find_ends_after(len(recent.letters)) is None
    return PreviewedLetters(open_letters, span=(recent.ends, ends), is_complete=is_complete)


async def show_dead_letter(request: Request) -> Response:
    """Show one dead letter: `/dead-letters/NAME/PARTITION/OFFSET`."""
    topic = await load_topic(request, Permission.READ_TOPIC)
    return await render_dead_letter(request, topic, request.path_params["partition"], request.path_params["offset"])


async def render_dead_letter(
    request: Request,
    topic: Topic,
    partition: int,
    offset: int,
    *,
    fault: str = "",
    rejected: Mapping[str, str] | None = None,
) -> Response:
    """Return the page of a dead letter. Raise `KafkaError` if there is none at this offset.

    The page has a form to resend the dead letter with a corrected value. If such a value was just rejected, `fault` is
    the error message, and `rejected` has the fields that the user has entered, which the form shows again.
    """
    console = get_console(request)
    user = get_user(request)
    dead_letter = None
    if partition < topic.partitions:
        # The span covers only this one offset, so the loop runs at most once.
        span = await resolve_span(console.cluster, topic, [(partition, offset)])
        async for candidate in read_dead_letters(console.cluster, topic, span):
            dead_letter = candidate
    if dead_letter is None:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"{topic.name} has no dead letter {partition}:{offset}.")
    letter_states = await load_letter_states(console.cluster, topic)
    state = letter_states[partition].get_state(offset)
    origin = dead_letter.history
    may_change = state == "open" and user.may_change(Permission.READ_TOPIC, topic.name)
    route = None
    findings = Findings()
    if may_change:
        cluster = PreviewCluster(request)
        route = await find_route(cluster, origin.group, dead_letter.source)
        selection = Selection(frozenset([(partition, offset)]))
        findings = await check_resend(cluster, topic, selection, may_read=cluster.may_read)
    registry_problem = await console.load_schemas([dead_letter.record])
    key = console.decode_for_display(dead_letter.record, "key")
    return render_page(
        request,
        "dead_letters/dead_letter.html",
        status=400 if fault else 200,
        topic=topic,
        dead_letter=dead_letter,
        state=state,
        route=route,
        renames=await load_visible_renames(get_cluster(request)),
        may_dismiss=user.may_change(Permission.WRITE_TOPIC, topic.name),
        findings=findings,
        registry_problem=registry_problem,
        key=key,
        trace_url=build_key_trace_url(key),
        value=console.decode_for_display(dead_letter.record, "value"),
        fault=fault,
        has_chosen_topic=rejected is not None and not rejected.get("only_failed_group"),
        correction=await build_correction_form(request, dead_letter, rejected) if may_change else None,
        headers=[(name, display_bytes(value)) for name, value in dead_letter.headers[:HEADERS_MAX]],
        may_resend=may_change and user.allows(Permission.WRITE_TOPIC, origin.topic),
    )


def format_offsets(offsets: dict[int, int]) -> str:
    """Format the offset of each partition for URLs and forms: `{0: 57, 1: 120}` becomes `57.120`."""
    return ".".join(str(offsets[partition]) for partition in sorted(offsets))


def parse_offsets(parameter: str, limits: dict[int, int]) -> dict[int, int]:
    """Parse offsets such as `57.120`, one for each partition in `limits`, and lower each to its limit.

    If the string is empty or invalid, return the limits.
    """
    words = parameter.split(".")
    are_numbers = all(word.isascii() and word.isdigit() and len(word) < 20 for word in words)
    if len(words) != len(limits) or not are_numbers:
        return dict(limits)
    partitions = sorted(limits)
    return {partition: min(int(word), limits[partition]) for partition, word in zip(partitions, words, strict=True)}


routes = [
    Route("/dead-letters", show_dead_letter_topics),
    Route("/dead-letters/{topic}", show_dead_letters),
    Route("/dead-letters/{topic}/{partition:int}/{offset:int}", show_dead_letter),
]
