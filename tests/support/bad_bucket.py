"""A proxy in front of an S3 server that fails as real ones do.

    with BadBucket(s3) as bad:              # in a thread of its own
        monkeypatch.setenv("AWS_ENDPOINT_URL", bad.endpoint)
        bad.fail("busy", share=0.5)
        ...
        bad.fail(None)
        assert bad.requests[-1].startswith("PUT /records/")

It forwards requests unchanged, because the server checks the signature of the headers, `Host` included.
"""

import asyncio
import contextlib
import socket
import struct
import sys
import threading
from typing import Literal

from tests.support.s3 import S3Server

Fault = Literal["away", "silent", "slow", "busy", "missing", "cut", "flipped"]
"""`away`: connections are reset. `silent`: requests get no answer. `slow`: each 64 KiB take `delay_s`. `busy`: 503.
`missing`: the bucket does not exist. `cut`: objects end in the middle. `flipped`: one bit of the objects
read is wrong."""

CHUNK = 65536
ERRORS = {
    "busy": (
        "503 Slow Down",
        "<Error><Code>SlowDown</Code><Message>Please reduce your request rate.</Message></Error>",
    ),
    "missing": ("404 Not Found", "<Error><Code>NoSuchBucket</Code></Error>"),
}
"""The status and the body of the answer for these faults."""


class BadBucket:
    """The proxy. Use it in a `with` statement; other threads may call `fail` at any time."""

    def __init__(self, server: S3Server) -> None:
        self.requests: list[str] = []
        """Method and path of each request, in order."""
        self._server = server
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self.fail(None)
        self._loop = asyncio.new_event_loop()
        self._stop = asyncio.Event()
        self._thread = threading.Thread(target=self._run, name="bad bucket")

    def fail(self, fault: Fault | None, *, share: float = 1.0, delay_s: float = 0.1) -> None:
        """From now on, let a share of the requests fail: evenly, the first one included. None: no fault."""
        self._fault = fault
        self._share = share
        self._delay_s = delay_s
        self._due = 1.0

    def __enter__(self) -> BadBucket:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._stop.set)
        self._thread.join()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._serve())

    async def _serve(self) -> None:
        server = await asyncio.start_server(self._connected, sock=self._listener, limit=CHUNK)
        await self._stop.wait()
        server.close()  # the end of the loop cancels what still runs

    def _next_fault(self) -> Fault | None:
        fails = self._due >= 1
        self._due += self._share - fails
        return self._fault if fails else None

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one request: the answer says that the connection ends with it."""
        with contextlib.suppress(OSError, asyncio.IncompleteReadError), contextlib.closing(writer):
            head = await reader.readuntil(b"\r\n\r\n")
            self.requests.append(head.partition(b" HTTP/")[0].decode())
            fault = self._next_fault()
            if fault == "away":
                linger = struct.pack("ii", 1, 0)
                writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                writer.transport.abort()
            elif fault == "silent":
                while await reader.read(CHUNK):
                    pass
            elif fault in ERRORS:
                await _copy(reader, None, _length(head))
                status, body = ERRORS[fault]
                answer = f"HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {len(body)}\r\n\r\n{body}"
                writer.write(answer.encode())
                await writer.drain()
            else:
                await self._forward(head, reader, writer, fault)

    async def _forward(
        self, head: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, fault: Fault | None
    ) -> None:
        delay_s = self._delay_s if fault == "slow" else 0.0
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", self._server.port, limit=CHUNK)
        with contextlib.closing(server_writer):
            server_writer.write(head.replace(b"\r\n", b"\r\nConnection: close\r\n", 1))
            await _copy(reader, server_writer, _length(head), delay_s)
            answer = await server_reader.readuntil(b"\r\n\r\n")
            writer.write(answer)
            length = _length(answer, otherwise=sys.maxsize)
            if fault in ("cut", "flipped") and b"\r\nrange:" in head.lower():  # an object, not a list
                await _copy(server_reader, writer, length // 2)
                if fault == "cut":
                    return
                [byte] = await server_reader.readexactly(1)
                writer.write(bytes([byte ^ 1]))
                length -= length // 2 + 1
            await _copy(server_reader, writer, length, delay_s)


def _length(head: bytes, otherwise: int = 0) -> int:
    for line in head.lower().split(b"\r\n"):
        if line.startswith(b"content-length:"):
            return int(line[15:])
    return otherwise


async def _copy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter | None, length: int, delay_s: float = 0.0
) -> None:
    while length > 0 and (data := await reader.read(min(length, CHUNK))):
        if delay_s:
            await asyncio.sleep(delay_s)
        length -= len(data)
        if writer is not None:
            writer.write(data)
            await writer.drain()
