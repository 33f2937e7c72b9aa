"""A connection to Redis with little bandwidth."""

import asyncio
import contextlib
import socket
from collections.abc import AsyncIterator

from tests.support.servers import Server

PIECE_BYTES = 65_536


@contextlib.asynccontextmanager
async def slow_link(server: Server, bytes_per_s: int) -> AsyncIterator[str]:
    """A URL that leads to the server. Each connection receives at most so much."""
    running: set[asyncio.Task[None]] = set()

    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter, pause_s: float) -> None:
        with contextlib.suppress(OSError):
            while data := await source.read(PIECE_BYTES):
                sink.write(data)
                await sink.drain()
                await asyncio.sleep(pause_s * len(data))
        sink.close()

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        link = socket.socket()
        link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, PIECE_BYTES)  # what is on its way stays in the server
        link.setblocking(False)
        await asyncio.get_running_loop().sock_connect(link, ("127.0.0.1", server.port))
        answers, requests = await asyncio.open_connection(sock=link, limit=PIECE_BYTES)
        for source, sink, pause_s in ((reader, requests, 0.0), (answers, writer, 1 / bytes_per_s)):
            running.add(asyncio.create_task(copy(source, sink, pause_s)))

    accepting = await asyncio.start_server(connected, "127.0.0.1", 0)
    try:
        yield f"redis://127.0.0.1:{accepting.sockets[0].getsockname()[1]}"
    finally:
        accepting.close()
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
