"""Requests to the HTTP port of a worker."""

import asyncio
import ssl
from typing import cast

import anyio

from redbroker.broker.http.server import HttpServer
from redbroker.broker.server import Server


def port_of(server: Server) -> int:
    return cast("HttpServer", server.http).port


async def response_to(
    server: Server, path: str, *headers: str, host: str = "localhost", tls: ssl.SSLContext | None = None
) -> tuple[int, bytes]:
    """Return the status and the body. The worker must close the connection after them."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port_of(server), ssl=tls)
    writer.write("\r\n".join([f"GET {path} HTTP/1.1", f"Host: {host}", *headers, "", ""]).encode())
    with anyio.fail_after(10):
        answer = await reader.read()
    writer.close()
    head, _, body = answer.partition(b"\r\n\r\n")
    return int(head.split()[1]), body
