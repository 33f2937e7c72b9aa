"""The web application of the console: routes, errors, and the headers of all responses."""

import logging
from typing import TYPE_CHECKING

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.routing import Mount

from redbroker.base.errors import KafkaError, UsageError
from redbroker.broker.http.prefix import PrefixMiddleware
from redbroker.broker.http.unknown import is_browser
from redbroker.console.entrance import Entrance
from redbroker.console.faults import format_error, get_http_status
from redbroker.console.files import Files
from redbroker.console.loads import CountedLoads
from redbroker.console.pages import (
    acls,
    audit,
    charts,
    dead_letters,
    delayed_events,
    dismissing,
    find,
    giving_up,
    group_changes,
    group_rename,
    groups,
    key_requests,
    keys,
    memory,
    message,
    message_rows,
    messages,
    overview,
    problems,
    produce,
    queues,
    quotas,
    rerunning,
    resending,
    services,
    streams,
    topic,
    topic_changes,
    topic_types,
    topics,
    trace,
    transactions,
    users,
)
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response
    from starlette.routing import BaseRoute
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from redbroker.console.context import Console


log = logging.getLogger(__name__)

SECURITY_HEADERS = [
    (
        b"content-security-policy",
        b"default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        b"connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    (b"x-content-type-options", b"nosniff"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"referrer-policy", b"same-origin"),  # with no-referrer, a form sends no Origin
]
"""Browsers then run and load only files of the console, even if a page should contain foreign HTML."""
NO_STORE = (b"cache-control", b"no-store")
"""Pages contain messages, so browsers do not write them to a disk."""

NO_MEMORY = "This page needs more memory than the console may use; fix: show fewer or smaller messages."

PAGE_MODULES = (
    acls, audit, charts, dead_letters, delayed_events, dismissing, find, giving_up, group_changes, group_rename, groups,
    key_requests, keys, memory, message, message_rows, messages, overview, problems, produce, queues, quotas, rerunning,
    resending, services, streams, topic, topic_changes, topic_types, topics, trace, transactions, users,
)  # fmt: skip


def build_application(console: Console) -> ASGIApp:
    """Build the ASGI application with all pages, static files, error pages and security headers."""
    routes: list[BaseRoute] = []
    for page_module in PAGE_MODULES:
        routes += page_module.routes
    routes.append(Mount("/static", Files()))
    app = Starlette(
        routes=routes,
        exception_handlers={
            KafkaError: _show_known_error,
            UsageError: _show_known_error,
            HTTPException: _show_http_error,
            MemoryError: _show_memory_error,
            Exception: _show_unexpected_error,
        },
        middleware=[Middleware(Entrance, access=console.access)],
    )
    app.state.console = console
    # These wrap the whole application. As Starlette middleware, they would miss the page for an unexpected error,
    # which Starlette sends from outside all its middleware.
    return CountedLoads(SafeHeaders(PrefixMiddleware(app)))


class SafeHeaders:
    """Adds `SECURITY_HEADERS` to every response, and forbids caching unless the response has its own rule."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""

        async def send_with_headers(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = [*message["headers"], *SECURITY_HEADERS]
                has_cache_rule = any(name == b"cache-control" for name, _ in headers)
                message["headers"] = headers if has_cache_rule else [*headers, NO_STORE]
            await send(message)

        await self._app(scope, receive, send_with_headers)


async def _show_known_error(request: Request, error: Exception) -> Response:
    """Return the page for a `KafkaError` or `UsageError`. If something is not found, a browser gets similar names."""
    if get_http_status(error) == 404 and is_browser(request):
        return await find.show_not_found(request, format_error(error))
    code = error.code.name if isinstance(error, KafkaError) else ""
    return render_page(request, "error.html", get_http_status(error), sentence=format_error(error), code=code)


async def _show_http_error(request: Request, error: Exception) -> Response:
    """Return the page for an `HTTPException`. For status 404, a browser gets links to similar names."""
    assert isinstance(error, HTTPException)
    has_no_route = error.detail == HTTPException(404).detail  # Starlette's own message
    error_message = "There is no such page." if has_no_route else error.detail
    if error.status_code == 404 and is_browser(request):
        return await find.show_not_found(request, error_message)
    return render_page(request, "error.html", error.status_code, sentence=error_message, code="")


def _show_memory_error(request: Request, error: Exception) -> Response:
    log.error("The page %s needs more memory than the console may use.", request.url.path)
    return render_page(request, "error.html", 503, sentence=NO_MEMORY, code="")


def _show_unexpected_error(request: Request, error: Exception) -> Response:
    """Return a page for an unexpected error. Starlette raises it afterwards, so the log has the traceback."""
    return render_page(request, "error.html", 500, sentence="The console failed. Its log has the reason.", code="")
