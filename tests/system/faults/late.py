"""A proxy between clients and workers that delivers some requests late.

    client ── connection ──► proxy ── connection ──► worker
              closed ╳       holds the request       receives it seconds later

The client sends the request again through another connection, so the worker receives the old one after the new one, and
perhaps during a later transaction (KIP-890, KAFKA-17754). Half of the connections stay open: then the client waits.
"""

import asyncio
import contextlib
import random
import threading
from collections.abc import Awaitable
from typing import Any

from redbroker.broker.api import (
    add_offsets_to_txn,
    add_partitions_to_txn,
    end_txn,
    produce,
    txn_offset_commit,
)

HELD = frozenset(
    each.API.key for each in (produce, end_txn, add_partitions_to_txn, add_offsets_to_txn, txn_offset_commit)
)
SHARE = 0.1
"""How many of these requests are late."""
LATE_S = (0.2, 5.0)
RESPONSE_S = 5.0


class LateRequests:
    """Proxies in a thread of their own, which is in the network of the calling thread."""

    def __init__(self) -> None:
        self.active = False
        self._random = random.Random(1)
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def _run(self, work: Awaitable[Any]) -> Any:
        async def awaited() -> Any:
            return await work

        return asyncio.run_coroutine_threadsafe(awaited(), self._loop).result(10)

    def forward(self, port: int, target: int) -> None:
        """Accept connections at a port, and forward them to another one."""

        async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError, EOFError, asyncio.CancelledError):  # cancelled by `close`
                await self._forward(target, reader, writer)
            writer.transport.abort()

        self._run(asyncio.start_server(accepted, "127.0.0.1", port, limit=1 << 20))

    async def _forward(self, target: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        responses, worker = await asyncio.open_connection("127.0.0.1", target, limit=1 << 20)
        copying = asyncio.create_task(copied(responses, writer))
        try:
            while not writer.is_closing():
                size = await reader.readexactly(4)
                frame = await reader.readexactly(int.from_bytes(size, "big"))
                if self.active and int.from_bytes(frame[:2], "big") in HELD and self._random.random() < SHARE:
                    if self._random.random() < 0.5:
                        writer.transport.abort()
                    await asyncio.sleep(self._random.uniform(*LATE_S))
                worker.write(size + frame)
                await worker.drain()
            await asyncio.wait([copying], timeout=RESPONSE_S)
        finally:
            copying.cancel()
            worker.transport.abort()

    def close(self) -> None:
        """Close all connections."""

        async def cancel() -> None:
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for each in others:
                each.cancel()
            await asyncio.gather(*others, return_exceptions=True)

        self._run(cancel())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)


async def copied(responses: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Copy responses until the worker disconnects; then disconnect the client."""
    with contextlib.suppress(OSError):
        while data := await responses.read(1 << 16):
            if not writer.is_closing():
                writer.write(data)
                await writer.drain()
    writer.transport.abort()
