"""The path at which a reverse proxy shows the HTTP port, for example https://tools.example.com/redbroker/.

The proxy sends it in the header X-Forwarded-Prefix. It may remove it from the paths of requests, or leave it there.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send


FORM = re.compile(rb"(/[A-Za-z0-9._~-]+)+")
LINK = re.compile(r'( (?:href|src|action|hx-get|hx-post|data-url)=")/')
"""The beginning of a link in HTML. Values are escaped, so they have no quotes."""


def prefix_of(scope: Scope) -> str:
    """Return the path of the proxy without a slash at its end, or an empty text without a proxy."""
    sent = dict(scope["headers"]).get(b"x-forwarded-prefix", b"").strip().rstrip(b"/")
    return sent.decode() if FORM.fullmatch(sent) else ""


def path_of(scope: Scope) -> str:
    """Return the path of a request as it is without a proxy."""
    path = scope["path"]
    prefix = prefix_of(scope)
    return (path.removeprefix(prefix) or "/") if f"{path}/".startswith(f"{prefix}/") else path


def with_prefix(html: str, scope: Scope) -> str:
    """Return a page whose links lead through the proxy."""
    prefix = prefix_of(scope)
    return LINK.sub(rf"\1{prefix}/", html) if prefix else html


class Prefixed:
    """Calls `app` with the path that it knows, and lets its redirects lead through the proxy."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        prefix = prefix_of(scope).encode()
        if not prefix:
            await self._app(scope, receive, send)
            return

        async def send_with_prefix(message: Message) -> None:
            if message["type"] == "http.response.start":
                message["headers"] = [
                    (name, prefix + value if name == b"location" and value.startswith(b"/") else value)
                    for name, value in message["headers"]
                ]
            await send(message)

        await self._app({**scope, "path": path_of(scope)}, receive, send_with_prefix)
