"""The list of topics, with their traffic, groups and lag. It also creates topics.

The list shows the newest sample of `history.py`, so it takes no longer with many partitions.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.folding import find_retry_topics, fold_lag_rows, list_readers
from redbroker.admin.topics import create_topic
from redbroker.base.errors import KafkaError, UsageError
from redbroker.broker.authorizer import CLUSTER_NAME
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user
from redbroker.console.faults import format_error, get_http_status
from redbroker.console.forms import read_form
from redbroker.console.history import TopicState
from redbroker.console.listing import Listing
from redbroker.console.pages.counts import correct_message_counts
from redbroker.console.problem_report import load_work_problem_report
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.admin.reports.lag import LagRow
    from redbroker.console.access import ConsoleUser
    from redbroker.console.history import History
    from redbroker.engine.metadata.topic import Topic


ROWS_MAX = 100
"""Topics on one page."""
INTERNAL = re.compile(r"__.*|.*[.-](dlq|repartition|changelog)")
"""Topics that apps create for themselves. The list hides them at first, and also retry topics."""

Row = Mapping[str, Any]

COLUMNS: Mapping[str, Callable[[Row], Any]] = {
    "name": lambda row: row["name"],
    "partitions": lambda row: row["partitions"],
    "messages": lambda row: row["messages"] or 0,
    "size": lambda row: row["nbytes"] or 0,
    "memory": lambda row: row["memory"] or 0,
    "rate": lambda row: row["rate"] or 0,
    "newest": lambda row: row["newest_ms"] or 0,
    "lag": lambda row: max((group["due_s"] or 0 for group in row["groups"]), default=-1),
}


async def show_topics(request: Request) -> Response:
    """Show the list of topics: `/topics?q=…&sort=…&page=…&internal=1`."""
    return await render_topics(request)


async def create(request: Request) -> Response:
    """Create a topic: `POST /topics`. If a value is wrong, the form appears again with the reason."""
    form = await read_form(request)
    user = get_user(request)
    name = form.get("name", "").strip()
    may_create_any_topic = user.allows(Permission.CREATE_CLUSTER, CLUSTER_NAME) and user.console_is_writable
    if not may_create_any_topic:
        user.require_change(Permission.CREATE_TOPIC, name)
    try:
        partitions = parse_partition_count(form.get("partitions", ""))
        configs = parse_configs(form.get("configs", ""))
        await create_topic(get_cluster(request), name, partitions, configs)
    except (KafkaError, UsageError) as error:
        return await render_topics(request, form, error)
    return RedirectResponse(f"/topics/{name}", 303)


def parse_partition_count(field_value: str) -> int | None:
    """Return a number of partitions; None if the field is empty."""
    if not field_value.strip():
        return None
    if not re.fullmatch(r"\d{1,9}", field_value.strip(), re.ASCII):
        raise UsageError(f"{field_value!r} is not a number of partitions.")
    return int(field_value)


def parse_configs(field_value: str) -> dict[str, str]:
    """Read configs, one `NAME=VALUE` per line, for example `retention.ms=7d`."""
    configs = {}
    for line in filter(None, map(str.strip, field_value.splitlines())):
        name, equals, value = line.partition("=")
        if not equals:
            raise UsageError(f"{line!r} is not a config. Write NAME=VALUE, one per line.")
        configs[name.strip()] = value.strip()
    return configs


async def render_topics(
    request: Request, form: Mapping[str, str] | None = None, error: Exception | None = None
) -> Response:
    """Return the list, and the form for a new topic if the user can create one."""
    console = get_console(request)
    user = get_user(request)
    problem_report = await load_work_problem_report(request)  # which also takes a new sample
    listing = Listing(request, ROWS_MAX, COLUMNS, sort="name")
    shows_internal = request.query_params.get("internal") == "1"
    all_topics = console.engine.topics.all().values()
    matching_topics = [topic for topic in all_topics if listing.matches(topic.name) and user.sees_topic(topic.name)]
    lag_rows = [row for row in console.history.lag_rows if user.sees_lag(row)]
    if shows_internal or listing.name_filter:
        topic_rows = build_topic_rows(matching_topics, console.history, lag_rows)
    else:
        names = [topic.name for topic in matching_topics]
        hidden_names = {name for name in names if INTERNAL.fullmatch(name)}
        hidden_names.update(find_retry_topics(names, list_readers(lag_rows)))
        listed_topics = [topic for topic in matching_topics if topic.name not in hidden_names]
        topic_rows = build_topic_rows(listed_topics, console.history, fold_lag_rows(lag_rows))
    rows = listing.select_page(topic_rows)
    await correct_message_counts(console, rows, topic_field="name")
    return render_page(
        request,
        "topics/topics.html",
        get_http_status(error),
        rows=rows,
        problem_report=problem_report,
        listing=listing,
        hidden=len(matching_topics) - len(topic_rows),
        internal=shows_internal,
        may_create=user.console_is_writable and may_create(user),
        form=form or {},
        error=format_error(error),
        default_partitions=console.engine.settings.num_partitions,
    )


def may_create(user: ConsoleUser) -> bool:
    """Return True if there can be a topic that the user may create."""
    if user.allows(Permission.CREATE_CLUSTER, CLUSTER_NAME):
        return True
    return user.authorizer.allows_any(user.session, Permission.CREATE_TOPIC)


def build_topic_rows(topics: Iterable[Topic], history: History, lag_rows: Iterable[LagRow]) -> list[dict[str, Any]]:
    """Return the rows of the list. Values of topics that are not sampled yet are None."""
    lag_rows_by_topic: dict[str, list[LagRow]] = {}
    for row in lag_rows:
        if row["topic"] is not None:
            lag_rows_by_topic.setdefault(row["topic"], []).append(row)
    return [
        {
            "name": topic.name,
            "partitions": topic.partitions,
            "groups": lag_rows_by_topic.get(topic.name, ()),
            **history.topics.get(topic.name, TopicState())._asdict(),
        }
        for topic in topics
    ]


routes = [Route("/topics", show_topics), Route("/topics", create, methods=["POST"])]
