"""The map of the services, with the same facts as tables. The report has only what the user may see."""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from starlette.routing import Route

from redbroker.admin.reports.problems.selection import select_for_service
from redbroker.admin.reports.services import LinkRow
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.console.listing import Listing
from redbroker.console.problem_report import load_problem_report, rank_part
from redbroker.console.rendering import render_page
from redbroker.console.service_map import Picture, draw_all, draw_service

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

LINKS_MAX = 50
"""Rows on a page."""
ARROWS_MAX = 400
"""A browser needs seconds to arrange more, and the picture would explain nothing."""
SERVICES_MAX = 400
"""The console needs seconds to choose the arrows between more."""
COLUMNS: Mapping[str, Callable[[LinkRow], Any]] = {
    "service": lambda link: link["service"],
    "topic": lambda link: link["topic"],
    "rate": lambda link: link["records_per_s"] or 0,
    "lag": lambda link: link["lag"] or 0,
    "state": rank_part,
}


async def show_services(request: Request) -> Response:
    """Show the map of all services, or of one: `/services?service=…&topics=…&sort=…&page=…`.

    `topics` limits the table of links to the topics of one box or arrow. Their names are separated by commas.
    """
    chosen_service = request.query_params.get("service", "")
    problem_report = await load_problem_report(request, is_patient=True, service=chosen_service)
    report = problem_report.service_map
    services = {service["name"]: service for service in report["services"]}
    focus = chosen_service if problem_report.has_services else ""
    if focus and focus not in services:
        raise KafkaError(ErrorCode.RESOURCE_NOT_FOUND, f"There is no service {focus!r}.")
    picture: Picture | None
    if focus:
        picture = draw_service(report, focus)
        links = [link for link in report["links"] if link["service"] == focus]
        listed_services = [services[focus]]
    else:
        picture = draw_all(report) if len(services) <= SERVICES_MAX else None
        links = report["links"]
        listed_services = sorted(services.values(), key=rank_part)

    listing = Listing(request, LINKS_MAX, COLUMNS, sort="state")
    chosen_topics = set(request.query_params.get("topics", "").split(",")) - {""}
    listed_links = [link for link in links if not chosen_topics or link["topic"] in chosen_topics]
    linked_topics = {link["topic"] for link in links}
    return render_page(
        request,
        "services/services.html",
        focus=focus,
        picture=picture if picture and len(picture.arrows) <= ARROWS_MAX else None,
        services=services,
        listed_services=listed_services,
        topics={topic["name"]: topic for topic in report["topics"]},
        troubled_topics=sorted((topic for topic in report["topics"] if topic["problem"]), key=rank_part),
        kind_counts=Counter(topic["kind"] for topic in report["topics"] if topic["name"] in linked_topics),
        unlinked_count=len(report["topics"]) - len(linked_topics),
        links=listing.select_page(listed_links),
        chosen_topics=chosen_topics,
        listing=listing,
        problems=select_for_service(problem_report.service_map, focus) if focus else problem_report.problems,
        has_services=problem_report.has_services,
    )


routes = [Route("/services", show_services)]
