"""The trace of a key: one time line of its messages and jobs in all topics, and what each group did with them.

A request searches for a short time only, and its page sends the next one by itself. Each response has the whole time
line, because an older record can change what the lines before it say. The console keeps no state between them:
the URL of the next request has the cursor of the search.
"""

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, get_args
from urllib.parse import urlencode

import orjson
from starlette.routing import Route

from redbroker.admin.reports.problems.waiting_work import OUTBOX_COMMAND
from redbroker.admin.reports.services import build_service_map
from redbroker.admin.trace.lines import DONE_MEANING, State
from redbroker.admin.trace.outboxes import WaitingOutbox, find_waiting_outboxes
from redbroker.admin.trace.query import VALUE_CHARS_MAX, Query
from redbroker.admin.trace.search import Budget, open_search
from redbroker.admin.trace.timeline import build_timeline
from redbroker.base.errors import UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user, is_from_console
from redbroker.console.rendering import render_page
from redbroker.console.values import display_bytes, escape_invisible

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.admin.trace.lines import Line
    from redbroker.console.values import DisplayedBytes
    from redbroker.wire.records import Record


STEP_BUDGET = Budget(seconds=1.0)
STEPS_MAX = 10
"""After so many requests, the search waits for a click. So a forgotten tab does not read all of a large cluster."""
URL_CHARS_MAX = 14_000
"""The HTTP server rejects a request whose head has more than 16 KiB. That is enough for about 1,000 partitions."""
HEADLINE_WORDS: dict[State, str] = {
    "dead": "Failed in",
    "skipped": "Skipped by",
    "retrying": "Retrying in",
    "waiting": "Waiting for",
    "unknown": "Not known for",
    "running": "Running in",
    "delayed": "Delayed in",
    "resent": "Resent to",
    "expired": "Expired in",
    "dismissed": "Dismissed in",
    "cancelled": "Cancelled in",
}
"""What the headline says before the names of the groups, from the most urgent state on."""


class Headline(NamedTuple):
    """The most urgent state of a time line, and the groups that have it."""

    state: State
    groups: list[str]


async def show_trace(request: Request) -> Response:
    """Show the time line of a key: `/trace?value=KEY`. With `&values=1`, also search the values of messages.

    The parameters `cursor` and `steps` continue a search.
    """
    value = request.query_params.get("value", "")
    in_values = bool(request.query_params.get("values"))
    render = partial(
        render_page, request, "trace/trace.html", value=value, in_values=in_values, value_chars_max=VALUE_CHARS_MAX
    )
    if not value:
        return render(timeline=None, query_error="")
    try:
        page_values = await _search(request, Query(value, in_values))
    except UsageError as error:  # the form keeps what was typed
        return render(status=400, timeline=None, query_error=str(error))
    return render(query_error="", **page_values)


async def _search(request: Request, query: Query) -> dict[str, Any]:
    """Search for one step, and return the values for the template. Raise `UsageError` if the cursor is wrong."""
    console = get_console(request)
    cluster = get_cluster(request)
    # A shared link begins again: its cursor knows no newer records, and could pretend that all was searched.
    resumption: Mapping[str, str] = request.query_params if is_from_console(request) else {}
    may_read = partial(get_user(request).allows, Permission.READ_TOPIC)
    search = await open_search(cluster, query, resumption.get("cursor"), may_read=may_read)
    await search.step(STEP_BUDGET)
    progress = search.progress
    timeline = await build_timeline(cluster, search, may_read=may_read)
    has_gaps = len(progress.complete_topics) < progress.topic_count
    is_complete = not (has_gaps or progress.faults or progress.unreadable_topics or timeline.notes)
    step_count = _parse_step_count(resumption.get("steps", "")) + 1
    next_url = _build_next_url(query, search.cursor, step_count % STEPS_MAX)
    continues = search.can_step and step_count < STEPS_MAX
    registry_problem = await console.load_schemas(timeline.list_records())

    def preview_value(record: Record) -> str:
        data = console.decode_for_row(record, "value")
        match_position = data.find(query.value.encode()) if data and query.in_values else -1
        return display_bytes(data).preview_at(match_position)

    return {
        "timeline": timeline,
        "progress": progress,
        "headline": find_headline(timeline.lines, is_complete=is_complete),
        "headline_words": HEADLINE_WORDS,
        "done_meaning": DONE_MEANING,
        "has_gaps": has_gaps,
        "outboxes": await _load_waiting_outboxes(request),
        "outbox_command": OUTBOX_COMMAND,
        "state_counts": count_states(timeline.lines),
        "matched_in": {(found.topic, found.partition, found.record.offset): found.matched_in for found in search.found},
        "next_url": next_url,
        "continues": continues,
        # Only the last step is repeated, so a long search does not begin again.
        "renew_url": f"/trace?{request.url.query}" if is_under_way(timeline.lines) and not continues else "",
        "registry_problem": registry_problem,
        "preview_value": preview_value,
        "escape_invisible": escape_invisible,
    }


async def _load_waiting_outboxes(request: Request) -> list[WaitingOutbox]:
    """Return the outboxes that are behind, as far as the user may see them, and Redis replies in time."""
    history = get_console(request).history
    await history.refresh()
    facts = await history.load_service_facts()
    if facts is None:
        return []
    service_map = build_service_map(facts, dead_letters=[], request=get_user(request).build_report_request())
    return find_waiting_outboxes(service_map)


def _build_next_url(query: Query, cursor: str | None, step_count: int) -> str:
    """Return the URL that continues a search, or an empty string if it is finished or the URL would be too long."""
    if cursor is None:
        return ""
    parameters = {"value": query.value, "values": "1" if query.in_values else "", "steps": step_count, "cursor": cursor}
    url = f"/trace?{urlencode(parameters)}"
    return url if len(url) <= URL_CHARS_MAX else ""


def _parse_step_count(digits: str) -> int:
    """Return how many requests came since the last click. Anything but such a number counts as none."""
    return int(digits) if digits in map(str, range(STEPS_MAX)) else 0


def is_under_way(lines: Sequence[Line]) -> bool:
    """Return whether a group has yet to finish one of the messages, so that the time line changes by itself."""
    return any(
        outcome.state in ("waiting", "running", "retrying") or outcome.repetition == "not_committed"
        for line in lines
        for outcome in line.outcomes
    )


def count_states(lines: Sequence[Line]) -> dict[State, int]:
    """Return how many outcomes have each state that occurs."""
    counts = Counter(outcome.state for line in lines for outcome in line.outcomes)
    return {state: counts[state] for state in get_args(State) if counts[state]}


def find_headline(lines: Sequence[Line], *, is_complete: bool) -> Headline | None:
    """Return the groups that have failed, or else those that retry, or else those that wait.

    Without any, return the next state that is not "done". Return "done" if no line is missing and all groups are done.
    Otherwise, return None. A group that has skipped a declared type counts as done.
    """
    outcomes = [outcome for line in lines for outcome in line.outcomes]
    open_outcomes = [outcome for outcome in outcomes if outcome.state != "done" and not outcome.is_declared]
    for state in HEADLINE_WORDS:
        groups = {outcome.group for outcome in open_outcomes if outcome.state == state}
        if groups:
            return Headline(state, sorted(groups))
    if is_complete and outcomes:
        return Headline("done", groups=[])
    return None


def build_key_trace_url(key: DisplayedBytes) -> str:
    """Return the URL of the trace of a key, or an empty string if the key is no text that a trace can look for."""
    if not key.data or key.kind == "binary" or len(key.data) > VALUE_CHARS_MAX:
        return ""
    is_decoded_structure = bool(key.format) and key.kind == "json"  # the stored bytes do not have this text
    if is_decoded_structure:
        return ""
    value = _strip_json_quotes(key.data.decode())
    return f"/trace?{urlencode({'value': value})}"


def _strip_json_quotes(key: str) -> str:
    """Return the content of a key that is a JSON string, because a trace finds that both with and without quotes."""
    try:
        content = orjson.loads(key)
    except ValueError:
        return key
    is_plain_string = isinstance(content, str) and key == f'"{content}"'
    return content if content and is_plain_string else key


routes = [Route("/trace", show_trace)]
