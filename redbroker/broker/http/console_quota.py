"""Counts what the pages of the console load from Redis for their user's quota to consume.

The worker has the balances, and the console's process loads the records. So they exchange two headers:

    ConsoleQuota ── PAGE_BYTES_HEADER: a list ends after so many bytes ──► the console (redbroker/console/loads.py)
                 ◄── LOADED_BYTES_HEADER: what the page has loaded ───────
"""

import asyncio
import math
import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from starlette.responses import PlainTextResponse

from redbroker.broker.http.login import get_client_host
from redbroker.broker.http.prefix import strip_prefix_from_path
from redbroker.broker.session import Session
from redbroker.security.quotas import CONSUMER_BYTES

if TYPE_CHECKING:
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from redbroker.broker.logins.login import Login
    from redbroker.broker.quotas import Quotas

PAGE_BYTES_HEADER = b"x-redbroker-page-bytes"
LOADED_BYTES_HEADER = b"x-redbroker-loaded-bytes"
WAIT_S_MAX = 10.0
"""The longest that a page waits for the quota. The HTTP port closes a connection after 30 s."""
RECORD_PAGES = re.compile(
    r"/dead-letters|/trace|/group/rename|/queues/.|/topics/[^/]++(?!/(partitions|groups|configs|change|delete))"
)
"""The pages that wait for the quota. All others stay open, so that an overdrawn user can still see and repair."""
OVERDRAWN = (
    f"The quota {CONSUMER_BYTES} of your user is exceeded, and this page counts for it. This page tries again."
    " fix: wait, or increase the quota with `redbroker quota set --fetch`\n"
)


@dataclass
class PageClient:
    """The user of a page, as `Quotas` takes it. A browser has no client id."""

    session: Session
    login: Login | None = None
    client_id: str | None = None
    throttle_ms: int = 0


class ConsoleQuota:
    """ASGI middleware between the login and the console."""

    def __init__(self, console: ASGIApp, quotas: Quotas) -> None:
        self._console = console
        self._quotas = quotas

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request. Above the quota, a page with records waits, or else gets the status 429."""
        client = PageClient(Session(get_client_host(scope), scope["state"]["principal"], "http"))
        headers = [(name, value) for name, value in scope["headers"] if name != PAGE_BYTES_HEADER]
        page_bytes = self._quotas.find_page_bytes(client)
        if page_bytes is None:  # the user has no quota
            await self._console({**scope, "headers": headers}, receive, send)
            return
        shows_records = scope["method"] in ("GET", "HEAD") and RECORD_PAGES.match(strip_prefix_from_path(scope))
        if shows_records and self._quotas.throttle_if_exceeded(CONSUMER_BYTES, client):
            throttle_s = client.throttle_ms / 1000
            if throttle_s > WAIT_S_MAX:
                retry_s = str(math.ceil(throttle_s))
                response = PlainTextResponse(OVERDRAWN, 429, {"Retry-After": retry_s, "Refresh": retry_s})
                await response(scope, receive, send)
                return
            await asyncio.sleep(throttle_s)
        headers.append((PAGE_BYTES_HEADER, b"%d" % page_bytes))  # limits what the console loads for this page
        await self._pass_on_and_charge({**scope, "headers": headers}, receive, send, client)

    async def _pass_on_and_charge(self, scope: Scope, receive: Receive, send: Send, client: PageClient) -> None:
        """Pass a request to the console, and count the bytes that its response names.

        The console also finishes a page whose user has left. So the proxy learns of a disconnect only after the head of
        the response, which has the bytes.
        """
        first_message: Message | None = await receive()
        assert first_message is not None
        if first_message["type"] == "http.disconnect":
            return
        has_whole_body = False
        response_started = asyncio.Event()

        async def receive_until_charged() -> Message:
            nonlocal first_message, has_whole_body
            message = first_message or await receive()
            first_message = None
            if message["type"] == "http.request":
                has_whole_body = not message.get("more_body")
            elif has_whole_body:  # a disconnect: hold it back until the bytes are charged
                await response_started.wait()
            return message

        async def charge_and_send(message: Message) -> None:
            if message["type"] == "http.response.start":
                loaded_bytes = int(dict(message["headers"]).get(LOADED_BYTES_HEADER, 0))
                if loaded_bytes:
                    self._quotas.use(CONSUMER_BYTES, loaded_bytes, client)
                message["headers"] = [header for header in message["headers"] if header[0] != LOADED_BYTES_HEADER]
                response_started.set()
            await send(message)

        await self._console(scope, receive_until_charged, charge_and_send)
