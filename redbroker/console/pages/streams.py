"""The list of stream applications, and the page of one.

An application needs Describe on its group. Its graph and its numbers also need Describe on all its topics: the names of
operations, tasks and stores contain those of topics.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from starlette.routing import Route

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.console.access import Permission
from redbroker.console.context import get_console, get_user
from redbroker.console.graph import arrange_steps
from redbroker.console.listing import Listing
from redbroker.console.problem_report import load_problem_report, load_work_problem_report
from redbroker.console.rendering import render_page
from redbroker.features.streams.admin.applications import get_application_store
from redbroker.features.streams.admin.reports import TaskRow, snapshot
from redbroker.features.streams.state.description import Application, read_application

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


APPLICATIONS_MAX = 25
TASKS_MAX = 50
"""Rows on a page."""
LISTED_TASKS_MAX = 2_000
"""After so many tasks, the other applications of the list have no numbers."""
COLUMNS: Mapping[str, Callable[[TaskRow], Any]] = {
    "task": lambda row: (row["subtopology"], row["partition"]),
    "owner": lambda row: row["owner"] or "",
    "time": lambda row: row["stream_time_ms"] or 0,
    "lag": lambda row: row["lag"],
    "late": lambda row: row["late"] or 0,
}


async def load_visible_applications(request: Request, topic: str = "") -> dict[str, bytes]:
    """Return the JSON description of each stream application whose group the user may describe, by name.

    With a `topic`, return only the applications that use this topic.
    """
    descriptions = await get_application_store(get_console(request).engine).all()
    sees_group = get_user(request).sees_group
    # Search the JSON without parsing it. The empty marker is contained in every description.
    topic_marker = f'"topic":"{topic}"'.encode() if topic else b""
    return {
        name: description
        for name, description in sorted(descriptions.items())
        if topic_marker in description and sees_group(name)
    }


def _sees_all_topics(request: Request, application: Application) -> bool:
    """Return True if the user may know all topics of the application."""
    topics = set[str]()
    for part in application.parts:
        topics.update(part.topics)
        topics.update(operation.topic for operation in part.operations if operation.topic)
    return all(map(get_user(request).sees_topic, topics))


async def show_applications(request: Request) -> Response:
    """Show the list of stream applications: `/streams?q=…&page=…`."""
    engine = get_console(request).engine
    listing = Listing(request, APPLICATIONS_MAX)
    await engine.topics.reload()
    descriptions = await load_visible_applications(request)
    rows = []
    task_count = 0
    for name in listing.select_page(filter(listing.matches, descriptions)):
        report = None
        error = ""
        try:
            # A report reads each task from Redis. Beyond this limit, applications are listed without one.
            if task_count < LISTED_TASKS_MAX:
                application = read_application(name, descriptions[name])
                if _sees_all_topics(request, application):
                    report = await snapshot(engine, application)
                    task_count += len(report["tasks"])
        except KafkaError as failure:
            error = failure.message
        rows.append((name, report, error))
    problem_report = await load_work_problem_report(request)
    return render_page(
        request,
        "streams/streams.html",
        rows=rows,
        problem_report=problem_report,
        listing=listing,
        total=len(descriptions),
    )


async def show_application(request: Request) -> Response:
    """Show the graph, stores and tasks of a stream application: `/stream?name=…&sort=…&page=…`."""
    engine = get_console(request).engine
    name = request.query_params.get("name", "")
    get_user(request).require(Permission.DESCRIBE_GROUP, name)
    description = await get_application_store(engine).read(name)
    if description is None:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"There is no stream application {name!r}.")
    group = await engine.groups.get(name)
    page_values: dict[str, Any] = {"name": name, "has_group": group is not None, "report": None}
    application = read_application(name, description)
    if _sees_all_topics(request, application):
        await engine.topics.reload()
        report = await snapshot(engine, application)
        lag_by_topic = Counter[str]()
        for task in report["tasks"]:
            for task_input in task["inputs"]:
                lag_by_topic[task_input["topic"]] += task_input["lag"] or 0
        measurement = await get_console(request).stores.load(engine, application)
        listing = Listing(request, TASKS_MAX, COLUMNS, sort="-lag")
        page_values.update(
            report=report,
            problem_report=await load_problem_report(request),
            parts=application.parts,
            steps=arrange_steps(application),
            lags=lag_by_topic,
            measured=measurement,
            listing=listing,
            tasks=listing.select_page(report["tasks"]),
            dropped={row["operation"]: row for row in report["dropped"]},
        )
    return render_page(request, "streams/stream.html", **page_values)


routes = [Route("/streams", show_applications), Route("/stream", show_application)]
