"""Resends dead letters from the console.

A request works for a short time only. Its page then sends the next one by itself, with the offsets where to continue.
Letters that were sent are stored in Redis, so neither a second click nor a reload sends them again.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Any

import orjson
from starlette.routing import Route

from redbroker.base.errors import UsageError
from redbroker.console.access import Permission
from redbroker.console.context import console_of, topic_of, visitor_of
from redbroker.console.forms import form_of
from redbroker.console.pages.dead_letters import RECENT_MAX, RECENT_S, letter_page, offsets_of, offsets_text
from redbroker.console.pages.produce import data_of
from redbroker.console.rendering import page
from redbroker.operations.dead_letters.letters import (
    count_dead_letters,
    generalize_cause,
    load_resent_offsets,
    read_recent,
    resolve_span,
)
from redbroker.operations.dead_letters.resending import BusyError, Selection, resend
from redbroker.operations.dead_letters.senders import RedisSender

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response


REQUEST_S = 1.0
PLACE = re.compile(r"letter-(\d{1,9}):(\d{1,18})")


async def ask(request: Request) -> Response:
    """`/dead-letters/NAME/resend?cause=KIND`: how many letters would be sent, and where."""
    console = console_of(request)
    topic = await topic_of(request, Permission.READ_TOPIC, change=True)
    cause = request.query_params.get("cause", "")
    starts, ends = await resolve_span(console.cluster, topic, ())
    found = await read_recent(console.cluster, topic, ends, RECENT_MAX, RECENT_S)
    resent = await load_resent_offsets(console.cluster, topic)
    targets = Counter(
        letter.history.topic
        for letter in found.letters
        if letter.record.offset not in resent[letter.partition]
        and (not cause or generalize_cause(letter.get_failure_header("cause")) == cause)
    )
    waiting, _ = await count_dead_letters(console.cluster, topic)
    return page(
        request,
        "dead_letters/resend.html",
        topic=topic,
        cause=cause,
        targets=targets.most_common(),
        waiting=waiting,
        complete=found.find_ends_after(len(found.letters)) is None,
        next=offsets_text(starts),
        ends=offsets_text(ends),
    )


async def send(request: Request) -> Response:
    """`POST /dead-letters/NAME/resend`, with fields `letter-PARTITION:OFFSET`, or `next` and `ends` for all.

    `cause` selects letters with this kind of cause. `value` replaces the value of a single letter, and
    `value_as=json` checks it first: apps without a dead-letter topic stop at a value that they cannot read.
    """
    console = console_of(request)
    visitor = visitor_of(request)
    topic = await topic_of(request, Permission.READ_TOPIC, change=True)
    form = await form_of(request)
    places = {(int(match[1]), int(match[2])) for match in map(PLACE.fullmatch, form) if match}
    if not places and "ends" not in form:
        raise UsageError("Select the letters to resend first.")
    if any(partition >= topic.partitions for partition, _ in places) or ("value" in form and len(places) != 1):
        raise UsageError("The request names no dead letter. Open the page again.")
    try:
        corrected = _value(form)
    except UsageError as error:
        typed = form["value"].replace("\r\n", "\n")
        return await letter_page(request, topic, places.pop(), fault=str(error), typed=typed)
    starts, ends = await resolve_span(console.cluster, topic, places)
    if "ends" in form:
        ends = offsets_of(form["ends"], ends)
        starts = {each: max(offset, starts[each]) for each, offset in offsets_of(form.get("next", ""), ends).items()}
    sent = _counts(form.get("sent", ""))
    left = _counts(form.get("left", ""))

    def refusal(name: str) -> str:
        allowed = visitor.allows(Permission.WRITE_TOPIC, name)
        return "" if allowed else Permission.WRITE_TOPIC.missing(visitor.session.principal, name)

    selection = Selection(frozenset(places), cause=form.get("cause", ""), corrected=corrected)
    busy = ""
    following = dict(starts)
    try:
        sender = RedisSender(console.connection, topic, visitor)
        outcome = await resend(sender, selection, span=(starts, ends), seconds_max=REQUEST_S, refusal=refusal)
    except BusyError as error:
        busy = str(error)
    else:
        sent = sent + outcome.sent
        left = left + outcome.skipped
        following = outcome.next_offsets
    done = not busy and all(following[partition] >= end for partition, end in ends.items())
    if done and (gone := len(places) - sent.total() - left.total()) > 0:
        left["no longer in the topic"] += gone
    first = offsets_of(form.get("first", ""), ends) if "first" in form else starts
    return page(
        request,
        "dead_letters/resending.html",
        topic=topic,
        done=done,
        busy=busy,
        sent=sent,
        left=left,
        places=sorted(places),
        total=sum(ends.values()) - sum(first.values()),
        reached=sum(following.values()) - sum(first.values()),
        state={
            "first": offsets_text(first),
            "next": offsets_text(following),
            "ends": offsets_text(ends),
            "cause": selection.cause,
            "sent": orjson.dumps(sent).decode(),
            "left": orjson.dumps(left).decode(),
        }
        | ({"value": form["value"]} if "value" in form else {}),
    )


def _value(form: Mapping[str, str]) -> bytes | None:
    """The corrected value. Browsers send each line break of a text field as CR LF. Raises `UsageError`."""
    if "value" not in form:
        return None
    if form.get("breaks") == "crlf":
        return form["value"].encode()
    return data_of(form["value"], form.get("value_as", "text"), "value")


def _counts(text: str) -> Counter[str]:
    """The counts of the requests before this one."""
    try:
        found: Any = orjson.loads(text or "{}")
        return Counter({str(name): int(count) for name, count in found.items()})
    except (ValueError, TypeError, AttributeError):
        return Counter()


routes = [
    Route("/dead-letters/{topic}/resend", ask),
    Route("/dead-letters/{topic}/resend", send, methods=["POST"]),
]
