"""The list of job queues, and the page of each: its functions, schedules and processes, and its jobs by state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin import queues as admin
from redbroker.admin.reports import Question
from redbroker.admin.reports.queues import load_rows, load_snapshot, topic_names
from redbroker.base.errors import UsageError
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, console_of, visitor_of
from redbroker.console.faults import sentence_of
from redbroker.console.forms import form_of
from redbroker.console.listing import Listing
from redbroker.console.rendering import page
from redbroker.jobs.activity import running_of
from redbroker.jobs.listing import STATES, list_jobs

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


QUEUES_MAX = 50
JOBS_MAX = 50
ROWS_MAX = 100
"""On a page: queues, jobs, and functions, schedules or processes."""
DONE = {
    "cancel": "It is cancelled. A function that runs in a thread goes on until it asks, or its process stops.",
    "run": "The job starts as soon as a process has room for it, unless the queue is paused.",
    "pause": "The queue is paused. Jobs that run now will finish.",
    "resume": "The queue continues.",
}


async def queues(request: Request) -> Response:
    """`/queues?q=…&page=…`."""
    cluster = cluster_of(request)
    listing = Listing(request, QUEUES_MAX)
    names = await admin.list_queue_names(cluster)
    rows = await load_rows(cluster.engine, listing.page(filter(listing.fits, names)), _question(request))
    dlq_of = cluster.engine.topics.configs.letters_of
    return page(request, "queues/queues.html", rows=rows, listing=listing, total=len(names), dlq_of=dlq_of)


async def queue(request: Request, refused: str = "") -> Response:
    """`/queues/{queue}`, and with `?state=waiting&after=…` its jobs."""
    console = console_of(request)
    visitor = visitor_of(request)
    name = request.path_params["queue"]
    engine, state, after = console.engine, *(request.query_params.get(key, "") for key in ("state", "after"))
    visitor.require(Permission.DESCRIBE_GROUP, name)
    await engine.topics.reload()
    topics = topic_names(engine.topics.all(), name)
    for each in topics:
        visitor.require(Permission.READ_TOPIC if state else Permission.DESCRIBE_TOPIC, each)
    if (seen := await load_snapshot(engine, _question(request, name))) is None:
        raise await admin.build_not_found_error(cluster_of(request), name)
    values: dict[str, Any] = {
        "queue": seen,
        "state": state,
        "states": STATES,
        "refused": refused,
        "done": DONE,
        "dlq": engine.topics.configs.letters_of(name),
        "reads": all(visitor.allows(Permission.READ_TOPIC, each) for each in topics),
        "may": {
            change: all(visitor.changes(*each) for each in admin.permissions_for(change, name, topics))
            for change in DONE
        },
    }
    if state:
        found = await list_jobs(engine, name, state, after=after, limit=JOBS_MAX)
        return page(request, "queues/jobs.html", 409 if refused else 200, after=after, **found, **values)
    members = seen["members"][:ROWS_MAX]
    running = await running_of(engine, name, [each["member"] for each in members if each["running"]])
    return page(
        request,
        "queues/queue.html",
        409 if refused else 200,
        members=members,
        running=running,
        most=ROWS_MAX,
        charted=visitor.sees_whole_group(name, console.history.lag_rows),
        **values,
    )


async def change(request: Request) -> Response:
    """`POST` to the page that the person sees, with `change` and perhaps `job`."""
    cluster = cluster_of(request)
    name = request.path_params["queue"]
    form = await form_of(request)
    if (kind := form.get("change", "")) not in DONE:
        raise UsageError("The form does not say what to change. Open the page again.")
    if kind in ("pause", "resume"):
        await (admin.pause_queue if kind == "pause" else admin.resume_queue)(cluster, name)
    else:
        for each in admin.permissions_for(kind, name, cluster.topics()):
            cluster.caller.require_change(*each)
        try:
            await (admin.cancel_job if kind == "cancel" else admin.run_job)(cluster, name, form.get("job", ""))
        except UsageError as error:  # the page was out of date
            return await queue(request, sentence_of(error))
    place = {key: value for key in ("state", "after") if (value := request.query_params.get(key))}
    return RedirectResponse(f"/queues/{name}?{urlencode(place | {'result': kind})}", 303)


def _question(request: Request, name: str = "") -> Question:
    visitor = visitor_of(request)
    return Question(name, sees_topic=visitor.sees_topic, shown=visitor.readable, allows=visitor.allows)


routes = [
    Route("/queues", queues),
    Route("/queues/{queue}", queue),
    Route("/queues/{queue}", change, methods=["POST"]),
]
