"""The dead letters of apps: which topics have some, why messages failed, and each letter in full."""

from __future__ import annotations

import re
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from starlette.routing import Route

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.console.access import Permission
from redbroker.console.context import console_of, topic_of, visitor_of
from redbroker.console.pages.message import HEADERS_MAX
from redbroker.console.rendering import page
from redbroker.console.values import TEXT_CHARS, indented, shown
from redbroker.operations.dead_letters.letters import (
    DeadLetter,
    count_dead_letters,
    find_dead_letter_topics,
    generalize_cause,
    load_resent_offsets,
    read_dead_letters,
    read_recent,
    resolve_span,
)
from redbroker.operations.dead_letters.retries import find_waiting_retries

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.access import Visitor
    from redbroker.console.context import Console
    from redbroker.engine.metadata.topic import Topic


TOPICS_MAX = 100
TOPICS_AT_ONCE = 100
USUAL_NAME = re.compile(r"(?i)dlq|dlt|dead|fail|error")
RECENT_MAX = 1_000
"""How many letters are read for the causes."""
RECENT_S = 1.5
ROWS = 50
CAUSES_MAX = 20
EDITABLE_BYTES = 256 * 1024


async def dead_letters(request: Request) -> Response:
    """`/dead-letters`: topics with dead letters, and records that wait for a retry."""
    console = console_of(request)
    visitor = visitor_of(request)
    topics, unchecked = await _dead_letter_topics(console, visitor)
    rows: list[dict[str, Any]] = []
    deadline_s = time.monotonic() + RECENT_S  # later rows have no newest letter
    for topic in topics[:TOPICS_MAX]:
        waiting, resent = await count_dead_letters(console.cluster, topic)
        _, ends = await resolve_span(console.cluster, topic, ())
        newest = (await read_recent(console.cluster, topic, ends, 1, deadline_s - time.monotonic())).letters
        rows.append({"topic": topic.name, "waiting": waiting, "resent": resent, "newest": next(iter(newest), None)})
    rows.sort(key=lambda row: -row["newest"].record.timestamp if row["newest"] else 0)
    retries = [
        each
        for each in await find_waiting_retries(console.engine)
        if visitor.allows(Permission.READ_TOPIC, each.topic) and visitor.sees_group(each.group)
    ]
    return page(
        request,
        "dead_letters/dead_letters.html",
        rows=rows,
        count=len(topics),
        unchecked=unchecked,
        retries=retries[:TOPICS_MAX],
    )


async def _dead_letter_topics(console: Console, visitor: Visitor) -> tuple[list[Topic], int]:
    """The topics with dead letters, and how many topics were not checked, because the time was over.

    Those with a name such as orders.dlq come first, then those with the newest messages.
    """
    await console.engine.topics.reload()
    await console.history.refresh()
    logs = console.history.logs
    deadline_s = time.monotonic() + RECENT_S

    def order(topic: Topic) -> tuple[bool, int]:
        newest_ms = max((each.newest_ms for each in logs.get(topic.name, ()) if each), default=0)
        return not USUAL_NAME.search(topic.name), -newest_ms

    readable = [
        each for each in console.engine.topics.all().values() if visitor.allows(Permission.READ_TOPIC, each.name)
    ]
    unchecked = sorted(readable, key=order)
    found = []
    while unchecked and time.monotonic() < deadline_s:
        found += await find_dead_letter_topics(console.cluster, unchecked[:TOPICS_AT_ONCE])
        del unchecked[:TOPICS_AT_ONCE]
    return found, len(unchecked)


async def topic_letters(request: Request) -> Response:
    """`/dead-letters/NAME?cause=KIND&all=1&before=OFFSETS`: the newest letters, and the causes of the last 1,000."""
    console = console_of(request)
    visitor = visitor_of(request)
    topic = await topic_of(request, Permission.READ_TOPIC)
    cause = request.query_params.get("cause", "")
    every = request.query_params.get("all") == "1"
    before = request.query_params.get("before", "")
    _, ends = await resolve_span(console.cluster, topic, ())
    found = await read_recent(console.cluster, topic, offsets_of(before, ends), RECENT_MAX, RECENT_S)
    resent = await load_resent_offsets(console.cluster, topic)

    def is_resent(letter: DeadLetter) -> bool:
        return letter.record.offset in resent[letter.partition]

    wanted = [(place, each) for place, each in enumerate(found.letters) if every or not is_resent(each)]
    causes = Counter(generalize_cause(each.get_failure_header("cause")) for _, each in wanted)
    matching = [each for each in wanted if not cause or generalize_cause(each[1].get_failure_header("cause")) == cause]
    rows = matching[:ROWS]
    older = found.find_ends_after(rows[-1][0] + 1 if len(matching) > ROWS else len(found.letters))
    waiting, sent = await count_dead_letters(console.cluster, topic)
    problem = await console.load_schemas(each.record for _, each in rows)
    return page(
        request,
        "dead_letters/letters.html",
        topic=topic,
        cause=cause,
        all=every,
        before=before,
        registry_problem=problem,
        rows=[
            {"letter": each, "value": shown(console.listed(each.record, "value")), "resent": is_resent(each)}
            for _, each in rows
        ],
        causes=causes.most_common(CAUSES_MAX),
        counted_letters=len(wanted),
        waiting=waiting,
        sent=sent,
        older=offsets_text(older) if older else "",
        may_resend=visitor.changes(Permission.READ_TOPIC, topic.name),
    )


async def one_letter(request: Request) -> Response:
    """`/dead-letters/NAME/PARTITION/OFFSET`."""
    topic = await topic_of(request, Permission.READ_TOPIC)
    return await letter_page(request, topic, (request.path_params["partition"], request.path_params["offset"]))


async def letter_page(
    request: Request, topic: Topic, place: tuple[int, int], *, fault: str = "", typed: str = ""
) -> Response:
    """Return the page of a letter. `fault`: why the value that a person has `typed` was not sent."""
    console = console_of(request)
    visitor = visitor_of(request)
    found = None
    if place[0] < topic.partitions:
        span = await resolve_span(console.cluster, topic, [place])
        async for each in read_dead_letters(console.cluster, topic, span):
            found = each
    if found is None:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"{topic.name} has no dead letter {place[0]}:{place[1]}.")
    resent = found.record.offset in (await load_resent_offsets(console.cluster, topic))[found.partition]
    return page(
        request,
        "dead_letters/letter.html",
        400 if fault else 200,
        topic=topic,
        letter=found,
        resent=resent,
        registry_problem=await console.load_schemas([found.record]),
        key=console.shown(found.record, "key"),
        value=console.shown(found.record, "value"),
        fault=fault,
        editable=typed if fault else _editable(found.record.value),
        headers=[(name, shown(value)) for name, value in found.headers[:HEADERS_MAX]],
        may_resend=visitor.changes(Permission.READ_TOPIC, topic.name)
        and visitor.allows(Permission.WRITE_TOPIC, found.history.topic),
    )


def _editable(value: bytes | None) -> str | None:
    """The value as a person can edit it; None if it is binary or too long."""
    look = shown(value)
    if value is None or len(value) > EDITABLE_BYTES or look.kind not in ("json", "text"):
        return None
    text = value.decode()
    return text if look.kind == "text" or len(lines := indented(text)) > TEXT_CHARS else lines  # those are cut


def offsets_text(offsets: dict[int, int]) -> str:
    """`{0: 57, 1: 120}` -> `57.120`, for URLs and forms."""
    return ".".join(str(offsets[partition]) for partition in sorted(offsets))


def offsets_of(text: str, most: dict[int, int]) -> dict[int, int]:
    """Read `offsets_text`. No offset is greater than in `most`, which is also the result for another text."""
    words = text.split(".")
    if len(words) != len(most) or not all(word.isascii() and word.isdigit() and len(word) < 20 for word in words):
        return dict(most)
    return {partition: min(int(word), most[partition]) for partition, word in zip(sorted(most), words, strict=True)}


routes = [
    Route("/dead-letters", dead_letters),
    Route("/dead-letters/{topic}", topic_letters),
    Route("/dead-letters/{topic}/{partition:int}/{offset:int}", one_letter),
]
