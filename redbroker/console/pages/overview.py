"""The first page: whether all is well, and what runs: services, workers, Redis masters, busy topics, late groups.

Each part waits only briefly for Redis, so the page also opens while a server hangs, and names it.
"""

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.doctor.findings import Finding, drop_listed_findings, group_alike_findings
from redbroker.admin.folding import find_retry_topics, fold_lag_rows, list_readers
from redbroker.admin.reports.lag import get_due, get_due_s
from redbroker.admin.reports.problem_rows import select_pressing
from redbroker.admin.reports.services import ServiceMap
from redbroker.broker.authorizer import CLUSTER_NAME
from redbroker.console.access import Permission
from redbroker.console.checkup import summarize_findings
from redbroker.console.context import get_cluster, get_console, get_user
from redbroker.console.forms import read_form
from redbroker.console.pages.counts import correct_message_counts
from redbroker.console.problem_report import ProblemReport, load_problem_report, rank_part
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.access import ConsoleUser
    from redbroker.console.context import Console


ROWS = 8
"""Services, topics, groups and workers that the page lists. The other pages have all."""
WAIT_S = 1.0
TIME_DIGITS_MAX = 19


async def show_overview(request: Request) -> Response:
    """Show the problems of the cluster, and what runs in it, as far as the user may: `/`."""
    console = get_console(request)
    user = get_user(request)
    engine = console.engine
    history = console.history
    sees_cluster = user.sees_cluster
    problem_report = await load_problem_report(request)
    storage = problem_report.storage
    findings = await wait_for_findings(console, problem_report) if sees_cluster else []
    lag_rows = [row for row in history.lag_rows if user.sees_lag(row) and row["not_due"] != "renamed"]
    has_hidden_lag = any(user.sees_group(row["group"]) and not user.sees_lag(row) for row in history.lag_rows)
    all_topics = list_busiest_topics(console, user)
    retry_topics = find_retry_topics([row["topic"] for row in all_topics], list_readers(lag_rows))
    topics = [row for row in all_topics if row["topic"] not in retry_topics]
    await correct_message_counts(console, topics[:ROWS], topic_field="topic")
    lagging_rows = sorted(filter(get_due, fold_lag_rows(lag_rows)), key=get_due_s, reverse=True)
    services = list_service_rows(problem_report.service_map)
    return render_page(
        request,
        "overview.html",
        sees_cluster=sees_cluster,
        problem_report=problem_report,
        workers=engine.workers.live(),
        missing=storage.missing_workers or {},
        workers_known=storage.missing_workers is not None,
        current=history.is_current,
        may_forget=user.may_change(Permission.ALTER_CLUSTER, CLUSTER_NAME),
        losses=[loss for loss in storage.losses or () if user.sees_topic(loss.topic)],
        masters=storage.masters,
        voters=storage.voters,
        topics=topics[:ROWS],
        topic_count=len(topics),
        retry_topic_count=len(retry_topics),
        any_topic=not sees_cluster or bool(engine.topics.all()),
        rate=sum(row["rate"] or 0 for row in all_topics),
        has_rates=not all_topics or any(row["rate"] is not None for row in all_topics),  # they need two samples
        group_count=len({row["group"] for row in lag_rows}),
        has_hidden_lag=has_hidden_lag,
        services=services[:ROWS],
        services_known=problem_report.has_services,
        service_count=len(services),
        troubled_count=sum(bool(service["problem"]) for service in services),
        lag_known=history.is_current and not any(row["error"] for row in lag_rows),
        late=lagging_rows[:ROWS],
        late_count=len({row["group"] for row in lagging_rows}),
        findings=group_alike_findings(findings) if isinstance(findings, list) else [],
        checks=summarize_findings(findings),
        rows=ROWS,
    )


async def forget_worker(request: Request) -> Response:
    """Stop expecting a missing worker: `POST /workers/forget`. A second click changes nothing."""
    get_user(request).require_change(Permission.ALTER_CLUSTER, CLUSTER_NAME)
    form = await read_form(request)
    await get_cluster(request).forget_worker(form.get("address", ""))
    return RedirectResponse("/", 303)


async def forget_losses(request: Request) -> Response:
    """End the report of the losses that the page has shown: `POST /losses/forget`. Later ones remain."""
    get_user(request).require_change(Permission.ALTER_CLUSTER, CLUSTER_NAME)
    form = await read_form(request)
    until_ms = form.get("until_ms", "")
    if until_ms.isdecimal() and len(until_ms) <= TIME_DIGITS_MAX:
        await get_cluster(request).forget_losses(int(until_ms))
    return RedirectResponse("/", 303)


async def wait_for_findings(console: Console, problem_report: ProblemReport) -> list[Finding] | str | None:
    """Return the findings of `Checkup` that are not on the list. It checks again when the cluster's faults change."""
    faults = [
        (problem["id"], problem["severity"])
        for problem in select_pressing(problem_report.problems)
        if problem["subject"] in ("cluster", "redis", "worker")
    ]
    wait_s = 0 if faults else WAIT_S  # a page with faults to show does not wait for the checks
    findings = await console.checkup.wait_for_findings((faults, problem_report.storage.rejections), wait_s)
    return drop_listed_findings(findings, problem_report.problems) if isinstance(findings, list) else findings


def list_busiest_topics(console: Console, user: ConsoleUser) -> list[dict[str, Any]]:
    """Return the topics that the user may see, those with the most messages per second first."""
    rows = [
        {"topic": name, "rate": state.rate, "messages": state.messages}
        for name, state in console.history.topics.items()
        if user.sees_topic(name)
    ]
    return sorted(rows, key=lambda row: (-(row["rate"] or 0), -(row["messages"] or 0), row["topic"]))


def list_service_rows(service_map: ServiceMap) -> list[dict[str, Any]]:
    """Return the services with their groups, the worst first. A group whose service is unknown is none."""
    groups_by_service = defaultdict[str, set[str]](set)
    for link in service_map["links"]:
        if link["group"] is not None:
            groups_by_service[link["service"]].add(link["group"])
    services = [service for service in service_map["services"] if service["kind"] != "group"]
    services.sort(key=rank_part)
    return [{**service, "groups": sorted(groups_by_service[service["name"]])} for service in services]


routes = [
    Route("/", show_overview),
    Route("/workers/forget", forget_worker, methods=["POST"]),
    Route("/losses/forget", forget_losses, methods=["POST"]),
]
