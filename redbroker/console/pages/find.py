"""The search field at the top of all pages: finds queues, topics, groups and streams by a part of their name.

The page for unknown addresses offers the similar ones.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from difflib import get_close_matches
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.console.context import console_of, visitor_of
from redbroker.console.pages.streams import visible_applications
from redbroker.console.rendering import page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


SHOWN_MAX = 100
SIMILAR_MAX = 5
NAME_CHARS_MAX = 249
WAIT_S = 1.0
FOR_COMMANDS = re.compile(r"; `redbroker \w+ list` shows all \w+\.$")
PAGES = ("topics", "groups", "queues", "streams", "dead-letters", "transactions", "access", "audit")


async def find(request: Request) -> Response:
    """`/find?name=…`. If only one topic or group fits, its page opens at once."""
    name = request.query_params.get("name", "").strip()
    found = await links(request, name, fitting)
    if len(found) == 1:
        return RedirectResponse(found[0][0], 303)
    return page(request, "find.html", name=name, found=found[:SHOWN_MAX], count=len(found))


async def not_found(request: Request, sentence: str) -> Response:
    """Return the page for an address that leads nowhere, with links to what the visitor may have meant."""
    parts = request.url.path.strip("/").split("/")
    name = (request.query_params.get("name") or parts[min(1, len(parts) - 1)])[:NAME_CHARS_MAX]
    found = [(f"/{each}", "page", each.replace("-", " ")) for each in similar(parts[0], list(PAGES))]
    found = [each for each in found if each[0] != f"/{parts[0]}"]  # that part of the address is right
    with contextlib.suppress(KafkaError, TimeoutError):
        async with timeout(WAIT_S):
            found = await links(request, name, similar) + found
    if not parts[0].startswith("transaction"):  # the links have no transactional ids
        for _, _, text in found:
            sentence = sentence.removesuffix(f"; did you mean {text}?")
    sentence = FOR_COMMANDS.sub("", sentence).removesuffix(".")
    return page(request, "not_found.html", 404, sentence=sentence[:1].upper() + sentence[1:], found=found)


async def links(
    request: Request, name: str, choose: Callable[[str, list[str]], list[str]]
) -> list[tuple[str, str, str]]:
    """Return the URL, kind and name of chosen queues, topics, applications and groups that the visitor may see."""
    engine = console_of(request).engine
    visitor = visitor_of(request)
    await engine.topics.reload()
    topics = [each for each in sorted(engine.topics.all()) if visitor.sees_topic(each)]
    listed = [each for each in sorted(await engine.groups.list()) if visitor.sees_group(each.name)]
    groups = [each.name for each in listed]
    queues = {each.name for each in listed if each.type == "share"} & {*topics}
    found = [(f"/queues/{each}", "queue", each) for each in choose(name, sorted(queues))]
    found += [(f"/topics/{each}", "topic", each) for each in choose(name, topics)]
    applications = choose(name, list(await visible_applications(request)))
    found += [(f"/stream?{urlencode({'name': each})}", "stream application", each) for each in applications]
    return found + [(f"/group?{urlencode({'name': each})}", "group", each) for each in choose(name, groups)]


def similar(name: str, known: list[str]) -> list[str]:
    """Return a few names that differ little from this one, or contain it."""
    close = get_close_matches(name, known, SIMILAR_MAX, 0.7)
    return list(dict.fromkeys(close + fitting(name, known)))[:SIMILAR_MAX]


def fitting(name: str, known: list[str]) -> list[str]:
    """Return the names that contain this one, without regard to case. Those that begin with it come first."""
    part = name.casefold()
    found = [each for each in known if part in each.casefold()]
    return sorted(found, key=lambda each: (each != name, not each.casefold().startswith(part), each))


routes = [Route("/find", find)]
