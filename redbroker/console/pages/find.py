"""The search field at the top of all pages: finds queues, topics, groups and streams by a part of their name.

Any other string leads to its trace. The page for unknown addresses offers the similar names.
"""

import asyncio
import contextlib
import re
from collections.abc import Callable
from difflib import get_close_matches
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.reports.services import build_service_map
from redbroker.base.errors import KafkaError
from redbroker.base.types import BROADCAST
from redbroker.console.context import get_console, get_user
from redbroker.console.pages.streams import load_visible_applications
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


SHOWN_MAX = 100
SIMILAR_MAX = 5
NAME_CHARS_MAX = 249
WAIT_S = 1.0
COMMAND_HINT = re.compile(r"; `redbroker \w+ list` shows all \w+\.$")
PAGES = ("services", "topics", "groups", "queues", "streams", "dead-letters", "transactions", "access", "audit")


class Link(NamedTuple):
    """A link to a page. `kind` says what it shows, such as a topic or a group."""

    url: str
    kind: str
    name: str


async def show_matches(request: Request) -> Response:
    """Show links to all that has a string in its name: `/find?name=…`. If there is only one, open it at once.

    With `/find?q=…`, the string may also be a key or a service, so only a whole name opens at once. The trace opens
    if no name contains the string, or if it is a number with which no name begins.
    """
    may_be_key = "q" in request.query_params
    typed = request.query_params.get("q" if may_be_key else "name", "")
    name = typed.strip()  # the spaces around a key are a part of it
    matches = await find_links(request, name, select_containing)
    if may_be_key:
        matches += await _find_services(request, name)
    # A short key is often inside a name by chance, as 2 is in `orders.billing.retry-2`.
    begins_a_name = any(link.name.casefold().startswith(name.casefold()) for link in matches)
    may_be_chance = may_be_key and not begins_a_name
    if may_be_chance and (not matches or name.isdigit()):
        return RedirectResponse(f"/trace?{urlencode({'value': typed})}", 303)
    if len(matches) == 1 and (not may_be_key or matches[0].name == name):
        return RedirectResponse(matches[0].url, 303)
    return render_page(request, "find.html", name=name, typed=typed, links=matches[:SHOWN_MAX], count=len(matches))


async def _find_services(request: Request, search_term: str) -> list[Link]:
    """Return links to the services with this string in their name, running or stopped, and to their groups."""
    history = get_console(request).history
    await history.refresh()
    facts = await history.load_service_facts()
    if facts is None:
        return []
    report_request = get_user(request).build_report_request()
    service_map = build_service_map(facts, dead_letters=[], request=report_request, is_wanted=lambda service: True)
    services = [service["name"] for service in service_map["services"] if service["kind"] != "group"]
    links = []
    for name in select_containing(search_term, services):
        links.append(Link(f"/services?{urlencode({'service': name})}", "service", name))
        groups = {link["group"] for link in service_map["links"] if link["service"] == name and link["group"]}
        for group in sorted(groups - {name, BROADCAST}):
            path = f"/group?{urlencode({'name': group})}"
            links.append(Link(path, f"group of the service {name}", group))
    return links


async def show_not_found(request: Request, sentence: str) -> Response:
    """Return the page for an address that leads nowhere, with links to what the user may have meant.

    `sentence` is the error message. Its hints for the command line are removed, because the links replace them.
    """
    segments = request.url.path.strip("/").split("/")
    section = segments[0]
    name_in_path = segments[1] if len(segments) > 1 else section
    name = (request.query_params.get("name") or name_in_path)[:NAME_CHARS_MAX]
    # If the section exists, this part of the address is correct, and a link to it would not help.
    other_sections = [candidate for candidate in select_similar(section, list(PAGES)) if candidate != section]
    suggestions = [Link(f"/{other}", "page", other.replace("-", " ")) for other in other_sections]
    with contextlib.suppress(KafkaError, TimeoutError):
        async with asyncio.timeout(WAIT_S):
            suggestions = await find_links(request, name, select_similar) + suggestions
    # Remove a suggestion from the message if a link repeats it. On the pages of transactions, the message suggests a
    # transactional id, and a link to a topic or group of the same name does not replace that.
    if not section.startswith("transaction"):
        for link in suggestions:
            sentence = sentence.removesuffix(f"; did you mean {link.name}?")
    sentence = COMMAND_HINT.sub("", sentence).removesuffix(".")
    return render_page(
        request, "not_found.html", status=404, sentence=sentence[:1].upper() + sentence[1:], links=suggestions
    )


async def find_links(request: Request, search_term: str, select: Callable[[str, list[str]], list[str]]) -> list[Link]:
    """Return links to queues, topics, applications and groups, in this order.

    Of the names that the user may see, `select` returns those that match the search term.
    """
    engine = get_console(request).engine
    user = get_user(request)
    await engine.topics.reload()
    topic_names = [name for name in sorted(engine.topics.all()) if user.sees_topic(name)]
    all_groups = sorted(await engine.groups.list())
    groups = [group for group in all_groups if user.sees_group(group.name)]
    share_group_names = {group.name for group in groups if group.type == "share"}
    # A queue is a topic together with a share group of the same name.
    queue_names = sorted(share_group_names.intersection(topic_names))
    application_names = list(await load_visible_applications(request))
    group_names = [group.name for group in groups]
    queue_links = [Link(f"/queues/{name}", "queue", name) for name in select(search_term, queue_names)]
    topic_links = [Link(f"/topics/{name}", "topic", name) for name in select(search_term, topic_names)]
    application_links = [
        Link(f"/stream?{urlencode({'name': name})}", "stream application", name)
        for name in select(search_term, application_names)
    ]
    group_links = [
        Link(f"/group?{urlencode({'name': name})}", "group", name) for name in select(search_term, group_names)
    ]
    return queue_links + topic_links + application_links + group_links


def select_similar(name: str, candidates: list[str]) -> list[str]:
    """Return a few names that differ little from this one, or contain it."""
    close_names = get_close_matches(name, candidates, n=SIMILAR_MAX, cutoff=0.7)
    return list(dict.fromkeys(close_names + select_containing(name, candidates)))[:SIMILAR_MAX]


def select_containing(name: str, candidates: list[str]) -> list[str]:
    """Return the candidates that contain `name`, ignoring case.

    An exact match comes first, then those that begin with `name`, then the others, each in alphabetical order.
    """
    folded_name = name.casefold()
    matches = [candidate for candidate in candidates if folded_name in candidate.casefold()]
    return sorted(
        matches, key=lambda candidate: (candidate != name, not candidate.casefold().startswith(folded_name), candidate)
    )


routes = [Route("/find", show_matches)]
