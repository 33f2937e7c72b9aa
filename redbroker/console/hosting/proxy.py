"""Passes requests from the HTTP port of a worker to the console's process, which requires a secret.

Nothing is collected on the way: the console waits for a slow client, and a client for a slow console. A client that
disconnects ends the request in both.
"""

import asyncio
import contextlib
from collections import Counter
from typing import TYPE_CHECKING

import h11
from starlette.responses import PlainTextResponse

from redbroker.base.background import start_own_task
from redbroker.broker.http.login import get_client_host
from redbroker.broker.session import Session
from redbroker.console.access import (
    HOST_HEADER,
    KAFKA_LOGIN_HEADER,
    PRINCIPAL_HEADER,
    SECRET_HEADER,
    build_user_headers,
)
from redbroker.security.addresses import normalize_address

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import Message, Receive, Scope, Send


READ_BYTES = 65_536
BODY_BYTES_MAX = 4 << 20
REQUESTS_MAX = 100
"""The most requests that may be open at the same time."""
USER_REQUESTS_MAX = 50
"""The most open requests of one user, or without a login of one machine, so that others can use the console, too."""
SILENCE_S = 25.0
"""How long a request waits for the next bytes. The console may have to start. The HTTP port closes after 30 s."""
RETRY_S = 3
REPLACED_RESPONSE_HEADERS = {b"connection", b"date", b"server"}
"""Headers of responses that the HTTP port sets itself."""
REMOVED_REQUEST_HEADERS = {
    SECRET_HEADER,
    PRINCIPAL_HEADER,
    HOST_HEADER,
    KAFKA_LOGIN_HEADER,
    b"authorization",
    b"connection",
    b"expect",
}


class Proxy:
    """ASGI application for the pages of the console, which listens on a local port."""

    def __init__(self, port: int, secret: str) -> None:
        self._port = port
        self._secret = secret
        self._open_requests: Counter[str] = Counter()

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request: pass it on with the name of its user, and return the response."""
        user = Session(get_client_host(scope), scope["state"]["principal"]).user_or_machine
        if self._open_requests.total() >= REQUESTS_MAX or self._open_requests[user] >= USER_REQUESTS_MAX:
            response = build_unavailable_response(scope, "The console has too many users at this moment.")
            await response(scope, receive, send)
            return
        self._open_requests[user] += 1
        try:
            await self._pass_on(scope, receive, send)
        finally:
            self._open_requests[user] -= 1
            self._open_requests += Counter()  # adding to a Counter removes its entries with a count of 0

    async def _pass_on(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send the request to the console, and stream its response to the client.

        Respond with 413 if the body is too large, and with 503 if the console fails before its response begins.
        """
        http = h11.Connection(h11.CLIENT)
        has_response_started = False
        try:
            reader, writer = await asyncio.open_connection("127.0.0.1", self._port, limit=READ_BYTES)
            with contextlib.closing(writer):
                writer.write(http.send(build_request(scope, self._secret)) or b"")
                if not await send_body(http, writer, receive):
                    too_large = PlainTextResponse(f"The request has more than {BODY_BYTES_MAX} bytes.\n", 413)
                    await too_large(scope, receive, send)
                    return
                # If the client disconnects, close the connection to the console, which ends the loop below.
                disconnect_watcher = start_own_task(wait_for_disconnect(receive))
                disconnect_watcher.add_done_callback(lambda _: writer.close())
                try:
                    has_more = True
                    while has_more:
                        message = await read_response_message(http, reader)
                        has_response_started = True
                        has_more = message["type"] == "http.response.start" or message.get("more_body", False)
                        await send(message)
                finally:
                    disconnect_watcher.cancel()
        except OSError, TimeoutError, h11.ProtocolError:
            if not has_response_started:  # else the client sees an incomplete response
                response = build_unavailable_response(
                    scope, "The console does not respond. The log of the worker has the reason."
                )
                await response(scope, receive, send)


async def send_body(http: h11.Connection, writer: asyncio.StreamWriter, receive: Receive) -> bool:
    """Forward the request body from the client (`receive`) to the console (`writer`), and return True.

    Return False as soon as it exceeds `BODY_BYTES_MAX`. Raise `ConnectionResetError` if the client disconnects.
    """
    nbytes = 0
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            raise ConnectionResetError
        nbytes += len(message.get("body", b""))
        if nbytes > BODY_BYTES_MAX:
            return False
        is_last_chunk = not message.get("more_body")
        writer.write(http.send(h11.Data(data=message.get("body", b""))) or b"")
        if is_last_chunk:
            writer.write(http.send(h11.EndOfMessage()) or b"")
        async with asyncio.timeout(SILENCE_S):
            await writer.drain()
        if is_last_chunk:
            return True


async def read_response_message(http: h11.Connection, reader: asyncio.StreamReader) -> Message:
    """Read the next part of the console's response, and return it as an ASGI message.

    First come the status and headers, then the chunks of the body, and last an empty chunk without `more_body`. Raise
    `ConnectionResetError` if the console has closed the connection instead.
    """
    while (event := http.next_event()) is h11.NEED_DATA:
        async with asyncio.timeout(SILENCE_S):
            http.receive_data(await reader.read(READ_BYTES))
    if isinstance(event, h11.Response):
        headers = [(name, value) for name, value in event.headers if name not in REPLACED_RESPONSE_HEADERS]
        return {"type": "http.response.start", "status": event.status_code, "headers": headers}
    if isinstance(event, h11.Data):
        return {"type": "http.response.body", "body": bytes(event.data), "more_body": True}
    if isinstance(event, h11.EndOfMessage):
        return {"type": "http.response.body", "body": b""}
    raise ConnectionResetError


async def wait_for_disconnect(receive: Receive) -> None:
    """Return when the client has disconnected."""
    while (await receive())["type"] != "http.disconnect":
        pass


def build_unavailable_response(scope: Scope, reason: str) -> Response:
    """Return a 503 response. After a GET request, it makes the browser load the page again until that works."""
    headers = {"Retry-After": str(RETRY_S)}
    if scope["method"] == "GET":
        headers["Refresh"] = str(RETRY_S)
    return PlainTextResponse(f"{reason} Kafka clients are not affected. This page tries again.\n", 503, headers)


def build_request(scope: Scope, secret: str) -> h11.Request:
    """Build the request that is forwarded to the console: without credentials, but with headers that name the user."""
    target = scope["raw_path"]
    if scope["query_string"]:
        target += b"?" + scope["query_string"]
    headers = [(name, value) for name, value in scope["headers"] if name not in REMOVED_REQUEST_HEADERS]
    if all(name != b"host" for name, _ in headers):  # an HTTP/1.0 client may omit Host, but h11 requires it
        headers.append((b"host", b""))
    host = normalize_address(get_client_host(scope))
    state = scope["state"]
    headers += [(b"connection", b"close"), *build_user_headers(secret, state["principal"], host, state["kafka_login"])]
    return h11.Request(method=scope["method"], target=target, headers=headers)
