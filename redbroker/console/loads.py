"""Reports how much each page has loaded, for the quota of its user. See redbroker/broker/http/console_quota.py."""

from typing import TYPE_CHECKING

from redbroker.broker.http.console_quota import LOADED_BYTES_HEADER, PAGE_BYTES_HEADER
from redbroker.engine.loads import counting_loads

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

DIGITS_MAX = 20


class CountedLoads:
    """ASGI middleware that limits the lists of a page, and adds the bytes that it has loaded to its response."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request. Nothing is counted for a user without a quota."""
        page_bytes = dict(scope["headers"]).get(PAGE_BYTES_HEADER, b"")
        if not page_bytes.isdigit() or len(page_bytes) > DIGITS_MAX:
            await self._app(scope, receive, send)
            return
        with counting_loads() as loads:
            loads.page_bytes = int(page_bytes)

            async def send_with_count(message: Message) -> None:
                if message["type"] == "http.response.start":
                    message["headers"] = [*message["headers"], (LOADED_BYTES_HEADER, b"%d" % loads.nbytes)]
                await send(message)

            await self._app(scope, receive, send_with_count)
