"""The path at which a reverse proxy shows the HTTP port, for example https://tools.example.com/redbroker/.

The proxy sends it in the header X-Forwarded-Prefix. It may remove it from the paths of requests, or leave it there.
"""

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send


PREFIX_PATTERN = re.compile(rb"(/[A-Za-z0-9._~-]+)+")
LINK = re.compile(r'( (?:href|src|action|hx-get|hx-post|data-url)=")/')
"""The beginning of a link in HTML. Values are escaped, so they have no quotes."""


def read_prefix(scope: Scope) -> str:
    """Return the path in X-Forwarded-Prefix without a slash at its end. If it is missing or invalid, return ""."""
    header = dict(scope["headers"]).get(b"x-forwarded-prefix", b"")
    prefix = header.strip().rstrip(b"/")
    return prefix.decode() if PREFIX_PATTERN.fullmatch(prefix) else ""


def strip_prefix_from_path(scope: Scope) -> str:
    """Return the path of a request without the prefix of the proxy, if the proxy has left that in it."""
    path: str = scope["path"]
    prefix = read_prefix(scope)
    if path == prefix or path.startswith(f"{prefix}/"):
        return path.removeprefix(prefix) or "/"
    return path


def add_prefix_to_links(html: str, scope: Scope) -> str:
    """Return a page with the prefix of the proxy before each link that begins with a slash."""
    prefix = read_prefix(scope)
    return LINK.sub(rf"\1{prefix}/", html) if prefix else html


class PrefixMiddleware:
    """ASGI middleware that removes the prefix of the proxy from the paths of requests, and adds it to redirects."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request on to the app without the prefix, and add the prefix if the response is a redirect."""
        prefix = read_prefix(scope).encode()
        if not prefix:
            await self._app(scope, receive, send)
            return

        async def send_with_prefix(message: Message) -> None:
            if message["type"] == "http.response.start":
                headers = []
                for name, value in message["headers"]:
                    is_local_redirect = name == b"location" and value.startswith(b"/")
                    headers.append((name, prefix + value if is_local_redirect else value))
                message["headers"] = headers
            await send(message)

        await self._app({**scope, "path": strip_prefix_from_path(scope)}, receive, send_with_prefix)
