"""One address that leads to another server after a failover, as that of a managed Redis does."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from tests.support.clusters import in_step
from tests.support.servers import Server, wait_until

BUFFER_BYTES = 65_536


class MovingAddress:
    """A proxy: new connections lead to `master`, and open ones stay at the server that they led to."""

    def __init__(self, master: Server, replica: Server) -> None:
        self.master = master
        self.replica = replica
        self.url = ""
        self._reachable = True
        self._copying: set[asyncio.Task[None]] = set()

    def set_reachable(self, reachable: bool) -> None:
        """Close all connections, also new ones, until this is called with True."""
        self._reachable = reachable
        for task in self._copying:
            task.cancel()

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not self._reachable:
            writer.close()
            return
        answers, requests = await asyncio.open_unix_connection(self.master.socket_path)
        for source, sink in ((reader, requests), (answers, writer)):
            task = asyncio.create_task(_copy(source, sink))
            self._copying.add(task)
            task.add_done_callback(self._copying.discard)

    async def fail_over(self) -> None:
        """Promote the replica without losing a write. The old master remains as a replica, with its connections."""
        old = self.master
        new = self.replica
        await asyncio.to_thread(old.command, "FAILOVER", "TO", "127.0.0.1", new.port)
        await asyncio.to_thread(wait_until, lambda: new.command("ROLE")[0] == b"master", what="failover")
        self.master = new
        self.replica = old
        await asyncio.to_thread(in_step, new)

    async def separate(self) -> None:
        """Promote the replica, although the old master does not notice: it remains a master without the new records."""
        new = self.replica
        await asyncio.to_thread(new.command, "REPLICAOF", "NO", "ONE")
        self.replica = self.master
        self.master = new

    @contextlib.asynccontextmanager
    async def listening(self) -> AsyncIterator[MovingAddress]:
        """Accept connections during the block."""
        server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        self.url = f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        try:
            yield self
        finally:
            server.close()
            for task in list(self._copying):
                task.cancel()
            await asyncio.gather(*self._copying, return_exceptions=True)


async def _copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
    try:
        with contextlib.suppress(OSError):
            while data := await source.read(BUFFER_BYTES):
                sink.write(data)
                await sink.drain()
    finally:
        sink.close()
