"""The list of job queues, and the page of each: its functions, sets, schedules and processes, and its jobs."""

from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.reports import ReportRequest
from redbroker.base.errors import UsageError
from redbroker.base.units import format_count
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user
from redbroker.console.faults import format_error
from redbroker.console.forms import read_form
from redbroker.console.listing import Listing
from redbroker.console.problem_report import load_problem_report, load_work_problem_report
from redbroker.console.rendering import render_page
from redbroker.engine.metadata.configs import list_queue_topics
from redbroker.features.jobs.admin import queues as admin
from redbroker.features.jobs.admin.queue_reports import load_rows, load_snapshot
from redbroker.features.jobs.admin.retrying_jobs import describe_unknown_errors, find_retrying_jobs, run_retrying_jobs
from redbroker.features.jobs.storage.activity import load_running_jobs
from redbroker.features.jobs.storage.listing import STATES, list_jobs

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


QUEUES_MAX = 50
JOBS_MAX = 50
ROWS_MAX = 100
"""On a page: queues, jobs, and functions, schedules or processes."""
JOB_PAGE_BYTES = 4 << 20
"""A page of jobs ends early after so many bytes, because it shows only the beginning of each."""
RESULT_MESSAGES = {
    "cancel": "It is cancelled.",
    "run": "The job starts as soon as a process and the limits have room for it, unless the queue is paused.",
    "retry": "They start as soon as a process and the limits have room, unless the queue is paused.",
    "pause": "The queue is paused. Jobs that run now will finish.",
    "resume": "The queue continues.",
}
CANCELLED_WHILE_RUNNING = "It is cancelled. A function in a thread goes on until it asks, or its process stops."


async def show_queues(request: Request) -> Response:
    """Show the list of queues: `/queues?q=…&page=…`."""
    cluster = get_cluster(request)
    listing = Listing(request, QUEUES_MAX)
    names = await admin.list_queue_names(cluster)
    rows = await load_rows(
        cluster.engine, listing.select_page(filter(listing.matches, names)), _build_report_request(request)
    )
    get_dead_letter_topic = cluster.engine.topics.configs.get_dead_letter_topic
    return render_page(
        request,
        "queues/queues.html",
        rows=rows,
        problem_report=await load_work_problem_report(request),
        listing=listing,
        total=len(names),
        get_dead_letter_topic=get_dead_letter_topic,
    )


async def show_queue(request: Request, refused: str = "") -> Response:
    """Show a queue: `/queues/{queue}`. With `?state=waiting&after=…`, show its jobs in this state.

    With `?set=ID&after=…`, show one of its job sets.

    `refused` is the reason why the last change was rejected. An open page renews its numbers with `?live=1`, which
    leaves out the jobs and the schedules.
    """
    console = get_console(request)
    user = get_user(request)
    name = request.path_params["queue"]
    engine = console.engine
    state = request.query_params.get("state", "")
    after = request.query_params.get("after", "")
    set_id = request.query_params.get("set", "").strip()
    is_live = request.query_params.get("live") == "1"
    user.require(Permission.DESCRIBE_GROUP, name)
    await engine.topics.reload()
    topics = list_queue_topics(engine.topics.all(), name)
    for topic in topics:
        user.require(Permission.READ_TOPIC if state or set_id else Permission.DESCRIBE_TOPIC, topic)
    options = {"next_delayed": "none", "sets": "none" if state or set_id else "first"}
    if state or set_id or is_live:
        options["schedules"] = "none"
    report_request = _build_report_request(request, name)._replace(options=options)
    snapshot = await load_snapshot(engine, report_request)
    if snapshot is None:
        raise await admin.build_not_found_error(get_cluster(request), name)
    # For each kind of change (cancel, run, retry, pause, resume), whether the page offers its button to this user.
    needs = {change: admin.list_required_permissions(change, name, topics) for change in RESULT_MESSAGES}
    is_allowed = {change: all(user.may_change(*need) for need in needs[change]) for change in needs}
    page_values: dict[str, Any] = {
        "queue": snapshot,
        "problem_report": await load_problem_report(request),
        "state": state,
        "states": STATES,
        "refused": refused,
        "done": _describe_results(request, state),
        "dlq": engine.topics.configs.get_dead_letter_topic(name),
        "may_read_jobs": all(user.allows(Permission.READ_TOPIC, topic) for topic in topics),
        "may": is_allowed,
        "needs": needs,
    }
    if set_id:
        job_set = await admin.load_set(get_cluster(request), name, set_id, after)
        return render_page(request, "queues/set.html", job_set=job_set, after=after, **page_values)
    if state:
        job_page: dict[str, Any] = {"jobs": [], "next": None}
        if not is_live:
            job_page = await list_jobs(engine, name, state, after=after, limit=JOBS_MAX, bytes_max=JOB_PAGE_BYTES)
        return render_page(request, "queues/jobs.html", 409 if refused else 200, after=after, **job_page, **page_values)
    members = snapshot["members"][:ROWS_MAX]
    busy_member_ids = [member["member"] for member in members if member["running"]]
    running = await load_running_jobs(engine, name, busy_member_ids)
    return render_page(
        request,
        "queues/queue.html",
        409 if refused else 200,
        members=members,
        running=running,
        rows_max=ROWS_MAX,
        charted=user.sees_whole_group(name, console.history.lag_rows),
        **page_values,
    )


async def change_queue(request: Request) -> Response:
    """Pause or resume a queue, or cancel or start a job, as the fields `change` and `job` of the form say.

    The form is posted to the page that the user sees, and the response redirects to it again.
    """
    cluster = get_cluster(request)
    name = request.path_params["queue"]
    form = await read_form(request)
    change_name = form.get("change", "")
    if change_name not in RESULT_MESSAGES:
        raise UsageError("The form does not say what to change. Open the page again.")
    counts = {}
    if change_name == "pause":
        await admin.pause_queue(cluster, name)
    elif change_name == "resume":
        await admin.resume_queue(cluster, name)
    elif change_name == "retry":
        jobs = await find_retrying_jobs(cluster, name, form.get("cause", "").strip())
        counts = {"due": await run_retrying_jobs(cluster, name, jobs), "unknown": jobs.unknown_count}
    else:
        for permission, resource in admin.list_required_permissions(change_name, name, cluster.get_topics()):
            cluster.caller.require_change(permission, resource)
        change_job = admin.cancel_job if change_name == "cancel" else admin.run_job
        try:
            await change_job(cluster, name, form.get("job", ""))
        except UsageError as error:  # the page was out of date
            return await show_queue(request, refused=format_error(error))
    query = request.query_params
    parameters = {key: query[key] for key in ("state", "after") if query.get(key)}
    parameters["result"] = change_name
    return RedirectResponse(f"/queues/{name}?{urlencode(parameters | counts)}", 303)


def _describe_results(request: Request, state: str) -> dict[str, str]:
    """Return what the page of the jobs in a state says after each kind of change."""
    results = RESULT_MESSAGES | {"retry": _describe_retries(request)}
    if state == "running":
        results["cancel"] = CANCELLED_WHILE_RUNNING
    return results


def _describe_retries(request: Request) -> str:
    """Return what *Try now* has done. The address has its numbers."""
    due_count, unknown_count = (_parse_count(request.query_params.get(key, "")) for key in ("due", "unknown"))
    sentence = f"{format_count(due_count, 'job')} made due now."
    if due_count:
        sentence += f" {RESULT_MESSAGES['retry']}"
    if unknown_count:
        sentence += f" {describe_unknown_errors(unknown_count).capitalize()}."
    return sentence


def _parse_count(text: str) -> int:
    return int(text) if text.isdecimal() and len(text) < 10 else 0


def _build_report_request(request: Request, name: str = "") -> ReportRequest:
    """Return a request for a report about a queue, or about all, limited to what the user may see."""
    user = get_user(request)
    return ReportRequest(name, sees_topic=user.sees_topic, redact_error=user.redact, allows=user.allows)


routes = [
    Route("/queues", show_queues),
    Route("/queues/{queue}", show_queue),
    Route("/queues/{queue}", change_queue, methods=["POST"]),
]
