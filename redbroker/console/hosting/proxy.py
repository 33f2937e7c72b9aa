"""Passes requests from the HTTP port of a worker to the console's process, which requires a secret.

Nothing is collected on the way: the console waits for a slow client, and a client for a slow console. A client that
disconnects ends the request in both.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from typing import TYPE_CHECKING

import h11
from starlette.responses import PlainTextResponse

from redbroker.base.timeouts import timeout
from redbroker.broker.http.login import host_of
from redbroker.broker.session import Session
from redbroker.console.access import HOST, KAFKA_LOGIN, PRINCIPAL, SECRET, visitor_headers
from redbroker.security.addresses import normal_address

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import Message, Receive, Scope, Send


READ_BYTES = 65_536
BODY_BYTES_MAX = 4 << 20
REQUESTS_MAX = 100
"""So many requests are open at the same time."""
VISITOR_REQUESTS_MAX = 50
"""So many come from one user, or without a login from one machine, so that others can use the console, too."""
SILENCE_S = 25.0
"""How long a request waits for the next bytes. The console may have to start. The HTTP port closes after 30 s."""
RETRY_S = 3
REPLACED = {b"connection", b"date", b"server"}
"""Headers of responses that the HTTP port sets itself."""
REMOVED = {SECRET, PRINCIPAL, HOST, KAFKA_LOGIN, b"authorization", b"connection", b"expect"}


class Proxy:
    """ASGI application for the pages of the console, which listens on a local port."""

    def __init__(self, port: int, secret: str) -> None:
        self._port = port
        self._secret = secret
        self._open: Counter[str] = Counter()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request: pass it on with the name of its visitor, and return the response."""
        visitor = Session(host_of(scope), scope["state"]["principal"]).holder
        if self._open.total() >= REQUESTS_MAX or self._open[visitor] >= VISITOR_REQUESTS_MAX:
            await unavailable(scope, "The console has too many visitors at this moment.")(scope, receive, send)
            return
        self._open[visitor] += 1
        try:
            await self._pass_on(scope, receive, send)
        finally:
            self._open[visitor] -= 1
            self._open += Counter()  # forgets visitors without a request

    async def _pass_on(self, scope: Scope, receive: Receive, send: Send) -> None:
        http = h11.Connection(h11.CLIENT)
        started = False
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=READ_BYTES)
            with contextlib.closing(writer):
                writer.write(http.send(request_of(scope, self._secret)) or b"")
                if not await send_body(http, writer, receive):
                    await PlainTextResponse(f"The request has more than {BODY_BYTES_MAX} bytes.\n", 413)(
                        scope, receive, send
                    )
                    return
                gone = asyncio.create_task(disconnected(receive))
                gone.add_done_callback(lambda _: writer.close())  # then the next read ends
                try:
                    more = True
                    while more:
                        message = await next_message(http, reader)
                        started, more = True, message.get("more_body", message["type"] == "http.response.start")
                        await send(message)
                finally:
                    gone.cancel()
        except (OSError, TimeoutError, h11.ProtocolError):
            if not started:  # else the client sees an incomplete response
                await unavailable(scope, "The console does not respond. The log of the worker has the reason.")(
                    scope, receive, send
                )


async def send_body(http: h11.Connection, writer: asyncio.StreamWriter, receive: Receive) -> bool:
    """Send the body of the request. Return False if it is too large."""
    nbytes = 0
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ConnectionResetError
        nbytes += len(message.get("body", b""))
        if nbytes > BODY_BYTES_MAX:
            return False
        ends = not message.get("more_body")
        writer.write(http.send(h11.Data(data=message.get("body", b""))) or b"")
        if ends:
            writer.write(http.send(h11.EndOfMessage()) or b"")
        async with timeout(SILENCE_S):
            await writer.drain()
        if ends:
            return True


async def next_message(http: h11.Connection, reader: asyncio.StreamReader) -> Message:
    """Return the next part of the response as ASGI sends it. Only the last one is without `more_body`."""
    while (event := http.next_event()) is h11.NEED_DATA:
        async with timeout(SILENCE_S):
            http.receive_data(await reader.read(READ_BYTES))
    if isinstance(event, h11.Response):
        headers = [(name, value) for name, value in event.headers if name not in REPLACED]
        return {"type": "http.response.start", "status": event.status_code, "headers": headers}
    if isinstance(event, h11.Data):
        return {"type": "http.response.body", "body": bytes(event.data), "more_body": True}
    if isinstance(event, h11.EndOfMessage):
        return {"type": "http.response.body", "body": b""}
    raise ConnectionResetError


async def disconnected(receive: Receive) -> None:
    """Return when the client has disconnected."""
    while (await receive())["type"] != "http.disconnect":
        pass


def unavailable(scope: Scope, reason: str) -> Response:
    """Return a response that browsers replace by the page, as soon as it is there."""
    headers = {"Retry-After": str(RETRY_S)} | ({"Refresh": str(RETRY_S)} if scope["method"] == "GET" else {})
    return PlainTextResponse(f"{reason} Kafka clients are not affected. This page tries again.\n", 503, headers)


def request_of(scope: Scope, secret: str) -> h11.Request:
    """Return the request without its credentials, and with the name of the visitor."""
    target = scope["raw_path"] + (b"?" + scope["query_string"] if scope["query_string"] else b"")
    headers = [(name, value) for name, value in scope["headers"] if name not in REMOVED]
    if all(name != b"host" for name, _ in headers):  # HTTP/1.0 does not need it
        headers.append((b"host", b""))
    host = normal_address(host_of(scope))
    state = scope["state"]
    headers += [(b"connection", b"close"), *visitor_headers(secret, state["principal"], host, state["kafka_login"])]
    return h11.Request(method=scope["method"], target=target, headers=headers)
